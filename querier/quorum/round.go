package quorum

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// round sends one request to a set of ingesters and reads their streams of T concurrently. The standbys, ingesters that
// a quorum does not need, get the request only if another one fails or is slow. This is called hedging.
type round[T any] struct {
	q   *querier
	ctx context.Context
	// fetch streams one ingester's values until they are exhausted or yield returns false.
	fetch func(ctx context.Context, ing Ingester, yield func(T) bool) (annotations.Annotations, error)
	// skipFilter, if set, returns a predicate that matches values the round has already passed. A standby that joins
	// midway skips them.
	skipFilter func() func(T) bool
	// allowPartial continues the round even if the result may be incomplete.
	allowPartial bool

	readers   []*reader[T]
	standby   []int // indices into View.Members; not queried yet
	filled    bool  // fill has been called
	tracker   *failureTracker
	warnings  annotations.Annotations
	quorumErr error // non-nil if the result may be incomplete
	err       error // terminal error
}

// reader buffers one ingester's stream.
type reader[T any] struct {
	member int // index into View.Members
	start  time.Time
	items  chan item[T]

	value T
	ready bool // value is set and not yet consumed
	done  bool
}

// item is a stream element. The last item has err set, to errEnd on success.
type item[T any] struct {
	value    T
	warnings annotations.Annotations
	err      error
}

var errEnd = errors.New("end of stream")

// start queries the given ingesters in the background, and holds the standbys in reserve.
func (r *round[T]) start(wanted slots.Set, members, standby []int) {
	r.tracker, r.standby = r.q.newTracker(r.ctx, wanted), standby
	r.q.s.metrics.queried.Observe(float64(len(members)))
	for _, i := range members {
		r.read(i, nil)
	}
}

// read starts streaming from an ingester, discarding values that match drop.
func (r *round[T]) read(member int, drop func(T) bool) {
	m := &reader[T]{member: member, start: time.Now(), items: make(chan item[T], 64)}
	r.readers = append(r.readers, m)
	yield := func(i item[T]) bool {
		select {
		case m.items <- i:
			return true
		case <-r.ctx.Done():
			return false
		}
	}
	r.q.wg.Go(func() {
		warnings, err := r.fetch(r.ctx, r.q.view.Members[member].Ingester, func(value T) bool {
			return drop != nil && drop(value) && r.ctx.Err() == nil || yield(item[T]{value: value})
		})
		yield(item[T]{warnings: warnings, err: cmp.Or(err, errEnd)})
	})
}

// Values of the reason label of varve_querier_hedged_reads_total.
const (
	hedgeFailure  = "failure"
	hedgeSlow     = "slow"
	hedgeConflict = "conflict"
)

// hedge sends the request to all standbys.
func (r *round[T]) hedge(reason string) {
	if len(r.standby) == 0 {
		return
	}
	r.q.s.metrics.hedged.WithLabelValues(reason).Inc()
	var drop func(T) bool
	if r.skipFilter != nil {
		drop = r.skipFilter()
	}
	for _, i := range r.standby {
		r.read(i, drop)
	}
	r.standby = nil
}

// fill blocks until every reader has a value or is done. Slow readers are abandoned if the result is complete without
// them. The first call also checks that a quorum is possible at all.
func (r *round[T]) fill() {
	if !r.filled {
		r.filled = true
		r.checkQuorum()
	}
	var start time.Time                   // start of the first wait
	for i := 0; i < len(r.readers); i++ { // hedging may append readers
		m := r.readers[i]
		if r.poll(m); r.isPending(m) {
			if start.IsZero() {
				start = time.Now()
			}
			r.await(m, start)
		}
	}
}

func (r *round[T]) isPending(m *reader[T]) bool { return !m.ready && !m.done && r.err == nil }

// poll consumes m's next item without blocking.
func (r *round[T]) poll(m *reader[T]) {
	for r.isPending(m) {
		select {
		case i := <-m.items:
			r.receive(m, i)
		default:
			return
		}
	}
}

const slowCheckInterval = 50 * time.Millisecond

// await blocks until m has a value or is done. The round has been blocked since start.
func (r *round[T]) await(m *reader[T], start time.Time) {
	ticker := time.NewTicker(slowCheckInterval)
	defer ticker.Stop()
	for r.isPending(m) {
		select {
		case i := <-m.items:
			r.receive(m, i)
		case <-r.ctx.Done():
			r.err = r.ctxErr()
		case <-ticker.C:
			r.handleSlow(start)
		}
	}
}

func (r *round[T]) receive(m *reader[T], i item[T]) {
	r.warnings.Merge(i.warnings)
	switch {
	case i.err == errEnd:
		m.done = true
	case i.err != nil:
		m.done = true
		r.markFailed(m, i.err)
	default:
		m.value, m.ready = i.value, true
		r.q.s.timeouts.markHealthy(r.name(m))
	}
}

func (r *round[T]) timeout(m *reader[T]) time.Duration {
	if r.q.view.Members[m.member].Suspect {
		return r.q.s.timeouts.short()
	}
	return r.q.s.timeouts.get(r.name(m))
}

func (r *round[T]) name(m *reader[T]) string { return r.q.view.Members[m.member].Name }

// markFailed records an ingester's failure and hedges if the remaining ingesters are not a quorum.
func (r *round[T]) markFailed(m *reader[T], err error) {
	if errors.Is(err, budget.ErrExceeded) || r.ctx.Err() != nil {
		r.err = cmp.Or(r.ctxErr(), err)
		return
	}
	r.q.s.metrics.failures.WithLabelValues(r.name(m)).Inc()
	r.tracker.add(m.member, err)
	if !r.activeQuorumWithout(nil) {
		r.hedge(hedgeFailure)
	}
	r.checkQuorum()
}

// checkQuorum ends the round if too many ingesters have failed, unless partial results are allowed.
func (r *round[T]) checkQuorum() {
	r.quorumErr = r.tracker.check()
	if r.quorumErr != nil && !r.allowPartial {
		r.err = cmp.Or(r.err, r.ctxErr(), r.quorumErr)
	}
}

// ctxErr wraps the context's error. It takes precedence over ingester errors, which cancellation also causes.
func (r *round[T]) ctxErr() error {
	if r.ctx.Err() == nil {
		return nil
	}
	return fmt.Errorf("query ingesters: %w", r.ctx.Err())
}

// handleSlow deals with the readers that have blocked the round since start, by querying the standbys or by abandoning
// those readers. It abandons them only all at once, when each has timed out and the result is complete without any of
// them. Otherwise it could drop a recently slow ingester after its short timeout, and then need it when another hangs.
func (r *round[T]) handleSlow(start time.Time) {
	var slow []*reader[T]
	withinTimeout := false
	for _, m := range r.readers {
		if r.poll(m); !r.isPending(m) { // poll first to notice a queued failure
			continue
		}
		slow = append(slow, m)
		waited := min(time.Since(start), time.Since(m.start))
		withinTimeout = withinTimeout || waited < r.timeout(m)
	}
	switch {
	case r.err != nil || len(slow) == 0:
	case !withinTimeout && r.canAbandon(slow):
		for _, m := range slow {
			m.done = true
			r.q.s.timeouts.markSlow(r.name(m))
			r.markFailed(m, errTimeout)
		}
	case len(slow) == len(r.readers): // all are slow, so the request is probably expensive; wait longer
		if time.Since(start) >= r.q.s.cfg.timeout {
			r.hedge(hedgeSlow)
		}
	case len(r.standby) > 0 && time.Since(start) >= r.q.s.cfg.hedgeDelay():
		for _, m := range slow {
			r.q.s.timeouts.markSlow(r.name(m)) // stop waiting as soon as the standbys respond
		}
		r.hedge(hedgeSlow)
	}
}

// activeQuorumWithout reports whether the result is complete without the given readers and without the standbys.
func (r *round[T]) activeQuorumWithout(slow []*reader[T]) bool {
	tracker := r.assumeFailed(slow)
	for _, i := range r.standby {
		tracker.add(i, errTimeout)
	}
	uncovered := tracker.uncovered()
	return uncovered.Empty()
}

// canAbandon reports whether the result is complete without the given readers. Once no standbys remain, an ingester is
// also dispensable if it has uploaded the queried data. Looking that up may block.
func (r *round[T]) canAbandon(slow []*reader[T]) bool {
	if len(r.standby) > 0 {
		return r.activeQuorumWithout(slow)
	}
	return r.assumeFailed(slow).check() == nil
}

// assumeFailed returns a copy of the round's tracker in which the given readers have timed out.
func (r *round[T]) assumeFailed(slow []*reader[T]) *failureTracker {
	tracker := *r.tracker
	tracker.failures = slices.Clone(tracker.failures)
	for _, m := range slow {
		tracker.add(m.member, errTimeout)
	}
	return &tracker
}

var errTimeout = errors.New("timed out")

// orWarning converts a quorum error to a warning if ctx allows partial responses.
func orWarning(ctx context.Context, err error) (annotations.Annotations, error) {
	if err == nil || !series.PartialAllowed(ctx) || ctx.Err() != nil || errors.Is(err, budget.ErrExceeded) {
		return nil, err
	}
	var warnings annotations.Annotations
	return warnings.Add(fmt.Errorf("result may be incomplete: %w", err)), nil
}
