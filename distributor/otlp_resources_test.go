package distributor

import (
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/tenant"
)

// twoResources returns an export of a gauge from two resources, whose attribute has the two values. The gauge has the
// value 90 in the first resource, and 1 a second later in the other.
func twoResources(attribute, firstValue, secondValue string) (export otlpBuilder, second pmetric.Metric) {
	export = newOTLPBuilder()
	export.gauge("memory", 90, testNow)
	export.md.ResourceMetrics().At(0).Resource().Attributes().PutStr(attribute, firstValue)

	other := newOTLPBuilder()
	other.gauge("memory", 1, testNow.Add(time.Second))
	other.md.ResourceMetrics().At(0).Resource().Attributes().PutStr(attribute, secondValue)
	second = other.sm.Metrics().At(0)
	other.md.ResourceMetrics().MoveAndAppendTo(export.md.ResourceMetrics())
	return export, second
}

func TestOTLPKeepsResourcesApart(t *testing.T) {
	for _, attribute := range []string{
		"k8s.container.name", "container.name", "k8s.deployment.name", "k8s.statefulset.name", "k8s.job.name",
		"deployment.environment.name", "cloud.region",
	} {
		t.Run(attribute, func(t *testing.T) {
			srv := newTestServer(t, nil)
			export, _ := twoResources(attribute, "trainer", "sidecar")
			_, message := partialSuccess(t, srv.export(export.proto(t)))
			require.Empty(t, message)

			var stored []string
			for key := range srv.store.floats {
				if strings.Contains(key, `"memory"`) {
					stored = append(stored, key)
				}
			}
			require.Len(t, stored, 2)
		})
	}
}

func TestOTLPWarnsOfResourcesThatShareSeries(t *testing.T) {
	for _, tc := range []struct {
		name        string
		secondPID   string
		editSecond  func(pmetric.Metric)
		wantWarning bool
	}{
		{name: "two processes", secondPID: "2", wantWarning: true},
		{name: "a batch repeats a process", secondPID: "1"},
		{name: "the metrics differ", secondPID: "2", editSecond: func(m pmetric.Metric) { m.SetName("other") }},
		{name: "the data points differ", secondPID: "2", editSecond: func(m pmetric.Metric) {
			m.Gauge().DataPoints().At(0).Attributes().PutStr("rank", "1")
		}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			srv := newTestServer(t, nil)
			var log strings.Builder
			srv.logger = slog.New(slog.NewTextHandler(&log, nil))
			export, second := twoResources("process.pid", "1", tc.secondPID)
			if tc.editSecond != nil {
				tc.editSecond(second)
			}

			rejected, message := partialSuccess(t, srv.export(export.proto(t)))
			require.Zero(t, rejected)
			status := srv.IngestionStatus(tenant.Default).OtlpRejections
			if !tc.wantWarning {
				require.Empty(t, message)
				require.Empty(t, status)
				return
			}
			require.Contains(t, message, `metric "memory": resources that differ in "process.pid" are stored as one series`)
			require.Equal(t, []string{message}, status)
			require.Contains(t, log.String(), "process.pid")
		})
	}
}
