package head

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

func TestCheckpointKeepsPace(t *testing.T) {
	for name, stale := range map[string]bool{"active series": false, "ended series": true} {
		t.Run(name, func(t *testing.T) {
			pace := dedup.Pace{Last: 7_200_000, Span: 3_600_000, Shortest: 30_000, Longest: 30_010, Offset: 5}
			if stale {
				pace.Span = -pace.Span // Its birth is known too.
			}
			var e encoding.Encbuf
			putState(&e, seriesState{pace: pace, stale: stale})
			d := encoding.Decbuf{B: e.B[1:]} // Skip the tag.
			got := decodeState(&d)
			require.NoError(t, d.Err())
			require.Equal(t, pace, got.pace)
			require.Equal(t, stale, got.stale)
		})
	}
}
