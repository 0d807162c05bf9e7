package querier

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/plan"
)

// recentSeries estimates how many series the ingesters hold for a scan, which no manifest tells. It counts those of one
// shard, and remembers the result, because dashboards and rules repeat their selectors. It is safe for concurrent use.
type recentSeries struct {
	mu     sync.Mutex
	counts map[uint64]int // By the hash of the tenant, the selector and the period.
}

const (
	// recentSeriesPeriod is the time range, of a scan's end, that shares an estimate.
	recentSeriesPeriod = 15 * time.Minute
	// maxRecentSeriesCounts takes about 2 MB. Starting over costs each selector one small request.
	maxRecentSeriesCounts = 1 << 16
)

// estimate counts a series once for each ingester that would be read.
func (r *recentSeries) estimate(ctx context.Context, ingesters source.Source, tenant string, sc *plan.Scan) (int, error) {
	mint, maxt := sc.Bounds()
	key := xxhash.Sum64String(fmt.Sprint(tenant, "\xff", sc.Selector(), maxt/recentSeriesPeriod.Milliseconds()))
	r.mu.Lock()
	n, ok := r.counts[key]
	r.mu.Unlock()
	if ok {
		return n, nil
	}
	sample, err := ingesters.Scan(ctx, source.Request{
		Tenant: tenant, Selectors: (&plan.Request{Scan: sc}).Selectors(), LabelsOnly: true,
		Start: max(mint, maxt-time.Hour.Milliseconds()), End: maxt, Shard: encoding.Shard{Count: sampledShards},
	})
	if err != nil {
		return 0, err
	}
	defer sample.Close()
	n = sample.Summary().Series * sampledShards
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.counts == nil || len(r.counts) == maxRecentSeriesCounts {
		r.counts = map[uint64]int{}
	}
	r.counts[key] = n
	return n, nil
}

// sampledShards makes the sample a dozen nodes in the smallest fleet whose queries are worth splitting.
const sampledShards = 16
