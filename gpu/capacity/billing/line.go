package billing

import (
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"math"
	"slices"

	jsoniter "github.com/json-iterator/go"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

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
// INVARIANT: The text is as newLabelSet writes it, so equal labels are ==. Decode it with a lineDecoder.
type labelSet string

func newLabelSet(pairs map[string]string) labelSet {
	text, _ := json.Marshal(pairs) // Strings always encode.
	return labelSet(text)
}

// MarshalJSON implements json.Marshaler.
func (s labelSet) MarshalJSON() ([]byte, error) { return []byte(s), nil }

// pairs parses the labels.
func (s labelSet) pairs() (pairs map[string]string) {
	_ = jsoniter.UnmarshalFromString(string(s), &pairs) // By the invariant, the text is valid.
	return pairs
}

// lineDecoder decodes the lines of one statement.
type lineDecoder struct {
	known  map[string]labelSet // By their stored text.
	buffer lineBuffer
}

// lineBuffer is a type of its own, so that decoding it does not call decodeLines again.
type lineBuffer []lineItem

func newLineDecoder() jsonv2.Options {
	ld := &lineDecoder{known: map[string]labelSet{}}
	return jsonv2.WithUnmarshalers(jsonv2.JoinUnmarshalers(
		jsonv2.UnmarshalFromFunc(ld.decodeLines), jsonv2.UnmarshalFromFunc(ld.decodeLabels)))
}

// decodeLines allocates the lines of a day once. Growing them would allocate four times their size.
func (ld *lineDecoder) decodeLines(d *jsontext.Decoder, dst *[]lineItem) error {
	err := jsonv2.UnmarshalDecode(d, &ld.buffer)
	*dst = slices.Clone(ld.buffer)
	for i, l := range *dst {
		(*dst)[i].Labels = cmp.Or(l.Labels, "{}") // The field may be absent.
	}
	return err
}

// decodeLabels checks labels, establishes the invariant of labelSet, and makes equal labels share their memory.
func (ld *lineDecoder) decodeLabels(d *jsontext.Decoder, dst *labelSet) error {
	text, err := d.ReadValue()
	if err != nil {
		return err
	}
	set, isKnown := ld.known[string(text)]
	if !isKnown {
		pairs := map[string]string{}
		if err := jsoniter.Unmarshal(text, &pairs); err != nil {
			return fmt.Errorf("labels of a line: %w", err)
		}
		set = newLabelSet(pairs)
		ld.known[string(text)] = set
	}
	*dst = set
	return nil
}

// lineWriter turns the ledger's sums into the lines of some days.
type lineWriter struct {
	book *Book
	days map[int64]*billedDay // By their end in Unix milliseconds.
}

// add takes the sums of ledger.TeamSeconds for some of the days. It works on the labels once for each series, and not
// for each day.
func (w lineWriter) add(sums promql.Matrix) {
	perHour := map[Product]map[int64]float64{} // With the keys of w.days.
	for _, s := range sums {
		set, of := newLabelSet(s.Metric.Map()), ProductOf(tally.Amount{Labels: s.Metric})
		if perHour[of] == nil {
			perHour[of] = map[int64]float64{}
			for end, day := range w.days {
				perHour[of][end] = w.book.PerHour(of, day.Start)
			}
		}
		prices := perHour[of]
		for _, p := range s.Floats {
			if math.IsNaN(p.F) {
				continue
			}
			day := w.days[p.T]
			if day.Lines == nil {
				day.Lines = make([]lineItem, 0, len(sums))
			}
			day.Lines = append(day.Lines, lineItem{Labels: set, Seconds: p.F, PerHour: prices[p.T]})
		}
	}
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
