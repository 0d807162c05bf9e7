package ingester

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHeapFull(t *testing.T) {
	const limit = 1000
	for _, test := range []struct {
		heapStats
		wasFull, want bool
	}{
		{heapStats{live: 600, used: 720}, false, false},
		{heapStats{live: 600, used: 801}, false, true}, // Many allocations since the last GC.
		{heapStats{live: 660, used: 700}, false, false},
		{heapStats{live: 660, used: 700}, true, true}, // Still above the lower threshold.
		{heapStats{live: 650, used: 801}, true, true}, // Would immediately be full again.
		{heapStats{live: 650, used: 800}, true, false},
	} {
		require.Equal(t, test.want, test.full(test.wasFull, limit), "%+v", test)
		require.False(t, test.full(test.wasFull, 0), "no limit")
	}
	h := readHeapStats()
	require.Positive(t, h.used)
}
