package block

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
)

// Partial reports whether a downsampled block lacks the aggregates of some or all of its raw block's metrics. Such a
// block only speeds up queries. It never replaces raw samples, so retention does not count it, and it can be dropped at
// any time.
func (m *Manifest) Partial() bool {
	isProjectedCopy := m.Disposable && !m.IsRaw() // In older frozen fixtures, those have no OmittedBytes.
	return m.OmittedBytes > 0 || isProjectedCopy
}

// OmitsAll reports whether a partial block has no aggregates, but at most a projection. It is false for the days
// of a monthly block, which share its files.
func (m *Manifest) OmitsAll() bool { return m.Partial() && len(m.Data) == 0 }

// filesWithSamples returns the files that a deletion or retention must consider. Those include the projections of a
// partial block, which have values that none of its data files has.
func (m *Manifest) filesWithSamples() []File {
	if !m.Partial() {
		return m.Data
	}
	return slices.Concat(m.Data, m.Projections())
}

// OmittedAmong returns those of the metrics whose aggregates a partial block lacks.
func (m *Manifest) OmittedAmong(metrics []string) []string {
	if !m.Partial() {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(metrics), m.HasMetric)
}

// HasMetric reports whether the block stores a metric.
//
// The days of a monthly block share Data, so Omitted lists the metrics in Data that this day omits.
func (m *Manifest) HasMetric(metric string) bool {
	return !Contains(m.Omitted, metric) &&
		slices.ContainsFunc(m.Data, func(f File) bool { return f.Metrics.Has(metric) })
}

// Contains reports whether a sorted list of names has the given one.
func Contains(sorted []string, name string) bool {
	_, ok := slices.BinarySearch(sorted, name)
	return ok
}

// Omits reports whether m is partial and lacks a matching metric that one of the raw blocks for its day has.
// If the raw blocks are absent or unreadable, it assumes so.
func (m *Manifest) Omits(raw []*Manifest, matchers []*labels.Matcher) bool {
	if !m.Partial() {
		return false
	}
	if len(raw) == 0 {
		return true
	}
	lacks := func(metric string) bool { return !m.HasMetric(metric) }
	for _, o := range raw {
		if o.err != nil {
			return true
		}
		for _, f := range o.Data {
			if slices.ContainsFunc(f.MatchingMetrics(matchers), lacks) {
				return true
			}
		}
	}
	return false
}

// OnlyMetrics returns a copy of m that hides all metrics but the given sorted ones. It is only for reading.
func (m *Manifest) OnlyMetrics(metrics []string) *Manifest {
	return m.WithoutMetrics(func(metric string) bool { return !Contains(metrics, metric) })
}

// WithoutMetrics is like OnlyMetrics, but hides the metrics for which hide returns true.
func (m *Manifest) WithoutMetrics(hide func(metric string) bool) *Manifest {
	view := *m
	view.Data = nil
	hidden := map[string]bool{} // hide may be slow, and a metric is in several files of each shard.
	for metric := range metricsOf(m.Data).All() {
		if hide(metric) {
			hidden[metric] = true
		}
	}
	remaining := map[*MetricSet]*MetricSet{} // Files that share a set continue to do so.
	for _, f := range m.Data {
		if _, ok := remaining[f.Metrics]; !ok {
			remaining[f.Metrics] = f.Metrics.without(func(metric string) bool { return hidden[metric] })
		}
		f.Metrics = remaining[f.Metrics]
		if f.Metrics.Len() > 0 {
			view.Data = append(view.Data, f)
		}
	}
	return &view
}

// ExpiredIn returns a view of a downsampled block with only the metrics of which raw may lack series. For the others,
// raw is complete, so a series that it does not have has been removed by a rule backfill.
func (m *Manifest) ExpiredIn(raw *Manifest) *Manifest {
	return m.WithoutMetrics(func(metric string) bool { return len(raw.Missing(MetricSelector(metric))) == 0 })
}
