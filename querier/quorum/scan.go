package quorum

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Scan implements source.Source. The result has the streams of each ingester, and leaves it to the caller to merge the
// replicas of a series. If an ingester fails while its stream is read, and the other streams cannot replace it, the
// stream returns replicas.ErrUnconfirmed.
// A standby is an ingester that was not asked, because the others are a quorum; see read.minimize.
func (s *Store) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	r, err := s.startRead(ctx, req)
	if err != nil {
		return nil, err
	}
	// Moving samples between processes costs more than reading them from the bucket's cache. However, a partial response
	// needs the ingesters' copy if reading a block from the bucket fails.
	req.SkipUploaded = !req.PartialResponse
	req.SkipAbove = 0 // SkipUploaded applies to blocks of any size.
	scan := func(ctx context.Context, ing source.Recent) (source.Selection, error) { return ing.Scan(ctx, req) }
	sel := &selection{read: r}
	if sel.members, err = gather(ctx, r, scan, source.Selection.Close); err != nil {
		sel.Close()
		return nil, err
	}
	sel.compareDigests(req)
	return sel, nil
}

// Labels implements source.Source.
func (s *Store) Labels(
	ctx context.Context, req source.Request, name string,
) ([]string, annotations.Annotations, error) {
	r, err := s.startRead(ctx, req)
	if err != nil {
		return nil, nil, err
	}
	fetch := func(ctx context.Context, ing source.Recent) ([]string, error) {
		values, _, err := ing.Labels(ctx, req, name) // An ingester has no warnings.
		return values, err
	}
	responses, err := gather(ctx, r, fetch, nil)
	if err != nil {
		return nil, nil, err
	}
	values := source.Union(concat(responses))
	return source.Truncate(values, req.Limit), r.warnings(), nil
}

func (s *Store) startRead(ctx context.Context, req source.Request) (*read, error) {
	r, err := s.newRead(ctx, s.matching(req.Tenant, req.Selectors), req.Start, req.End)
	if err != nil {
		return nil, err
	}
	r.partialResponse = req.PartialResponse
	if !req.AllReplicas {
		r.minimize(req)
	}
	return r, nil
}

// matching returns the slots that the selectors can match.
func (s *Store) matching(tenant string, selectors [][]*labels.Matcher) (wanted slots.Set) {
	for _, matchers := range selectors {
		wanted = wanted.Union(s.cfg.Keys.Matching(tenant, matchers))
	}
	return wanted
}

// selection implements source.Selection.
type selection struct {
	*read
	members  []response[source.Selection]
	division division  // It is zero unless this is a digest read.
	counted  sync.Once // The division is added to the metrics when it is first used.
}

func (s *selection) Summary() (all source.Summary) {
	for _, m := range s.members {
		all.Add(m.value.Summary())
	}
	// The standbys were not read, so a conflict between the others must make the caller read all replicas.
	all.Unconfirmed = len(s.standby) > 0
	all.Matched = s.division.matched
	all.Refetched = s.division.refetched
	return all
}

func (s *selection) HasLabel(name string) bool {
	return slices.ContainsFunc(s.members, func(m response[source.Selection]) bool { return m.value.HasLabel(name) })
}

func (s *selection) HAReplicas() (all []string) {
	for _, m := range s.members {
		all = append(all, m.value.HAReplicas()...)
	}
	return source.Union(all)
}

func (s *selection) Status() (annotations.Annotations, error) { return s.warnings(), nil }

func (s *selection) Close() {
	for _, m := range s.members {
		m.value.Close()
	}
}

func (s *selection) Streams(ctx context.Context, ids source.IDRange) (streams []source.Stream) {
	s.counted.Do(func() {
		s.store.metrics.matched.Add(float64(s.division.matched))
		s.store.metrics.refetched.Add(float64(s.division.refetched))
	})
	for i, m := range s.members {
		memberCtx, abandon := context.WithCancelCause(ctx) // It ends with the request.
		scan := &memberScan{selection: s, member: m.member, ctx: memberCtx, abandon: abandon}
		for _, next := range s.streamsOf(memberCtx, i, ids) {
			streams = append(streams, func() (*source.Batch, error) { return scan.nextBatch(ctx, next) })
		}
	}
	return streams
}

// isDivided reports whether any series is read from only one of the ingesters that have it.
func (s *selection) isDivided() bool { return s.division.matched > 0 }

// streamsOf returns the streams of s.members[i].
func (s *selection) streamsOf(ctx context.Context, i int, ids source.IDRange) []source.Stream {
	if divisible, ok := s.members[i].value.(source.Divisible); ok && s.isDivided() {
		return divisible.StreamsOf(ctx, ids, s.division.shares[i])
	}
	return s.members[i].value.Streams(ctx, ids)
}

// memberScan is what the streams of one ingester share, so that giving up on one of them ends them all.
type memberScan struct {
	selection *selection
	member    int
	ctx       context.Context         // The context of the streams.
	abandon   context.CancelCauseFunc // Cancels ctx.
}

// nextBatch reads from one of the ingester's streams. If the ingester fails or stalls, and the scan can do without it,
// the stream ends without an error.
func (m *memberScan) nextBatch(requestCtx context.Context, next source.Stream) (*source.Batch, error) {
	s := m.selection
	timer := time.AfterFunc(s.store.cfg.timeout, func() {
		if s.tryAbandon(m.member) {
			m.abandon(errTimeout)
		}
	})
	batch, err := next()
	timer.Stop()
	if err == nil {
		return batch, nil
	}
	if requestCtx.Err() != nil || errors.Is(err, budget.ErrExceeded) { // The ingester is not at fault.
		return batch, err
	}
	m.abandon(err) // Frees the ingester. An earlier cause, such as errTimeout, stays.
	return nil, s.streamFailed(m.member, context.Cause(m.ctx))
}

// tryAbandon counts a slow ingester as failed, if the others, including the standbys, are a quorum. It decides and
// counts in one step, because concurrent streams must not each give up on a different replica.
func (s *selection) tryAbandon(member int) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.completeWithout([]int{member}) {
		return false
	}
	s.tracker.add(member, errTimeout)
	return true
}

// streamFailed returns nil if the scan can go on without the rest of an ingester's series.
func (s *selection) streamFailed(member int, err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.markFailed(member, err)
	if errors.Is(err, errTimeout) {
		s.store.timeouts.markSlow(s.name(member))
	}
	needsStandby := len(s.standby) > 0 && !s.completeWithout(s.standby)
	if needsStandby || s.isDivided() { // The error makes the caller read all series from all replicas.
		s.store.metrics.hedged.WithLabelValues(hedgeFailure).Inc()
		return series.Errorf(series.Unavailable, "%w: %s (%w)", replicas.ErrUnconfirmed, s.name(member), err)
	}
	return s.checkQuorum()
}
