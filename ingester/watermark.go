package ingester

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// Queries of long ago do not need an ingester of which all samples of that time are in the bucket. For that to be sure when nobody can ask it any
// more, it promises a floor: all that is here and older can be read from the bucket, and nothing older is stored before the promise was taken back.

// floor is the promise.
type floor struct {
	// at (Unix ms) is never below what others may have been told.
	at    atomic.Int64
	lower func(ctx context.Context, oldest int64) error // see Options.LowerFloor
}

// begin says that nobody was told anything, or, where others are, that it is not known yet what an earlier process has told them.
func (f *floor) begin() {
	f.at.Store(math.MinInt64)
	if f.lower != nil {
		f.at.Store(math.MaxInt64)
	}
}

// admit returns when nobody relies any more on there being no sample as old as oldest.
func (f *floor) admit(ctx context.Context, oldest int64) error {
	if oldest >= f.at.Load() {
		return nil
	}
	if err := f.lower(ctx, oldest); err != nil {
		return series.Errorf(series.Unavailable, "take a sample of %s, which is older than what the cluster expects here: %w", formatTime(oldest), err)
	}
	return nil
}

// expect has the floor lowered for samples that are older before the request holds up anybody: that takes as long as the bucket does. commit looks again.
func (t *tenantDB) expect(ctx context.Context, b *series.Batch) error {
	floor := t.owner.floor.at.Load()
	if floor <= 0 || t.db.Head().NumSeries() > 0 && t.usual() >= floor {
		return nil // as always: what is older is refused
	}
	oldest := int64(math.MaxInt64)
	for i := range b.Samples {
		oldest = min(oldest, b.Samples[i].T)
	}
	for i := range b.Histograms {
		oldest = min(oldest, b.Histograms[i].T)
	}
	return t.owner.floor.admit(ctx, oldest)
}

// usual returns the time (Unix ms) since which samples may come any moment to a head that has some.
func (t *tenantDB) usual() int64 {
	return t.newest(t.owner.now().UnixMilli()) - (t.owner.cfg.OutOfOrderTimeWindow + t.owner.cfg.BlockDuration).Milliseconds()
}

// Floor returns the time (Unix ms) up to which Options.LowerFloor is called before a sample is stored.
func (i *Ingester) Watermark() int64 { return i.floor.at.Load() }

// SetFloor changes it. It must not be below what others were told.
func (i *Ingester) SetWatermark(ms int64) { i.floor.at.Store(ms) }

// FloorAge is how much older than Config.LocalRetention a floor is at least. Senders that were cut off bring what is some hours old, and that should not
// depend on the bucket. And what queries do without the bucket, if it is away, they never do without ingesters as well.
const WatermarkAge = 2 * time.Hour

// NextFloor returns the floor (Unix ms, a whole hour) that could be promised now; math.MinInt64 if there is none.
func (i *Ingester) NextWatermark() int64 {
	oldest := i.now().Add(-i.cfg.LocalRetention - WatermarkAge).UnixMilli()
	for _, t := range i.all() {
		oldest = min(oldest, t.floor())
	}
	if oldest < 0 {
		return math.MinInt64
	}
	return oldest - oldest%time.Hour.Milliseconds()
}

// PromiseFloor tells whether others may be told of a floor (Unix ms): all that is here and older is in the bucket for every querier to see, and from now on
// Options.LowerFloor is called before anything older is stored.
func (i *Ingester) TryRaiseWatermark(next int64) bool {
	before := i.floor.at.Swap(next)
	for _, t := range i.all() {
		t.settled() // requests that have looked at the floor before
	}
	if i.NextWatermark() >= next {
		return true
	}
	i.floor.at.CompareAndSwap(next, before) // else it was lowered meanwhile
	return false
}

// floor returns the time (Unix ms) of the oldest sample here that is not in the bucket for all to see, or that may come any moment without
// being unusual; math.MinInt64 if that is not known.
func (t *tenantDB) floor() int64 {
	oldest := t.unshipped()
	if !t.peek() {
		return oldest
	}
	defer t.release()
	if t.failure() != nil {
		return math.MinInt64 // some of it may be gone, and not be told yet
	}
	if t.db.Head().NumSeries() > 0 {
		oldest = min(oldest, t.usual())
	}
	return oldest
}
