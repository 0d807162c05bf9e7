package distributor

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/value"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"
	"go.opentelemetry.io/collector/pdata/pmetric/pmetricotlp"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	"go.opentelemetry.io/otel/metric"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/resource"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/series"
)

const otlpPath = "/api/v1/otlp/v1/metrics"

// resourceLabels are the labels that the resource of an otlpBuilder adds to each series.
const resourceLabels = `host_name="node-a", instance="i-1", job="trainer", k8s_pod_name="pod-1", ` +
	`service_instance_id="i-1", service_name="trainer"`

// otlpBuilder builds an export request with one resource and one scope.
type otlpBuilder struct {
	md pmetric.Metrics
	sm pmetric.ScopeMetrics
}

func newOTLPBuilder() otlpBuilder {
	md := pmetric.NewMetrics()
	rm := md.ResourceMetrics().AppendEmpty()
	for k, v := range map[string]string{
		"service.name":        "trainer",
		"service.instance.id": "i-1",
		"host.name":           "node-a",
		"k8s.pod.name":        "pod-1",
		"cloud.provider":      "aws",
	} {
		rm.Resource().Attributes().PutStr(k, v)
	}
	return otlpBuilder{md, rm.ScopeMetrics().AppendEmpty()}
}

func (o otlpBuilder) metric(name string) pmetric.Metric {
	m := o.sm.Metrics().AppendEmpty()
	m.SetName(name)
	return m
}

func (o otlpBuilder) gauge(name string, v float64, at time.Time) pmetric.NumberDataPoint {
	p := o.metric(name).SetEmptyGauge().DataPoints().AppendEmpty()
	p.SetDoubleValue(v)
	p.SetTimestamp(pcommon.NewTimestampFromTime(at))
	return p
}

func (o otlpBuilder) proto(t testing.TB) []byte {
	b, err := pmetricotlp.NewExportRequestFromMetrics(o.md).MarshalProto()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func (o otlpBuilder) json(t testing.TB) []byte {
	b, err := pmetricotlp.NewExportRequestFromMetrics(o.md).MarshalJSON()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func (srv *testServer) export(body []byte, header ...string) response {
	srv.t.Helper()
	header = append([]string{"Content-Type", typeProtobuf}, header...)
	return srv.send("POST", otlpPath, 0, bytes.NewReader(body), header...)
}

// partialSuccess returns the number of rejected data points and the error message of a 200 response.
func partialSuccess(t *testing.T, resp response) (int64, string) {
	t.Helper()
	export := pmetricotlp.NewExportResponse()
	unmarshal := export.UnmarshalProto
	if resp.header.Get("Content-Type") == typeJSON {
		unmarshal = export.UnmarshalJSON
	}
	if err := unmarshal([]byte(resp.body)); resp.code != 200 || err != nil {
		t.Fatalf("got status %d, %v: %q", resp.code, err, resp.body)
	}
	return export.PartialSuccess().RejectedDataPoints(), export.PartialSuccess().ErrorMessage()
}

func gzipped(t *testing.T, b []byte) []byte {
	var out bytes.Buffer
	w := gzip.NewWriter(&out)
	if _, err := w.Write(b); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func zstdCompressed(t *testing.T, b []byte) []byte {
	w, err := zstd.NewWriter(nil)
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	return w.EncodeAll(b, nil)
}

func TestOTLPEncodings(t *testing.T) {
	o := newOTLPBuilder()
	o.gauge("gpu.util", 42, testNow)
	asJSON := []string{"Content-Type", "application/json"}
	asGzip := []string{"Content-Encoding", "gzip"}
	asZstd := []string{"Content-Encoding", "zstd"}
	// The "too many" cases are small on the wire, but at about 256 bytes a message (messageCost) they exceed
	// MaxRequestBytes. overflowingField has a field number that does not fit 32 bits.
	// The "nesting" cases exceed maxOTLPDepth (64), or twice that in JSON.
	overflowingField := append(binary.AppendUvarint(nil, (1<<32|99)<<3), 0)
	manyJSON := `{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{}` + strings.Repeat(",{}", 1_000_000) + `]}]}]}`
	for name, c := range map[string]struct {
		body   []byte
		header []string
		want   int
	}{
		"protobuf":               {o.proto(t), nil, 200},
		"protobuf, identity":     {o.proto(t), []string{"Content-Encoding", "identity"}, 200},
		"protobuf, gzip":         {gzipped(t, o.proto(t)), asGzip, 200},
		"protobuf, zstd":         {zstdCompressed(t, o.proto(t)), []string{"Content-Encoding", "ZSTD"}, 200},
		"JSON":                   {o.json(t), []string{"Content-Type", "application/json; charset=utf-8"}, 200},
		"JSON, gzip":             {gzipped(t, o.json(t)), slices.Concat(asJSON, asGzip), 200},
		"empty export":           {nil, nil, 200},
		"JSON as protobuf":       {o.json(t), nil, 400},
		"protobuf as JSON":       {o.proto(t), asJSON, 400},
		"truncated protobuf":     {o.proto(t)[:30], nil, 400},
		"plain as gzip":          {o.proto(t), asGzip, 400},
		"plain as zstd":          {o.proto(t), asZstd, 400},
		"truncated gzip":         {gzipped(t, o.proto(t))[:40], asGzip, 400},
		"text":                   {o.proto(t), []string{"Content-Type", "text/plain"}, 415},
		"no type":                {o.proto(t), []string{"Content-Type", ""}, 415},
		"snappy":                 {o.proto(t), []string{"Content-Encoding", "snappy"}, 415},
		"17 MiB body":            {make([]byte, 17<<20), nil, 413},
		"64 MiB in gzip":         {gzipped(t, make([]byte, 64<<20)), asGzip, 413},
		"64 MiB in zstd":         {zstdCompressed(t, make([]byte, 64<<20)), asZstd, 413},
		"too many metrics":       {manyMetrics(1_200_000), nil, 413},
		"too many metrics, JSON": {[]byte(manyJSON), asJSON, 413},
		"deep nesting":           {nestedAttribute(5_000), nil, 400},
		"deep nesting, JSON":     {[]byte(`{"a":` + strings.Repeat("[", 100_000)), asJSON, 400},
		"nesting, valid JSON":    {[]byte(`{"a":` + strings.Repeat("[", 200) + strings.Repeat("]", 200) + "}"), asJSON, 400},
		// The OTLP decoder accepts the next three inputs, or keeps allocating after it has rejected them, so the
		// estimate in parseOTLP must stop them first. The bad tag must not hide the nesting after it, and the comma
		// fails json.Valid. estimateJSONSize counts each comma as a message, even within a string.
		"nesting after a bad tag": {slices.Concat(overflowingField, nestedAttribute(100)), nil, 400},
		"comma for a brace":       {[]byte(`,"resourceMetrics":[]}`), asJSON, 400},
		"messages in a string":    {[]byte(`{"resourceMetrics":["` + strings.Repeat(",x", 1_200_000) + `"]}`), asJSON, 413},
	} {
		t.Run(name, func(t *testing.T) {
			srv := newTestServer(t, nil)
			resp := srv.export(c.body, c.header...)
			if resp.code != c.want {
				t.Fatalf("got status %d, want %d: %q", resp.code, c.want, resp.body)
			}
			if c.want == 200 {
				if n, text := partialSuccess(t, resp); n != 0 || text != "" {
					t.Errorf("got %d rejected, want 0: %s", n, text)
				}
				if c.body != nil && len(srv.store.values(`{__name__="gpu_util", `+resourceLabels+`}`)) != 1 {
					t.Errorf("stored %v", srv.store.floats)
				}
				return
			}
			var st status.Status
			var err error
			if resp.header.Get("Content-Type") == typeProtobuf {
				err = proto.Unmarshal([]byte(resp.body), &st)
			} else {
				err = protojson.Unmarshal([]byte(resp.body), &st)
			}
			if err != nil || st.Code != int32(code.Code_INVALID_ARGUMENT) || st.Message == "" {
				t.Errorf("got invalid status %q of type %s: %v", resp.body, resp.header.Get("Content-Type"), err)
			}
			sentJSON := slices.Contains(c.header, "application/json")
			if sentJSON != (resp.header.Get("Content-Type") == typeJSON) && c.want != 415 {
				t.Errorf("got Content-Type %s, want that of the request", resp.header.Get("Content-Type"))
			}
		})
	}
}

// manyMetrics returns an export request with n empty metrics of two bytes each.
func manyMetrics(n int) []byte {
	return protoField(1, protoField(2, bytes.Repeat([]byte{0x12, 0}, n))) // resource_metrics.scope_metrics.metrics
}

// nestedAttribute returns an export request with a resource attribute of nested arrays.
func nestedAttribute(depth int) []byte {
	var v []byte
	for range depth {
		v = protoField(5, protoField(1, v)) // AnyValue.array_value.values
	}
	return protoField(1, protoField(1, protoField(1, protoField(2, v)))) // resource.attributes.value
}

func protoField(field byte, content []byte) []byte {
	out := binary.AppendUvarint([]byte{field<<3 | 2}, uint64(len(content)))
	return append(out, content...)
}

func TestOTLPTranslation(t *testing.T) {
	srv := newTestServer(t, nil)
	o := newOTLPBuilder()
	start := testNow.Add(-time.Hour)
	o.gauge("gpu.temp", 61, testNow).Attributes().PutStr("gpu.id", "0")

	sum := o.metric("requests")
	sum.SetDescription("Requests served.")
	sum.SetUnit("1")
	sum.SetEmptySum().SetIsMonotonic(true)
	sum.Sum().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
	p := sum.Sum().DataPoints().AppendEmpty()
	p.SetIntValue(7)
	p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
	p.SetStartTimestamp(pcommon.NewTimestampFromTime(start))
	x := p.Exemplars().AppendEmpty()
	x.SetDoubleValue(3)
	x.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
	x.SetTraceID([16]byte{1, 2, 3})
	p.Exemplars().AppendEmpty() // An exemplar without a value must not affect other data.

	h := o.metric("latency")
	h.SetUnit("s")
	h.SetEmptyHistogram().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
	hp := h.Histogram().DataPoints().AppendEmpty()
	hp.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
	hp.ExplicitBounds().FromRaw([]float64{0.5, 1})
	hp.BucketCounts().FromRaw([]uint64{3, 2, 1})
	hp.SetCount(6)
	hp.SetSum(4)

	e := o.metric("size")
	e.SetEmptyExponentialHistogram().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
	ep := e.ExponentialHistogram().DataPoints().AppendEmpty()
	ep.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
	ep.SetScale(1)
	ep.Positive().BucketCounts().FromRaw([]uint64{2, 0, 1})
	ep.SetCount(3)

	stale := o.gauge("stale", 0, testNow)
	stale.SetFlags(pmetric.DefaultDataPointFlags.WithNoRecordedValue(true))

	if n, text := partialSuccess(t, srv.export(o.proto(t))); n != 0 {
		t.Fatalf("got %d rejected, want 0: %s", n, text)
	}
	now := ms(testNow)
	seriesKey := func(name, extra string) string {
		pairs := append(strings.Split(resourceLabels, ", "), `__name__="`+name+`"`)
		if extra != "" {
			pairs = append(pairs, extra)
		}
		slices.Sort(pairs)
		return "{" + strings.Join(pairs, ", ") + "}"
	}
	// target_info has the service's attributes only as job and instance.
	const targetInfo = `{__name__="target_info", cloud_provider="aws", host_name="node-a", instance="i-1", ` +
		`job="trainer", k8s_pod_name="pod-1"}`
	for key, want := range map[string]float64{
		seriesKey("gpu_temp", `gpu_id="0"`):              61,
		seriesKey("requests_total", ""):                  7,
		seriesKey("latency_seconds_bucket", `le="0.5"`):  3,
		seriesKey("latency_seconds_bucket", `le="1"`):    5,
		seriesKey("latency_seconds_bucket", `le="+Inf"`): 6,
		seriesKey("latency_seconds_sum", ""):             4,
		seriesKey("latency_seconds_count", ""):           6,
		targetInfo:                                       1,
	} {
		if got, ok := srv.store.values(key)[now]; !ok || got != want {
			t.Errorf("%s is %v, want %v", key, got, want)
		}
	}
	if got := srv.store.hists["anonymous/"+seriesKey("size", "")]; len(got) != 1 || got[0].H.Count != 3 {
		t.Errorf("native histograms %+v", got)
	}
	if got := srv.store.starts["anonymous/"+seriesKey("requests_total", "")]; got != ms(start) {
		t.Errorf("start timestamp %d, want %d", got, ms(start))
	}
	if got := srv.store.exemplars["anonymous/"+seriesKey("requests_total", "")]; fmt.Sprint(got) != "[3]" {
		t.Errorf("exemplars %v", got)
	}
	if got := srv.store.floats["anonymous/"+seriesKey("stale", "")][now]; got != value.StaleNaN {
		t.Errorf("got %x for a point without a value, want the stale marker", got)
	}
	if n := srv.discardedExemplars(series.ReasonExemplarInvalid); n != 1 {
		t.Errorf("got %v dropped exemplars, want 1", n)
	}
	found := false
	for m := range srv.store.metadata {
		if m.Family == "requests_total" && m.Help == "Requests served." && m.Type == "counter" {
			found = true
		}
	}
	if !found {
		t.Errorf("metadata %+v", srv.store.metadata)
	}
	// The eight series in the table above, and the stale one.
	if len(srv.store.floats) != 9 || srv.totalDiscarded() != 0 {
		t.Errorf("got %d series and %v discarded, want 9 and 0", len(srv.store.floats), srv.totalDiscarded())
	}
}

// A data point flagged NoRecordedValue must mark all of its series as stale, although senders omit its values.
func TestOTLPStaleMarkers(t *testing.T) {
	srv := newTestServer(t, nil)
	// send exports one data point of each type, which are either regular or stale.
	send := func(at time.Time, stale bool) {
		o := newOTLPBuilder()
		flags := pmetric.DefaultDataPointFlags.WithNoRecordedValue(stale)
		stamp := pcommon.NewTimestampFromTime(at)
		g := o.metric("gauge").SetEmptyGauge().DataPoints().AppendEmpty()
		g.SetTimestamp(stamp)
		g.SetFlags(flags)
		c := o.metric("counter").SetEmptySum()
		c.SetIsMonotonic(true)
		c.SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
		cp := c.DataPoints().AppendEmpty()
		cp.SetTimestamp(stamp)
		cp.SetFlags(flags)
		h := o.metric("histogram").SetEmptyHistogram()
		h.SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
		hp := h.DataPoints().AppendEmpty()
		hp.SetTimestamp(stamp)
		hp.SetFlags(flags)
		hp.ExplicitBounds().FromRaw([]float64{0.5, 1})
		e := o.metric("exponential").SetEmptyExponentialHistogram()
		e.SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
		ep := e.DataPoints().AppendEmpty()
		ep.SetTimestamp(stamp)
		ep.SetFlags(flags)
		ep.SetScale(-10) // Invalid, but must be ignored in a stale point.
		s := o.metric("summary").SetEmptySummary().DataPoints().AppendEmpty()
		s.SetTimestamp(stamp)
		s.SetFlags(flags)
		s.QuantileValues().AppendEmpty().SetQuantile(0.5)
		if !stale {
			g.SetDoubleValue(1)
			cp.SetDoubleValue(1)
			hp.BucketCounts().FromRaw([]uint64{3, 2, 1})
			hp.SetCount(6)
			hp.SetSum(4)
			ep.SetScale(0)
			ep.SetCount(3)
			ep.SetZeroCount(3)
			s.SetSum(2)
			s.SetCount(2)
		}
		if n, text := partialSuccess(t, srv.export(o.proto(t))); n != 0 {
			t.Fatalf("got %d rejected, want 0: %s", n, text)
		}
	}
	send(testNow.Add(-time.Minute), false)
	send(testNow, true)
	now := ms(testNow)
	staleSeries := 0
	for key, samples := range srv.store.floats {
		if strings.Contains(key, "target_info") {
			continue // Belongs to the resource, not to a data point.
		}
		if len(samples) != 2 || !value.IsStaleNaN(math.Float64frombits(samples[now])) {
			t.Errorf("%s has no stale marker: %v", key, samples)
		}
		staleSeries++
	}
	if staleSeries != 10 { // One gauge, one counter, five histogram series and three summary series.
		t.Errorf("got %d stale float series, want 10", staleSeries)
	}
	native := srv.store.hists[`anonymous/{__name__="exponential", `+resourceLabels+`}`]
	if len(native) != 2 || !value.IsStaleNaN(native[1].H.Sum) {
		t.Errorf("native histogram has no stale marker: %+v", native)
	}
}

func TestOTLPDataPointsRejectedIndividually(t *testing.T) {
	sum := func(o otlpBuilder, temporality pmetric.AggregationTemporality) {
		m := o.metric("bad")
		m.SetEmptySum().SetAggregationTemporality(temporality)
		for i := range 3 {
			p := m.Sum().DataPoints().AppendEmpty()
			p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
			p.SetDoubleValue(float64(i))
			p.Attributes().PutInt("i", int64(i))
		}
	}
	gaugeAt := func(ts pcommon.Timestamp) func(otlpBuilder) {
		return func(o otlpBuilder) { o.gauge("bad", 1, testNow).SetTimestamp(ts) }
	}
	for name, c := range map[string]struct {
		bad    func(otlpBuilder)
		n      int64
		reason series.Reason
		msg    string
	}{
		"delta temporality": {
			func(o otlpBuilder) { sum(o, pmetric.AggregationTemporalityDelta) },
			3, series.ReasonDeltaTemporality, `metric "bad": aggregation temporality is Delta`,
		},
		"unspecified temporality": {
			func(o otlpBuilder) { sum(o, pmetric.AggregationTemporalityUnspecified) },
			3, series.ReasonDeltaTemporality, "Unspecified",
		},
		"future timestamp": {
			gaugeAt(pcommon.NewTimestampFromTime(testNow.Add(time.Hour))),
			1, series.ReasonTooFarInFuture, "too far in the future",
		},
		"no timestamp":      {gaugeAt(0), 1, series.ReasonTimestampInvalid, "before 2000"},
		"maximum timestamp": {gaugeAt(math.MaxUint64), 1, series.ReasonTooFarInFuture, "future"},
		"milliseconds":      {gaugeAt(pcommon.Timestamp(ms(testNow))), 1, series.ReasonTimestampInvalid, "before 2000"},
		"no value": {func(o otlpBuilder) {
			p := o.metric("bad").SetEmptyGauge().DataPoints().AppendEmpty()
			p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
		}, 1, series.ReasonUntranslatable, "has no value"},
		"invalid scale between valid points": {func(o otlpBuilder) {
			m := o.metric("bad")
			m.SetEmptyExponentialHistogram().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
			for i, scale := range []int32{0, -10, 0} {
				p := m.ExponentialHistogram().DataPoints().AppendEmpty()
				p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
				p.SetScale(scale)
				p.Attributes().PutInt("i", int64(i))
			}
		}, 1, series.ReasonUntranslatable, "Scale must be >= -4"},
		// "___" is rejected too, because a label name must not consist only of underscores.
		"empty attribute name between valid points": {func(o otlpBuilder) {
			g := o.metric("bad").SetEmptyGauge()
			for _, k := range []string{"a", "", "b", "___"} {
				p := g.DataPoints().AppendEmpty()
				p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
				p.SetDoubleValue(1)
				p.Attributes().PutStr(k, "x")
			}
		}, 2, series.ReasonUntranslatable, "label name is empty"},
		"invalid UTF-8": {func(o otlpBuilder) {
			o.gauge("bad", 1, testNow).Attributes().PutStr("a", "\xff")
		}, 1, series.ReasonInvalidUTF8, "bad"},
		"histogram count mismatch": {func(o otlpBuilder) {
			m := o.metric("bad")
			m.SetEmptyExponentialHistogram().SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
			p := m.ExponentialHistogram().DataPoints().AppendEmpty()
			p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
			p.Positive().BucketCounts().FromRaw([]uint64{5, 5})
			p.SetCount(1)
		}, 1, series.ReasonInvalidHistogram, "bad"},
	} {
		t.Run(name, func(t *testing.T) {
			srv := newTestServer(t, nil)
			o := newOTLPBuilder()
			o.gauge("before", 1, testNow)
			c.bad(o)
			o.gauge("after", 2, testNow)
			total := int64(o.md.DataPointCount())
			n, text := partialSuccess(t, srv.export(o.proto(t)))
			if n != c.n || !strings.Contains(text, c.msg) ||
				!strings.Contains(text, fmt.Sprintf("%s: %d", c.reason, c.n)) {
				t.Errorf("got %d rejected, want %d: %s", n, c.n, text)
			}
			if got := srv.discarded(c.reason); got != float64(c.n) || srv.totalDiscarded() != got {
				t.Errorf("got %v discarded for %s and %v in total, want %d", got, c.reason, srv.totalDiscarded(), c.n)
			}
			stored := int64(-1) // Exclude target_info.
			for _, s := range srv.store.floats {
				stored += int64(len(s))
			}
			for _, h := range srv.store.hists {
				stored += int64(len(h))
			}
			if stored != total-c.n {
				t.Errorf("%d data points stored, want %d: %v", stored, total-c.n, srv.store.floats)
			}
			if received := testutil.ToFloat64(srv.metrics.samplesIn); received != float64(total+1) {
				t.Errorf("%v samples received, want %d", received, total+1)
			}
		})
	}
}

// Prometheus' converter emits a target_info sample every 2.5 minutes between a resource's oldest and newest data point.
func TestOTLPTargetInfoIsBounded(t *testing.T) {
	srv := newTestServer(t, nil)
	o := newOTLPBuilder()
	o.gauge("old", 1, time.Date(2001, 1, 1, 0, 0, 0, 0, time.UTC)) // Would need 5 million target_info samples.
	o.gauge("new", 2, testNow)
	if n, text := partialSuccess(t, srv.export(o.proto(t))); n != 0 {
		t.Errorf("got %d rejected, want 0: %s", n, text)
	}
	for _, name := range []string{"old", "new"} {
		if len(srv.store.values(`{__name__="`+name+`", `+resourceLabels+`}`)) != 1 {
			t.Errorf("%s is not stored", name)
		}
	}
	if n := testutil.ToFloat64(srv.metrics.otlpWarnings.WithLabelValues("target_info")); n != 1 {
		t.Errorf("%v warnings about target_info, want 1", n)
	}
}

func TestOTLPReservesMemoryForAllExemplars(t *testing.T) {
	const exemplars = 10_000
	srv := newTestServer(t, nil)
	req := &request{memory: srv.reserve(fair.Client{})}
	defer req.memory.release()
	app := &otlpAppender{d: srv.Distributor, req: req}
	if err := app.reserve(exemplars * exemplarCost); err != nil {
		t.Fatal(err)
	}
	if req.memory.bytes < exemplars*exemplarCost {
		t.Errorf("reserved %d bytes, want at least %d", req.memory.bytes, exemplars*exemplarCost)
	}
}

func TestOTLPErrors(t *testing.T) {
	o := newOTLPBuilder()
	o.gauge("x", 1, testNow)
	t.Run("appender unavailable", func(t *testing.T) {
		srv := newTestServer(t, nil)
		srv.store.err = series.Errorf(series.Unavailable, "starting")
		resp := srv.export(o.json(t), "Content-Type", "application/json")
		var st struct {
			Code    int
			Message string
		}
		err := json.Unmarshal([]byte(resp.body), &st)
		if err != nil || st.Code != int(code.Code_UNAVAILABLE) || st.Message != "starting" {
			t.Errorf("got body %s, want status UNAVAILABLE: %v", resp.body, err)
		}
		if resp.code != 503 || resp.header.Get("Retry-After") == "" {
			t.Errorf("got status %d, Retry-After %q, want a retryable 503", resp.code, resp.header.Get("Retry-After"))
		}
	})
	t.Run("rate limited", func(t *testing.T) {
		srv := newTestServer(t, func(c *Config) { c.Limits = rateLimit(1, 1) })
		if resp := srv.export(o.proto(t)); resp.code != 200 {
			t.Errorf("got status %d", resp.code)
		}
		// The gauge and target_info have left a balance of -1, which takes 2 s to reach one token.
		if resp := srv.export(o.proto(t)); resp.code != 429 || resp.header.Get("Retry-After") != "2" {
			t.Errorf("got status %d, Retry-After %q", resp.code, resp.header.Get("Retry-After"))
		}
	})
	t.Run("wrong method", func(t *testing.T) {
		srv := newTestServer(t, nil)
		if resp := srv.send("GET", "/otlp/v1/metrics", 0, nil); resp.code != 405 || resp.header.Get("Allow") != "POST" {
			t.Errorf("got status %d", resp.code)
		}
	})
	t.Run("custom promoted attributes", func(t *testing.T) {
		srv := newTestServer(t, func(c *Config) { c.PromoteResourceAttributes = []string{"cloud.provider"} })
		resp := srv.send("POST", "/otlp/v1/metrics", 0, bytes.NewReader(o.proto(t)), "Content-Type", typeProtobuf)
		if resp.code != 200 {
			t.Errorf("got status %d", resp.code)
		}
		if len(srv.store.values(`{__name__="x", cloud_provider="aws", instance="i-1", job="trainer"}`)) != 1 {
			t.Errorf("stored %v", srv.store.floats)
		}
	})
}

// Exports with the OpenTelemetry SDK, with and without compression, and checks that it reports a partial success.
func TestOTLPWithSDKExporter(t *testing.T) {
	compressions := []otlpmetrichttp.Compression{otlpmetrichttp.NoCompression, otlpmetrichttp.GzipCompression}
	for _, compression := range compressions {
		srv := newTestServer(t, nil)
		srv.mu.Lock()
		srv.clock = time.Now() // The SDK uses the system clock.
		srv.mu.Unlock()
		ctx := context.Background()
		exporter, err := otlpmetrichttp.New(ctx,
			otlpmetrichttp.WithEndpointURL(srv.server.URL+otlpPath),
			otlpmetrichttp.WithCompression(compression),
			otlpmetrichttp.WithRetry(otlpmetrichttp.RetryConfig{Enabled: false}))
		if err != nil {
			t.Fatal(err)
		}
		reader := sdkmetric.NewPeriodicReader(exporter, sdkmetric.WithInterval(time.Hour))
		res := resource.NewSchemaless(
			attribute.String("service.name", "trainer"), attribute.String("host.name", "node-b"))
		view := sdkmetric.NewView(sdkmetric.Instrument{Name: "native"},
			sdkmetric.Stream{Aggregation: sdkmetric.AggregationBase2ExponentialHistogram{MaxSize: 160, MaxScale: 20}})
		provider := sdkmetric.NewMeterProvider(
			sdkmetric.WithReader(reader), sdkmetric.WithResource(res), sdkmetric.WithView(view))
		meter := provider.Meter("test")
		steps, _ := meter.Int64Counter("steps", metric.WithUnit("{step}"), metric.WithDescription("Steps done."))
		temp, _ := meter.Float64Gauge("temperature", metric.WithUnit("Cel"))
		wait, _ := meter.Float64Histogram("wait", metric.WithUnit("s"))
		native, _ := meter.Float64Histogram("native")
		for i := range 10 {
			steps.Add(ctx, int64(i), metric.WithAttributes(attribute.String("job.kind", "train")))
			wait.Record(ctx, float64(i))
			native.Record(ctx, float64(i+1))
		}
		temp.Record(ctx, 71.5)
		if err := provider.ForceFlush(ctx); err != nil {
			t.Fatalf("%v: %v", compression, err)
		}
		const sender, service = `host_name="node-b", job="trainer", `, `otel_scope_name="test", service_name="trainer"`
		if n := len(srv.store.hists[`anonymous/{__name__="native", `+sender+service+`}`]); n != 1 {
			t.Errorf("%d native histograms: %v", n, srv.store.hists)
		}
		for key, want := range map[string]float64{
			`{__name__="steps_total", ` + sender + `job_kind="train", ` + service + `}`: 45,
			`{__name__="temperature_celsius", ` + sender + service + `}`:                71.5,
			`{__name__="wait_seconds_count", ` + sender + service + `}`:                 10,
		} {
			got := srv.store.values(key)
			if len(got) != 1 {
				t.Errorf("%s has %v, want one sample of %v", key, got, want)
			}
			for _, v := range got {
				if v != want {
					t.Errorf("%s is %v, want %v", key, v, want)
				}
			}
		}
		srv.advance(-2 * time.Hour) // The exporter's timestamps are now in the future.
		temp.Record(ctx, 72)
		if err := provider.ForceFlush(ctx); err == nil || !strings.Contains(err.Error(), "too far in the future") {
			t.Errorf("got error %v, want rejected data points", err)
		}
		if err := provider.Shutdown(ctx); err != nil && !strings.Contains(err.Error(), "future") {
			t.Error(err)
		}
	}
}

// pushOTLP writes a decompressed export request, bypassing HTTP and admission.
func (d *Distributor) pushOTLP(ctx context.Context, media string, body []byte) error {
	req := d.getRequest()
	defer d.putRequest(req)
	req.memory = d.reserve(fair.Client{})
	export, err := d.parseOTLP(req, media, body)
	if err != nil {
		return err
	}
	tenant := d.tenants.get("anonymous", testNow)
	if err := d.translate(ctx, tenant, req, export.Metrics(), d.cfg.otlpNames(tenant.name)); err != nil {
		return err
	}
	return d.commit(ctx, tenant, req, &series.AppendResult{})
}

func FuzzOTLP(f *testing.F) {
	o := newOTLPBuilder()
	o.gauge("x", 1, testNow)
	f.Add(o.proto(f), false)
	f.Add(o.json(f), true)
	f.Add(nestedAttribute(3), false)
	f.Fuzz(func(t *testing.T, body []byte, asJSON bool) {
		d := newTestDistributor(t, newMemAppender(t), limitRequestsForFuzzing)
		media := typeProtobuf
		if asJSON {
			media = typeJSON
		}
		err := d.pushOTLP(t.Context(), media, body)
		if err != nil && series.KindOf(err) != series.Invalid {
			t.Fatalf("kind %s: %v", series.KindOf(err), err)
		}
	})
}
