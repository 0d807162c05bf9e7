package api

import (
	"context"

	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/pkg/rangecache"
)

// queryStats extends Prometheus' query statistics with block reads.
type queryStats struct {
	*stats.BuiltinStats
	Blocks blockStats `json:"blocks"`
}

type blockStats struct {
	Requests   int64 `json:"bucketRequests"`
	Bytes      int64 `json:"bucketBytes"`
	CacheBytes int64 `json:"cacheBytes"`
}

// renderStats implements v1.StatsRenderer.
func renderStats(ctx context.Context, s *stats.Statistics, param string) stats.QueryStats {
	if param == "" {
		return nil
	}
	builtin, read := stats.NewQueryStats(s).Builtin(), rangecache.StatsFromContext(ctx)
	return &queryStats{&builtin, blockStats{read.Requests.Load(), read.Bytes.Load(), read.CacheBytes.Load()}}
}
