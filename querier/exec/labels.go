package exec

import (
	"errors"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"

	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

var errSameLabels = errors.New("vector cannot contain metrics with the same labelset")

// metadataLabels are the labels that arithmetic and most functions drop, sorted.
var metadataLabels = []string{model.MetricNameLabel, model.MetricTypeLabel, model.MetricUnitLabel}

// typeAndUnitLabels are the metadataLabels other than the metric name, which stream.Labels holds separately.
var typeAndUnitLabels = []string{model.MetricTypeLabel, model.MetricUnitLabel}

// deletions returns the edits that delete those of the sorted names that series may have.
// An edit with an empty value deletes its label; see stream.Labels.With.
func deletions(names []string, has func(string) bool) (edits []labels.Label) {
	for _, name := range names {
		if has(name) {
			edits = append(edits, labels.Label{Name: name})
		}
	}
	return edits
}

// dropMetadata drops the metric name, type and unit. That fails if it makes two series equal at some step.
func (n *node) dropMetadata(in stream.Stream) stream.Stream {
	out := stripMetadata(in)
	if in.MixedMetadata {
		out = n.requireUnique(out, errSameLabels)
	}
	return out
}

// stripMetadata is like dropMetadata, but does not look for duplicates.
func stripMetadata(in stream.Stream) stream.Stream {
	if !slices.ContainsFunc(metadataLabels, in.Has) {
		return in
	}
	edits := deletions(typeAndUnitLabels, in.Has)
	out := each(in, func(s *stream.Series) {
		s.Labels.Name = ""
		if len(edits) > 0 {
			s.Labels = s.Labels.With(edits)
		}
	})
	out.Has = func(name string) bool { return !schema.IsMetadataLabel(name) && in.Has(name) }
	out.MixedMetadata = false
	return out
}

// requireUnique returns a stream that fails with errDuplicate if two series have the same labels at the same step.
// Series with equal labels but no common step pass through unmerged, so none has to be held back. The stream is
// therefore marked as Fragmented, and loses its IDScheme, which promises one ID per label set; see stream.Schema.
func (n *node) requireUnique(in stream.Stream, errDuplicate error) stream.Stream {
	var mu sync.Mutex // Guards seen and m. Duplicates may be in different parts.
	seen := map[uint64][]span{}
	m := &meter{n: n}
	out := transform(in, func() func(*stream.Series) error {
		keyer := byAllLabels().newKeyer()
		return func(s *stream.Series) error {
			key := keyer.key(&s.Labels)
			mu.Lock()
			defer mu.Unlock()
			earlier := seen[key]
			spans := appendSpans(earlier, s)
			if len(earlier) > 0 && len(sharedSteps(spans)) > 0 {
				return errDuplicate
			}
			seen[key] = spans
			m.bytes += groupBytes + spanBytes*(cap(spans)-cap(earlier))
			return m.flush(meterBatch)
		}
	})

	out.Fragmented = true
	out.IDScheme = ""
	return out
}

// maxCachedEdits limits how many results of a label function each goroutine remembers.
const maxCachedEdits = 1 << 12

// labelFunc is a call of label_replace or label_join.
type labelFunc struct {
	target    string
	sources   []string
	separator string // only for label_join; label_replace has a single source
	// compute takes the joined values of the sources. It returns false if the target label stays as it is.
	compute func(joined string) (string, bool)
}

// newLabelFunc returns false if an argument is invalid.
func newLabelFunc(call *parser.Call) (f labelFunc, valid bool) {
	f = labelFunc{target: plan.StringArg(call.Args[1]), sources: plan.SourceLabels(call)}
	valid = model.UTF8Validation.IsValidLabelName(f.target)
	if call.Func.Name == "label_join" {
		f.separator = plan.StringArg(call.Args[2])
		f.compute = func(joined string) (string, bool) { return joined, true }
		for _, source := range f.sources {
			valid = valid && model.UTF8Validation.IsValidLabelName(source)
		}
		return f, valid
	}

	template := plan.StringArg(call.Args[2])
	pattern, err := regexp.Compile("^(?s:" + plan.StringArg(call.Args[4]) + ")$")
	f.compute = func(source string) (string, bool) {
		match := pattern.FindStringSubmatchIndex(source)
		if match == nil {
			return "", false
		}
		return string(pattern.ExpandString(nil, template, source, match)), true
	}
	return f, valid && err == nil
}

// input returns the argument of compute for a series. values is a buffer with an element for each source.
func (f *labelFunc) input(ls *stream.Labels, values []string) string {
	for i, name := range f.sources {
		values[i] = ls.Get(name)
	}
	return strings.Join(values, f.separator)
}

// mayDiffer reports whether the series of a stream may differ in a label. Without MixedMetadata, all have the same
// name, type and unit.
func mayDiffer(in stream.Schema, name string) bool {
	return in.Has(name) && (in.MixedMetadata || !schema.IsMetadataLabel(name))
}

// relabel evaluates label_replace and label_join.
func (n *node) relabel(in stream.Stream) (value, error) {
	f, valid := newLabelFunc(n.Expr.(*parser.Call))
	if !valid {
		return value{}, needsEngineError{reason: plan.ReasonParameter} // The engine reports the error.
	}
	target := f.target
	out := transform(in, func() func(*stream.Series) error {
		values := make([]string, len(f.sources))
		cache := map[string][]labels.Label{}
		m := &meter{n: n}
		return func(s *stream.Series) error {
			input := f.input(&s.Labels, values)
			edits, ok := cache[input]
			if !ok {
				if output, changed := f.compute(input); changed {
					edits = []labels.Label{{Name: target, Value: output}}
					m.bytes += len(output)
				}
				if len(cache) == maxCachedEdits {
					clear(cache)
				}
				cache[input] = edits
			}
			s.Labels = s.Labels.With(edits)
			return m.flush(meterBatch)
		}
	})

	out.Has = func(name string) bool { return name == target || in.Has(name) }
	out.MixedMetadata = in.MixedMetadata || schema.IsMetadataLabel(target)
	// An ID stands for all labels but the metric name, so changing any other label invalidates the IDs.
	if target != model.MetricNameLabel {
		out.IDScheme = ""
	}
	if mayDiffer(in.Schema, target) { // Only then can series become equal.
		out = n.requireUnique(out, errSameLabels)
	}
	return value{Stream: out}, nil
}
