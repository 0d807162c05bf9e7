package remotewrite

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// These tests build protobuf messages by hand. The field numbers are:
//
//	1.0 WriteRequest: 1 timeseries, 3 metadata
//	1.0 TimeSeries:   1 labels, 2 samples, 3 exemplars, 4 histograms
//	2.0 Request:      4 symbols, 5 timeseries
//	2.0 TimeSeries:   1 labels_refs, 2 samples, 3 histograms, 4 exemplars, 5 metadata
//
// In raw bytes, a tag is number<<3 | wire type, so 0x08, 0x10 and 0x18 start the varint fields 1, 2 and 3.

var noLimits = Limits{SeriesLabels: 1 << 20, Memory: 1 << 28, Resolved: 1 << 28}

// decoded is a decoder-independent representation of a request.
type decoded struct {
	Series   []decodedSeries
	Metadata []series.Metadata
}

type decodedSeries struct {
	Labels    [][2]string
	Samples   []series.Sample
	Hists     []string
	Exemplars []string
	Meta      series.Metadata
}

// scan decodes a request with a Cursor.
func scan(p Protocol, body []byte, limits Limits) (decoded, error) {
	var c Cursor
	var b series.Batch
	c.Reset(p, body, &b, limits)
	var out decoded
	for c.Next() {
		s := c.Series()
		ps := decodedSeries{Meta: copyMetadata(&s.Metadata)}
		raw, ok := c.Labels()
		if !ok {
			break
		}
		if p == Protocol2 && !bytes.Equal(c.AppendLabels(nil, s.Encoded), raw) {
			return out, fmt.Errorf("AppendLabels differs from the labels %q", raw)
		}
		var err error
		if ps.Labels, err = pairs(raw); err != nil {
			return out, err
		}
		ps.Samples = append(ps.Samples, b.Samples[s.Samples.From:s.Samples.To]...)
		for _, h := range b.Histograms[s.Histograms.From:s.Histograms.To] {
			ps.Hists = append(ps.Hists, describeHistogram(h))
		}
		for range s.BadHistograms {
			ps.Hists = append(ps.Hists, "bad")
		}
		for _, x := range b.Exemplars[s.Exemplars.From:s.Exemplars.To] {
			l, err := pairs(x.Labels)
			if err != nil {
				return out, err
			}
			ps.Exemplars = append(ps.Exemplars, describeExemplar(l, x.V, x.T))
		}
		out.Series = append(out.Series, ps)
	}
	for _, m := range c.Metadata() {
		out.Metadata = append(out.Metadata, copyMetadata(&m))
	}
	return out, c.Err()
}

func copyMetadata(m *Metadata) series.Metadata {
	out := series.Metadata{Family: string(m.Family)}
	out.Type = m.Type
	out.Help = string(m.Help)
	out.Unit = string(m.Unit)
	return out
}

func pairs(raw []byte) ([][2]string, error) {
	var out [][2]string
	for len(raw) > 0 {
		name, value, rest, err := NextLabel(raw)
		if err != nil {
			return nil, err
		}
		out = append(out, [2]string{string(name), string(value)})
		raw = rest
	}
	return out, nil
}

func describeHistogram(h series.Histogram) string {
	if h.FH != nil {
		return fmt.Sprintf("%d %d %#v", h.ST, h.T, *h.FH)
	}
	return fmt.Sprintf("%d %d %#v", h.ST, h.T, *h.H)
}

func describeExemplar(l [][2]string, v float64, t int64) string {
	return fmt.Sprintf("%q %x %d", l, math.Float64bits(v), t)
}

// referenceV1 reads a request with Prometheus' generated decoder.
func referenceV1(body []byte) (decoded, error) {
	var req prompb.WriteRequest
	if err := req.Unmarshal(body); err != nil {
		return decoded{}, err
	}
	var out decoded
	for _, ts := range req.Timeseries {
		s := decodedSeries{}
		for _, l := range ts.Labels {
			s.Labels = append(s.Labels, [2]string{l.Name, l.Value})
		}
		for _, x := range ts.Samples {
			s.Samples = append(s.Samples, series.Sample{T: x.Timestamp, V: x.Value})
		}
		for _, h := range ts.Histograms {
			_, zeroFloat := h.ZeroCount.(*prompb.Histogram_ZeroCountFloat)
			_, zeroInt := h.ZeroCount.(*prompb.Histogram_ZeroCountInt)
			switch float := h.IsFloatHistogram(); {
			case h.ResetHint < 0 || h.ResetHint > 3,
				float && (zeroInt || len(h.PositiveDeltas)+len(h.NegativeDeltas) > 0),
				!float && (zeroFloat || len(h.PositiveCounts)+len(h.NegativeCounts) > 0):
				s.Hists = append(s.Hists, "bad")
			case float:
				hist := series.Histogram{T: h.Timestamp, FH: h.ToFloatHistogram()}
				s.Hists = append(s.Hists, describeHistogram(hist))
			default:
				s.Hists = append(s.Hists, describeHistogram(series.Histogram{T: h.Timestamp, H: h.ToIntHistogram()}))
			}
		}
		for _, x := range ts.Exemplars {
			var l [][2]string
			for _, p := range x.Labels {
				l = append(l, [2]string{p.Name, p.Value})
			}
			s.Exemplars = append(s.Exemplars, describeExemplar(l, x.Value, x.Timestamp))
		}
		out.Series = append(out.Series, badLast(s))
	}
	for _, m := range req.Metadata {
		x := series.Metadata{Family: m.MetricFamilyName}
		x.Type = metricType(uint64(m.Type))
		x.Help = m.Help
		x.Unit = m.Unit
		out.Metadata = append(out.Metadata, x)
	}
	return out, nil
}

// badLast moves bad histograms to the end, to match the order that scan produces.
func badLast(s decodedSeries) decodedSeries {
	var good, bad []string
	for _, h := range s.Hists {
		if h == "bad" {
			bad = append(bad, h)
		} else {
			good = append(good, h)
		}
	}
	s.Hists = append(good, bad...)
	return s
}

// referenceV2 decodes a 2.0 request with Prometheus' generated decoder and validates its references.
func referenceV2(body []byte) (decoded, error) {
	var req writev2.Request
	if err := req.Unmarshal(body); err != nil {
		return decoded{}, err
	}
	if len(body) > 0 && (len(req.Symbols) == 0 || req.Symbols[0] != "") {
		return decoded{}, errors.New("first symbol")
	}
	labels := func(refs []uint32) ([][2]string, error) {
		if len(refs)%2 != 0 {
			return nil, errors.New("odd references")
		}
		var l [][2]string
		for i := 0; i < len(refs); i += 2 {
			if int(max(refs[i], refs[i+1])) >= len(req.Symbols) {
				return nil, errors.New("reference out of range")
			}
			l = append(l, [2]string{req.Symbols[refs[i]], req.Symbols[refs[i+1]]})
		}
		return l, nil
	}
	var out decoded
	for _, ts := range req.Timeseries {
		var s decodedSeries
		var err error
		if s.Labels, err = labels(ts.LabelsRefs); err != nil {
			return out, err
		}
		for _, x := range ts.Samples {
			s.Samples = append(s.Samples, series.Sample{ST: x.StartTimestamp, T: x.Timestamp, V: x.Value})
		}
		for _, h := range ts.Histograms {
			_, zeroFloat := h.ZeroCount.(*writev2.Histogram_ZeroCountFloat)
			_, zeroInt := h.ZeroCount.(*writev2.Histogram_ZeroCountInt)
			switch float := h.IsFloatHistogram(); {
			case h.ResetHint < 0 || h.ResetHint > 3,
				float && (zeroInt || len(h.PositiveDeltas)+len(h.NegativeDeltas) > 0),
				!float && (zeroFloat || len(h.PositiveCounts)+len(h.NegativeCounts) > 0):
				s.Hists = append(s.Hists, "bad")
			case float:
				hist := series.Histogram{ST: h.StartTimestamp, T: h.Timestamp, FH: h.ToFloatHistogram()}
				s.Hists = append(s.Hists, describeHistogram(hist))
			default:
				hist := series.Histogram{ST: h.StartTimestamp, T: h.Timestamp, H: h.ToIntHistogram()}
				s.Hists = append(s.Hists, describeHistogram(hist))
			}
		}
		for _, x := range ts.Exemplars {
			l, err := labels(x.LabelsRefs)
			if err != nil {
				return out, err
			}
			s.Exemplars = append(s.Exemplars, describeExemplar(l, x.Value, x.Timestamp))
		}
		m, err := ts.ToMetadata(req.Symbols)
		if err != nil {
			return out, err
		}
		s.Meta.Metadata = m
		out.Series = append(out.Series, badLast(s))
	}
	return out, nil
}

// checkAgainstReference checks that Cursor and the generated decoder agree on body. Floats are compared bitwise.
func checkAgainstReference(t *testing.T, p Protocol, body []byte) {
	t.Helper()
	got, err := scan(p, body, noLimits)
	reference := referenceV1
	if p == Protocol2 {
		reference = referenceV2
	}
	want, wantErr := reference(body)
	switch {
	case wantErr != nil && err == nil:
		t.Fatalf("cursor accepted a body that the generated decoder rejects: %v\nbody %x", wantErr, body)
	case wantErr == nil && err != nil:
		// Cursor is deliberately stricter about invalid protobuf and about fields of the other protocol version.
		if !errors.Is(err, errStrict) && !strings.Contains(err.Error(), "belongs to") {
			t.Fatalf("cursor rejected a body that the generated decoder accepts: %v\nbody %x", err, body)
		}
	case err == nil:
		if g, w := format(got), format(want); g != w {
			t.Fatalf("body %x\ngot  %s\nwant %s", body, g, w)
		}
	}
	if err != nil && series.KindOf(err) != series.Invalid {
		t.Fatalf("error %v: got kind %s, want invalid", err, series.KindOf(err))
	}
}

func format(p decoded) string {
	var b strings.Builder
	for _, s := range p.Series {
		fmt.Fprintf(&b, "labels %q samples", s.Labels)
		for _, x := range s.Samples {
			fmt.Fprintf(&b, " %d/%d/%x", x.ST, x.T, math.Float64bits(x.V))
		}
		fmt.Fprintf(&b, " hists %v exemplars %v meta %+v\n", s.Hists, s.Exemplars, s.Meta)
	}
	for _, m := range p.Metadata {
		fmt.Fprintf(&b, "metadata %+v\n", m)
	}
	return b.String()
}

func intHistogram() *histogram.Histogram {
	return &histogram.Histogram{
		Count: 12, ZeroCount: 2, ZeroThreshold: 0.001, Sum: 18.4, Schema: 1,
		PositiveSpans: []histogram.Span{{Length: 2}, {Offset: 1, Length: 2}}, PositiveBuckets: []int64{1, 1, -1, 0},
		NegativeSpans: []histogram.Span{{Length: 2}, {Offset: 1, Length: 2}}, NegativeBuckets: []int64{1, 1, -1, 0},
	}
}

func floatHistogram() *histogram.FloatHistogram {
	return &histogram.FloatHistogram{
		Count: 9.5, ZeroCount: 2.5, Sum: 18.4, Schema: 0, CounterResetHint: histogram.GaugeType,
		PositiveSpans: []histogram.Span{{Offset: -2, Length: 2}}, PositiveBuckets: []float64{3, 4},
	}
}

func customHistogram() *histogram.Histogram {
	return &histogram.Histogram{
		Count: 5, Sum: 18.4, Schema: histogram.CustomBucketsSchema, CustomValues: []float64{0.5, 1, 5},
		PositiveSpans: []histogram.Span{{Offset: 0, Length: 3}}, PositiveBuckets: []int64{1, 0, 2},
	}
}

// fullRequest returns a request that uses every message type.
func fullRequest(p Protocol) []byte {
	e := NewEncoder(p)
	dcgm := series.AppendLabel(series.AppendLabel(nil, "UUID", "GPU-1"), "__name__", "DCGM_FI_DEV_GPU_UTIL")
	e.Series(dcgm)
	e.Sample(1_700_000_000_000, 1_700_000_015_000, 42)
	e.Sample(0, 1_700_000_030_000, math.Float64frombits(0x7ff0000000000002)) // A stale marker.
	e.Exemplar(series.Exemplar{Labels: series.AppendLabel(nil, "trace_id", "abc"), T: 1_700_000_015_000, V: 1.5})
	e.Exemplar(series.Exemplar{V: 0})
	if p == Protocol2 {
		m := series.Metadata{}
		m.Type = model.MetricTypeGauge
		m.Help = "GPU utilization (in %)."
		m.Unit = "percent"
		e.Metadata(m)
	}
	e.Series(series.AppendLabel(nil, "__name__", "latency"))
	e.Histogram(series.Histogram{T: 1_700_000_015_000, H: intHistogram()})
	e.Histogram(series.Histogram{ST: 1, T: 1_700_000_030_000, FH: floatHistogram()})
	e.Histogram(series.Histogram{T: 1_700_000_045_000, H: customHistogram()})
	e.Series(nil)
	e.Sample(0, -5, math.Inf(-1))
	if p == Protocol1 {
		m := series.Metadata{Family: "latency"}
		m.Type = model.MetricTypeHistogram
		m.Help = "How long."
		m.Unit = "seconds"
		e.Metadata(m)
	}
	return e.AppendBody(nil)
}

// field appends a length-delimited protobuf field.
func field(dst []byte, number int, content []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(number)<<3|wireBytes)
	dst = binary.AppendUvarint(dst, uint64(len(content)))
	return append(dst, content...)
}

// symbolFields encodes the symbol table of a 2.0 request.
func symbolFields(symbols ...string) (b []byte) {
	for _, s := range symbols {
		b = field(b, 4, []byte(s))
	}
	return b
}

// seriesField encodes a series of a 2.0 request from its fields.
func seriesField(fields ...[]byte) []byte { return field(nil, 5, slices.Concat(fields...)) }

func TestCursorMatchesReference(t *testing.T) {
	for _, p := range []Protocol{Protocol1, Protocol2} {
		body := fullRequest(p)
		checkAgainstReference(t, p, body)
		got, err := scan(p, body, noLimits)
		if err != nil || len(got.Series) != 3 || len(got.Series[1].Hists) != 3 || len(got.Series[0].Exemplars) != 2 {
			t.Errorf("protocol %d: %v\n%s", p, err, format(got))
		}
	}
}

func TestCursorDoesNotCopyLabels(t *testing.T) {
	labels := series.AppendLabel(series.AppendLabel(nil, "__name__", "m"), "a", "1")
	e := NewEncoder(Protocol1)
	e.Series(labels)
	e.Sample(0, 1, 2)
	body := e.AppendBody(nil)
	var c Cursor
	var b series.Batch
	c.Reset(Protocol1, body, &b, noLimits)
	if !c.Next() || !bytes.Equal(c.Series().RawLabels, labels) {
		t.Fatalf("labels %q, want %q", c.Series().RawLabels, labels)
	}
	if i := bytes.Index(body, labels); &c.Series().RawLabels[0] != &body[i] {
		t.Error("the labels were copied")
	}
	e2 := NewEncoder(Protocol2)
	e2.Series(labels)
	e2.Sample(0, 1, 2)
	c.Reset(Protocol2, e2.AppendBody(nil), &b, noLimits)
	require.True(t, c.Next())
	if got, ok := c.Labels(); !ok || !bytes.Equal(got, labels) {
		t.Errorf("2.0 labels: got %q, want %q", got, labels)
	}
}

func TestCursorUnusualEncodings(t *testing.T) {
	label := field(nil, 1, field(field(nil, 1, []byte("__name__")), 2, []byte("m")))
	extra := field(nil, 1, field(field(nil, 2, []byte("1")), 1, []byte("a")))
	noValue := field(nil, 1, field(nil, 1, []byte("pod")))
	sample := []byte{0x12, 0x0c, 0x10, 0x85, 0x01, 0x09, 0, 0, 0, 0, 0, 0, 0x45, 0x40} // The timestamp precedes the value.
	unknown := append(field(nil, 99, []byte("x")), 0xa3, 0x06, 0x08, 0x01, 0xa4, 0x06) // Field 100 is a group.
	// longTag is extra with its tag, 0x0a, padded to two bytes.
	longTag := append([]byte{0x8a, 0x00}, extra[1:]...)
	join := slices.Concat[[]byte]
	for name, ts := range map[string][]byte{
		"labels after samples":            join(sample, label, extra),
		"labels before and after samples": join(label, sample, extra),
		"label without a value":           join(label, noValue, sample),
		"unknown fields and groups":       join(unknown, label, unknown, sample, unknown),
		"non-minimal tag":                 join(label, longTag, sample),
		"no labels":                       sample,
		"empty series":                    nil,
	} {
		body := join(unknown, field(nil, 1, ts), unknown)
		t.Run(name, func(t *testing.T) {
			checkAgainstReference(t, Protocol1, body)
			if _, err := scan(Protocol1, body, noLimits); err != nil {
				t.Error(err)
			}
		})
	}
	symbols := symbolFields("", "__name__", "m", "h")
	refs := field(nil, 1, []byte{1, 2})
	unpacked := []byte{0x08, 1, 0x08, 2}
	// The metadata comes in two messages that must be merged: the type gauge, and the help text in symbol 3.
	meta := field(field(nil, 5, []byte{0x08, 2}), 5, []byte{0x18, 3})
	// symbols[:2] below is the empty first symbol. The wide ref is 1<<32 + 1, which both decoders truncate to 1.
	ts := seriesField
	for name, body := range map[string][]byte{
		"packed refs":              join(symbols, ts(refs, sample)),
		"unpacked refs":            join(symbols, ts(unpacked, sample)),
		"packed and unpacked refs": join(symbols, ts(refs, sample, unpacked)),
		"symbols after series":     join(ts(refs, sample), symbols),
		"symbols around series":    join(symbols[:2], ts(refs, sample), symbols[2:]),
		"repeated metadata":        join(symbols, ts(meta, refs, sample)),
		"unknown fields":           join(unknown, symbols, unknown, ts(unknown, refs, unknown, sample, unknown)),
		"series without refs":      join(symbols, ts(sample)),
		"unknown metric type":      join(symbols, ts(field(nil, 5, []byte{0x08, 99}), refs, sample)),
		"exemplar before refs":     join(symbols, ts(field(nil, 4, field(nil, 1, []byte{3, 2})), unpacked, sample)),
		"exemplar between refs":    join(symbols, ts(unpacked, field(nil, 4, unpacked), unpacked, sample)),
		"highest ref":              join(symbols, ts(field(nil, 1, []byte{1, 3}))),
		"no series":                symbols,
		"ref wider than 32 bits":   join(symbols, ts([]byte{0x08, 0x81, 0x80, 0x80, 0x80, 0x10, 0x08, 2})),
	} {
		t.Run(name, func(t *testing.T) {
			checkAgainstReference(t, Protocol2, body)
			if _, err := scan(Protocol2, body, noLimits); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestCursorMalformedRequests(t *testing.T) {
	good1 := fullRequest(Protocol1)
	good2 := fullRequest(Protocol2)
	// v1 and v2 return a request with one series that has only the given field.
	// In the cases, 0x53, 0x54 and 0x57 are field 10 with the wire types 3 (start group), 4 (end group) and 7.
	v1 := func(number int, data ...byte) []byte { return field(nil, 1, field(nil, number, data)) }
	v2 := func(number int, data ...byte) []byte {
		return append(symbolFields("", "__name__", "m"), seriesField(field(nil, number, data))...)
	}
	for name, c := range map[string]struct {
		p    Protocol
		body []byte
		want string
	}{
		"2.0 sent as 1.0":          {Protocol1, good2, "belongs to remote write 2.0"},
		"1.0 sent as 2.0":          {Protocol2, good1, "belongs to remote write 1.0"},
		"1.0 metadata sent as 2.0": {Protocol2, field(nil, 3, nil), "belongs to remote write 1.0"},
		"truncated series":         {Protocol1, good1[:20], "at byte 0: truncated field"},
		"label with wrong wire type": {
			Protocol1, field(nil, 1, []byte{0x08, 1}), "at byte 2: wrong wire type 0 for field 1 of TimeSeries",
		},
		"sample with wrong wire type": {Protocol1, v1(2, 0x08, 1), "byte 4: wrong wire type 0 for field 1 of Sample"},
		"unterminated varint":         {Protocol1, bytes.Repeat([]byte{0xff}, 12), "integer overflow"},
		"field number zero":           {Protocol1, []byte{0x02, 0x00}, "field number out of range"},
		"unmatched end of group":      {Protocol1, []byte{0x54}, "mismatching end group"},
		"unterminated group":          {Protocol1, []byte{0x53}, "truncated field"},
		"wire type 7":                 {Protocol1, []byte{0x57}, "reserved wire type"},
		"no symbols":                  {Protocol2, seriesField(), "no symbols"},
		"non-empty first symbol":      {Protocol2, symbolFields("a"), "the first symbol is not the empty string"},
		"odd number of refs":          {Protocol2, v2(1, 1, 2, 1), "odd number of label references: 3"},
		"bad label ref":               {Protocol2, v2(1, 1, 3), "label references 1 and 3 out of range for 3 symbols"},
		"bad exemplar ref":            {Protocol2, v2(4, field(nil, 1, []byte{9, 9})...), "label references 9 and 9"},
		"bad metadata ref":            {Protocol2, v2(5, 0x18, 7), "metadata references 7 and 0"},
		"malformed histogram":         {Protocol1, v1(4, 0x08), "native histogram"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := scan(c.p, c.body, noLimits)
			if err == nil || !strings.Contains(err.Error(), c.want) || series.KindOf(err) != series.Invalid {
				t.Errorf("error %v of kind %s, want %q", err, series.KindOf(err), c.want)
			}
		})
	}
}

func TestCursorBadHistograms(t *testing.T) {
	marshal := func(h prompb.Histogram) []byte {
		b, err := h.Marshal()
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	const wantFloat, wantInt = "a float histogram has integer buckets", "an integer histogram has float buckets"
	floatCount := &prompb.Histogram_CountFloat{CountFloat: 1}
	floatZero := &prompb.Histogram_ZeroCountFloat{ZeroCountFloat: 1}
	intZero := &prompb.Histogram_ZeroCountInt{ZeroCountInt: 1}
	for name, c := range map[string]struct {
		h    prompb.Histogram
		want string
	}{
		"unknown reset hint": {
			prompb.Histogram{ResetHint: 7, Timestamp: 5}, "counter reset hint 7 is unknown, at timestamp 5",
		},
		"integer with float buckets":    {prompb.Histogram{PositiveCounts: []float64{1}}, wantInt},
		"float with integer buckets":    {prompb.Histogram{Count: floatCount, NegativeDeltas: []int64{1}}, wantFloat},
		"float with integer zero count": {prompb.Histogram{Count: floatCount, ZeroCount: intZero}, wantFloat},
		"integer with float zero count": {prompb.Histogram{ZeroCount: floatZero}, wantInt},
	} {
		t.Run(name, func(t *testing.T) {
			var cur Cursor
			var b series.Batch
			histograms := field(field(nil, 4, marshal(c.h)), 4, marshal(prompb.Histogram{Timestamp: 9}))
			cur.Reset(Protocol1, field(nil, 1, histograms), &b, noLimits)
			if !cur.Next() {
				t.Fatal(cur.Err())
			}
			s := cur.Series()
			if s.BadHistograms != 1 || !strings.Contains(s.HistogramError, c.want) || s.Histograms.Len() != 1 {
				t.Errorf("%d bad: %q; %d good; want %q", s.BadHistograms, s.HistogramError, s.Histograms.Len(), c.want)
			}
		})
	}
}

func TestCursorLimits(t *testing.T) {
	empty := func(number, n int) []byte { return bytes.Repeat(field(nil, number, nil), n) }
	longSymbol := symbolFields("", strings.Repeat("v", 64<<10))
	// Each of these short series resolves to 256 KiB of labels.
	amplified := bytes.Repeat(seriesField(field(nil, 1, []byte{1, 1, 1, 1})), 20_000)
	hugeSeries := seriesField(field(nil, 1, bytes.Repeat([]byte{1}, 100_000)))
	exemplars := seriesField(bytes.Repeat(field(nil, 4, field(nil, 1, []byte{1, 1})), 1000))
	// Labels that follow another field are copied to reassemble them, which counts toward the memory limit.
	splitExemplar := field(nil, 3, append([]byte{0x18, 1}, empty(1, 500_000)...))
	manyRefs := seriesField(field(nil, 1, make([]byte, 2_000_000)))
	for name, c := range map[string]struct {
		p    Protocol
		body []byte
	}{
		"empty samples":               {Protocol1, field(nil, 1, empty(2, 200_000))},
		"empty histograms":            {Protocol1, field(nil, 1, empty(4, 200_000))},
		"empty exemplars":             {Protocol1, field(nil, 1, empty(3, 200_000))},
		"empty series":                {Protocol1, empty(1, 200_000)},
		"empty metadata":              {Protocol1, empty(3, 200_000)},
		"empty symbols":               {Protocol2, empty(4, 500_000)},
		"long symbol in many series":  {Protocol2, slices.Concat(longSymbol, amplified)},
		"long symbol in one series":   {Protocol2, slices.Concat(longSymbol, hugeSeries)},
		"long symbol in exemplars":    {Protocol2, slices.Concat(longSymbol, exemplars)},
		"reassembled labels":          {Protocol1, field(nil, 1, append(empty(2, 1), empty(1, 500_000)...))},
		"reassembled exemplar labels": {Protocol1, field(nil, 1, splitExemplar)},
		"many one-byte refs":          {Protocol2, append(symbolFields(""), manyRefs...)},
	} {
		t.Run(name, func(t *testing.T) {
			requested := 0
			grow := func(n int) error {
				requested += n
				return nil
			}
			limits := Limits{SeriesLabels: 1 << 20, Memory: 2 << 20, Resolved: 8 << 20, Grow: grow}
			_, err := scan(c.p, c.body, limits)
			// The cursor stops resolving just past SeriesLabels, which is below both other limits. Rejecting that
			// series is left to the caller.
			if name == "long symbol in one series" {
				if err != nil {
					t.Errorf("got error %v, want labels truncated silently", err)
				}
				return
			}
			if !errors.Is(err, ErrTooLarge) || series.KindOf(err) != series.Invalid {
				t.Errorf("got error %v, want ErrTooLarge", err)
			}
			if requested > limits.Memory+growStep {
				t.Errorf("requested %d bytes, limit is %d", requested, limits.Memory)
			}
		})
	}
}

func TestCursorGrowError(t *testing.T) {
	busy := series.Errorf(series.Unavailable, "busy")
	for _, p := range []Protocol{Protocol1, Protocol2} {
		limits := noLimits
		limits.Grow = func(int) error { return busy }
		_, err := scan(p, fullRequest(p), limits)
		if !errors.Is(err, busy) || series.KindOf(err) != series.Unavailable {
			t.Errorf("protocol %d: error %v, want %v", p, err, busy)
		}
	}
}

func TestCursorReuseDoesNotAllocate(t *testing.T) {
	for _, p := range []Protocol{Protocol1, Protocol2} {
		body := floatRequest(p, 500)
		var c Cursor
		var b series.Batch
		n := testing.AllocsPerRun(20, func() {
			b.Reset()
			c.Reset(p, body, &b, noLimits)
			for c.Next() {
			}
			c.Release()
		})
		if n != 0 || c.Err() != nil || len(b.Samples) != 500 {
			t.Errorf("protocol %d: %v allocations, %v, %d samples", p, n, c.Err(), len(b.Samples))
		}
	}
}

func unlimited(int) error { return nil }

func TestDecompress(t *testing.T) {
	big := bytes.Repeat([]byte("0123456789"), 100_000)
	framed := &bytes.Buffer{}
	w := snappy.NewBufferedWriter(framed)
	if _, err := w.Write(big); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	// A snappy block starts with its decoded size as a varint. "too short" means that the body cannot expand to that.
	// Three bytes expand to at most 64, and big compresses almost that well. Half of packed thus fails this check,
	// whereas the loss of five bytes is found only by decoding.
	packed := snappy.Encode(nil, big)
	for name, c := range map[string]struct {
		body     []byte
		want     string
		tooLarge bool
	}{
		"size at the limit":       {packed, "", false},
		"empty message":           {[]byte{0}, "", false},
		"4 GiB in six bytes":      {[]byte{0xff, 0xff, 0xff, 0xff, 0x0f, 0x00}, "too short", false},
		"more than 4 GiB":         {binary.AppendUvarint(nil, 1<<40), "invalid snappy header", false},
		"one byte over limit":     {snappy.Encode(nil, append(big, 'x')), "exceeds the limit of 1000000", true},
		"truncated body":          {packed[:len(packed)-5], "corrupt input", false},
		"half a body":             {packed[:len(packed)/2], "too short", false},
		"trailing bytes":          {append(bytes.Clone(packed), 1), "corrupt input", false},
		"framing format":          {framed.Bytes(), "framing format", false},
		"empty body":              {nil, "empty", false},
		"truncated header":        {[]byte{0x80}, "invalid snappy header", false},
		"zstd":                    {[]byte{0x28, 0xb5, 0x2f, 0xfd, 4, 0, 1, 2, 3}, "corrupt input", false},
		"plausible size, no data": {[]byte{64, 0}, "corrupt input", false},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := Decompress(nil, c.body, len(big), unlimited)
			if c.want == "" {
				require.NoError(t, err)
				return
			}
			require.ErrorContains(t, err, c.want)
			require.Equal(t, series.Invalid, series.KindOf(err))
			require.Equal(t, c.tooLarge, errors.Is(err, ErrTooLarge))
		})
	}
	buf := make([]byte, 0, len(big))
	out, err := Decompress(buf, packed, len(big), unlimited)
	if err != nil || !bytes.Equal(out, big) || &out[0] != &buf[:1][0] {
		t.Errorf("decoding into a buffer that is large enough: %v, %d bytes", err, len(out))
	}
}

func FuzzDecompress(f *testing.F) {
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0x0f, 0x00})
	f.Add(snappy.Encode(nil, []byte("hello hello hello hello")))
	f.Fuzz(func(t *testing.T, body []byte) {
		const limit = 1 << 20
		out, err := Decompress(nil, body, limit, unlimited)
		var want []byte
		wantErr := errors.New("too large")
		if n, err := snappy.DecodedLen(body); err == nil && n <= limit {
			want, wantErr = snappy.Decode(nil, body)
		}
		if (err == nil) != (wantErr == nil) || err == nil && !bytes.Equal(out, want) {
			t.Fatalf("got %d bytes, %v; want %d bytes, %v", len(out), err, len(want), wantErr)
		}
		if err != nil && series.KindOf(err) != series.Invalid {
			t.Fatalf("error %v: got kind %s, want invalid", err, series.KindOf(err))
		}
	})
}

func FuzzScanV1(f *testing.F) {
	f.Add(fullRequest(Protocol1))
	f.Add(fullRequest(Protocol2))
	f.Add(field(nil, 1, []byte{0x08, 1}))
	f.Fuzz(func(t *testing.T, body []byte) { checkAgainstReference(t, Protocol1, body) })
}

func FuzzScanV2(f *testing.F) {
	f.Add(fullRequest(Protocol2))
	f.Add(fullRequest(Protocol1))
	f.Add(append(field(nil, 4, nil), field(nil, 5, []byte{0x08, 0, 0x08, 0})...))
	f.Fuzz(func(t *testing.T, body []byte) { checkAgainstReference(t, Protocol2, body) })
}

// floatRequest returns a request of n DCGM-like series with one sample each.
func floatRequest(p Protocol, n int) []byte {
	e := NewEncoder(p)
	for i := range n {
		gpu := i / 40 // A GPU has 40 metrics, and a node has 8 GPUs.
		e.Series(series.FromStrings(
			"DCGM_FI_DRIVER_VERSION", "570.133.20", "Hostname", fmt.Sprintf("gpu-node-%04d", gpu/8),
			"UUID", fmt.Sprintf("GPU-%08x-1f3a-4c5d-9e7b-%012x", gpu, gpu*7919),
			"__name__", fmt.Sprintf("DCGM_FI_PROF_METRIC_NUMBER_%02d", i%40), "cluster", "eu-1",
			"device", fmt.Sprintf("nvidia%d", gpu%8), "gpu", fmt.Sprint(gpu%8), "instance", "10.1.2.3:9400",
			"job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3"))
		e.Sample(0, 1_796_126_400_000, float64(i%100))
	}
	return e.AppendBody(nil)
}

func benchmarkScan(b *testing.B, p Protocol) {
	const n = 2000
	body := floatRequest(p, n)
	var c Cursor
	var batch series.Batch
	b.SetBytes(int64(len(body)))
	b.ReportAllocs()
	for b.Loop() {
		batch.Reset()
		c.Reset(p, body, &batch, noLimits)
		for c.Next() {
			if _, ok := c.Labels(); !ok {
				break
			}
		}
		if c.Err() != nil || len(batch.Samples) != n {
			b.Fatal(c.Err())
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/n, "ns/sample")
}

func BenchmarkScanV1(b *testing.B) { benchmarkScan(b, Protocol1) }
func BenchmarkScanV2(b *testing.B) { benchmarkScan(b, Protocol2) }

func BenchmarkDecompressV1(b *testing.B) {
	body := floatRequest(Protocol1, 2000)
	packed := snappy.Encode(nil, body)
	var dst []byte
	b.SetBytes(int64(len(body)))
	for b.Loop() {
		var err error
		if dst, err = Decompress(dst, packed, 32<<20, unlimited); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
}
