package distributor

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"

	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/tenant"
)

const pointsPerExport = 2000

// podExport returns an export of gauges, divided among some pods as a Collector would batch them.
func podExport(pods int, scope string) otlpBuilder {
	export := otlpBuilder{md: pmetric.NewMetrics()}
	for pod := range pods {
		rm := export.md.ResourceMetrics().AppendEmpty()
		for _, name := range []string{
			"service.name", "service.instance.id", "service.version", "host.name", "k8s.cluster.name", "k8s.node.name",
			"k8s.namespace.name", "k8s.pod.name", "k8s.pod.uid", "process.pid", "telemetry.sdk.name", "os.type",
		} {
			rm.Resource().Attributes().PutStr(name, fmt.Sprint(name, "-", pod))
		}
		export.sm = rm.ScopeMetrics().AppendEmpty()
		export.sm.Scope().SetName(scope)
		export.sm.Scope().SetVersion("1.2.3")
		for m := range pointsPerExport / pods / 10 {
			points := export.metric(fmt.Sprint("train.gauge.", m)).SetEmptyGauge().DataPoints()
			for rank := range 10 {
				p := points.AppendEmpty()
				p.SetDoubleValue(1)
				p.SetTimestamp(pcommon.NewTimestampFromTime(testNow))
				p.Attributes().PutStr("rank", fmt.Sprint(rank))
				p.Attributes().PutStr("model.name", "llama")
			}
		}
	}
	return export
}

func BenchmarkOTLP(b *testing.B) {
	for _, tc := range []struct {
		name  string
		pods  int
		scope string
	}{
		{name: "one resource", pods: 1, scope: "megatron.training"},
		{name: "100 resources", pods: 100, scope: "megatron.training"},
		{name: "relayed scrapes", pods: 10, scope: "otelcol/prometheusreceiver"},
	} {
		b.Run(tc.name, func(b *testing.B) {
			mux := http.NewServeMux()
			newTestDistributor(b, nopAppender{}, func(c *Config) {
				c.ClusterLabels = []string{"cluster", "k8s_cluster_name", "cluster_name"}
			}).Register(mux)
			handler := authtest.Open(tenant.Default, mux)
			body := podExport(tc.pods, tc.scope).proto(b)
			b.ReportAllocs()
			for b.Loop() {
				r := httptest.NewRequestWithContext(b.Context(), http.MethodPost, otlpPath, bytes.NewReader(body))
				r.Header.Set("Content-Type", typeProtobuf)
				w := httptest.NewRecorder()
				if handler.ServeHTTP(w, r); w.Code != http.StatusOK {
					b.Fatal(w.Code, w.Body)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/pointsPerExport, "ns/sample")
		})
	}
}
