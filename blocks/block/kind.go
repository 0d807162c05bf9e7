package block

import (
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
)

// AggregateKind describes how a metric was downsampled on a given day. The kinds differ mainly in the accuracy of the
// value distribution, which counts how often each value occurred during the day.
type AggregateKind string

const (
	// KindExact metrics have aggregates and, if the resolution supports it, an exact value distribution.
	KindExact AggregateKind = ""
	// KindRounded is like KindExact, but some series had so many distinct values that they were rounded.
	KindRounded AggregateKind = "rounded"
	// KindCounter metrics have aggregates but no value distribution.
	KindCounter AggregateKind = "counter"
	// KindHistogram metrics contain native histograms; see downsample.Point.
	KindHistogram AggregateKind = "histograms"
)

// Kind returns the aggregate kind of a metric.
func (m *Manifest) Kind(metric string) AggregateKind {
	// A day of a monthly block lists only the kinds that differ from those of its month, which is WholeBlock.
	if kind, ok := m.Kinds[metric]; ok {
		return kind
	}
	return m.WholeBlock().Kinds[metric]
}

// AllKinds returns the kinds of all metrics that are not KindExact, including those inherited from a monthly block.
func (m *Manifest) AllKinds() map[string]AggregateKind {
	kinds := map[string]AggregateKind{}
	maps.Copy(kinds, m.WholeBlock().Kinds)
	maps.Copy(kinds, m.Kinds)
	maps.DeleteFunc(kinds, func(_ string, kind AggregateKind) bool { return kind == KindExact })
	return kinds
}

// HasHistograms reports whether a downsampled block contains native histograms for a matching metric name.
func (m *Manifest) HasHistograms(matchers []*labels.Matcher) bool {
	isHistogram := func(metric string) bool { return m.Kind(metric) == KindHistogram }
	return slices.ContainsFunc(m.Data, func(f File) bool {
		return f.RowType == HistogramRows && slices.ContainsFunc(f.MatchingMetrics(matchers), isHistogram)
	})
}

// HistogramMetrics returns the sorted names of the metrics in the block's files of native histograms.
func (m *Manifest) HistogramMetrics() []string {
	view := *m
	view.Data = slices.DeleteFunc(slices.Clone(m.Data), func(f File) bool {
		// Raw files have no RowType, but package build puts histograms in a table of that name; see FileDir.
		return !strings.Contains(f.Name, HistogramRows+"/")
	})
	return view.MetricNames()
}
