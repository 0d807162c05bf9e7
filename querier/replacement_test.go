package querier_test

import (
	"net/url"
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// Recent queries, such as those of alerts, must not depend on the bucket because results have been recomputed.
func TestRecomputedResultsDuringBucketOutage(t *testing.T) {
	s := newServer(t, nil)
	recomputed := base + hour/4
	now := base + hour
	queriertest.Fill(t, s.Ingester.DB, queriertest.Sample(recomputed, 1, nil, "x"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Sample(now, 3, nil, "x"))

	s.replace("x", recomputed, block.TimeRange{From: base, To: base + hour/2}, 2*hour)
	// The recomputed 2 replaces the 1, so the sum is 2+3. Without the bucket, it is 1+3 again.
	require.Equal(t, "5", s.Value("sum(sum_over_time(x[1h]))", now))

	listen := func(wrap func(querier.Bucket) querier.Bucket) {
		s.Listen(func(c *querier.Config, o *querier.Options) {
			// The queries lie within the time that ingesters cover, so they may do without the bucket.
			c.IngesterRetention = 6 * time.Hour
			c.Timeout = 10 * time.Second
			o.Now = func() time.Time { return time.UnixMilli(now) }
			o.Bucket = wrap(s.Store)
			o.Registerer = nil
		})
	}
	listen(func(b querier.Bucket) querier.Bucket { return hangingReads{b} })
	require.Equal(t, "3", s.Value("sum(x)", now), "the block has nothing in the query's range")

	listen(func(b querier.Bucket) querier.Bucket { return queriertest.UnavailableBucket{Bucket: b} })
	resp := s.Query("sum(sum_over_time(x[1h]))", now)
	require.Contains(t, string(resp.Data), `"4"`, "the old result stands in for the new one")
	require.Len(t, resp.Warnings, 1)
}

// replace begins a backfill that leaves a metric with a single sample of 2 in tr, in a block of the given length.
func (s *server) replace(metric string, at int64, tr block.TimeRange, length int64) {
	t := s.T
	dir := s.T.TempDir()
	head, err := build.NewHead(t.TempDir())
	require.NoError(t, err)
	defer head.Close()
	require.NoError(t, build.Append(t.Context(), head, promql.Matrix{
		{Metric: labels.FromStrings("__name__", metric), Floats: []promql.FPoint{{T: at, F: 2}}},
	}))
	r := &block.Replacement{ID: ulid.Make(), From: tr.From, To: tr.To}
	r.Series = []block.Selector{block.MetricSelector(metric)}
	// Listing r.ID among the sources exempts the block from the replacement's own tombstone.
	m, err := build.Write(t.Context(), build.Output{Dir: dir}, build.Input{
		From: tr.From, To: tr.From + length, TSDBBlocks: []tsdb.BlockReader{head}, Replacement: r,
		Sources: []ulid.ULID{ulid.Make(), r.ID},
	})
	require.NoError(t, err)
	begin := func(*catalog.Version) (*catalog.Commit, error) {
		op := catalog.Operation{Kind: catalog.KindRuleBackfill, Targets: []catalog.Target{{Ref: catalog.RefOf(m)}}}
		return catalog.Begin(op), nil
	}
	_, err = catalog.New(s.Bucket).Upload(t.Context(), testTenant, dir, m, begin)
	require.NoError(t, err)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
}

// A backfill stays unmerged for its undo window, which must not change how other metrics are read.
func TestBackfillLeavesPlansOfOtherMetrics(t *testing.T) {
	l := newLifecycle(t, `{__name__="expired"} raw 1d, downsampled forever`)
	for _, metric := range []string{"x", "other", "expired"} {
		l.upload(0, 2*day, minute, 1, metric)
	}
	l.compactAll()
	explain := func() (plans []string) {
		for _, query := range []string{"sum_over_time(other[2d])", "irate(other[2d])", "sum_over_time(expired[2d])"} {
			resp := l.Get("/api/v1/explain", url.Values{"query": {query}, "time": {rfc3339(2 * day)}})
			require.Empty(t, resp.Warnings)
			plans = append(plans, resp.Body)
		}
		return plans
	}
	want := explain()
	require.Contains(t, want[0], "1h aggregates")
	require.Contains(t, want[1], "raw")
	require.Contains(t, want[2], "1h aggregates")

	l.replace("x", midnight+hour, block.TimeRange{From: midnight, To: midnight + day}, day)
	l.replace("added", midnight+day+hour, block.TimeRange{From: midnight + day, To: midnight + 2*day}, day)
	// Restart the querier with the clock (day 400) and the rules that compactAll set, so that it sees the new blocks.
	l.setRetention(400, l.rules...)
	require.Equal(t, want, explain())
	// Each day has 1,440 samples of 1. The first day of x has been replaced by a single 2.
	l.requireSum("sum_over_time(expired[2d])", 2880)
	l.requireSum("sum_over_time(x[2d])", 2+1440)
	l.requireSum("sum_over_time(added[2d])", 2)
	l.requireSum(`sum_over_time({__name__=~"a.*"}[2d])`, 2)
}
