package ingester

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// What happens when memory is full, or a tenant has too many series: new ones are refused, and those that have ended
// are cut out of the heads.

func (i *Ingester) checkMemory() {
	i.memory.Lock() // what is found first is not acted on last
	defer i.memory.Unlock()
	h, was := i.heap(), i.memFull.Load()
	full := h.full(was, i.cfg.MemoryLimit)
	if full == was {
		return
	}
	i.fullFrom.Store(i.now().UnixMilli())
	i.memFull.Store(full)
	log := i.log.With("heap_bytes", h.used, "of_it_live", h.live, "memory_limit", i.cfg.MemoryLimit)
	if full {
		log.Error("memory is full: new series are refused, known ones go on")
		i.wantRoom()
	} else {
		log.Info("memory has room again: new series are taken")
	}
}

// wantRoom has room made at once.
func (i *Ingester) wantRoom() {
	select {
	case i.wanted <- struct{}{}:
	default:
	}
}

// makeRoomAgain makes room whenever it is wanted, and again and again while memory is full,
// for as long as ctx lives. It waits for queries, so nothing else waits for it.
func (i *Ingester) makeRoomAgain(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(i.pause()):
		case <-i.wanted:
		}
		i.MakeRoom(ctx)
	}
}

// evictAtOnce is how many tenants evict at the same time: one that waits for its readers does not
// hold up the others, and not all of them write blocks while there is no memory.
const evictAtOnce = 4

// MakeRoom drops series that have ended from heads that have many, and from every head while memory is full.
func (i *Ingester) MakeRoom(ctx context.Context) {
	i.room.Lock()
	defer i.room.Unlock()
	var evicting sync.WaitGroup
	defer evicting.Wait()
	places := make(chan struct{}, evictAtOnce)
	for _, t := range i.all() {
		places <- struct{}{}
		evicting.Go(func() {
			defer func() { <-places }()
			i.makeRoomIn(ctx, t)
		})
	}
}

func (i *Ingester) makeRoomIn(ctx context.Context, t *tenantDB) {
	if ctx.Err() != nil || !t.peek() {
		return
	}
	defer t.release()
	if !i.memFull.Load() && !t.crowded(evictFrom) {
		return
	}
	if err := t.evictEnded(ctx); err != nil {
		t.log.Error("make room in memory", "err", err)
	}
}

// endedShare: series that have ended are evicted once they are one in so many. Few are left
// to go with the rest of the head: each round writes a block.
const endedShare = 20

// evictEnded cuts the series that have ended into blocks of their own and drops them from the head: those of which their
// senders said so with a stale marker, and if the tenant has too many all the same, those that have fallen silent.
func (t *tenantDB) evictEnded(ctx context.Context) error {
	head := t.db.Head()
	// Those that the last round had to leave do not count: it would be in vain again.
	ended := head.NumStaleSeries()
	ended -= min(ended, t.evictions.left)
	if manyOf(ended, head) {
		err := t.evict(ctx, t.db.CompactStaleHead)
		t.evictions.left = head.NumStaleSeries()
		if err != nil {
			return err
		}
	}
	// Not for want of memory alone: a series of which samples come seldom would be refused when it comes back.
	if !t.crowded(evictFrom) {
		return nil
	}
	silent, err := t.silentSeries(ctx)
	if err != nil || !manyOf(uint64(len(silent)), head) {
		return err
	}
	defer t.silent.forget()
	return t.evict(ctx, func() error { return t.db.CompactSelectedSeries(silent) })
}

// manyOf tells whether it is worth a block to evict so many series from the head.
func manyOf(series uint64, head *tsdb.Head) bool {
	return series > 0 && series >= head.NumSeries()/endedShare
}

// evict has TSDB cut series out of the head.
func (t *tenantDB) evict(ctx context.Context, cut func() error) error {
	t.emptying.Lock()
	defer t.emptying.Unlock()
	if t.logsAreGone() {
		return t.failure()
	}
	// Series with late samples in the head stay.
	if err := t.db.CompactOOOHead(ctx); err != nil {
		return fmt.Errorf("cut late samples of tenant %s: %w", t.name, err)
	}
	head := t.db.Head()
	all := head.NumSeries()
	err := t.readers.during(ctx, &t.writing, cut)
	if err := t.evictions.ended(head); err != nil {
		return fmt.Errorf("find what is left of ended series of tenant %s: %w", t.name, err)
	}
	if err != nil {
		return fmt.Errorf("cut series of tenant %s that have ended: %w", t.name, err)
	}
	dropped := all - min(all, head.NumSeries())
	t.log.Info("series that have ended were dropped from the head, to make room", "series", dropped, "of", all)
	return nil
}

// evictions remembers what was cut out of the head while it goes on: TSDB, which cuts the head at its
// end otherwise, does not look into blocks when a series comes back.
type evictions struct {
	left uint64 // ended series that stayed, after the last round; of the one who evicts

	// upTo (Unix ms) is up to when blocks may have samples of which the head does not know.
	upTo atomic.Int64
	// mark is the newest reference there was when the last eviction ended: series with
	// greater ones may have been here before. 0 while one goes on, and after a start: of all series.
	mark atomic.Uint64
	// kept are series that the head still has, for their exemplars, but not their samples.
	kept atomic.Pointer[map[storage.SeriesRef]struct{}]
	// newest is the greatest reference that was given to a new series.
	newest atomic.Uint64
	// waiting is since when (Unix ms) new series are refused as the head is crowded; 0: they are not.
	waiting atomic.Int64
	// dropping is since when (Unix ms) series are being dropped; 0: they are not. Until it is done no
	// series is made: TSDB logs the end of the old one last, and a replay would take one that came
	// back in between for it.
	dropping atomic.Int64
}

// found takes over what earlier processes evicted.
func (e *evictions) found(db *tsdb.DB, now time.Time) {
	e.upTo.Store(evictedBefore(db, now.UnixMilli()))
	e.mark.Store(0)
	e.left = 0
}

// writes notes that a block of series is being written that will be dropped. If they have samples that are newer than
// newest (Unix ms), these are of the future: until that time has come, others must not be compared with blocks.
func (e *evictions) writes(newest int64) {
	e.dropping.Store(0)
	e.mark.Store(0)
	e.upTo.Store(max(e.upTo.Load(), newest))
}

// wrote notes that a block has been written, or that nothing was to be in it: the dropping comes next, if not another
// block.
func (e *evictions) wrote(now time.Time) { e.dropping.Store(now.UnixMilli()) }

// ended notes that the dropping is over.
func (e *evictions) ended(head *tsdb.Head) error {
	defer e.dropping.Store(0)
	kept, err := withoutSamples(head)
	if err != nil {
		return err
	}
	e.kept.Store(&kept)
	e.mark.Store(e.newest.Load())
	return nil
}

// withoutSamples returns the series in the head that have no samples there.
func withoutSamples(head *tsdb.Head) (map[storage.SeriesRef]struct{}, error) {
	kept := map[storage.SeriesRef]struct{}{}
	var samples []chunks.Meta
	err := eachSeries(context.Background(), head, &samples, func(ref storage.SeriesRef, _ labels.Labels) error {
		if len(samples) == 0 {
			kept[ref] = struct{}{}
		}
		return nil
	})
	return kept, err
}

// made notes the reference of a new series.
func (t *tenantDB) made(ref storage.SeriesRef) {
	newest := &t.evictions.newest
	for old := newest.Load(); uint64(ref) > old && !newest.CompareAndSwap(old, uint64(ref)); old = newest.Load() {
	}
}

// mayBeEvicted tells whether a block may have a sample of the series at that time although the head,
// if it has the series (ref is not 0), knows nothing of it.
func (t *tenantDB) mayBeEvicted(ref storage.SeriesRef, at int64) bool {
	e := &t.evictions
	if at > e.upTo.Load() {
		return false
	}
	if mark := e.mark.Load(); ref == 0 || uint64(ref) > mark {
		return true
	}
	return e.keeps(ref)
}

// keeps tells whether the last eviction has left the series in the head without its samples.
func (e *evictions) keeps(ref storage.SeriesRef) bool {
	kept := e.kept.Load()
	if kept == nil {
		return false
	}
	_, ok := (*kept)[ref]
	return ok
}

// isOfEvicted tells whether a block has series that were cut out of a head which went on.
func isOfEvicted(b *tsdb.BlockMeta) bool {
	return b.Compaction.FromStaleSeries() || b.Compaction.FromSelectedSeries()
}

// evictedBefore returns up to when (Unix ms) the blocks that earlier evictions made may have
// samples of which the head does not know; 0 if there are none. The end of such a block is
// that of its part of the block grid, which may not have come yet.
func evictedBefore(db *tsdb.DB, now int64) int64 {
	end := int64(0)
	for _, b := range db.Blocks() {
		if meta := b.Meta(); isOfEvicted(&meta) {
			end = max(end, meta.MaxTime)
		}
	}
	if newest := db.Head().MaxTime(); newest > math.MinInt64 {
		end = min(end, newest, now)
	}
	return end
}

// Beside the series that live, a head has room for as many that have ended as the tenant's limit allows to live.
const (
	evictFrom = 1.5 // times the limit: those that have ended are evicted with the next round
	crowdedAt = 2.0 // times the limit: no series is made before that is done
)

// crowded tells whether the head has so many times the series of the tenant's limit, those that have ended included.
func (t *tenantDB) crowded(times float64) bool {
	head, limit := t.head.Load(), times*float64(t.owner.cfg.MaxSeries)
	switch {
	case head == nil || limit == 0:
		return false
	case t.bySlot != nil:
		has := t.inCluster(head.NumSeries(), limit)
		return has != nil && has.least >= limit
	}
	return float64(head.NumSeries()) >= limit
}

// seriesLimit refuses new series beyond the tenant's bound, while memory is full, and of slots that nobody expects here yet.
// Known series go on. While the WAL is replayed nothing is refused.
type seriesLimit struct{ t *tenantDB }

type memoryFullError struct {
	limit    int64
	lasting  bool // a resend would hold up other series for too long
	dropping bool // it was full, and series are being dropped
	crowded  bool // the tenant's head is
}

func (e *memoryFullError) Error() string {
	switch {
	case e.crowded:
		return "the tenant has twice as many series in memory as its limit, most of which have ended; " +
			"new series are refused until those are dropped, known ones go on"
	case e.dropping:
		return "memory was full, and series that have ended are being dropped; new series are refused until that is done, known ones go on"
	}
	return fmt.Sprintf("memory is full (the limit is %d bytes); new series are refused until there is room, known ones go on", e.limit)
}

type seriesLimitError struct {
	limit int
	has   *estimate // in the whole cluster; nil: this ingester is alone
}

func (e *seriesLimitError) Error() string {
	if e.has == nil {
		return fmt.Sprintf("the tenant has %d live series already, which is its limit; new series are refused", e.limit)
	}
	return fmt.Sprintf("the tenant's limit is %d series in the cluster, and it has about %d, as far as the slots tell that this ingester owns; new series are refused", e.limit, int(e.has.likely))
}

func (s seriesLimit) PreCreation(ls labels.Labels) error {
	if over := s.tooMany(); over != nil && s.t.barred(ls, over) {
		return over
	}
	if full := s.noRoom(); full != nil {
		return full
	}
	return s.t.unexpected(ls)
}

// check tells why the tenant takes no new series now, if it takes none.
func (s seriesLimit) check() error {
	if over := s.tooMany(); over != nil {
		return over
	}
	return s.noRoom()
}

// tooMany is about the tenant's own limit. Where the tenant is below it, it returns nil.
func (s seriesLimit) tooMany() *seriesLimitError {
	head, limit := s.t.head.Load(), s.t.owner.cfg.MaxSeries
	if head == nil || limit == 0 {
		return nil
	}
	all, live := s.t.countSeries(head)
	switch {
	case s.t.bySlot != nil:
		return s.t.tooManyInCluster(all, live)
	case live >= uint64(limit):
		return &seriesLimitError{limit: limit}
	}
	return nil
}

// noRoom is about memory: that of all, and what the tenant may take of it.
func (s seriesLimit) noRoom() error {
	i, cfg, e := s.t.owner, &s.t.owner.cfg, &s.t.evictions
	switch {
	case s.t.head.Load() == nil:
	case i.memFull.Load():
		return &memoryFullError{limit: cfg.MemoryLimit, lasting: i.lasts(i.fullFrom.Load())}
	case e.dropping.Load() != 0:
		return &memoryFullError{limit: cfg.MemoryLimit, lasting: i.lasts(e.dropping.Load()), dropping: true}
	case s.t.crowded(crowdedAt):
		e.waiting.CompareAndSwap(0, i.now().UnixMilli())
		i.wantRoom()
		return &memoryFullError{limit: cfg.MemoryLimit, lasting: i.lasts(e.waiting.Load()), crowded: true}
	case e.waiting.Load() != 0:
		e.waiting.Store(0)
	}
	return nil
}

// lasts tells whether senders of new series have waited for as long as they may.
func (i *Ingester) lasts(since int64) bool {
	return i.now().UnixMilli()-since >= i.cfg.MemoryFullTimeout.Milliseconds()
}

func (s seriesLimit) PostCreation(ls labels.Labels) {
	s.t.gains(ls)
	if s.t.head.Load() != nil { // else the WAL is replayed
		s.t.copy.add(ls)
	}
}

func (s seriesLimit) PostDeletion(all map[chunks.HeadSeriesRef]labels.Labels) { s.t.drops(all) }

// holdOff keeps new readers of a head waiting, now and then, while something waits for a
// moment without any: TSDB waits without end where queries overlap each other all day. The
// zero value keeps nobody waiting.
type holdOff struct {
	mu   sync.Mutex
	over chan struct{} // nil: nobody has to wait
}

// firstHold is how long readers wait at first: longer than TSDB sleeps between two looks. It
// doubles each time, up to maxHold, for there may be readers that take long.
const (
	firstHold = 1200 * time.Millisecond
	maxHold   = 30 * time.Second
)

// during calls f, and has new readers wait in turns as long as that takes and f is not writing.
func (h *holdOff) during(ctx context.Context, writing interface{ Load() bool }, f func() error) error {
	ended := make(chan struct{})
	var holding sync.WaitGroup
	holding.Go(func() { h.takeTurns(ctx, writing, ended) })
	defer holding.Wait()
	defer close(ended)
	return f()
}

func (h *holdOff) takeTurns(ctx context.Context, writing interface{ Load() bool }, ended <-chan struct{}) {
	defer h.open()
	defer func() {
		h.close() // also if it was ctx that ended: whoever closes the head waits for f, and f for readers
		<-ended
	}()
	sleep := func(d time.Duration) bool {
		select {
		case <-ended:
		case <-ctx.Done():
		case <-time.After(d):
			return true
		}
		return false
	}
	const look = 100 * time.Millisecond
	for hold := firstHold; ; {
		if !sleep(look) {
			return
		}
		if writing.Load() {
			continue
		}
		h.close()
		for held := time.Duration(0); held < hold && !writing.Load(); held += look {
			if !sleep(look) {
				return
			}
		}
		h.open()
		if !sleep(hold) {
			return
		}
		hold = min(2*hold, maxHold)
	}
}

func (h *holdOff) close() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.over == nil {
		h.over = make(chan struct{})
	}
}

func (h *holdOff) open() {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.over != nil {
		close(h.over)
		h.over = nil
	}
}

// wait returns when readers are let in.
func (h *holdOff) wait(ctx context.Context) error {
	for {
		h.mu.Lock()
		over := h.over
		h.mu.Unlock()
		if over == nil {
			return nil
		}
		select {
		case <-over:
		case <-ctx.Done():
			return fmt.Errorf("wait until series were dropped from the head: %w", errors.Join(ctx.Err(), context.Cause(ctx)))
		}
	}
}
