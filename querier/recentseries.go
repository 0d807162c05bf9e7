package querier

import (
	"context"
	"fmt"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/plan"
)

const (
	// Scans of one selector share an estimate if they end within the same recentSeriesPeriod.
	recentSeriesPeriod = 15 * time.Minute
	// recentCountsBytes is the capacity of the cache of estimates, and recentCountBytes is the size of one entry.
	recentCountsBytes = 4 << 20
	recentCountBytes  = 64
	// sampledShards makes the sample a dozen nodes in the smallest fleet whose queries are worth splitting.
	sampledShards = 16
)

// recentSeries estimates how many series the ingesters hold for a scan, which no manifest tells. A series counts once
// for each ingester that would be read. It samples one shard and remembers the result, because dashboards and rules
// repeat their selectors.
// The estimate only decides how a query is split, so a stale or colliding cache entry cannot change a result.
func (s *splitter) recentSeries(ctx context.Context, tenant string, sc *plan.Scan) (int, error) {
	mint, maxt := sc.Bounds()
	period := maxt / recentSeriesPeriod.Milliseconds()
	key := xxhash.Sum64String(fmt.Sprint(tenant, "\xff", sc.Selector(), period))
	if n, ok := s.recentCounts.Get(key); ok {
		return n, nil
	}

	sample, err := s.stores.recentSummary(ctx, source.Request{
		Tenant: tenant, Selectors: (&plan.Request{Scan: sc}).Selectors(),
		Start: max(mint, maxt-time.Hour.Milliseconds()), End: maxt, Shard: encoding.Shard{Count: sampledShards},
	})
	if err != nil {
		return 0, err
	}
	n := sample.Series * sampledShards
	s.recentCounts.Put(key, n, recentCountBytes)
	return n, nil
}
