package e2e

import (
	"encoding/json"
	"fmt"
	"net/url"
	"testing"
	"time"

	"github.com/prometheus/client_golang/exp/api/remote"
	"github.com/prometheus/common/config"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	promremote "github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	otelmetric "go.opentelemetry.io/otel/metric"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/trace"
)

// TestIngestionProtocols writes every data type of remote write 2.0 and OTLP with the official client libraries. It
// reads the data back through the HTTP API and Prometheus' remote read client, before and after kill -9.
func TestIngestionProtocols(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	varve := startVarve(t, dir, "--query.start-timestamps")
	checkRemoteWrite := sendRemoteWrite(t, varve)
	checkOTLP := sendOTLP(t, varve)
	t.Run("from memory", func(t *testing.T) {
		checkRemoteWrite(t, varve)
		checkOTLP(t, varve)
	})
	t.Run("after kill -9", func(t *testing.T) {
		varve.kill()
		restarted := startVarve(t, dir, "--query.start-timestamps")
		checkRemoteWrite(t, restarted)
		checkOTLP(t, restarted)
	})
}

// sendRemoteWrite writes with client_golang's remote write client and returns a function that verifies the data.
func sendRemoteWrite(t *testing.T, varve *server) (check func(*testing.T, *server)) {
	now := time.Now().Add(-time.Minute).Truncate(time.Second)
	started := now.Add(-time.Hour)
	integer := &histogram.Histogram{
		Schema: 3, ZeroThreshold: 0.001, ZeroCount: 1, Count: 9, Sum: 21.5,
		PositiveSpans:   []histogram.Span{{Offset: 2, Length: 2}, {Offset: 1, Length: 1}},
		PositiveBuckets: []int64{2, 1, -1},
		NegativeSpans:   []histogram.Span{{Length: 1}},
		NegativeBuckets: []int64{1},
	}
	custom := &histogram.Histogram{
		Schema: histogram.CustomBucketsSchema, Count: 6, Sum: 4, CustomValues: []float64{0.5, 1},
		PositiveSpans: []histogram.Span{{Length: 3}}, PositiveBuckets: []int64{3, -1, -1},
	}
	gauge := integer.Copy()
	gauge.CounterResetHint = histogram.GaugeType
	kinds := map[string]*histogram.Histogram{"integer": integer, "custom": custom, "gauge": gauge}

	symbols := writev2.NewSymbolTable()
	refs := func(pairs ...string) []uint32 { return symbols.SymbolizeLabels(labels.FromStrings(pairs...), nil) }
	list := []writev2.TimeSeries{{
		LabelsRefs: refs("__name__", "steps_total", "gpu", "0"),
		Samples:    []writev2.Sample{{Value: 5, Timestamp: now.UnixMilli(), StartTimestamp: started.UnixMilli()}},
		Exemplars:  []writev2.Exemplar{{LabelsRefs: refs("trace_id", "abc"), Value: 2, Timestamp: now.UnixMilli()}},
		Metadata: writev2.Metadata{
			Type:    writev2.Metadata_METRIC_TYPE_COUNTER,
			HelpRef: symbols.Symbolize("Steps done."),
			UnitRef: symbols.Symbolize("steps"),
		},
	}}
	addHistogram := func(kind string, h writev2.Histogram) {
		list = append(list, writev2.TimeSeries{
			LabelsRefs: refs("__name__", "hist", "kind", kind), Histograms: []writev2.Histogram{h},
		})
	}
	for kind, h := range kinds {
		addHistogram(kind, writev2.FromIntHistogram(0, now.UnixMilli(), h))
		addHistogram(kind+"_float", writev2.FromFloatHistogram(0, now.UnixMilli(), h.ToFloat(nil)))
	}
	api, err := remote.NewAPI(varve.url, remote.WithAPIPath("api/v1/write"))
	require.NoError(t, err)
	req := &writev2.Request{Symbols: symbols.Symbols(), Timeseries: list}
	stats, err := api.Write(t.Context(), remote.WriteV2MessageType, req)
	require.NoError(t, err)
	require.Equal(t, []int{1, 6, 1}, []int{stats.Samples, stats.Histograms, stats.Exemplars})

	return func(t *testing.T, varve *server) {
		require.Equal(t, `"5"`, varve.value(t, `steps_total{gpu="0"}`, now))
		require.Equal(t, fmt.Sprintf(`"%d"`, started.Unix()), varve.value(t, `start_timestamp(steps_total)`, now))
		require.JSONEq(t, fmt.Sprintf(`{
			"seriesLabels": {"__name__": "steps_total", "gpu": "0"},
			"exemplars": [{"labels": {"trace_id": "abc"}, "value": "2", "timestamp": %d}]
		}`, now.Unix()), varve.exemplar(t, "steps_total"))
		require.Equal(t, `[{"type":"counter","unit":"steps","help":"Steps done."}]`, varve.metadata(t, "steps_total"))
		require.Equal(t, `"9"`, varve.value(t, `histogram_count(hist{kind="integer"})`, now))
		// Buckets are delta-encoded, so the counts are 3, 2 and 1. The fourth of six values is halfway from 0.5 to 1.
		require.Equal(t, `"0.75"`, varve.value(t, `histogram_quantile(2/3, hist{kind="custom"})`, now))

		got := varve.remoteRead(t, "hist", now)
		require.Len(t, got, 6)
		for kind, want := range kinds {
			h, ok := got[kind].(*histogram.Histogram)
			require.True(t, ok && h.Equals(want), "%s: got %v, want %v", kind, got[kind], want)
			fh, ok := got[kind+"_float"].(*histogram.FloatHistogram)
			require.True(t, ok && fh.Equals(want.ToFloat(nil)),
				"%s_float: got %v, want %v", kind, got[kind+"_float"], want)
			require.Equal(t, kind == "gauge", h.CounterResetHint == histogram.GaugeType)
			require.Equal(t, kind == "gauge", fh.CounterResetHint == histogram.GaugeType)
		}
	}
}

// sendOTLP writes with the OpenTelemetry SDK and returns a function that verifies the data.
func sendOTLP(t *testing.T, varve *server) (check func(*testing.T, *server)) {
	started := time.Now()
	exporter, err := otlpmetrichttp.New(t.Context(),
		otlpmetrichttp.WithEndpointURL(varve.url+"/otlp/v1/metrics"),
		otlpmetrichttp.WithCompression(otlpmetrichttp.GzipCompression))
	require.NoError(t, err)
	exponential := sdkmetric.NewView(
		sdkmetric.Instrument{Name: "native"},
		sdkmetric.Stream{Aggregation: sdkmetric.AggregationBase2ExponentialHistogram{MaxSize: 160, MaxScale: 20}})
	provider := sdkmetric.NewMeterProvider(
		sdkmetric.WithReader(sdkmetric.NewPeriodicReader(exporter, sdkmetric.WithInterval(time.Hour))),
		sdkmetric.WithResource(resource.NewSchemaless(attribute.String("service.name", "trainer"))),
		sdkmetric.WithView(exponential))
	meter := provider.Meter("test")
	tokens, err := meter.Int64Counter("tokens", otelmetric.WithDescription("Tokens seen."))
	require.NoError(t, err)
	wait, err := meter.Float64Histogram("wait", otelmetric.WithUnit("s"))
	require.NoError(t, err)
	native, err := meter.Float64Histogram("native")
	require.NoError(t, err)
	// The SDK records exemplars for measurements made within a sampled span.
	span := trace.ContextWithSpanContext(t.Context(), trace.NewSpanContext(trace.SpanContextConfig{
		TraceID: trace.TraceID{1}, SpanID: trace.SpanID{2}, TraceFlags: trace.FlagsSampled,
	}))
	tokens.Add(span, 45, otelmetric.WithAttributes(attribute.String("job.kind", "train")))
	for i := range 10 {
		wait.Record(t.Context(), float64(i))
		native.Record(t.Context(), float64(i+1))
	}
	// The reader's interval is an hour, so Shutdown makes the only export.
	require.NoError(t, provider.Shutdown(t.Context()))
	now := time.Now()

	return func(t *testing.T, varve *server) {
		// As in Prometheus, names gain _total or their unit, dots become underscores, and service.name becomes job.
		require.Equal(t, `"45"`, varve.value(t, `tokens_total{job="trainer", job_kind="train"}`, now))
		var text string
		mustUnmarshal(t, []byte(varve.value(t, `start_timestamp(tokens_total)`, now)), &text)
		var from float64
		mustUnmarshal(t, []byte(text), &from)
		require.InDelta(t, started.UnixMilli(), from*1000, float64(now.Sub(started).Milliseconds()+1))
		require.Contains(t, varve.exemplar(t, "tokens_total"), `"trace_id":"01000000000000000000000000000000"`)
		require.Equal(t, `[{"type":"counter","unit":"","help":"Tokens seen."}]`, varve.metadata(t, "tokens_total"))
		require.Equal(t, `"10"`, varve.value(t, `wait_seconds_bucket{le="+Inf"}`, now))
		require.Equal(t, `"45"`, varve.value(t, `wait_seconds_sum`, now))
		require.Equal(t, `"55"`, varve.value(t, `histogram_sum(native)`, now))
	}
}

// value returns the JSON-encoded value of a query that must return exactly one series.
func (s *server) value(t *testing.T, query string, at time.Time) string {
	t.Helper()
	got := s.instant(query, at)
	require.Len(t, got, 1, query)
	return string(got[0].Value[1])
}

// exemplar returns the JSON result of an exemplar query that must return exactly one series.
func (s *server) exemplar(t *testing.T, query string) string {
	t.Helper()
	var got []json.RawMessage
	now := time.Now()
	params := url.Values{"query": {query}, "start": {formatTime(now.Add(-time.Hour))}, "end": {formatTime(now)}}
	mustUnmarshal(t, s.get("/api/v1/query_exemplars", params).Data, &got)
	require.Len(t, got, 1, query)
	return string(got[0])
}

// metadata returns the JSON-encoded metadata of a metric.
func (s *server) metadata(t *testing.T, name string) string {
	t.Helper()
	var got map[string]json.RawMessage
	mustUnmarshal(t, s.get("/api/v1/metadata", url.Values{"metric": {name}}).Data, &got)
	return string(got[name])
}

// remoteRead reads a metric's histograms at one timestamp with Prometheus' remote read client. The result is keyed by
// the "kind" label.
func (s *server) remoteRead(t *testing.T, name string, at time.Time) map[string]any {
	t.Helper()
	address, err := url.Parse(s.url + "/api/v1/read")
	require.NoError(t, err)
	client, err := promremote.NewReadClient("test", &promremote.ClientConfig{
		URL: &config.URL{URL: address}, Timeout: model.Duration(time.Minute), ChunkedReadLimit: 1 << 20,
	})
	require.NoError(t, err)
	matchers := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "__name__", name)}
	query, err := promremote.ToQuery(at.UnixMilli(), at.UnixMilli(), matchers, nil)
	require.NoError(t, err)
	set, err := client.Read(t.Context(), query, true)
	require.NoError(t, err)
	got := map[string]any{}
	for set.Next() {
		it := set.At().Iterator(nil)
		var sample any
		switch it.Next() {
		case chunkenc.ValHistogram:
			_, sample = it.AtHistogram(nil)
		case chunkenc.ValFloatHistogram:
			_, sample = it.AtFloatHistogram(nil)
		}
		got[set.At().Labels().Get("kind")] = sample
		require.Equal(t, chunkenc.ValNone, it.Next())
		require.NoError(t, it.Err())
	}
	require.NoError(t, set.Err())
	return got
}
