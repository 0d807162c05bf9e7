package distributor

import (
	"bytes"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// validationError describes why a label set is invalid. It is computed once per label set and cached.
type validationError struct {
	reason  series.Reason
	message string
}

func invalidf(reason series.Reason, format string, args ...any) *validationError {
	return &validationError{reason: reason, message: fmt.Sprintf(format, args...)}
}

// labelValidator validates raw labels and converts them to canonical form. It holds scratch buffers and is not safe for
// concurrent use.
type labelValidator struct {
	maxLabels int
	maxName   int
	maxValue  int

	builder labels.Builder // For relabeling.
	pairs   []labelPair
	buf     []byte
}

type labelPair struct{ name, value []byte }

func compareNames(a, b labelPair) int { return bytes.Compare(a.name, b.name) }

// validate returns raw in canonical form: sorted by name and without empty values. The result is valid until the next
// call. It returns a validationError for an invalid label set, and an error for malformed protobuf.
func (lv *labelValidator) validate(raw []byte) (series.LabelBytes, *validationError, error) {
	v, err := lv.parse(raw)
	if err != nil {
		return nil, nil, err
	}
	if v == nil {
		v = lv.sortAndValidate()
	}
	canonical := lv.encode()
	if v != nil {
		v.message = fmt.Sprintf("series %s: %s", canonical, v.message)
		return nil, v, nil
	}
	return canonical, nil, nil
}

// parse collects the non-empty labels up to the first invalid one. It parses the remainder too, to detect malformed
// protobuf.
func (lv *labelValidator) parse(raw []byte) (*validationError, error) {
	lv.pairs = lv.pairs[:0]
	var invalid *validationError
	for len(raw) > 0 {
		name, value, rest, err := remotewrite.NextLabel(raw)
		if err != nil {
			return nil, err
		}
		raw = rest
		if invalid == nil {
			invalid = lv.validateLabel(name, value)
			if invalid == nil && len(value) > 0 {
				lv.pairs = append(lv.pairs, labelPair{name: name, value: value})
			}
		} else if string(name) == model.MetricNameLabel {
			// Still collect the metric name for the error message. It may come after the invalid label.
			lv.pairs = lv.pairs[:min(len(lv.pairs), lv.maxLabels)] // Repeated names must not grow it without bound.
			lv.pairs = append(lv.pairs, labelPair{name: name, value: value})
		}
	}
	return invalid, nil
}

func (lv *labelValidator) validateLabel(name, value []byte) *validationError {
	switch {
	case len(name) == 0:
		return invalidf(series.ReasonEmptyLabelName, "empty label name with value %.80q", value)
	case len(name) > lv.maxName:
		return invalidf(series.ReasonLabelTooLong, "label name %.80q has %d bytes, limit is %d",
			name, len(name), lv.maxName)
	case !utf8.Valid(name):
		return invalidf(series.ReasonInvalidUTF8, "label name %.80q is not valid UTF-8", name)
	case len(value) > lv.maxValue:
		return invalidf(series.ReasonLabelTooLong, "value of label %.80q has %d bytes, limit is %d",
			name, len(value), lv.maxValue)
	case !utf8.Valid(value):
		return invalidf(series.ReasonInvalidUTF8, "value %.80q of label %.80q is not valid UTF-8", value, name)
	case len(value) > 0 && len(lv.pairs) == lv.maxLabels:
		return invalidf(series.ReasonTooManyLabels, "exceeds the limit of %d labels", lv.maxLabels)
	}
	return nil
}

// sortAndValidate sorts the labels and checks for duplicate names and a missing metric name.
func (lv *labelValidator) sortAndValidate() *validationError {
	if !slices.IsSortedFunc(lv.pairs, compareNames) {
		slices.SortStableFunc(lv.pairs, compareNames)
	}
	hasName := false
	for i, p := range lv.pairs {
		if i > 0 && bytes.Equal(p.name, lv.pairs[i-1].name) {
			return invalidf(series.ReasonDuplicateLabel, "duplicate label name %.80q with values %.80q and %.80q",
				p.name, lv.pairs[i-1].value, p.value)
		}
		hasName = hasName || string(p.name) == model.MetricNameLabel
	}
	if !hasName {
		return invalidf(series.ReasonMissingName, "missing metric name")
	}
	return nil
}

func (lv *labelValidator) encode() series.LabelBytes {
	lv.buf = lv.buf[:0]
	for _, p := range lv.pairs {
		lv.buf = series.AppendLabel(lv.buf, p.name, p.value)
	}
	return lv.buf
}

// maxExemplarRunes is the OpenMetrics limit on the combined length of an exemplar's label names and values.
const maxExemplarRunes = 128

// validateExemplar is like validate for exemplar labels, which need no metric name and have their own length limit. The
// reason is empty if the labels are valid.
func (lv *labelValidator) validateExemplar(raw []byte) (series.LabelBytes, series.Reason, error) {
	lv.pairs = lv.pairs[:0]
	var reason series.Reason
	runes := 0
	for len(raw) > 0 {
		name, value, rest, err := remotewrite.NextLabel(raw)
		if err != nil {
			return nil, "", err
		}
		raw = rest
		if reason != "" {
			continue // Keep parsing, only to detect malformed protobuf.
		}
		runes += utf8.RuneCount(name) + utf8.RuneCount(value)
		switch {
		case len(name) == 0, !utf8.Valid(name), !utf8.Valid(value):
			reason = series.ReasonExemplarInvalid
		case runes > maxExemplarRunes:
			reason = series.ReasonExemplarTooLong
		case len(value) > 0:
			lv.pairs = append(lv.pairs, labelPair{name: name, value: value})
		}
	}
	if reason != "" {
		return nil, reason, nil
	}
	slices.SortStableFunc(lv.pairs, compareNames)
	for i := range lv.pairs {
		if i > 0 && bytes.Equal(lv.pairs[i].name, lv.pairs[i-1].name) {
			return nil, series.ReasonExemplarInvalid, nil
		}
	}
	return lv.encode(), "", nil
}

// release drops references to the request's memory.
func (lv *labelValidator) release() {
	lv.builder = labels.Builder{}
	clear(lv.pairs[:cap(lv.pairs)])
	lv.pairs = lv.pairs[:0]
	if cap(lv.buf) > maxPooledBytes {
		lv.buf = nil
	}
}
