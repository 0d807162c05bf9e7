package api

import (
	"context"

	"github.com/prometheus/prometheus/util/stats"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
)

// queryStats extends Prometheus' query statistics with block reads and memory.
type queryStats struct {
	*stats.BuiltinStats
	Blocks     blockStats `json:"blocks"`
	PeakMemory int64      `json:"peakMemoryBytes"`
}

type blockStats struct {
	Requests   int64 `json:"bucketRequests"`
	Bytes      int64 `json:"bucketBytes"`
	CacheBytes int64 `json:"cacheBytes"`
}

// renderStats implements v1.StatsRenderer. param is the request's "stats" parameter.
//
// Prometheus gives the codec no access to the request, so the result also carries the request's sender (its
// http.ResponseWriter) there, even if no statistics were asked for; see send.go.
func renderStats(ctx context.Context, s *stats.Statistics, param string) stats.QueryStats {
	var rendered stats.QueryStats
	if param != "" {
		builtin := stats.NewQueryStats(s).Builtin()
		read := querystats.FromContext(ctx)
		blocks := blockStats{
			Requests:   read.BucketRequests.Load(),
			Bytes:      read.BucketBytes.Load(),
			CacheBytes: read.CacheBytes.Load(),
		}
		rendered = &queryStats{BuiltinStats: &builtin, Blocks: blocks, PeakMemory: budget.FromContext(ctx).Peak()}
	}
	if sender, ok := ctx.Value(senderKey{}).(*sender); ok {
		return senderStats{QueryStats: rendered, sender: sender}
	}
	return rendered
}
