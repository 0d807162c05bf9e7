package ingester

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// A head is cut into blocks while it goes on. TSDB could do that by itself, in blocks of one width. A block costs much,
// however little is in it, and each one that is here makes the next one dearer: a sender of history, who writes a month
// in a minute, would outrun that.

// day is the width of blocks of the past (ms). In the bucket there are days, of UTC.
const day = int64(24 * time.Hour / time.Millisecond)

// past tells whether something ended (Unix ms) so long ago that nobody waits for a block of it.
func past(end, now int64) bool { return now-end > day }

// manySeries is from how many series on a head is cut into short blocks always. What a block costs is what its series
// cost then, a day of them would take much memory until it is cut, and the block would be hard to carry.
const manySeries = 30_000

// blockWidth returns the width (ms) of the block that is cut at the time from (Unix ms): a day that is past becomes
// one.
func blockWidth(from, now, usual int64, inHead uint64) int64 {
	if usual < day && inHead < manySeries && past(from-from%day+day, now) {
		return day
	}
	return usual
}

// blockWidth returns the width (ms) of the block that is cut at a time (Unix ms).
func (t *tenantDB) blockWidth(from int64) int64 {
	return blockWidth(from, t.owner.now().UnixMilli(), t.owner.cfg.BlockDuration.Milliseconds(), t.db.Head().NumSeries())
}

// nextBlock returns the first and the last ms of the next block of the head. due tells whether all of it is there: what
// comes for that time from now on is late.
func (t *tenantDB) nextBlock() (from, to int64, due bool) {
	oldest, newest := t.db.Head().MinTime(), t.db.Head().MaxTime()
	if oldest > newest {
		return 0, 0, false // it is empty
	}
	from, to = window(oldest, newest, t.blockWidth(oldest))
	// TSDB takes samples in order until they are half a block behind the newest one.
	return from, to, newest-to > t.owner.cfg.BlockDuration.Milliseconds()/2
}

// cutRetry is how long after a failure a head is cut again, at the earliest.
const cutRetry = time.Second

// cutDue has the blocks cut that are due, unless somebody does it already. It does not wait for that.
func (t *tenantDB) cutDue() {
	if _, _, due := t.nextBlock(); !due || t.unlogged.Load() || !t.cutting.CompareAndSwap(false, true) {
		return
	}
	if !t.peek() { // whoever closes the tenant waits until it is done
		t.cutting.Store(false)
		return
	}
	go func() {
		defer t.release()
		defer t.cutting.Store(false)
		ctx := t.owner.life
		if err := t.cutBlocks(ctx); err != nil && ctx.Err() == nil {
			t.log.Error("cut blocks of the head", "err", err)
			select {
			case <-ctx.Done():
			case <-time.After(cutRetry):
			}
		}
	}()
}

// cutBlocks cuts all blocks that are due, and then late samples.
func (t *tenantDB) cutBlocks(ctx context.Context) error {
	for cut := true; cut; {
		if err := ctx.Err(); err != nil {
			return err
		}
		var err error
		if cut, err = t.cutBlock(); err != nil {
			return err
		}
	}
	return t.cutLateSamples(ctx)
}

// cutLateSamples writes the late samples of the head into blocks.
func (t *tenantDB) cutLateSamples(ctx context.Context) error {
	t.emptying.Lock()
	defer t.emptying.Unlock()
	if t.logsAreGone() {
		return nil // salvage saves them
	}
	if err := t.db.CompactOOOHead(ctx); err != nil {
		return fmt.Errorf("cut late samples of tenant %s: %w", t.name, err)
	}
	return nil
}

// cutBlock cuts the next block if it is due.
func (t *tenantDB) cutBlock() (cut bool, err error) {
	t.emptying.Lock()
	defer t.emptying.Unlock()
	from, to, due := t.nextBlock()
	if !due || t.unlogged.Load() {
		return false, nil
	}
	if err := t.db.CompactHead(tsdb.NewRangeHeadWithIsolationDisabled(t.db.Head(), from, to)); err != nil {
		return false, fmt.Errorf("from %s to %s: %w", formatTime(from), formatTime(to), err)
	}
	return true, nil
}

// By how much a sender of history may be ahead. Memory, logs and local blocks would grow without end otherwise.
const (
	// blocksAhead is how many blocks the head may have: one that is cut, one that comes in, and one between them.
	blocksAhead = 3
	// localAhead is how many blocks may be here. They stay until every querier knows them from the bucket, and TSDB
	// looks at each when it cuts one.
	localAhead = 1000
)

// outrun tells whether there is so much here that the past has to wait.
func (t *tenantDB) outrun() bool {
	oldest, newest := t.db.Head().MinTime(), t.db.Head().MaxTime()
	return newest > oldest && newest-oldest > blocksAhead*t.blockWidth(oldest) || len(t.db.Blocks()) >= localAhead
}

// Most blocks are cut in less than historyWait, so a request with samples of the past waits for so long before its
// sender is asked to come back.
const (
	historyWait = time.Second
	historyLook = 10 * time.Millisecond
)

// pace holds up a request that brings only samples of the past, while there is too much of it here. Others never wait.
func (t *tenantDB) pace(ctx context.Context, b *series.Batch, now int64) error {
	if !t.outrun() {
		return nil
	}
	if newest := newestIn(b); !past(newest, now) || newest < t.oldest(now) { // what is too late is refused at once
		return nil
	}
	for deadline := time.Now().Add(historyWait); t.outrun(); time.Sleep(historyLook) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return series.Errorf(series.Unavailable, "tenant %s: samples of the past come faster than blocks of them are cut and uploaded; the head begins at %s, and %d blocks are here",
				t.name, formatTime(t.db.Head().MinTime()), len(t.db.Blocks()))
		}
		t.cutDue()
	}
	return nil
}

// newestIn returns the time (Unix ms) of the newest sample of a request, math.MaxInt64 if it has none.
func newestIn(b *series.Batch) int64 {
	if len(b.Samples)+len(b.Histograms) == 0 {
		return math.MaxInt64
	}
	newest := int64(math.MinInt64)
	for i := range b.Samples {
		newest = max(newest, b.Samples[i].T)
	}
	for i := range b.Histograms {
		newest = max(newest, b.Histograms[i].T)
	}
	return newest
}
