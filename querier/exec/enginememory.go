package exec

import (
	"math"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Prometheus' engine counts only samples. The memory for the node that it evaluates is therefore reserved in advance,
// from the actual inputs.
//
// Each input series costs a copy of its labels and one output series. There are two ways for a node to make more of it:
// pairing the series with others, and writing a value into a label.

const (
	// engineSeriesBytes is the memory of a series in the engine's vectors and maps, apart from its labels and points.
	engineSeriesBytes = 256
	// maxPreallocatedPoints is the most points that the engine allocates for a series in advance.
	maxPreallocatedPoints = 5000
	// patternBytes is the memory of a compiled regular expression, for each byte of its text.
	patternBytes = 64
)

// reserveForEngine reserves the memory that Prometheus' engine takes to evaluate the node on the given inputs.
func (n *node) reserveForEngine(inputs []promql.Matrix) error {
	var bytes int64
	for i, input := range inputs {
		for _, s := range input {
			bytes += engineSeriesBytes + labelsSize(s.Metric) + n.outputPointsBytes(s, n.isSubqueryBody(i))
		}
	}
	switch e := n.Expr.(type) {
	case *parser.BinaryExpr:
		if m := e.VectorMatching; m != nil && m.Card != parser.CardManyToMany {
			bytes += n.joinBytes(inputs[0], inputs[1], m)
		}
	case *parser.AggregateExpr:
		if e.Op == parser.COUNT_VALUES {
			bytes += n.countValuesBytes(inputs[0], plan.StringArg(e.Param))
		}
	case *parser.Call:
		if n.IsInfo() {
			bytes += infoPatternBytes(inputs[0])
		}
		if e.Func.Name == "histogram_quantiles" {
			bytes += n.quantilesBytes(inputs[0], plan.StringArg(e.Args[1]), inputs[1:])
		}
	}
	return n.reserve(bytes)
}

func labelsSize(ls labels.Labels) int64 { return int64(budget.LabelsSize(ls)) }

// pointsBytes returns the memory of the points of s.
func pointsBytes(s promql.Series) int64 {
	bytes := pointBytes * (len(s.Floats) + len(s.Histograms))
	for _, p := range s.Histograms {
		bytes += p.H.Size()
	}
	return int64(bytes)
}

// maxHistogramSize returns the memory of the largest histogram in s, or 0.
func maxHistogramSize(s promql.Series) (bytes int64) {
	for _, p := range s.Histograms {
		bytes = max(bytes, int64(p.H.Size()))
	}
	return bytes
}

// outputPointsBytes returns the memory of the points of the output series that an input series yields.
func (n *node) outputPointsBytes(s promql.Series, isSubqueryBody bool) int64 {
	steps := n.Steps.Dense().Len()
	switch {
	case n.Op == plan.OpAggregate:
		return pointsBytes(s)
	case isSubqueryBody: // One input point can yield a result at every step.
		return int64(steps) * (int64(pointBytes) + maxHistogramSize(s))
	}
	unusedPoints := max(0, min(steps, maxPreallocatedPoints)-len(s.Floats)-len(s.Histograms))
	return pointsBytes(s) + int64(unusedPoints*pointBytes)
}

// extraSeriesBytes returns the memory of each further output series of an input series, apart from its labels.
func (n *node) extraSeriesBytes() int64 {
	return int64(engineSeriesBytes + min(n.Steps.Dense().Len(), maxPreallocatedPoints)*pointBytes)
}

// partners describes the series of one operand that have the same matching labels.
type partners struct{ count, maxLabelsSize, maxHistogramSize int64 }

func (k *keyer) keyOf(ls labels.Labels) uint64 { return k.key(new(stream.FromLabels(ls))) }

func findPartners(operand promql.Matrix, k *keyer) map[uint64]partners {
	groups := map[uint64]partners{}
	for _, s := range operand {
		key := k.keyOf(s.Metric)
		g := groups[key]
		g.count++
		g.maxLabelsSize = max(g.maxLabelsSize, labelsSize(s.Metric))
		g.maxHistogramSize = max(g.maxHistogramSize, maxHistogramSize(s))
		groups[key] = g
	}
	return groups
}

// joinBytes returns the memory of the pairs of a binary operator. The engine copies both label sets for each pair.
func (n *node) joinBytes(many, one promql.Matrix, m *parser.VectorMatching) (bytes int64) {
	if m.Card == parser.CardOneToMany {
		many, one = one, many
	}
	k := matchedBy(m).newKeyer()
	groups := findPartners(one, k)
	included := newCopiedValues(newGrouping(m.Include, false))
	for _, s := range one {
		included.add(k.keyOf(s.Metric), s.Metric)
	}
	for _, s := range many {
		key := k.keyOf(s.Metric)
		points := int64(len(s.Floats) + len(s.Histograms)) // A series has one partner at a time.
		bytes += min(groups[key].count, points) * (labelsSize(s.Metric) + groups[key].maxLabelsSize)
		if m.Card != parser.CardOneToOne { // Each result can be as large as the partner's histogram, which they share.
			bytes += points * groups[key].maxHistogramSize
		}
		outputs := min(included.counts[key], points)
		bytes += max(0, outputs-1) * n.extraSeriesBytes()
	}
	return bytes
}

// copiedValues counts, for each group of partners, the different values of the labels that a join copies from them.
// Partners that differ only in other labels, such as the instance of a restarted exporter, yield one output series.
type copiedValues struct {
	copied *keyer
	seen   map[[2]uint64]bool // by the keys of the group and of the copied labels
	counts map[uint64]int64   // by the key of the group
}

func newCopiedValues(copied grouping) *copiedValues {
	return &copiedValues{copied: copied.newKeyer(), seen: map[[2]uint64]bool{}, counts: map[uint64]int64{}}
}

// add reports whether a partner brings values that are new to its group.
func (v *copiedValues) add(group uint64, partner labels.Labels) bool {
	key := [2]uint64{group, v.copied.keyOf(partner)}
	if v.seen[key] {
		return false
	}
	v.seen[key] = true
	v.counts[group]++
	return true
}

// maxValues returns an upper bound on the number of distinct values in s.
func maxValues(s promql.Series) int64 {
	values := int64(len(s.Histograms))
	for i, p := range s.Floats {
		if i == 0 || math.Float64bits(p.F) != math.Float64bits(s.Floats[i-1].F) {
			values++
		}
	}
	return values
}

// countValuesBytes returns the memory of a series for each value of the input, which goes into the named label.
func (n *node) countValuesBytes(input promql.Matrix, label string) (bytes int64) {
	const textFactor = 8 // The text of a histogram has the bounds of each bucket, where the histogram has just a count.
	for _, s := range input {
		bytes += maxValues(s) * (n.extraSeriesBytes() + labelsSize(s.Metric) + int64(len(label)))
		for _, p := range s.Histograms {
			bytes += int64(textFactor * p.H.Size())
		}
	}
	return bytes
}

// quantilesBytes returns the memory of a series for each histogram and quantile, which goes into the named label.
func (n *node) quantilesBytes(input promql.Matrix, label string, quantiles []promql.Matrix) (bytes int64) {
	var values int64
	for _, q := range quantiles {
		values += maxValues(q[0])
	}
	byHistogram := grouping{names: []string{model.BucketLabel}, without: true}
	for _, g := range findPartners(input, byHistogram.newKeyer()) {
		bytes += values * (n.extraSeriesBytes() + g.maxLabelsSize + int64(len(label)))
	}
	return bytes
}

// byTarget returns the labels by which info matches series.
func byTarget() grouping { return newGrouping([]string{model.InstanceLabel, model.JobLabel}, false) }

// infoPatternBytes returns the memory of the regular expressions with which info selects the targets of its input.
func infoPatternBytes(input promql.Matrix) (bytes int64) {
	for _, name := range byTarget().names {
		seen := map[string]bool{}
		for _, s := range input {
			if value := s.Metric.Get(name); !seen[value] {
				seen[value] = true
				bytes += int64(patternBytes * len(value))
			}
		}
	}
	return bytes
}

// infoMeter reserves the memory of the pairs of info, whose second operand is known only as the engine reads it.
type infoMeter struct {
	n           *node
	keyer       *keyer
	targets     map[uint64]partners // in the input
	numSeries   int64               // in the input
	targetBytes int64               // of the matching labels of all input series
	copied      grouping            // the labels that info adds to a series
	byMetric    map[string]*copiedValues
}

func (n *node) newInfoMeter(input promql.Matrix) *infoMeter {
	m := &infoMeter{n: n, keyer: byTarget().newKeyer(), numSeries: int64(len(input)), byMetric: map[string]*copiedValues{}}
	m.copied = dataLabels(n.Selector.(*parser.VectorSelector))
	m.targets = findPartners(input, m.keyer)
	for _, s := range input {
		for _, name := range m.keyer.names {
			m.targetBytes += int64(len(s.Metric.Get(name)))
		}
	}
	return m
}

// dataLabels returns the labels that info copies: those that its selector names, or else all.
func dataLabels(selector *parser.VectorSelector) grouping {
	var names []string
	for _, m := range selector.LabelMatchers {
		if m.Name != model.MetricNameLabel {
			names = append(names, m.Name)
		}
	}
	return newGrouping(names, len(names) == 0)
}

func (m *infoMeter) reserve(info labels.Labels) error {
	const signatureBytes = 128
	target := m.keyer.keyOf(info)
	pairs := m.targets[target].count
	bytes := engineSeriesBytes + pairs*labelsSize(info)
	name := info.Get(model.MetricNameLabel)
	v := m.byMetric[name]
	if v == nil { // The engine keeps a signature for each input series and info metric.
		v = newCopiedValues(m.copied)
		m.byMetric[name] = v
		bytes += m.numSeries*int64(signatureBytes+len(name)) + m.targetBytes
	}
	if v.add(target, info) && v.counts[target] > 1 { // The target's labels have changed, so its series continue as others.
		bytes += pairs * m.n.extraSeriesBytes()
	}
	return m.n.reserve(bytes)
}
