package querier_test

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// compactFully runs a compactor until it has no work left, advancing now by 11 days to pass its delays. It then
// restarts the querier with the same retention rules.
func (s *server) compactFully(now *time.Time, ruleTexts ...string) {
	s.T.Helper()
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = s.T.TempDir()
	cfg.MinFreeDisk = 1
	// Sharded blocks get projections however small they are, which the callers in projections_test.go need.
	cfg.MinShards = 2
	rules, err := retention.Parse(ruleTexts)
	require.NoError(s.T, err)
	c, err := compactor.New(cfg, compactor.Options{
		Bucket: s.Bucket, Retention: retention.Fixed(rules), Now: func() time.Time { return *now }, Uptime: uptime(now),
		ReplicaLabels: func(string) []string { return querier.DefaultConfig().ReplicaLabels },
		Logger:        slog.New(slog.NewTextHandler(s.T.Output(), &slog.HandlerOptions{Level: slog.LevelError})),
	})
	require.NoError(s.T, err)
	// Let the current day close, and then the undo window of seven days and the deletion delay pass.
	for _, days := range []int{2, 8, 1} {
		*now = now.AddDate(0, 0, days)
		for i := 0; c.RunOnce(s.T.Context()); i++ {
			require.Less(s.T, i, 20, "compactor did not converge")
		}
	}
	s.setRetention(400, ruleTexts...)
}

// Omitting metrics from a resolution must not change any result or annotation.
// A downsampled block that omits metrics is called partial.
func TestPartialBlocks(t *testing.T) {
	s := newServer(t, nil)
	rng := rand.New(rand.NewPCG(1, 2))
	const dense, sparse = minute, 30 * minute
	intervals := map[string][4]int64{ // by day; 0 for none
		"m_dense": {dense, dense, dense, dense}, "m_sparse": {sparse, sparse, sparse, sparse},
		"m_varying": {dense, sparse, dense, dense}, "m_late": {0, 0, 0, dense},
		"DCGM_FI_DEV_GPU_TEMP": {dense, dense, 0, 0}, "DCGM_FI_DEV_GPU_TEMP_CELSIUS": {0, sparse, sparse, dense},
	}
	dir := s.Upload(func(app storage.AppenderV2) {
		for _, name := range slices.Sorted(maps.Keys(intervals)) {
			for gpu := range 3 {
				ls := labels.FromStrings("__name__", name, "gpu", fmt.Sprint(name, gpu))
				for d, interval := range intervals[name] {
					for at := int64(d)*day + second; interval > 0 && at < int64(d+1)*day; at += interval {
						mustAppend(t, app, ls, midnight+at, float64(rng.IntN(1e6)))
					}
				}
			}
		}
	})
	for d := range int64(4) {
		s.writeBlock(midnight+d*day, midnight+(d+1)*day, dir)
	}
	results := func() (all []string) {
		for _, query := range []string{
			"sum_over_time(m_dense[1h])", "sum_over_time(m_sparse[1h])", "sum(sum_over_time(m_varying[1d]))",
			"max_over_time(m_late[6h])", "count_over_time(DCGM_FI_DEV_GPU_TEMP[2h])",
			"count_over_time(DCGM_FI_DEV_GPU_TEMP_CELSIUS[2h])", `{__name__=~"m_.+"}`, `count({gpu=~".+1"})`,
			"absent_over_time(m_varying[1h])",
		} {
			// The lookback must exceed the interval of the sparse metrics.
			resp := s.QueryRange(query, midnight+hour, midnight+4*day, "3600", "lookback_delta", "40m")
			require.Equal(t, 200, resp.Code, resp.Body)
			all = append(all, query+resp.Body)
		}
		for _, path := range []string{"/api/v1/series", "/api/v1/label/gpu/values", "/api/v1/label/__name__/values"} {
			form := queriertest.RangeParams(midnight, midnight+4*day, "match[]", `{__name__=~"m_.+"}`)
			all = append(all, s.Get(path, form).Body)
		}
		return all
	}
	want := results()

	blocks := s.compacted(querier.DefaultConfig().ReplicaLabels, 0)
	// Write partial blocks: one with no metric at 5m, and one with the day's dense metrics at 1h.
	for d, raw := range blocks {
		isSparse := func(name string) bool { return intervals[name][d] == sparse }
		for res, metrics := range map[downsample.Resolution][]string{
			downsample.Resolutions[0]: nil, downsample.Coarsest(): slices.DeleteFunc(raw.MetricNames(), isSparse),
		} {
			b := build.Block{Manifest: raw.OnlyMetrics(metrics), Reader: s.Store.Reader(), Tenant: testTenant}
			out := build.Output{Dir: t.TempDir()}
			m, err := build.PlanDownsample(b, res).Write(t.Context(), out)
			require.NoError(t, err)
			m.OmittedBytes = 1
			require.NoError(t, catalogtest.Upload(t.Context(), s.Bucket, testTenant, out.Dir, m))
		}
	}
	s.setRetention(400)
	require.Equal(t, want, results())
	requireDownsampled := func(metrics map[string]bool) {
		for metric, want := range metrics {
			before := scanCount(t, s.Registry, "downsampled")
			s.QueryRange("sum_over_time("+metric+"[1h])", midnight+hour, midnight+4*day, "3600")
			require.Equal(t, want, scanCount(t, s.Registry, "downsampled") > before, metric)
		}
	}
	requireDownsampled(map[string]bool{"m_dense": true, "m_varying": true, "m_late": true, "m_sparse": false})

	now := time.Now()
	compact := func(ruleTexts ...string) (hourly []*block.Manifest) {
		s.compactFully(&now, ruleTexts...)
		listing, err := catalogtest.Load(t.Context(), s.Bucket, testTenant)
		require.NoError(t, errors.Join(err, listing.RawDamage, listing.DownsampledDamage))
		return slices.DeleteFunc(listing.Downsampled, func(m *block.Manifest) bool { return m.Resolution != hour })
	}
	// A partial block does not replace raw samples, nor does it prove that a tombstone matches nothing.
	s.setRetention(400, "{} raw 1d, downsampled forever")
	require.Equal(t, want, results())
	// Delete the first two of the four days of a series that no downsampled block has.
	(&lifecycle{server: s}).delete(midnight, midnight+2*day-1, "gpu", "m_sparse1")
	s.setRetention(400)
	// Two days of 48 samples remain.
	require.Contains(t, s.queryAt(4*day, `count_over_time(m_sparse{gpu="m_sparse1"}[4d])`).Body, `"96"`)
	want = results()

	// The compactor completes all 1h blocks, including those that the deletion has not outdated.
	hourly := compact()
	require.Len(t, hourly, 4)
	for _, m := range hourly {
		require.True(t, m.IsPartOfMonth())
		require.False(t, m.Partial())
	}
	require.Equal(t, want[:4], results()[:4])
	want = results()

	// Once raw samples are due, the 5m aggregates are written first.
	compact("{} raw 1d, downsampled forever")
	require.Contains(t, s.queryAt(4*day, `m_dense[1h]`).Body, "expired")
	require.Contains(t, s.queryAt(4*day, `count_over_time(m_sparse{gpu="m_sparse1"}[4d])`).Body, `"96"`)
	// Compare only the first four queries, which apply range functions to the m_ metrics.
	require.Equal(t, want[:4], results()[:4])
}

// A monthly block has the metrics of all its days, but none of those of a day that was too sparse for aggregates.
func TestMonthWithSkippedDay(t *testing.T) {
	s := newServer(t, nil)
	intervals := []int64{5 * minute, 30 * minute, 5 * minute} // by day
	dir := s.Upload(func(app storage.AppenderV2) {
		for gpu := range 50 {
			ls := labels.FromStrings("__name__", "m", "gpu", fmt.Sprint(gpu))
			for d, interval := range intervals {
				for at := int64(d)*day + second; at < int64(d+1)*day; at += interval {
					mustAppend(t, app, ls, midnight+at, float64(at%1009))
				}
			}
		}
	})
	for d := range int64(len(intervals)) {
		s.writeBlock(midnight+d*day, midnight+(d+1)*day, dir)
	}
	query := func() string { return s.QueryRange("sum(sum_over_time(m[1h]))", midnight, midnight+3*day, "3600").Body }
	want := query()

	now := time.Now()
	s.compactFully(&now)
	listing, err := catalogtest.Load(t.Context(), s.Bucket, testTenant)
	require.NoError(t, err)
	var hasMetric []bool
	for _, m := range listing.Downsampled {
		if m.IsPartOfMonth() {
			hasMetric = append(hasMetric, m.HasMetric("m"))
		}
	}
	require.Equal(t, []bool{true, false, true}, hasMetric)
	require.Equal(t, want, query())

	s.setRetention(400, "{} raw 1d, downsampled forever")
	require.Equal(t, want, query(), "skipped resolutions must not let raw samples expire")
}
