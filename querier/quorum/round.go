package quorum

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/slots"
)

// read holds what the calls of one request have in common: a view of the cluster, the slots to read, and the ingesters
// that have failed. Its result is complete if each slot has a quorum.
type read struct {
	store           *Store
	view            *View
	wanted          slots.Set
	partialResponse bool // Go on even if the result may be incomplete.

	mu      sync.Mutex // Guards the fields below, once gather has returned.
	tracker *failureTracker
	// queried and standby are indices into view.Members. The standbys, which a quorum does not need, are asked only if
	// another ingester fails or is slow. This is called hedging.
	queried, standby []int
	quorumErr        error // Not nil if the result may be incomplete.
}

// newRead returns a read of all ingesters that hold the wanted slots, for samples in [mint, maxt] (Unix ms).
func (s *Store) newRead(ctx context.Context, wanted slots.Set, mint, maxt int64) (*read, error) {
	view := s.view()
	if err := view.validate(); err != nil {
		return nil, err
	}

	// Each ingester is looked up in the bucket at most once. The answer holds for the whole request, which need not see
	// writes that are acknowledged after it has started.
	var lookups sync.Map // ingester name -> func() bool
	isUploaded := func(member string) bool {
		newLookup := sync.OnceValue(func() bool { return view.InBucket != nil && view.InBucket(ctx, member, maxt) })
		stored, _ := lookups.LoadOrStore(member, newLookup)
		lookup := stored.(func() bool)
		return lookup()
	}
	tracker := newFailureTracker(view, wanted, mint, isUploaded)
	return &read{store: s, view: view, wanted: wanted, tracker: tracker, queried: view.readSet(wanted)}, nil
}

// minimize turns the ingesters that a quorum does not need into standbys. Unless it has found one slow, every querier
// of a zone makes the same choice for the same request and view, so an unacknowledged sample on one ingester does not
// appear and disappear between queries.
func (r *read) minimize(req source.Request) {
	r.queried, r.standby = r.view.minimalReadSet(r.wanted, r.tracker, r.store.preference(req), r.isReliable)
}

func (s *Store) preference(req source.Request) preference {
	seed := xxhash.Sum64String(fmt.Sprint(req.Tenant, req.Selectors))
	p := preference{zone: s.cfg.Zone, since: math.MaxInt64, seed: seed}
	if req.Output != nil { // A restart matters only to a digest read, whose checksums cover whole hours.
		p.since = req.Start - req.Start%time.Hour.Milliseconds()
	}
	return p
}

// isReliable reports whether an ingester can be expected to respond promptly.
func (r *read) isReliable(member int) bool {
	return !r.view.Members[member].Suspect && !r.store.timeouts.isSlow(r.name(member))
}

func (r *read) name(member int) string { return r.view.Members[member].Name }

// response is the outcome of a call to one ingester.
type response[T any] struct {
	member int
	value  T
	err    error
}

func concat[T any](responses []response[[]T]) (all []T) {
	for _, resp := range responses {
		all = append(all, resp.value...)
	}
	return all
}

// round is one call to a set of ingesters.
type round[T any] struct {
	*read
	ctx     context.Context
	fetch   func(context.Context, source.Recent) (T, error)
	discard func(T) // Receives the values that arrive after the round has ended. It may be nil.

	pending   map[int]time.Time // When each ingester that has yet to respond was called.
	responses chan response[T]
	received  []response[T] // The successful responses.
}

// gather calls fetch on the ingesters of r concurrently. It hedges, and abandons slow ingesters if the result is
// complete without them. It fails without a quorum, unless r.partialResponse is set. The responses are valid even on
// error.
func gather[T any](
	ctx context.Context, r *read, fetch func(context.Context, source.Recent) (T, error), discard func(T),
) ([]response[T], error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	rd := &round[T]{
		read:      r,
		ctx:       ctx,
		fetch:     fetch,
		discard:   discard,
		pending:   map[int]time.Time{},
		responses: make(chan response[T]),
	}
	r.store.metrics.queried.Observe(float64(len(r.queried)))
	for _, member := range r.queried {
		rd.call(member)
	}
	err := rd.await()
	if ctx.Err() != nil { // Do not blame the ingesters for calls that have failed because the request has ended.
		err = fmt.Errorf("query ingesters: %w", ctx.Err())
	}
	slices.SortFunc(rd.received, func(a, b response[T]) int { return a.member - b.member })
	return rd.received, err
}

func (rd *round[T]) call(member int) {
	rd.pending[member] = time.Now()
	go func() {
		value, err := rd.fetch(rd.ctx, rd.view.Members[member].Ingester)
		select {
		case rd.responses <- response[T]{member: member, value: value, err: err}:
		case <-rd.ctx.Done():
			rd.drop(value, err)
		}
	}()
}

func (rd *round[T]) drop(value T, err error) {
	if err == nil && rd.discard != nil {
		rd.discard(value)
	}
}

const slowCheckInterval = 50 * time.Millisecond

// await returns once every ingester that was called has responded or has been abandoned, or the read has failed.
func (rd *round[T]) await() error {
	start := time.Now()
	ticker := time.NewTicker(slowCheckInterval)
	defer ticker.Stop()
	if err := rd.checkQuorum(); err != nil { // The view may already list too many failures.
		return err
	}
	for len(rd.pending) > 0 {
		var err error
		select {
		case resp := <-rd.responses:
			err = rd.receive(resp)
		case <-ticker.C:
			err = rd.handleSlow(time.Since(start))
		case <-rd.ctx.Done():
			err = rd.ctx.Err()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (rd *round[T]) receive(resp response[T]) error {
	delete(rd.pending, resp.member)
	switch {
	case resp.err == nil:
		rd.store.timeouts.markHealthy(rd.name(resp.member))
		rd.received = append(rd.received, resp)
		return nil
	case errors.Is(resp.err, budget.ErrExceeded) || rd.ctx.Err() != nil:
		return resp.err // The query itself has failed, so no other replica can help.
	}

	rd.markFailed(resp.member, resp.err)
	if !rd.completeWithout(rd.standby) {
		rd.hedge(hedgeFailure)
	}
	return rd.checkQuorum()
}

// Values of the reason label of varve_querier_hedged_reads_total.
const (
	hedgeFailure = "failure"
	hedgeSlow    = "slow"
)

// hedge calls all standbys.
func (rd *round[T]) hedge(reason string) {
	if len(rd.standby) == 0 {
		return
	}
	rd.store.metrics.hedged.WithLabelValues(reason).Inc()
	for _, member := range rd.standby {
		rd.call(member)
	}
	rd.queried = append(rd.queried, rd.standby...)
	rd.standby = nil
}

// handleSlow deals with the ingesters that have not responded, by calling the standbys or by abandoning them. It
// abandons them only all at once, when each has timed out and the result is complete without any of them. Otherwise it
// could drop a recently slow ingester after its short timeout, and then need it when another hangs.
func (rd *round[T]) handleSlow(waited time.Duration) error {
	slow := slices.Collect(maps.Keys(rd.pending))
	switch {
	case rd.allTimedOut() && rd.canAbandon(slow):
		for _, member := range slow {
			rd.store.timeouts.markSlow(rd.name(member))
			rd.markFailed(member, errTimeout)
		}
		clear(rd.pending)
		return rd.checkQuorum()
	case len(slow) == len(rd.queried): // All are slow, so the request is probably expensive. Wait longer.
		if waited >= rd.store.cfg.timeout {
			rd.hedge(hedgeSlow)
		}
	case len(rd.standby) > 0 && waited >= rd.store.cfg.hedgeDelay():
		for _, member := range slow {
			rd.store.timeouts.markSlow(rd.name(member)) // Stop waiting as soon as the standbys respond.
		}
		rd.hedge(hedgeSlow)
	}
	return nil
}

// allTimedOut reports whether every ingester that has yet to respond has used up its timeout.
func (rd *round[T]) allTimedOut() bool {
	for member, calledAt := range rd.pending {
		if time.Since(calledAt) < rd.timeout(member) {
			return false
		}
	}
	return true
}

func (r *read) timeout(member int) time.Duration {
	if !r.isReliable(member) {
		return r.store.timeouts.short()
	}
	return r.store.timeouts.base
}

func (r *read) markFailed(member int, err error) {
	r.store.metrics.failures.WithLabelValues(r.name(member)).Inc()
	r.tracker.add(member, err)
}

// checkQuorum returns an error if too many ingesters have failed, unless partial responses are allowed.
func (r *read) checkQuorum() error {
	r.quorumErr = r.tracker.check()
	if r.partialResponse {
		return nil
	}
	return r.quorumErr
}

// completeWithout reports whether the other ingesters that have not failed are a quorum.
func (r *read) completeWithout(members []int) bool {
	return r.assumeFailed(members).uncovered().Empty()
}

// canAbandon reports whether the result is complete without the given ingesters. Once no standbys remain, an ingester
// is also dispensable if it has uploaded the queried data. Looking that up may block.
func (r *read) canAbandon(members []int) bool {
	if len(r.standby) > 0 {
		return r.completeWithout(slices.Concat(members, r.standby))
	}
	return r.assumeFailed(members).check() == nil
}

// assumeFailed returns a copy of the tracker in which the given ingesters have timed out.
func (r *read) assumeFailed(members []int) *failureTracker {
	tracker := *r.tracker
	tracker.failures = slices.Clone(tracker.failures)
	for _, member := range members {
		tracker.add(member, errTimeout)
	}
	return &tracker
}

var errTimeout = errors.New("timed out")

// warnings returns a warning if the result may be incomplete.
func (r *read) warnings() (warnings annotations.Annotations) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.quorumErr != nil {
		warnings.Add(fmt.Errorf("result may be incomplete: %w", r.quorumErr))
	}
	return warnings
}
