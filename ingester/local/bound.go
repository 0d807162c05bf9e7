package local

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// A scan with a source.Bound first runs like any other. If it outgrows DB.BoundBytes, it starts again as a thinned
// scan, which has a source.Quota. An ordinary scan thus pays for nothing but a sum.

var errOutgrown = errors.New("the selection has outgrown its bound")

func (s *selection) isBounded() bool { return s.req.Bound != nil && s.db.BoundBytes > 0 }

// charge counts a series toward the bound, if there is one. A search of the head or of one block stops as soon as it
// has outgrown the bound by itself.
func (s *selection) charge(name source.Name) error {
	if !s.isBounded() || s.quota != nil {
		return nil
	}
	s.charged += int64(source.QuotaSeriesBytes + name.Set.Key().Len())
	if s.charged > s.db.BoundBytes {
		return errOutgrown
	}
	return nil
}

// checkBound charges all series that have been selected so far, each once however many parts it has.
func (s *selection) checkBound() error {
	if !s.isBounded() || s.quota != nil {
		return nil
	}
	var atMost int64
	for _, l := range s.lists {
		atMost += int64(l.order.Len())*source.QuotaSeriesBytes + l.order.LabelBytes()
	}
	if atMost <= s.db.BoundBytes {
		return nil
	}
	s.Combine(s.runs, s.req.Identity, s.limit)
	s.charged = 0
	for _, ref := range s.Refs {
		if err := s.charge(s.lists.Name(ref.Row)); err != nil {
			return err
		}
	}
	return nil
}

// newThinnedSelection returns an empty selection that takes only what fits the bound of req.
func (db DB) newThinnedSelection(ctx context.Context, req source.Request) *selection {
	s := db.newSelection(ctx, req)
	s.quota = source.NewQuota(req.Bound.Subjects, db.BoundBytes)
	s.admitted = map[source.NameKey]bool{}
	return s
}

// admit applies the quota of a thinned selection. It calls isZero only if the answer matters.
func (s *selection) admit(name source.Name, isZero func() (bool, error)) (_ bool, err error) {
	zero := false
	if s.quota.IsFull() {
		if zero, err = isZero(); err != nil {
			return false, err
		}
	}
	isAdmitted := s.quota.Admit(name.Get, name.Set.Key().Len(), zero)
	if isAdmitted {
		s.admitted[s.identifier.NameKey(name)] = true
	}
	s.thinned = s.thinned || !isAdmitted
	return isAdmitted, nil
}

// endsWithZero reports whether the last sample within the bound, if any, is 0 or a stale marker. Later samples do not
// count, so that a past step finds the same faults as it did when it was live.
func (s *selection) endsWithZero() (bool, error) {
	s.samples.Reset(s.chunks, s.req.Bound.Start, s.req.Bound.End)
	s.iterator = s.samples.Iterator(s.iterator)
	var last float64
	for s.iterator.Next() == chunkenc.ValFloat {
		_, last = s.iterator.At()
	}
	return last == 0 || value.IsStaleNaN(last), s.iterator.Err()
}

// selectThinned calls add for the series of the head that the quota admits. The oldest fill the quota, because they
// were there before the flood. The newest get the allowances, because they describe the present.
func (s *selection) selectThinned(ctx context.Context, add func(*head.Series) bool) error {
	used := s.db.Head.View(head.Range{Min: s.req.Bound.Start, Max: s.req.Bound.End})
	defer used.Close()
	var all []*head.Series // The head yields them in about the order of their creation.
	collect := func(series *head.Series) bool {
		all = append(all, series)
		return true
	}
	for _, matchers := range s.req.Selectors {
		if err := used.Select(ctx, matchers, s.req.ShardKeys(), collect); err != nil {
			return err
		}
	}

	isReversed := false
	for i := range all {
		if s.quota.IsFull() && !isReversed {
			slices.Reverse(all[i:])
			isReversed = true
		}
		isAdmitted, err := s.admit(all[i].Name(), func() (bool, error) { return s.isZeroInHead(used, all[i]) })
		if err != nil || (isAdmitted && !add(all[i])) {
			return err
		}
	}
	return nil
}

func (s *selection) isZeroInHead(view *head.View, series *head.Series) (_ bool, err error) {
	bound := s.req.Bound
	if last, _ := series.Last(); last <= bound.End && !series.IsZero() {
		return false, nil
	}
	if s.chunks, err = view.AppendChunks(s.chunks[:0], series, bound.Start, bound.End); err != nil {
		return false, err
	}
	return s.endsWithZero()
}

// isZeroInBlock takes the chunks of a series that overlap the bound.
func (s *selection) isZeroInBlock(b *blockReader, metas []chunkMeta) (_ bool, err error) {
	if s.chunks, err = s.appendBlockChunks(s.chunks[:0], b, metas[len(metas)-1:]); err != nil {
		return false, err
	}
	return s.endsWithZero()
}

// admitFromBlock reports whether a thinned selection takes a block's part of a series.
func (s *selection) admitFromBlock(b *blockReader, e entry) (bool, error) {
	if s.admitted[s.identifier.NameKey(e.name)] {
		return true, nil
	}
	metas := clip(e.chunks, s.req.Bound.Start, s.req.Bound.End)
	if len(metas) == 0 {
		return false, nil
	}
	return s.admit(e.name, func() (bool, error) { return s.isZeroInBlock(b, metas) })
}

// thinCandidates bounds the labels that a scan decodes and caches in a block, which is slow. If there are more series
// than a quota has room for, it leaves out those of other times, and a thinned scan takes only the allowances.
func (s *selection) thinCandidates(ctx context.Context, b *blockReader, all index.Postings) (index.Postings, error) {
	if !s.isBounded() {
		return all, nil
	}
	limit := int(s.db.BoundBytes / source.QuotaSeriesBytes)
	refs, err := index.ExpandPostings(all)
	switch {
	case err != nil || len(refs) <= limit:
		return index.NewListPostings(refs), err
	case !b.times.Overlaps(head.Range{Min: s.req.Bound.Start, Max: s.req.Bound.End}):
		return index.EmptyPostings(), nil
	case s.quota != nil:
		return s.takeAllowances(ctx, b, refs, 2*limit) // With its allowances, a quota has twice its size.
	}

	var kept []storage.SeriesRef
	for _, ref := range refs {
		metas, err := s.readChunkMetas(b, ref)
		if err != nil {
			return nil, err
		}
		if len(clip(metas, s.req.Bound.Start, s.req.Bound.End)) > 0 {
			kept = append(kept, ref)
		}
		if len(kept) > limit {
			return nil, errOutgrown
		}
	}
	return index.NewListPostings(kept), nil
}

// takeAllowances finds the subjects of refs by the postings, and returns up to about limit of their series.
func (s *selection) takeAllowances(
	ctx context.Context, b *blockReader, refs []storage.SeriesRef, limit int,
) (index.Postings, error) {
	s.thinned = true
	var kept []storage.SeriesRef
	for _, name := range s.req.Bound.Subjects {
		values, err := b.index.LabelValues(ctx, name, nil)
		if err != nil {
			return nil, err
		}
		for i := 0; i < len(values) && len(kept) < limit; i++ {
			withValue, err := b.index.Postings(ctx, name, values[i])
			if err != nil {
				return nil, err
			}
			ofSubject := index.Intersect(withValue, index.NewListPostings(refs))
			if kept, err = s.takeAllowance(kept, b, ofSubject); err != nil {
				return nil, err
			}
		}
		if len(kept) > 0 { // The series of a metric name their subjects by the same label.
			break
		}
	}
	slices.Sort(kept)
	return index.NewListPostings(kept), nil
}

// takeAllowance appends series of one subject. It goes through a flood of zeros to its end, which may hide a fault.
func (s *selection) takeAllowance(
	kept []storage.SeriesRef, b *blockReader, ofSubject index.Postings,
) ([]storage.SeriesRef, error) {
	taken := map[bool]int{} // By whether they are zero.
	for taken[false] < source.SubjectAllowance && ofSubject.Next() {
		metas, err := s.readChunkMetas(b, ofSubject.At())
		if err != nil {
			return nil, err
		}
		if metas = clip(metas, s.req.Bound.Start, s.req.Bound.End); len(metas) == 0 {
			continue
		}
		isZero, err := s.isZeroInBlock(b, metas)
		if err != nil {
			return nil, err
		}
		if taken[isZero]++; taken[isZero] <= source.SubjectAllowance {
			kept = append(kept, ofSubject.At())
		}
	}
	return kept, ofSubject.Err()
}
