package e2e

import (
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetrichttp"
	sdkmetric "go.opentelemetry.io/otel/sdk/metric"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// startWithHAHistory starts Varve with a sample of the metric load from an HA pair at each of two times, and waits
// until the old one has lost its replica label.
func startWithHAHistory(t *testing.T, old, recent time.Time) *server {
	dir := t.TempDir()
	block := blocktest.Write(t, func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			ls := labels.FromStrings("__name__", "load", "cluster", "eu", "prometheus_replica", replica)
			_, err := app.Append(0, ls, 0, old.UnixMilli(), 1, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
	})
	runImport(t, "--storage.path="+dir, "--tenant=anonymous", filepath.Dir(block))
	varve := startVarve(t, dir, "--ingester.visible-after=2s", "--bucket-store.sync-interval=200ms",
		"--compactor.interval=200ms", "--compactor.wait-period=1s", "--limits.max-query-length=60d")
	for _, replica := range []string{"a", "b"} {
		code, text := varve.write(newSeries(recent, 2, "__name__", "load", "cluster", "eu", "prometheus_replica", replica))
		require.Equal(t, 204, code, text)
	}
	// old must be beyond the default --compactor.ha-replica-retention of 30 days. Once the replicas are gone, a matcher
	// on their label gets a warning.
	waitFor(t, "the old day is deduplicated", func() bool {
		return len(varve.query(`load{prometheus_replica="a"}`, old).Warnings) > 0
	})
	return varve
}

// startRemoteReader starts a Prometheus of an HA pair that has no data of its own.
func startRemoteReader(t *testing.T, tool, readURL string, filter bool) *server {
	dir := t.TempDir()
	addr := freeAddress(t)
	file := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(file, fmt.Appendf(nil, `
global: {external_labels: {cluster: eu, prometheus_replica: a}}
remote_read: [{url: %q, filter_external_labels: %t}]
`, readURL, filter), 0o600))
	p := startProcess(t, toolPath(t, tool), "--config.file="+file, "--storage.tsdb.path="+filepath.Join(dir, "data"),
		"--web.listen-address="+addr)
	s := &server{url: "http://" + addr, process: p}
	s.waitReady()
	return s
}

// Prometheus 2 asks for samples, and Prometheus 3 for streamed chunks.
func TestRemoteReadByHAPrometheus(t *testing.T) {
	t.Parallel()
	recent := time.Now().Truncate(time.Second).Add(-time.Minute)
	old := recent.AddDate(0, 0, -40)
	varve := startWithHAHistory(t, old, recent)
	seriesAt := func(prometheus *server, at time.Time) apiResponse {
		return prometheus.get("/api/v1/series",
			url.Values{"match[]": {"load"}, "start": {formatTime(at.Add(-time.Hour))}, "end": {formatTime(at)}})
	}
	for _, tool := range []string{"prometheus-2", "prometheus-3"} {
		for _, path := range []string{"/api/v1/read", "/api/v1/read?allow_expired=true"} {
			t.Run(tool+" with external labels at "+path, func(t *testing.T) {
				// Prometheus adds its external labels to each selector, and strips them from the results. The old day has lost
				// prometheus_replica, so Varve refuses to read its samples, even with allow_expired. Prometheus shows that
				// error as a warning.
				prometheus := startRemoteReader(t, tool, varve.url+path, true)
				require.Len(t, prometheus.instant("load", recent), 1)
				assert.Contains(t, fmt.Sprint(prometheus.query("load", old).Warnings), "filter_external_labels: false")
				// Series lookups read no samples, so they succeed at any time, and beyond --limits.max-query-length.
				unbounded := prometheus.get("/api/v1/series", url.Values{"match[]": {"load"}})
				for _, resp := range []apiResponse{seriesAt(prometheus, recent), seriesAt(prometheus, old), unbounded} {
					assert.JSONEq(t, `[{"__name__":"load"}]`, string(resp.Data))
				}
			})
		}
		t.Run(tool+" as advised", func(t *testing.T) {
			prometheus := startRemoteReader(t, tool, varve.url+"/api/v1/read", false)
			// Without the filter, remote series keep their cluster label, which local ones lack. The getting-started
			// guide advises this matcher to select both. Deduplication leaves one old and one recent sample.
			history := prometheus.instant(`load{cluster=~"eu|"}[50d]`, recent)
			require.Len(t, history, 1)
			require.Equal(t, 2, countSamples(history))
			for _, at := range []time.Time{old, recent} {
				require.JSONEq(t, `[{"__name__":"load","cluster":"eu"}]`, string(seriesAt(prometheus, at).Data))
			}
		})
	}
}

func TestDeltaTemporalityIsReported(t *testing.T) {
	t.Parallel()
	t.Run("one process", func(t *testing.T) {
		varve := startVarve(t, t.TempDir())
		checkDeltaTemporality(t, varve, varve)
	})
	t.Run("cluster", func(t *testing.T) {
		skipIfShort(t)
		distributor, querier := newCluster(t).startDefault()
		checkDeltaTemporality(t, distributor.server, querier.server)
	})
}

func checkDeltaTemporality(t *testing.T, distributor, querier *server) {
	exporter, err := otlpmetrichttp.New(t.Context(),
		otlpmetrichttp.WithEndpointURL(distributor.url+"/otlp/v1/metrics"),
		otlpmetrichttp.WithHeaders(map[string]string{"Authorization": "Bearer " + clusterToken}),
		otlpmetrichttp.WithTemporalitySelector(sdkmetric.DeltaTemporalitySelector))
	require.NoError(t, err)
	provider := sdkmetric.NewMeterProvider(sdkmetric.WithReader(sdkmetric.NewPeriodicReader(exporter)))
	counter, err := provider.Meter("test").Int64Counter("trainer.steps")
	require.NoError(t, err)
	counter.Add(t.Context(), 1)
	_ = provider.Shutdown(t.Context()) // Whether a partial success is an error depends on the version of the SDK.

	status := string(querier.get("/api/v1/status/tenant", nil).Data)
	for _, want := range []string{"trainer.steps", "OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=cumulative"} {
		require.Contains(t, status, want)
		distributor.waitLog(want)
	}
	require.NotContains(t, string(querier.withTenant("other").get("/api/v1/status/tenant", nil).Data), "otlpRejections")
}
