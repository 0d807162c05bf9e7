package distributor

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// This file compares the write path with a naive reference implementation, which decodes requests with Prometheus'
// generated code and validates them with maps and labels.Labels. The two share only constants.

// outcome is what a request stored, rejected and dropped.
type outcome struct {
	floats    map[string][]series.Sample // By label set.
	hists     map[string][]int64         // Timestamps by label set.
	rejected  map[series.Reason]int
	dropped   map[series.Reason]int
	exemplars int
}

func newOutcome() outcome {
	return outcome{
		floats:   map[string][]series.Sample{},
		hists:    map[string][]int64{},
		rejected: map[series.Reason]int{},
		dropped:  map[series.Reason]int{},
	}
}

type decodedSeries struct {
	labels    [][2]string
	samples   []series.Sample
	hists     []series.Histogram
	exemplars []decodedExemplar
}

type decodedExemplar struct {
	labels [][2]string
	t      int64
}

func decodeV1(t *rapid.T, body []byte) (out []decodedSeries) {
	var req prompb.WriteRequest
	if err := req.Unmarshal(body); err != nil {
		t.Fatal(err)
	}
	for _, ts := range req.Timeseries {
		var s decodedSeries
		for _, l := range ts.Labels {
			s.labels = append(s.labels, [2]string{l.Name, l.Value})
		}
		for _, x := range ts.Samples {
			s.samples = append(s.samples, series.Sample{T: x.Timestamp, V: x.Value})
		}
		for _, h := range ts.Histograms {
			s.hists = append(s.hists, series.Histogram{T: h.Timestamp, H: h.ToIntHistogram()})
		}
		for _, x := range ts.Exemplars {
			e := decodedExemplar{t: x.Timestamp}
			for _, l := range x.Labels {
				e.labels = append(e.labels, [2]string{l.Name, l.Value})
			}
			s.exemplars = append(s.exemplars, e)
		}
		out = append(out, s)
	}
	return out
}

func decodeV2(t *rapid.T, body []byte) (out []decodedSeries) {
	var req writev2.Request
	if err := req.Unmarshal(body); err != nil {
		t.Fatal(err)
	}
	names := func(refs []uint32) (l [][2]string) {
		for i := 0; i < len(refs); i += 2 {
			l = append(l, [2]string{req.Symbols[refs[i]], req.Symbols[refs[i+1]]})
		}
		return l
	}
	for _, ts := range req.Timeseries {
		s := decodedSeries{labels: names(ts.LabelsRefs)}
		for _, x := range ts.Samples {
			s.samples = append(s.samples, series.Sample{ST: x.StartTimestamp, T: x.Timestamp, V: x.Value})
		}
		for _, h := range ts.Histograms {
			s.hists = append(s.hists, series.Histogram{T: h.Timestamp, H: h.ToIntHistogram()})
		}
		for _, x := range ts.Exemplars {
			s.exemplars = append(s.exemplars, decodedExemplar{names(x.LabelsRefs), x.Timestamp})
		}
		out = append(out, s)
	}
	return out
}

// referenceLabels returns the canonical form of l, or the reason why it is invalid.
func referenceLabels(c Config, l [][2]string) (labels.Labels, series.Reason) {
	set := map[string]string{}
	var duplicate bool
	var kept []labels.Label
	for _, p := range l {
		switch {
		case p[0] == "":
			return labels.EmptyLabels(), series.ReasonEmptyLabelName
		case len(p[0]) > c.MaxLabelNameLength:
			return labels.EmptyLabels(), series.ReasonLabelTooLong
		case !utf8.ValidString(p[0]):
			return labels.EmptyLabels(), series.ReasonInvalidUTF8
		case len(p[1]) > c.MaxLabelValueLength:
			return labels.EmptyLabels(), series.ReasonLabelTooLong
		case !utf8.ValidString(p[1]):
			return labels.EmptyLabels(), series.ReasonInvalidUTF8
		case p[1] == "":
			continue
		case len(kept) == c.MaxLabelNamesPerSeries:
			return labels.EmptyLabels(), series.ReasonTooManyLabels
		}
		if _, ok := set[p[0]]; ok {
			duplicate = true
		}
		set[p[0]] = p[1]
		kept = append(kept, labels.Label{Name: p[0], Value: p[1]})
	}
	switch {
	case duplicate:
		return labels.EmptyLabels(), series.ReasonDuplicateLabel
	case set["__name__"] == "":
		return labels.EmptyLabels(), series.ReasonMissingName
	}
	return labels.New(kept...), ""
}

func referenceTimestamp(t, now int64, c Config) series.Reason {
	switch {
	case t > now+c.CreationGracePeriod.Milliseconds():
		return series.ReasonTooFarInFuture
	case t < minTimestamp:
		return series.ReasonTimestampInvalid
	}
	return ""
}

func referenceExemplar(x decodedExemplar, now int64, c Config) series.Reason {
	runes := 0
	seen := map[string]bool{}
	duplicate := false
	for _, p := range x.labels {
		runes += utf8.RuneCountInString(p[0]) + utf8.RuneCountInString(p[1])
		switch {
		case p[0] == "" || !utf8.ValidString(p[0]) || !utf8.ValidString(p[1]):
			return series.ReasonExemplarInvalid
		case runes > maxExemplarRunes:
			return series.ReasonExemplarTooLong
		case p[1] == "":
			continue
		}
		duplicate = duplicate || seen[p[0]]
		seen[p[0]] = true
	}
	// An exemplar's timestamp is 0 if it is unknown.
	if duplicate || x.t != 0 && referenceTimestamp(x.t, now, c) != "" {
		return series.ReasonExemplarInvalid
	}
	return ""
}

func referenceOutcome(p remotewrite.Protocol, in []decodedSeries, c Config, now int64) outcome {
	v := newOutcome()
	for _, s := range in {
		l, reason := referenceLabels(c, s.labels)
		if reason == "" && p == v2 && len(s.samples) > 0 && len(s.hists) > 0 {
			reason = series.ReasonMixedSamples
		}
		if reason != "" {
			v.rejected[reason] += len(s.samples) + len(s.hists)
			v.dropped[reason] += len(s.exemplars)
			continue
		}
		for _, x := range s.samples {
			if reason := referenceTimestamp(x.T, now, c); reason != "" {
				v.rejected[reason]++
				continue
			}
			if x.ST != 0 && (x.ST < minTimestamp || x.ST > x.T) {
				x.ST = 0
			}
			v.floats[l.String()] = append(v.floats[l.String()], x)
		}
		for _, h := range s.hists {
			reason := referenceTimestamp(h.T, now, c)
			if reason == "" && h.H.Validate() != nil {
				reason = series.ReasonInvalidHistogram
			}
			if reason != "" {
				v.rejected[reason]++
				continue
			}
			v.hists[l.String()] = append(v.hists[l.String()], h.T)
		}
		for _, x := range s.exemplars {
			if reason := referenceExemplar(x, now, c); reason != "" {
				v.dropped[reason]++
			} else {
				v.exemplars++
			}
		}
	}
	return v
}

// recorder is an Appender that records what it receives.
type recorder struct {
	got outcome
	t   *rapid.T
}

func (*recorder) Admit() error { return nil }

func (r *recorder) Append(_ context.Context, _ string, b *series.Batch, res *series.AppendResult) error {
	lb := labels.NewScratchBuilder(0)
	for i := range b.Entries {
		e := &b.Entries[i]
		ls := b.Labels(i)
		key := ls.Labels(&lb).String()
		if canonical := series.AppendLabels(nil, ls.Labels(&lb)); string(canonical) != string(ls) {
			r.t.Fatalf("got label bytes %q, want canonical %q", ls, canonical)
		}
		r.got.floats[key] = append(r.got.floats[key], b.SamplesOf(e)...)
		for _, h := range b.HistogramsOf(e) {
			r.got.hists[key] = append(r.got.hists[key], h.T)
		}
		xs := b.ExemplarsOf(e)
		if !slices.IsSortedFunc(xs, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) }) {
			r.t.Fatalf("exemplars out of order: %v", xs)
		}
	}
	res.Samples = len(b.Samples)
	res.Histograms = len(b.Histograms)
	res.Exemplars = len(b.Exemplars)
	return nil
}

func (v outcome) String() string {
	var lines []string
	for k, s := range v.floats {
		text := k
		for _, x := range s {
			text += fmt.Sprintf(" %d/%d/%x", x.ST, x.T, math.Float64bits(x.V))
		}
		if len(s) > 0 {
			lines = append(lines, text)
		}
	}
	for k, ts := range v.hists {
		if len(ts) > 0 {
			lines = append(lines, fmt.Sprintf("%s histograms %v", k, ts))
		}
	}
	addCounts := func(name string, counts map[series.Reason]int) {
		for reason, n := range counts {
			if n > 0 {
				lines = append(lines, fmt.Sprintf("%s %s %d", name, reason, n))
			}
		}
	}
	addCounts("rejected", v.rejected)
	addCounts("dropped", v.dropped)
	slices.Sort(lines)
	return strings.Join(lines, "\n") + fmt.Sprintf("\n%d exemplars", v.exemplars)
}

// drawSeries adds a random, often invalid, series to e and returns its labels. Names and values come from small sets to
// cause cache hits. If reuse is not nil, it is used as the labels.
func drawSeries(t *rapid.T, e *remotewrite.Encoder, now int64, reuse series.LabelBytes) series.LabelBytes {
	name := rapid.SampledFrom([]string{
		"__name__", "__name__", "__name__", "UUID", "a", "b", "z", "Hostname", "", "\xff", "ключ",
		strings.Repeat("n", 40),
	})
	value := rapid.SampledFrom([]string{"1", "2", "m", "x", "", "\xfe", "значение", strings.Repeat("v", 60)})
	recent := rapid.Int64Range(now-1000, now+1000)
	// The fixed values include wrong units, and both sides of each bound. 600,000 ms is the creation grace period.
	timestamp := rapid.OneOf(recent, recent, rapid.SampledFrom([]int64{
		0, -1, 1, now / 1000, now * 1000, minTimestamp, minTimestamp - 1, now + 600_000, now + 600_001,
		math.MaxInt64, math.MinInt64,
	}))
	// The last value is the stale marker.
	float := rapid.SampledFrom([]float64{0, 1, -1, math.NaN(), math.Inf(1), math.Float64frombits(0x7ff0000000000002)})
	drawLabels := func(maxLabels int, label string) (l series.LabelBytes) {
		for range rapid.IntRange(0, maxLabels).Draw(t, label) {
			l = series.AppendLabel(l, name.Draw(t, "name"), value.Draw(t, "value"))
		}
		return l
	}
	labels := drawLabels(8, "labels")
	if rapid.Bool().Draw(t, "well formed") {
		labels = rawLabels("__name__", value.Draw(t, "metric"), "a", value.Draw(t, "a"), "b", "1")
		if rapid.Bool().Draw(t, "a label before the name") {
			labels = append(rawLabels("UUID", value.Draw(t, "UUID")), labels...)
		}
	}
	if reuse != nil {
		labels = reuse
	}
	e.Series(labels)
	for range rapid.IntRange(0, 3).Draw(t, "samples") {
		st := int64(0)
		if rapid.Bool().Draw(t, "has start") {
			st = timestamp.Draw(t, "start")
		}
		e.Sample(st, timestamp.Draw(t, "time"), float.Draw(t, "v"))
	}
	if rapid.IntRange(0, 5).Draw(t, "histogram?") == 0 {
		h := &histogram.Histogram{
			Count: 2, Schema: 1, PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []int64{1, 0},
		}
		if rapid.Bool().Draw(t, "broken") {
			h.PositiveSpans[0].Length = 3
		}
		e.Histogram(series.Histogram{T: timestamp.Draw(t, "time"), H: h})
	}
	for range rapid.SampledFrom([]int{0, 0, 0, 1, 3}).Draw(t, "exemplars") {
		e.Exemplar(series.Exemplar{Labels: drawLabels(4, "exemplar labels"), T: timestamp.Draw(t, "time"), V: 1})
	}
	return labels
}

// drawRequest adds random series to e and returns their labels. Like a real sender, it mostly repeats the series of the
// previous request in the same order.
func drawRequest(t *rapid.T, e *remotewrite.Encoder, now int64, prev []series.LabelBytes) (sent []series.LabelBytes) {
	for range rapid.IntRange(0, 12).Draw(t, "series") {
		var reuse series.LabelBytes
		switch rapid.IntRange(0, 9).Draw(t, "next") {
		case 0: // Insert a new series.
		case 1: // Skip a series.
			prev = prev[min(1, len(prev)):]
			fallthrough
		default:
			if len(prev) > 0 {
				reuse = prev[0]
				prev = prev[1:]
			}
		}
		sent = append(sent, drawSeries(t, e, now, reuse))
	}
	return sent
}

func TestPushMatchesReference(t *testing.T) {
	now := ms(testNow)
	rapid.Check(t, func(t *rapid.T) {
		rec := &recorder{t: t}
		cfg := DefaultConfig()
		// drawSeries can exceed each limit, with up to 8 labels, a name of 40 bytes and a value of 60.
		cfg.MaxLabelNamesPerSeries = 6
		cfg.MaxLabelNameLength = 30
		cfg.MaxLabelValueLength = 50
		// The outcome must not depend on the label cache. A run sends up to 72 series, and the smaller cache holds
		// about half of them.
		cfg.CacheBytes = rapid.SampledFrom([]int64{pageBytes + 1500, 30_000}).Draw(t, "cached")
		d := mustNew(t, rec, cfg)
		var sent []series.LabelBytes
		for range rapid.IntRange(1, 6).Draw(t, "requests") {
			p := rapid.SampledFrom([]remotewrite.Protocol{v1, v2}).Draw(t, "protocol")
			e := remotewrite.NewEncoder(p)
			sent = drawRequest(t, e, now, sent)
			body := e.AppendBody(nil)
			var want outcome
			if p == v1 {
				want = referenceOutcome(p, decodeV1(t, body), cfg, now)
			} else {
				want = referenceOutcome(p, decodeV2(t, body), cfg, now)
			}
			rec.got = newOutcome()
			var res series.AppendResult
			if err := d.push(context.Background(), "anonymous", p, body, &res); err != nil {
				t.Fatal(err)
			}
			res.Rejected.Each(func(r series.Reason, n int) { rec.got.rejected[r] += n })
			res.Dropped.Each(func(r series.Reason, n int) { rec.got.dropped[r] += n })
			rec.got.exemplars = res.Exemplars
			if g, w := rec.got.String(), want.String(); g != w {
				t.Fatalf("got\n%s\nwant\n%s", g, w)
			}
			if res.Rejected.Total() > 0 && (res.Rejected.First == "" || !utf8.ValidString(res.Rejected.Error())) {
				t.Fatalf("got rejection message %q, want a valid UTF-8 description", res.Rejected.Error())
			}
		}
	})
}
