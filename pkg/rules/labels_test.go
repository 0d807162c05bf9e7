// The race detector makes sync.Pool drop items at random.

//go:build !race

package rules

import (
	"context"
	"encoding/json"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"
)

func liveHeap() int64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}

// With the build tag dedupelabels, plain JSON decoding gives each label set its own symbol table of 18 kB.
func TestDecodedLabelsShareSymbolTables(t *testing.T) {
	alerts := make([]Alert, 1000)
	firings := make([]Firing, 1000)
	before := liveHeap()
	for i := range alerts {
		data := fmt.Appendf(nil, `{"labels": {"gpu": "%d"}, "annotations": {"a": "b"}, "fired_at": 1, "ongoing": true}`, i)
		require.NoError(t, json.Unmarshal(data, &alerts[i]))
		require.NoError(t, json.Unmarshal(data, &firings[i]))
	}
	require.Less(t, liveHeap()-before, int64(20<<20)) // A table for each of the 3,000 label sets would take 54 MB.
	require.Equal(t, `{gpu="7"} {a="b"} firing`,
		fmt.Sprint(alerts[7].Labels, alerts[7].Annotations, " ", alerts[7].State()))
	require.Equal(t, `{gpu="7"} true`, fmt.Sprint(firings[7].Labels, firings[7].Ongoing))
}

func TestLabelsKeepLittleTextOfOthers(t *testing.T) {
	before := liveHeap()
	var kept []labels.Labels
	for i := range 400 {
		if i%100 == 0 {
			kept = append(kept, LabelsFromMap(map[string]string{"gpu": "0"}))
		}
		LabelsFromMap(map[string]string{"description": fmt.Sprint(i, strings.Repeat("x", 50_000))})
	}
	require.Less(t, liveHeap()-before, int64(4<<20)) // All descriptions take 20 MB.
	runtime.KeepAlive(kept)
}

// One more alert fires at each step, and the annotations of all of them change.
func TestAlertsDoNotKeepOldAnnotations(t *testing.T) {
	const steps = 100
	summary := "{{ $labels.gpu }} {{ $value }} " + strings.Repeat("x", 2000)
	file := fmt.Appendf(nil, "groups: [{name: g, rules: [{alert: A, expr: hot, annotations: {summary: %q}}]}]", summary)
	groups, err := Parse("f.yml", file, Defaults{Interval: time.Minute})
	require.NoError(t, err)

	var step int
	query := func(_ context.Context, q Query) (m promql.Matrix, _ error) {
		for gpu := range step {
			point := promql.FPoint{T: q.Steps.Start, F: float64(step)}
			m = append(m, promql.Series{Metric: labels.FromStrings("gpu", strconv.Itoa(gpu)), Floats: []promql.FPoint{point}})
		}
		return m, nil
	}
	discard := func(context.Context, *Rule, promql.Matrix) error { return nil }
	e := NewEvaluator(groups[0], Env{Live: true, Query: query, Append: discard})

	before := liveHeap()
	for step = 1; step <= steps; step++ {
		e.Eval(t.Context(), At(int64(step)*time.Minute.Milliseconds()))
	}
	require.Less(t, liveHeap()-before, int64(4<<20)) // The summaries of all steps take 10 MB.
	require.Len(t, e.States[0].Alerts, steps)
}
