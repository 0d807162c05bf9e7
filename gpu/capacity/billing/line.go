package billing

import (
	"encoding/json"
	"fmt"
	"slices"

	jsoniter "github.com/json-iterator/go"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// A year of statements has millions of lines, but only thousands of distinct label sets, because each day repeats those
// of the day before. Lines therefore share their labels, and all work on labels is done once for each set.

// lineItem is the sum of a series of ledger.TeamSeconds. It keeps all labels, because any may restrict a credential.
type lineItem struct {
	Labels  labelSet `json:"labels"`
	Seconds float64  `json:"seconds"`
	PerHour float64  `json:"per_hour"`
	Cause   string   `json:"cause,omitempty"` // Only in a correction.
}

// labelSet holds labels as a JSON object.
//
// INVARIANT: The text is as newLabelSet writes it, so equal labels are ==. After decoding, call normalizeLabels.
type labelSet string

func newLabelSet(pairs map[string]string) labelSet {
	text, _ := json.Marshal(pairs) // Strings always encode.
	return labelSet(text)
}

// MarshalJSON implements json.Marshaler.
func (s labelSet) MarshalJSON() ([]byte, error) { return []byte(s), nil }

// UnmarshalJSON implements json.Unmarshaler.
func (s *labelSet) UnmarshalJSON(text []byte) error {
	*s = labelSet(text)
	return nil
}

// pairs parses the labels.
func (s labelSet) pairs() (pairs map[string]string) {
	_ = jsoniter.UnmarshalFromString(string(s), &pairs) // By the invariant, the text is valid.
	return pairs
}

// normalizeLabels checks the labels of days that have been decoded, establishes the invariant of labelSet, and makes
// equal labels share their memory.
func normalizeLabels(days []billedDay) error {
	normal := map[labelSet]labelSet{"": "{}"} // The field may be absent.
	for _, day := range days {
		for i, l := range day.Lines {
			set, isKnown := normal[l.Labels]
			if !isKnown {
				pairs := map[string]string{}
				if err := jsoniter.UnmarshalFromString(string(l.Labels), &pairs); err != nil {
					return fmt.Errorf("labels of a line: %w", err)
				}
				set = newLabelSet(pairs)
				normal[l.Labels] = set
			}
			day.Lines[i].Labels = set
		}
	}
	return nil
}

// lineWriter turns the ledger's sums into lines. It caches the label sets by labels.Labels.Bytes.
type lineWriter map[string]labelSet

func (w lineWriter) lines(seconds tally.Amounts) (lines []lineItem) {
	lines = slices.Grow(lines, len(seconds))
	var key []byte
	for _, x := range seconds {
		key = x.Bytes(key)
		set, isKnown := w[string(key)]
		if !isKnown {
			set = newLabelSet(x.Map())
			w[string(key)] = set
		}
		lines = append(lines, lineItem{Labels: set, Seconds: x.Value, PerHour: x.Price})
	}
	return lines
}

// lineReader turns lines into amounts.
type lineReader struct {
	selector rules.Selector
	known    map[lineKey]labels.Labels // They are empty if the selector hides the line.
	builder  labels.ScratchBuilder
}

type lineKey struct {
	labels labelSet
	cause  string
}

// newLineReader returns a reader of the lines of the request's cluster and team whose series a credential may read.
func (bk *Book) newLineReader(restriction []*labels.Matcher) *lineReader {
	selector := slices.Clone(restriction)
	for name, value := range map[string]string{"cluster": bk.Cluster, "team": bk.Team} {
		if value != "" {
			selector = append(selector, labels.MustNewMatcher(labels.MatchEqual, name, value))
		}
	}
	return &lineReader{selector: selector, known: map[lineKey]labels.Labels{}, builder: labels.NewScratchBuilder(0)}
}

func (r *lineReader) visible(lines []lineItem) (seconds tally.Amounts) {
	if len(r.selector) == 0 {
		seconds = slices.Grow(seconds, len(lines))
	}
	for _, l := range lines {
		key := lineKey{l.Labels, l.Cause}
		ls, isKnown := r.known[key]
		if !isKnown {
			ls = r.labelsOf(l)
			r.known[key] = ls
		}
		if !ls.IsEmpty() {
			seconds = append(seconds, tally.Amount{Labels: ls, Value: l.Seconds, Price: l.PerHour})
		}
	}
	return seconds
}

func (r *lineReader) labelsOf(l lineItem) labels.Labels {
	b := &r.builder
	b.Reset()
	b.Add(model.MetricNameLabel, ledger.TeamSeconds)
	for name, v := range l.Labels.pairs() {
		b.Add(name, v)
	}
	if l.Cause != "" {
		b.Add(CauseLabel, l.Cause)
	}
	b.Sort()
	if ls := b.Labels(); r.selector.Matches(ls) {
		return ls
	}
	return labels.EmptyLabels()
}
