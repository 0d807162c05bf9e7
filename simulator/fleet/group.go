package fleet

import (
	"bytes"
	"math"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/pkg/series"
)

type label struct{ name, value string }

// absent is a NaN that marks a series as not currently exposed.
var absent = math.Float64frombits(0x7ff8000000000abc)

func isAbsent(v float64) bool { return math.Float64bits(v) == math.Float64bits(absent) }

// seriesDesc describes one series of a group. Its value is in group.vals.
type seriesDesc struct {
	family        *family
	encodedName   []byte               // encoded __name__ label, used if encodedLabels is nil
	encodedLabels []byte               // full label set, for series with extra labels
	native        *histogram.Histogram // current value of a native histogram series; nil for float series
}

// group is a set of series with common labels. When those labels change, the group is replaced and its series end.
// It may also be replaced while they stay the same; see transferSent.
type group struct {
	// head and tail are the encoded labels that sort before and after __name__.
	head, tail []byte
	plain      []seriesDesc // series with only the common labels; the slice may be shared between groups
	extra      []seriesDesc // series with additional labels
	vals       []float64    // values of the plain series, followed by those of the extra series

	sent []bool // parallel to vals: whether the series was in the last scrape
}

// groupSpec holds the parameters of newGroup. Exporter labels that collide with target labels become exported_*, as
// with honor_labels: false.
type groupSpec struct {
	exporter []label
	target   []label
}

// extraSeries specifies a series that may have labels in addition to its group's. See seriesDesc for the fields.
type extraSeries struct {
	family *family
	name   string
	labels []label
	native *histogram.Histogram
}

func newGroup(spec groupSpec, plain []seriesDesc, extra []extraSeries) *group {
	g := &group{plain: plain}
	base := appendScraped(nil, spec.exporter, spec.target)
	for _, p := range spec.target {
		base = insertLabel(base, p)
	}
	g.head, g.tail = splitName(base)

	// The label sets of the extra series share one buffer, with an estimated 80 bytes for the labels that each adds.
	g.extra = make([]seriesDesc, 0, len(extra))
	arena := make([]byte, 0, len(extra)*(len(g.head)+len(g.tail)+80))
	var scratch []label
	for _, x := range extra {
		scratch = append(scratch[:0], base...)
		scratch = appendScraped(scratch, x.labels, spec.target)
		scratch = insertLabel(scratch, label{model.MetricNameLabel, x.name})
		from := len(arena)
		for _, p := range scratch {
			arena = series.AppendLabel(arena, p.name, p.value)
		}
		desc := seriesDesc{family: x.family, native: x.native}
		desc.encodedLabels = arena[from:len(arena):len(arena)]
		g.extra = append(g.extra, desc)
	}
	g.vals = make([]float64, g.len())
	g.sent = make([]bool, g.len())
	return g
}

func (g *group) len() int { return len(g.plain) + len(g.extra) }

func (g *group) series(i int) *seriesDesc {
	if i < len(g.plain) {
		return &g.plain[i]
	}
	return &g.extra[i-len(g.plain)]
}

// labels returns the encoded labels of series i, using b as scratch space. b must start with g.head.
func (g *group) labels(b []byte, i int) (ls, buf []byte) {
	desc := g.series(i)
	if desc.encodedLabels != nil {
		return desc.encodedLabels, b
	}
	b = append(b[:len(g.head)], desc.encodedName...)
	b = append(b, g.tail...)
	return b, b
}

// appendScraped inserts the exporter labels into sorted, renaming any that collide with a target label.
func appendScraped(sorted, exporter, target []label) []label {
	for _, p := range exporter {
		for _, t := range target {
			if t.name == p.name {
				p.name = "exported_" + p.name
				break
			}
		}
		sorted = insertLabel(sorted, p)
	}
	return sorted
}

// insertLabel adds p in name order, unless its value is empty.
func insertLabel(sorted []label, p label) []label {
	if p.value == "" {
		return sorted
	}
	sorted = append(sorted, p)
	for i := len(sorted) - 1; i > 0 && sorted[i].name < sorted[i-1].name; i-- {
		sorted[i], sorted[i-1] = sorted[i-1], sorted[i]
	}
	return sorted
}

// transferSent moves staleness tracking from a removed group to its successors, so that unchanged series get no stale
// marker. A driver error, for example, replaces a GPU's group but changes the labels of only one series.
func (g *group) transferSent(to []*group) {
	for i, sent := range g.sent {
		if !sent {
			continue
		}
		for _, successor := range to {
			if k := successor.find(g, i); k >= 0 {
				g.sent[i] = false
				successor.sent[k] = true
				break
			}
		}
	}
}

// find returns the index in g of the series at index i in o, or -1.
func (g *group) find(o *group, i int) int {
	if i < len(o.plain) {
		// Groups share the descriptions of their plain series, so the address identifies the metric.
		sameMetric := i < len(g.plain) && &g.plain[i] == &o.plain[i]
		if sameMetric && bytes.Equal(g.head, o.head) && bytes.Equal(g.tail, o.tail) {
			return i
		}
		return -1
	}
	encoded := string(o.series(i).encodedLabels)
	for k := range g.extra {
		if string(g.extra[k].encodedLabels) == encoded {
			return len(g.plain) + k
		}
	}
	return -1
}

// splitName encodes the labels that sort before __name__ and those after it.
func splitName(sorted []label) (head, tail []byte) {
	for _, p := range sorted {
		if p.name < model.MetricNameLabel {
			head = series.AppendLabel(head, p.name, p.value)
		} else {
			tail = series.AppendLabel(tail, p.name, p.value)
		}
	}
	return head, tail
}

// source generates a target's series and values.
type source interface {
	// refresh moves the source to time t and reports whether the target is up. If it is down, the groups are invalid.
	refresh(t int64) (up bool)
	// groups returns the current series. A group that is no longer returned has ended.
	groups() []*group
}

// baseSource holds the state that all sources share.
type baseSource struct {
	fleet       *Fleet
	node        *gpuNode // nil for the target of a rack or a cluster
	target      *Target
	replica     int // HA replica that scrapes the target, or noReplica
	current     []*group
	collectedAt int64 // time at which the groups' values were measured
	filled      bool  // false if the groups have no values yet
}

// groups implements source for the types that embed baseSource.
func (s *baseSource) groups() []*group { return s.current }

func (s *baseSource) nodeDownAt(t int64) bool {
	failure, _ := s.fleet.failureAt(s.node, t)
	return failure.is(nodeDown, t)
}

// startCollection returns false if the groups already hold the values for time t. Otherwise the caller must set them.
func (s *baseSource) startCollection(t int64) bool {
	outdated := !s.filled || t != s.collectedAt
	s.collectedAt = t
	s.filled = true
	return outdated
}
