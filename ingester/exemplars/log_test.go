package exemplars

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/stretchr/testify/require"
)

// Records of every length must be readable, wherever they meet the end of a page.
func TestLogRecordsAcrossPages(t *testing.T) {
	t.Parallel()
	const pageBytes = 32 << 10
	incompressible := make([]byte, 3*pageBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(incompressible)
	for firstLen := pageBytes - 30; firstLen <= pageBytes; firstLen++ {
		records := [][]byte{incompressible[:firstLen], []byte("b"), incompressible}
		var segment []byte
		for _, record := range records {
			segment = append(segment, appendLogRecord(nil, int64(len(segment)), snappy.Encode(nil, record))...)
		}
		r := wlog.NewReader(bytes.NewReader(segment))
		for _, record := range records {
			require.True(t, r.Next(), "first record of %d bytes: %v", firstLen, r.Err())
			require.Equal(t, record, r.Record())
		}
		require.False(t, r.Next())
		require.NoError(t, r.Err())
	}
}
