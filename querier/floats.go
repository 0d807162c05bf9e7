package querier

import (
	"slices"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/samples"
)

// The series of the read path implement samples.Reader.

func (s *dedupSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	needed := dst.Needed.IfGapsReach(minDedupGap)
	loaded, err := s.load(needed.Period == 0) // Measuring the pace of a replica would read it in the gaps too.
	if err != nil {
		return err
	}
	if !s.set.padded {
		return samples.Append(dst, loaded[0].Samples, mint, maxt, limit)
	}
	for from, to := range needed.Within(max(mint, s.set.mint), min(maxt, s.set.maxt)) {
		if err := s.deduplicated(loaded).AppendFloats(dst, from, to, limit); err != nil {
			return err
		}
	}
	return nil
}

// minDedupGap is the shortest gap, in ms, that is worth skipping in HA replicas. Deduplication reads whole hours, so
// even a short span usually takes two.
const minDedupGap = 3 * 60 * 60 * 1000

// HasHistograms returns false if the chunks cannot be loaded. Reading the samples then returns the error.
func (s *dedupSeries) HasHistograms() bool {
	s.retain()
	return dedup.Series{Replicas: s.replicas}.HasHistograms()
}

func (s *labeledSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	return samples.Append(dst, s.Iterable, mint, maxt, limit)
}

func (s *labeledSeries) HasHistograms() bool { return samples.HasHistograms(s.Iterable) }

func (s maskedSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if s.HasHistograms() { // they may all be deleted
		return samples.AppendByIterator(dst, s, mint, maxt, limit)
	}
	from := dst.Len()
	err := samples.Append(dst, s.Series, mint, maxt, samples.All)
	for _, tr := range s.deleted {
		dst.Delete(dst.Between(from, dst.Len(), tr.From, tr.To-1))
	}
	return err
}

func (s maskedSeries) HasHistograms() bool { return samples.HasHistograms(s.Series) }

func (s *aliasSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if first := s.names[0]; len(s.names) == 1 && first.Factor == 1 {
		return samples.Append(dst, first.Samples, mint, maxt, limit)
	}
	return samples.AppendByIterator(dst, s, mint, maxt, limit)
}

func (s *aliasSeries) HasHistograms() bool {
	return slices.ContainsFunc(s.names, func(src alias.Source) bool { return samples.HasHistograms(src.Samples) })
}
