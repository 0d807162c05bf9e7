package querier_test

import (
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// Recent queries, such as those of alerts, must not depend on the bucket because results have been recomputed.
func TestRecomputedResultsDuringBucketOutage(t *testing.T) {
	s := newServer(t, nil)
	recomputed, now := base+hour/4, base+hour
	queriertest.Fill(t, s.Ingester.DB, queriertest.Sample(recomputed, 1, nil, "x"))
	queriertest.Fill(t, s.Ingester.DB, queriertest.Sample(now, 3, nil, "x"))

	dir := t.TempDir()
	head, err := build.NewHead(t.TempDir())
	require.NoError(t, err)
	defer head.Close()
	require.NoError(t, build.Append(t.Context(), head, promql.Matrix{
		{Metric: labels.FromStrings("__name__", "x"), Floats: []promql.FPoint{{T: recomputed, F: 2}}},
	}))
	r := &block.Replacement{ID: ulid.Make(), From: base, To: base + hour/2}
	r.Series = []block.Selector{block.MetricSelector("x")}
	m, err := build.Write(t.Context(), build.Output{Dir: dir}, build.Input{
		From: base, To: base + 2*hour, TSDBBlocks: []tsdb.BlockReader{head}, Replacement: r,
		Sources: []ulid.ULID{ulid.Make(), r.ID},
	})
	require.NoError(t, err)
	require.NoError(t, catalogtest.Upload(t.Context(), s.Bucket, queriertest.Tenant, dir, m))
	require.NoError(t, s.Store.Sync(t.Context(), queriertest.Tenant))
	require.Equal(t, "5", s.Value("sum(sum_over_time(x[1h]))", now))

	listen := func(wrap func(querier.Bucket) querier.Bucket) {
		s.Listen(func(c *querier.Config, o *querier.Options) {
			c.IngesterRetention, c.Timeout = 6*time.Hour, 10*time.Second
			o.Now = func() time.Time { return time.UnixMilli(now) }
			o.Bucket, o.Registerer = wrap(s.Store), nil
		})
	}
	listen(func(b querier.Bucket) querier.Bucket { return hangingReads{b} })
	require.Equal(t, "3", s.Value("sum(x)", now), "the block has nothing in the query's range")

	listen(func(b querier.Bucket) querier.Bucket { return queriertest.UnavailableBucket{Bucket: b} })
	resp := s.Query("sum(sum_over_time(x[1h]))", now)
	require.Contains(t, string(resp.Data), `"4"`, "the old result stands in for the new one")
	require.Len(t, resp.Warnings, 1)
}
