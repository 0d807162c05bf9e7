package local

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
)

// A scan with a source.Bound first runs like any other. If it outgrows DB.BoundBytes, it starts again as a thinned
// scan, which has a source.Quota. An ordinary scan thus pays for nothing but a sum.

var errOutgrown = errors.New("the selection has outgrown its bound")

func (s *selection) isBounded() bool { return s.req.Bound != nil && s.db.BoundBytes > 0 }

// charge counts a selected series toward the bound, if there is one.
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

// newThinnedSelection returns an empty selection that takes only what fits the bound of req.
func (db DB) newThinnedSelection(ctx context.Context, req source.Request) *selection {
	s := db.newSelection(ctx, req)
	s.quota = source.NewQuota(req.Bound.Subjects, db.BoundBytes)
	return s
}

// admit applies the quota of a thinned selection.
func (s *selection) admit(name source.Name, isZero bool) bool {
	isAdmitted := s.quota.Admit(name.Get, name.Set.Key().Len(), isZero)
	s.thinned = s.thinned || !isAdmitted
	return isAdmitted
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
		if s.admit(all[i].Name(), all[i].IsZero()) && !add(all[i]) {
			break
		}
	}
	return nil
}

// admitFromBlock reports whether a thinned selection takes a block's piece of a series.
func (s *selection) admitFromBlock(e entry) bool {
	if s.byName != nil {
		if _, isSelected := s.byName[s.identifier.NameKey(e.name)]; isSelected {
			return true
		}
	}
	const isZero = true // The index has no values, and the other allowances are for the faults in the head.
	return len(clip(e.chunks, s.req.Bound.Start, s.req.Bound.End)) > 0 && s.admit(e.name, isZero)
}

// thinCandidates bounds the work of a scan in a block, whose series are slow to decode. Beyond twice the series of a
// quota, which churn alone does not reach, it goes by the postings, and takes only the allowance of each subject.
func (s *selection) thinCandidates(ctx context.Context, b *blockReader, all index.Postings) (index.Postings, error) {
	if !s.isBounded() {
		return all, nil
	}
	limit := int(2 * s.db.BoundBytes / source.QuotaSeriesBytes)
	refs, err := index.ExpandPostings(all)
	if err != nil || len(refs) <= limit {
		return index.NewListPostings(refs), err
	}
	s.thinned = s.thinned || b.times.Overlaps(head.Range{Min: s.req.Bound.Start, Max: s.req.Bound.End})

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
			kept = take(kept, ofSubject, len(kept)+source.SubjectAllowance)
			if err := ofSubject.Err(); err != nil {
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
