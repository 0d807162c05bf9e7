package exec

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	promvalue "github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/querier/plan"
)

// EngineCall is one node for Prometheus' engine to evaluate.
type EngineCall struct {
	// Expr has a selector without matchers in place of each input. That selector already has its series.
	Expr  parser.Expr
	Steps plan.Steps // an instant query if they end at their start
	// Reason is one of plan.Reasons, or empty if the engine only helps an operator, which does not count as a fallback.
	Reason string
	// InputSamples is the size of the inputs, as the engine counts it. Memory is already reserved for them.
	InputSamples int64
	ReadsStorage bool
	// MaxSeriesSamples is how many samples of one series the engine may read from storage, before it must fail with
	// ErrTooMuchWork. A histogram counts as its size in floats.
	MaxSeriesSamples int64
	// ReserveSeries, if set, must be called before the engine reads a series from storage.
	ReserveSeries func(labels.Labels) error
	// CarriesNames is set if each series from storage must be passed through CarryName.
	CarriesNames bool
}

// carriedName is the label in which a metric name passes through a function that drops it; see plan.Node.KeepsName.
const carriedName = "__carried_name__"

// CarryName copies the metric name to a label that the engine keeps.
func CarryName(ls labels.Labels) labels.Labels {
	return labels.NewBuilder(ls).Set(carriedName, ls.Get(model.MetricNameLabel)).Labels()
}

// restoreNames undoes CarryName.
func (t *table) restoreNames() {
	for _, chunk := range slices.Concat(t.parts...) {
		for i := range chunk {
			ls := &chunk[i].Labels
			ls.Name = ls.Get(carriedName)
			*ls = ls.With([]labels.Label{{Name: carriedName}})
		}
	}
}

// engineCall returns the call that evaluates n on the results of its inputs, which it takes over.
func (n *node) engineCall(inputs []promql.Matrix, reason string) EngineCall {
	call := EngineCall{Steps: n.Steps, Reason: reason, ReadsStorage: n.EngineReadsStorage(), CarriesNames: n.KeepsName}
	call.MaxSeriesSamples = n.maxSeriesSamples()
	if len(inputs) == 0 {
		call.Expr = promparser.Copy(n.Expr) // The engine modifies it.
		return call
	}
	if n.IsInfo() {
		call.ReserveSeries = n.newInfoMeter(inputs[0]).reserve
	}
	operands := make([]parser.Expr, len(inputs))
	for i, input := range inputs {
		for k := 0; n.KeepsName && k < len(input); k++ {
			input[k].Metric = CarryName(input[k].Metric)
		}
		call.InputSamples += int64(input.TotalSamples())
		operands[i] = precomputed(input, n.Inputs[i].Steps, n.InfoTime)
		if n.Inputs[i].Expr.Type() == parser.ValueTypeScalar {
			operands[i] = &parser.Call{Func: parser.Functions["scalar"], Args: parser.Expressions{operands[i]}}
		}
	}
	call.Expr = n.WithInputs(operands)
	return call
}

// precomputed returns a selector that yields the given series at their steps, once. The selector has the modifiers of
// ref, because info reads its own series at the time of the selectors in its operand.
func precomputed(matrix promql.Matrix, steps plan.Steps, ref plan.Reference) parser.Expr {
	selector := &parser.VectorSelector{Series: make([]storage.Series, len(matrix))}
	var offset time.Duration
	if ref.IsFixed {
		selector.Timestamp = &ref.Millis
		offset = time.Duration(steps.Start-ref.Millis) * time.Millisecond // The engine turns an @ into this offset.
	} else {
		offset = time.Duration(-ref.Millis) * time.Millisecond
		selector.OriginalOffset = offset
	}
	for i := range matrix {
		selector.Series[i] = &inputSeries{series: &matrix[i], steps: steps, offset: offset.Milliseconds()}
	}
	return selector
}

// inputSeries presents a series of an input as stored samples.
type inputSeries struct {
	series *promql.Series
	steps  plan.Steps
	offset int64 // of the selector, ms
}

func (s *inputSeries) Labels() labels.Labels { return s.series.Metric }

// Iterator gives the points away, so that the engine's copy replaces them in memory.
func (s *inputSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	stored := *s.series
	*s.series = promql.Series{Metric: stored.Metric}
	stored.Floats = append(stored.Floats, staleMarkers(stored, s.steps)...)
	slices.SortFunc(stored.Floats, func(a, b promql.FPoint) int { return cmp.Compare(a.T, b.T) })
	for i := range stored.Floats {
		stored.Floats[i].T -= s.offset
	}
	for i := range stored.Histograms {
		stored.Histograms[i].T -= s.offset
	}
	return promql.NewStorageSeries(stored).Iterator(it)
}

// staleMarkers returns a marker for the first step of each gap in s, so that the engine does not look back across it.
func staleMarkers(s promql.Series, steps plan.Steps) (markers []promql.FPoint) {
	times := make([]int64, 0, len(s.Floats)+len(s.Histograms))
	for _, p := range s.Floats {
		times = append(times, p.T)
	}
	for _, p := range s.Histograms {
		times = append(times, p.T)
	}
	slices.Sort(times)
	for i, t := range times {
		next := t + steps.Step
		continues := i+1 < len(times) && times[i+1] == next
		if !continues && next <= steps.End {
			markers = append(markers, promql.FPoint{T: next, F: math.Float64frombits(promvalue.StaleNaN)})
		}
	}
	return markers
}
