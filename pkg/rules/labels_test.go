// The race detector makes sync.Pool drop items at random.

//go:build !race

package rules

import (
	"encoding/json"
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
)

// With the build tag dedupelabels, plain JSON decoding gives each label set its own symbol table of 18 kB.
func TestDecodedLabelsShareSymbolTables(t *testing.T) {
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	alerts := make([]Alert, 1000)
	firings := make([]Firing, 1000)
	before := heap()
	for i := range alerts {
		data := fmt.Appendf(nil, `{"labels": {"gpu": "%d"}, "annotations": {"a": "b"}, "fired_at": 1, "ongoing": true}`, i)
		require.NoError(t, json.Unmarshal(data, &alerts[i]))
		require.NoError(t, json.Unmarshal(data, &firings[i]))
	}
	require.Less(t, heap()-before, int64(20<<20)) // A table for each of the 3,000 label sets would take 54 MB.
	require.Equal(t, `{gpu="7"} {a="b"} firing`,
		fmt.Sprint(alerts[7].Labels, alerts[7].Annotations, " ", alerts[7].State()))
	require.Equal(t, `{gpu="7"} true`, fmt.Sprint(firings[7].Labels, firings[7].Ongoing))
}
