package distributor

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// Each request here is small, but has 1,000 samples with a label of 8 kB.
func TestExpandedLabelsAreLimited(t *testing.T) {
	const samples = 1000
	long := strings.Repeat("x", 8000)
	version2 := func(name func(i int) string) func(*testServer) response {
		return func(s *testServer) response {
			e := remotewrite.NewEncoder(remotewrite.Protocol2)
			for i := range samples {
				e.Series(rawLabels("__name__", name(i), "long", long))
				e.Sample(0, ms(testNow)-int64(i), 1)
			}
			return s.post(remotewrite.Protocol2, e.Snappy())
		}
	}
	otlp := func(fill func(otlpBuilder)) func(*testServer) response {
		return func(s *testServer) response {
			o := newOTLPBuilder()
			o.md.ResourceMetrics().At(0).Resource().Attributes().PutStr("host.name", long)
			fill(o)
			return s.export(o.proto(t))
		}
	}
	for _, c := range []struct {
		name string
		send func(*testServer) response
	}{
		{name: "series that share a symbol", send: version2(func(i int) string { return fmt.Sprint("m", i) })},
		{name: "one cached series", send: version2(func(int) string { return "m" })},
		{name: "one series with many samples", send: func(s *testServer) response {
			e := remotewrite.NewEncoder(remotewrite.Protocol1)
			e.Series(rawLabels("__name__", "m", "long", long))
			for i := range int64(40 * samples) {
				e.Sample(0, ms(testNow)-i, 1)
			}
			return s.post(remotewrite.Protocol1, e.Snappy())
		}},
		{name: "resource of many data points", send: otlp(func(o otlpBuilder) {
			for i := range samples {
				o.gauge(fmt.Sprint("m", i), 1, testNow)
			}
		})},
		{name: "buckets of a classic histogram", send: otlp(func(o otlpBuilder) {
			h := o.metric("h").SetEmptyHistogram()
			h.SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
			p := h.DataPoints().AppendEmpty()
			p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
			p.BucketCounts().FromRaw(make([]uint64, samples+1))
			for i := range samples {
				p.ExplicitBounds().Append(float64(i))
			}
		})},
		{name: "target_info", send: otlp(func(o otlpBuilder) {
			o.gauge("old", 1, testNow.Add(-samples*150*time.Second))
			o.gauge("new", 1, testNow)
		})},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newTestServer(t, func(c *Config) {
				c.MaxDecodedBytes = 1 << 20
				c.MaxRequestBytes = 4 << 20
			})
			for range 2 { // The second request finds its series in the cache.
				resp := c.send(s)
				require.Equal(t, http.StatusRequestEntityTooLarge, resp.code)
				require.Contains(t, resp.body, "expanded labels exceed 4194304 bytes")
			}
			require.Empty(t, s.store.floats)
		})
	}
}

// The Collector does not retry after a 413, and each data point of a histogram becomes many series.
func TestCollectorBatchFitsSmallMemoryLimit(t *testing.T) {
	t.Parallel()
	s := newTestServer(t, func(c *Config) {
		c.FitMemory(512 << 20)
		c.ClampRequestLimits()
	})
	o := newOTLPBuilder()
	o.md.ResourceMetrics().At(0).Resource().Attributes().PutStr("k8s.job.name", strings.Repeat("x", 400))
	h := o.metric("latency").SetEmptyHistogram()
	h.SetAggregationTemporality(pmetric.AggregationTemporalityCumulative)
	bounds := []float64{0, 5, 10, 25, 50, 75, 100, 250, 500, 750, 1000, 2500, 5000, 7500, 10000} // The SDK's default.
	const defaultBatchSize = 8192
	for age := defaultBatchSize; age > 0; age-- {
		p := h.DataPoints().AppendEmpty()
		p.SetTimestamp(pcommon.NewTimestampFromTime(testNow.Add(-time.Duration(age) * time.Millisecond)))
		p.SetSum(0)
		p.ExplicitBounds().FromRaw(bounds)
		p.BucketCounts().FromRaw(make([]uint64, len(bounds)+1))
	}
	resp := s.export(o.proto(t))
	require.Equal(t, http.StatusOK, resp.code, resp.body)
}

func TestOTLPAttributesAreLimited(t *testing.T) {
	s := newTestServer(t, nil)
	o := newOTLPBuilder()
	o.gauge("m", 1, testNow)
	for i := range 1025 {
		o.md.ResourceMetrics().At(0).Resource().Attributes().PutStr(fmt.Sprint("a", i), "v")
	}
	other := newOTLPBuilder()
	other.gauge("other", 1, testNow)
	other.md.ResourceMetrics().MoveAndAppendTo(o.md.ResourceMetrics())

	rejected, message := partialSuccess(t, s.export(o.proto(t)))
	require.EqualValues(t, 1, rejected)
	require.Contains(t, message, "has 1030 attributes, limit is 1024")
	require.Len(t, s.store.values(`{__name__="other", `+resourceLabels+`}`), 1)
}

func TestHistogramBucketsAreLimited(t *testing.T) {
	const limit = 1 << 14
	withBuckets := func(n int) *histogram.Histogram {
		return &histogram.Histogram{
			Schema: 8, PositiveSpans: []histogram.Span{{Length: uint32(n)}}, PositiveBuckets: make([]int64, n),
		}
	}
	bounds := make([]float64, limit+1)
	for i := range bounds {
		bounds[i] = float64(i)
	}
	for _, c := range []struct {
		name string
		h    series.Histogram
		want int
	}{
		{name: "at the limit", h: series.Histogram{H: withBuckets(limit)}, want: http.StatusNoContent},
		{name: "integer buckets", h: series.Histogram{H: withBuckets(limit + 1)}, want: http.StatusBadRequest},
		{name: "float buckets", h: series.Histogram{FH: withBuckets(limit + 1).ToFloat(nil)}, want: http.StatusBadRequest},
		{
			name: "empty spans", want: http.StatusBadRequest,
			h: series.Histogram{H: &histogram.Histogram{PositiveSpans: make([]histogram.Span, limit+1)}},
		},
		{
			name: "custom bounds", want: http.StatusBadRequest,
			h: series.Histogram{H: &histogram.Histogram{Schema: histogram.CustomBucketsSchema, CustomValues: bounds}},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newTestServer(t, nil)
			e := remotewrite.NewEncoder(remotewrite.Protocol2)
			e.Series(rawLabels("__name__", "h"))
			c.h.T = ms(testNow)
			e.Histogram(c.h)
			addSample(e, 1, "__name__", "other")
			resp := s.post(remotewrite.Protocol2, e.Snappy())
			require.Equal(t, c.want, resp.code, resp.body)
			require.Len(t, s.store.floats, 1)
		})
	}
}

func TestMetadataCachesAreLimitedBySize(t *testing.T) {
	const tenantLimit = 8 << 20
	s := newTestServer(t, func(c *Config) { c.CacheBytes = 2 * 10 << 20 }) // 10 MiB for all metadata.
	text := strings.Repeat("x", 1000)
	// send offers n new entries of 2 kB, and returns the size of the texts that have been forwarded.
	send := func(tenant string, n int) int {
		e := remotewrite.NewEncoder(remotewrite.Protocol1)
		for i := range n {
			e.Metadata(series.Metadata{Family: fmt.Sprint(tenant, i), Metadata: metadata.Metadata{Help: text, Unit: text}})
		}
		before := len(s.store.metadata)
		require.NoError(t, s.push(t.Context(), tenant, remotewrite.Protocol1, e.AppendBody(nil), &series.AppendResult{}))
		return (len(s.store.metadata) - before) * 2 * len(text)
	}

	require.InEpsilon(t, tenantLimit, send("a", 6000), 0.1)
	require.Less(t, send("b", 6000), 5<<20, "the second tenant gets less than half of the total")

	s.advance(2 * tenantIdleTimeout)
	s.sweep()
	require.InEpsilon(t, tenantLimit, send("c", 6000), 0.1, "idle tenants have released their part")
}

// The report names a metric in each window in which it is late.
func TestLateReportIsLimitedBySize(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	s.SetCatalog(catalog.New(bkt))
	const metrics, windows = 20, 100
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for i := range metrics {
		e.Series(rawLabels("__name__", fmt.Sprint(strings.Repeat("m", 8000), i)))
		for age := int64(windows); age > 0; age-- {
			e.Sample(0, ms(testNow)-age*lateWindowWidth, 1)
		}
	}
	require.Equal(t, http.StatusNoContent, s.post(remotewrite.Protocol1, e.Snappy()).code)
	s.ReportLate(t.Context())

	names, err := late.List(t.Context(), bkt, "")
	require.NoError(t, err)
	report := names["anonymous"][0]
	require.Less(t, len(bkt.Objects()[report]), 5<<20)
	entries, err := late.Read(t.Context(), bkt, report)
	require.NoError(t, err)
	require.Len(t, entries.Samples, windows)
	for _, w := range entries.Samples {
		require.Contains(t, []int{0, metrics}, len(w.Metrics), "a window names all of its metrics, or stands for any")
	}
}

// To find an untranslatable data point, each metric is translated on its own, with all attributes of its resource.
func TestIsolatorCountsLongAttributes(t *testing.T) {
	o := newOTLPBuilder()
	resource := o.md.ResourceMetrics().At(0)
	resource.Resource().Attributes().PutStr("host.name", strings.Repeat("x", 1<<20))
	o.gauge("m", 1, testNow)
	isolator := newIsolator(t.Context(), new(Config).otlpNames("").settings)
	attempts := 0
	for attempts < 1000 && isolator.checkFor(resource, o.sm, o.sm.Metrics().At(0)) == nil {
		attempts++
	}
	require.Less(t, attempts, 1000)
}
