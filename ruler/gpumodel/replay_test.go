package gpumodel_test

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// A replay reaches the ruler as many reports, which need not merge into one gap. Each part changes the state that
// the model carries into the later parts.
func TestReplayIsComputedAboutOnce(t *testing.T) {
	const (
		day  = 24 * 60
		step = 30
	)
	days := 101
	if testing.Short() {
		days = 12
	}
	for _, c := range []struct {
		name     string
		clusters func(n int) []string // Those of the reports of a day.
	}{
		{"some reports lack the cluster", func(n int) []string { return [][]string{{"x"}, {""}}[n%2] }},
		{"clusters start on different days", func(n int) []string { return []string{"x", "y", "z"}[:1+n*3/days] }},
	} {
		rulertest.SimulateCase(t, c.name, func(t *testing.T, w *rulertest.World) {
			time.Sleep(time.Duration(days) * 24 * time.Hour)
			w.Start = time.Now()
			w.WithModel()
			w.Also(func(c *ruler.Config, _ *ruler.Options) {
				c.GPU.Interval = step * time.Minute
			})
			var report late.Entries
			for n := range days {
				from := (n - days) * day
				for _, cluster := range c.clusters(n) {
					// Each day has a GPU of its own, which then stays in the inventory as missing.
					id := fmt.Sprint(cluster, n)
					s := promql.Series{Metric: labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL",
						"cluster", cmp.Or(cluster, "x"), "UUID", id, "Hostname", id, "gpu", "0")}
					for minute := from; minute < from+day; minute += step {
						s.Floats = append(s.Floats, promql.FPoint{T: w.Minute(float64(minute)).UnixMilli(), F: 90})
					}
					_ = w.Write("a", promql.Matrix{s})
					report.Samples = append(report.Samples, late.Samples{
						Cluster: cluster, MinTime: s.Floats[0].T, MaxTime: s.Floats[len(s.Floats)-1].T, Stored: w.Start.UnixMilli(),
					})
				}
			}
			_, err := late.Add(t.Context(), w.Bucket, "a", report)
			require.NoError(t, err)
			w.Run("r1")
			w.Until(20)
			w.RequireEmptyQueue()

			t.Logf("computed %s in %d blocks", w.Replaced, len(w.Loaded))
			require.InDelta(t, days, w.Replaced.Hours()/24, 1.5)
			for n := range days {
				require.Positive(t, w.Value("count(varve:gpu_healthy)", float64((n-days)*day+day/2)), n)
			}
		})
	}
}
