package plan

import (
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/parser/posrange"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/invariants"
)

// Steps describes evenly spaced evaluation timestamps in Unix ms. An instant query has one step.
//
// The body of a subquery may have sparse steps, which omit the timestamps between the ranges of the outer steps.
// For example, at outer steps of 1h, the body of max_over_time(x[5m:1m]) needs only 5 of every 60 steps. Each such run
// of steps lies in one span.
type Steps struct {
	Start, End, Step int64
	sparse           *sparseSteps // nil unless some timestamps are omitted
}

// sparseSteps numbers the multiples of step in a set of spans, starting at Steps.Start.
type sparseSteps struct {
	samples.Spans
	step    int64
	perSpan int64 // INVARIANT: Length is perSpan * step, so that all spans have the same number of steps.
	skipped int64 // steps before Steps.Start
}

func (s *sparseSteps) at(i int) int64 {
	n := int64(i) + s.skipped
	// This is step n%perSpan of span n/perSpan. Naming those would push Steps.At over the inlining budget.
	return s.first(n/s.perSpan) + n%s.perSpan*s.step
}

// first returns the first step in a span.
func (s *sparseSteps) first(span int64) int64 {
	// Round the start of the span up to a multiple of step.
	return downsample.IntervalEnd(s.Origin+span*s.Period, s.step)
}

// before returns the number of steps before t, which must not precede the first span.
func (s *sparseSteps) before(t int64) int64 {
	if invariants.Enabled && s.Length != s.perSpan*s.step {
		invariants.Failf("a span of %d ms has %d steps of %d ms", s.Length, s.perSpan, s.step)
	}
	span := (t - s.Origin) / s.Period
	// Round up. t is less than one step before the first step of its span, so the dividend is never negative.
	inSpan := min(s.perSpan, (t-s.first(span)+s.step-1)/s.step)
	return span*s.perSpan + inSpan - s.skipped
}

// within omits the steps outside the needed spans, provided that this saves at least half of all steps. Start must be
// a multiple of Step, and not precede the spans.
func (s Steps) within(needed samples.Spans) Steps {
	perSpan := (needed.Length + s.Step - 1) / s.Step
	needed.Length = perSpan * s.Step
	if needed.Period == 0 || needed.Length > needed.Period/2 {
		return s
	}
	fewer := s
	fewer.sparse = &sparseSteps{Spans: needed, step: s.Step, perSpan: perSpan}
	fewer.sparse.skipped = fewer.sparse.before(s.Start)
	if fewer.At(0) != s.Start || fewer.Len() < 2 { // Operators treat a single step differently.
		return s
	}
	return fewer
}

// Dense returns the steps with none omitted.
func (s Steps) Dense() Steps { return Steps{Start: s.Start, End: s.End, Step: s.Step} }

// Len returns the number of steps.
func (s Steps) Len() int {
	if s.sparse != nil {
		return int(s.sparse.before(s.End + 1))
	}
	return int((s.End-s.Start)/s.Step) + 1
}

// At returns the timestamp of a step.
func (s Steps) At(step int) int64 {
	if s.sparse != nil {
		return s.sparse.at(step)
	}
	return s.Start + int64(step)*s.Step
}

// Slice returns steps i to j-1 of dense steps.
func (s Steps) Slice(i, j int) Steps { return Steps{Start: s.At(i), End: s.At(j - 1), Step: s.Step} }

// Times returns the start and end with which to evaluate s as a piece of a longer query. They differ even for a single
// step, because PromQL otherwise behaves as in an instant query: step() is 0, and sort adds no warning.
func (s Steps) Times() (start, end time.Time) {
	return time.UnixMilli(s.Start), time.UnixMilli(max(s.End, s.Start+1))
}

// Ceil returns the index of the first step at or after t.
func (s Steps) Ceil(t int64) int {
	if t <= s.Start {
		return 0
	}
	if s.sparse != nil {
		return int(s.sparse.before(t))
	}
	return int((t - s.Start + s.Step - 1) / s.Step)
}

// Window is a function of the samples in (t-Offset-Range, t-Offset], for each step t.
type Window struct {
	Func   string             // "" for an instant selector, which takes the latest sample
	Params []float64          // the scalar arguments of Func, if all of them are constants
	Args   parser.Expressions // the arguments that Prometheus' implementation of Func expects
	Steps  Steps
	Offset int64 // ms
	Range  int64 // ms; the lookback delta for an instant selector

	// StepParams holds the scalar arguments if some are not constants. The executor sets it from the node's inputs,
	// each with a value for each step or a single one for all of them.
	StepParams [][]float64
}

// Param returns scalar argument i for the step at a timestamp.
func (w *Window) Param(i int, at int64) float64 {
	if w.StepParams == nil {
		return w.Params[i]
	}
	values := w.StepParams[i]
	return values[min(w.Steps.Ceil(at), len(values)-1)]
}

// Spans returns a set of timestamps that covers the range of each step.
// The zero Spans, which contains all timestamps, is the result if there is no time between the ranges.
func (w *Window) Spans() samples.Spans {
	spans := samples.Spans{Origin: w.Steps.Start, Period: w.Steps.Step, Length: 1}
	if w.Steps.sparse != nil {
		spans = w.Steps.sparse.Spans
	}
	reach := max(0, w.Range-1) // Ranges are open on the left.
	spans.Origin -= w.Offset + reach
	spans.Length += reach
	if w.Steps.Len() == 1 {
		return samples.Spans{}
	}
	return spans.IfApartBy(1)
}

// IsInstant reports whether the window looks only at the latest sample, and therefore at stale markers.
func (w *Window) IsInstant() bool { return w.Func == "" || w.Func == "timestamp" }

// Traits returns the traits of Func.
func (w *Window) Traits() Traits { return TraitsOf(w.Func) }

// DoubtsCounter reports whether Prometheus annotates results for the metric with "might not be a counter".
func (w *Window) DoubtsCounter(metric string) bool {
	hasSuffix := func(suffix string) bool { return strings.HasSuffix(metric, suffix) }
	return w.Traits().ChecksName && metric != "" &&
		!slices.ContainsFunc([]string{"_total", "_sum", "_count", "_bucket"}, hasSuffix)
}

// rangeArg returns the range argument from which Prometheus' functions read the window's range and offset.
func (w *Window) rangeArg(pos posrange.PositionRange) parser.Expr {
	selector := &parser.VectorSelector{Offset: time.Duration(w.Offset) * time.Millisecond, PosRange: pos}
	length := time.Duration(w.Range) * time.Millisecond
	return &parser.MatrixSelector{VectorSelector: selector, Range: length, EndPos: pos.End}
}

// Scan is a leaf of a plan: a selector and the function that is applied to its samples, as in rate(x[5m]).
type Scan struct {
	Window
	// Threshold, if set, is evaluated on the samples first, and Window on its results.
	Threshold *Threshold

	Metric   string            // empty if the selector may match several metrics
	Matchers []*labels.Matcher // including the metric name
	Usage
	// ReplicaLabels are the labels to deduplicate on. KeepsReplicas is set if the query matches or groups on another
	// of the tenant's replica labels.
	// Compacted blocks may have removed that label, so such a scan cannot rely on them.
	ReplicaLabels []string
	KeepsReplicas bool
	UsedLabels    UsedLabels
	// SkipBuckets is set if the query needs only the count and sum of native histograms.
	SkipBuckets bool
	Shard       encoding.Shard // the series to read; all unless the query is split
	// BesideProjections is set if the selector reads projections at the other steps of the query.
	// See [encoding.Projection].
	// The scan then prefers the bucket to the ingesters even for recent samples, as a scan of all those steps would.
	BesideProjections bool
}

// Usage says how a query uses the labels of a selector's series. The zero value is for a selector on its own.
type Usage struct {
	// GroupedBy lists the replica labels that the query groups by, which deduplication must preserve.
	GroupedBy []string
	// LabelAliases is set if the matchers follow renamed labels, and Spellings says how results name them.
	LabelAliases bool
	Spellings    alias.Spellings
}

// Usages holds the Usage of each selector in an expression.
type Usages map[*parser.VectorSelector]Usage

// FindUsages analyzes the selectors of a whole query, so that they mean the same to a scan and to Prometheus' engine.
func FindUsages(expr parser.Expr, o Options) Usages {
	usages := Usages{}
	replicaMarker{replicaLabels: o.ReplicaLabels, usages: usages}.mark(expr, nil)
	if o.LabelAliases {
		markSpellings(expr, usages)
	}
	return usages
}

// Of returns the usage of the selector that has these very matchers, which is all that Prometheus' engine passes to its
// storage. It works for any copy of the expression. Selectors that the engine makes up have the zero Usage.
func (u Usages) Of(matchers []*labels.Matcher) Usage {
	for selector, usage := range u {
		// This compares pointers, which tells apart two selectors with the same text.
		if slices.Equal(selector.LabelMatchers, matchers) {
			return usage
		}
	}
	return Usage{}
}

// Select returns a scan without a Window. replicaLabels are the tenant's.
func Select(matchers []*labels.Matcher, usage Usage, replicaLabels []string) *Scan {
	sc := &Scan{Matchers: slices.DeleteFunc(slices.Clone(matchers), matchesAll), Usage: usage}
	sc.ReplicaLabels = Subtract(replicaLabels, usage.GroupedBy)
	sc.KeepsReplicas = len(sc.ReplicaLabels) < len(replicaLabels)
	for _, m := range sc.Matchers {
		if slices.Contains(replicaLabels, m.Name) {
			sc.KeepsReplicas = true
			// A matcher that requires the label asks for particular HA replicas, so they stay apart. One that accepts
			// its absence, such as != "a", only filters them, and the remaining ones are still deduplicated.
			if !m.Matches("") {
				sc.ReplicaLabels = Subtract(sc.ReplicaLabels, []string{m.Name})
			}
		}
		if m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual {
			sc.Metric = m.Value
		}
	}
	return sc
}

// WithSelector returns a scan that evaluates the same function as s on other series. See Select for the parameters.
func (s *Scan) WithSelector(matchers []*labels.Matcher, replicaLabels []string) *Scan {
	sc := Select(matchers, s.Usage, replicaLabels)
	sc.Window = s.Window
	sc.Threshold = s.Threshold
	sc.UsedLabels = s.UsedLabels
	sc.SkipBuckets = s.SkipBuckets
	sc.Shard = s.Shard
	return sc
}

// matchesAll reports whether m is label=~".*", which is what dashboards make of a variable that is set to "All". Scans
// omit such matchers, so that they neither cost time nor restrict the choice of blocks.
func matchesAll(m *labels.Matcher) bool {
	return m.Type == labels.MatchRegexp && strings.TrimRight(strings.TrimLeft(m.Value, "^("), ")$") == ".*"
}

// Inner returns the window that is evaluated on the stored samples.
func (s *Scan) Inner() *Window {
	if s.Threshold != nil {
		return &s.Threshold.Window
	}
	return &s.Window
}

// Bounds returns the closed interval of sample timestamps that the scan reads, in Unix ms.
func (s *Scan) Bounds() (mint, maxt int64) {
	w := s.Inner()
	last := w.Steps.At(w.Steps.Len() - 1) // may be before Steps.End
	return w.Steps.Start - w.Offset - w.Range + 1, last - w.Offset
}

// Threshold is the body of a subquery that compares an instant selector with a constant, as in (x < bool 5)[30d:1m].
type Threshold struct {
	Window
	Op         parser.ItemType
	Number     float64
	ReturnBool bool
}

// Apply returns the result of the comparison for v, or false if v is filtered out.
func (t *Threshold) Apply(v float64) (float64, bool) { return Apply(t.Op, t.ReturnBool, v, t.Number) }
