package realdata

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
)

// These datasets have no transforms, so the counts are those of the embedded files.
func TestLoad(t *testing.T) {
	for _, tc := range []struct {
		name            string
		series, samples int
	}{
		{name: "dcgm-sparse", series: 684, samples: 1_168_842},
		{name: "hpc", series: 288, samples: 377_019},
	} {
		t.Run(tc.name, func(t *testing.T) {
			series, err := Load(tc.name)
			require.NoError(t, err)
			_, _, samples := Bounds(series)
			require.Equal(t, tc.series, len(series))
			require.Equal(t, tc.samples, samples)
		})
	}
	_, err := Load("other")
	require.ErrorContains(t, err, `unknown dataset "other"`)
}

func TestWriteBlock(t *testing.T) {
	series, err := Load("dcgm-jitter")
	require.NoError(t, err)
	dir, err := WriteBlock(t.Context(), t.TempDir(), series)
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	_, _, samples := Bounds(series)
	require.EqualValues(t, samples, b.Meta().Stats.NumSamples)
}
