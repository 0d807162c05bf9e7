package querier

import (
	"context"

	"github.com/prometheus/prometheus/util/stats"

	ranges "github.com/varvedb/varve/pkg/rangecache"
)

// queryStats are what Prometheus says of a query that was sent with stats=all, and what was read of columns for it.
type queryStats struct {
	*stats.BuiltinStats
	Columns columnStats `json:"columns"`
}

type columnStats struct {
	Requests   int64 `json:"bucketRequests"`
	Bytes      int64 `json:"bucketBytes"`
	CacheBytes int64 `json:"cacheBytes"`
}

// renderStats implements v1.StatsRenderer.
func renderStats(ctx context.Context, s *stats.Statistics, param string) stats.QueryStats {
	if param == "" {
		return nil
	}
	own, read := stats.NewQueryStats(s).Builtin(), ranges.StatsOf(ctx)
	return &queryStats{&own, columnStats{read.Requests.Load(), read.Bytes.Load(), read.CacheBytes.Load()}}
}
