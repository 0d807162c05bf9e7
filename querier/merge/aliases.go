package merge

import (
	"cmp"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
)

// StoredName tells apart the stored series that make up a merged one. Lower values take precedence: the queried metric
// name comes first, and then the old names of renamed labels.
type StoredName struct {
	metric int // 0 for the queried name, or 1 plus the index in Rules.Aliases.
	// labels has a digit in base 3 for each of alias.RenamedLabels: 0 for the old name, 1 for both names with the same
	// value, and 2 for the new name.
	labels int
}

// Compare orders names by precedence.
func (n StoredName) Compare(o StoredName) int { return cmp.Or(n.metric-o.metric, n.labels-o.labels) }

// StoredName returns the name under which a copy is stored.
func (s *Set) StoredName(c source.Copy) (n StoredName) {
	if !s.MergesAliases() {
		return n
	}
	metric := c.Table.Get(c.Row, model.MetricNameLabel)
	// The queried name is not among the aliases, so IndexFunc returns -1 for it.
	n.metric = 1 + slices.IndexFunc(s.Aliases, func(a alias.Alias) bool { return a.Name == metric })
	if !s.LabelAliases {
		return n
	}
	for i, pair := range alias.RenamedLabels {
		oldValue, newValue := c.Table.Get(c.Row, pair[0]), c.Table.Get(c.Row, pair[1])
		n.labels *= 3
		// The digit also stays 0 if nothing is renamed: the query wants the labels as stored, or their values differ.
		switch {
		case newValue == "" || s.Spellings[i] == alias.AsStored:
		case oldValue == newValue:
			n.labels++
		case oldValue == "":
			n.labels += 2
		}
	}
	return n
}

// SortByPrecedence sorts the copies of one period by their stored names.
// See [Periods].
func (s *Set) SortByPrecedence(period []source.Copy) {
	slices.SortStableFunc(period, func(a, b source.Copy) int { return s.StoredName(a).Compare(s.StoredName(b)) })
}

// aliasOf returns the metric name of n, and the factor that converts its values to the queried unit.
func (s *Set) aliasOf(n StoredName) alias.Alias {
	if n.metric == 0 {
		return alias.Alias{Name: s.Metric, Factor: 1}
	}
	return s.Aliases[n.metric-1]
}

// mergeAliases merges the raw samples of one period. Package reader does the same for aggregates.
func (s *Set) mergeAliases(period []source.Copy) (chunkenc.Iterable, error) {
	s.SortByPrecedence(period)
	merged := &aliasSeries{now: s.Now}
	sameName := func(a, b *source.Copy) bool { return s.StoredName(*a) == s.StoredName(*b) }
	for same := range runs(period, sameName) {
		stored, err := s.deduplicate(&Scratch{}, same)
		if err != nil {
			return nil, err
		}
		merged.names = append(merged.names, alias.Source{Alias: s.aliasOf(s.StoredName(same[0])), Samples: stored})
	}
	if only := merged.names[0]; len(merged.names) == 1 && only.Factor == 1 {
		return only.Samples, nil
	}
	return merged, nil
}

// aliasSeries holds the samples of a series under several names. It implements samples.Reader.
// At each timestamp, the first name wins that has a sample there, or samples on both sides less than five minutes
// apart. A name whose last sample is that close to now also counts, as its next may be on the way; see alias.Merge.
type aliasSeries struct {
	names []alias.Source // In order of precedence.
	now   int64          // Unix ms.
}

func (a *aliasSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	return alias.Merge(it, a.names, a.now)
}

func (a *aliasSeries) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	return samples.AppendByIterator(dst, a, mint, maxt, limit)
}

func (a *aliasSeries) HasHistograms() bool {
	return slices.ContainsFunc(a.names, func(src alias.Source) bool { return samples.HasHistograms(src.Samples) })
}

// inspectAliases notes which aliases contribute to a series, and makes their columns convert units.
func (s *Set) inspectAliases(copies []source.Copy) error {
	for _, c := range copies {
		name := s.StoredName(c)
		if name.metric == 0 {
			continue
		}
		// Package reader takes aggregates and clean periods straight from the columns, without mergeAliases.
		if columns := Columns(c); columns != nil {
			columns.Alias = s.aliasOf(name)
		}
		if used := &s.usesAlias[name.metric-1]; !used.Load() {
			contributes, err := s.hasSample(c)
			if err != nil {
				return err
			}
			used.CompareAndSwap(false, contributes)
		}
	}
	return nil
}

// hasSample reports whether a copy has a sample other than a stale marker within its bounds.
func (s *Set) hasSample(c source.Copy) (bool, error) {
	if s.LabelsOnly {
		return true, nil
	}
	mint, maxt := s.Bounds(c)
	if IsDownsampled(c) {
		return Columns(c).HasAggregatedSample(c.Ref, mint, maxt)
	}
	merged, err := s.mergeCopies(&mergedCopies{}, []source.Copy{c}, mint, maxt)
	if err != nil {
		return false, err
	}
	it := merged.Iterator(nil)
	for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
		if kind != chunkenc.ValFloat {
			return true, nil
		}
		if _, v := it.At(); !value.IsStaleNaN(v) {
			return true, nil
		}
	}
	return false, it.Err()
}
