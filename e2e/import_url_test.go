package e2e

import (
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// sourceHistory is what the source of an import has: a sample every five minutes for 25 hours, some of them on the
// bounds of the import's requests, and then a stale marker.
type sourceHistory struct{ start time.Time }

const (
	sourceSteps = 300
	sourceNodes = 6
)

func (h sourceHistory) at(step int) time.Time {
	return h.start.Add(time.Duration(step) * 5 * time.Minute)
}

func (h sourceHistory) each(from, to int, add func(ls labels.Labels, t int64, v float64)) {
	for step := from; step < to; step++ {
		for node := range sourceNodes {
			// The second name is an alias of one that the GPU model reads.
			values := map[string]float64{"DCGM_FI_DEV_POWER_USAGE": float64(step), "dcgm_gpu_temp": 40.5, "other": math.Inf(1)}
			for name, v := range values {
				if step == sourceSteps {
					v = math.Float64frombits(value.StaleNaN)
				}
				ls := labels.FromStrings("__name__", name, "instance", fmt.Sprintf("10.0.0.%d:9400", 7+node))
				add(ls, h.at(step).UnixMilli()+int64(node%3-1), v) // 1ms before, on or after the step.
			}
		}
	}
}

// send writes some steps as a Prometheus with an external label would.
func (h sourceHistory) send(s *server, from, to int) {
	enc := remotewrite.NewEncoder(remotewrite.Protocol1)
	h.each(from, to, func(ls labels.Labels, t int64, v float64) {
		enc.Series(series.AppendLabels(nil, labels.NewBuilder(ls).Set("cluster", "eu").Labels()))
		enc.Sample(0, t, v)
	})
	s.writeWithRetry(remotewrite.Protocol1, enc.Snappy())
}

func (h sourceHistory) startPrometheus(t *testing.T, tool string, args ...string) string {
	binary := toolPath(t, tool)
	config := filepath.Join(t.TempDir(), "prometheus.yml")
	require.NoError(t, os.WriteFile(config, []byte("global: {external_labels: {cluster: eu}}"), 0o666))
	dir := t.TempDir()
	// This writer makes chunks that Prometheus 2 can read. The huge block size puts all samples into one block.
	w, err := tsdb.NewBlockWriter(slog.New(slog.DiscardHandler), dir, 1<<40)
	require.NoError(t, err)
	defer w.Close()
	app := w.Appender(t.Context())
	histogram := tsdbutil.GenerateTestHistogram(0)
	_, err = app.AppendHistogram(0, labels.FromStrings("__name__", "latency"), h.start.UnixMilli(), histogram, nil)
	require.NoError(t, err)
	h.each(0, sourceSteps+1, func(ls labels.Labels, at int64, v float64) {
		_, err := app.Append(0, ls, at, v)
		require.NoError(t, err)
	})
	require.NoError(t, app.Commit())
	_, err = w.Flush(t.Context())
	require.NoError(t, err)
	addr := freeAddress(t)
	args = append(args, "--config.file="+config, "--storage.tsdb.path="+dir, "--web.listen-address="+addr)
	s := &server{url: "http://" + addr, process: startProcess(t, binary, args...)}
	s.waitReady()
	return s.url
}

// startVictoriaMetrics allows fewer series in a response than one metric has, so the import must split its requests.
func (h sourceHistory) startVictoriaMetrics(t *testing.T, binary string) string {
	addr := freeAddress(t)
	s := &server{url: "http://" + addr, process: startProcess(t, binary,
		"-httpListenAddr="+addr, "-storageDataPath="+t.TempDir(), "-search.maxExportSeries=4", "-memory.allowedBytes=200MB")}
	s.waitReady()
	h.send(s, 0, sourceSteps+1)
	resp, err := http.Get(s.url + "/internal/force_flush")
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	return s.url
}

// startThanos starts a querier in front of a Prometheus and its sidecar.
func (h sourceHistory) startThanos(t *testing.T) string {
	binary := peerPath(t, "thanos")
	sidecar := freeAddress(t)
	start := func(args ...string) *server {
		addr := freeAddress(t)
		s := &server{url: "http://" + addr, process: startProcess(t, binary, append(args, "--http-address="+addr)...)}
		s.waitReady()
		return s
	}
	start("sidecar", "--grpc-address="+sidecar, "--prometheus.url="+h.startPrometheus(t, "prometheus-3"),
		"--store.limits.request-series=4")
	querier := start("query", "--grpc-address="+freeAddress(t), "--endpoint="+sidecar)
	querier.waitLog("adding new sidecar")
	return querier.url
}

// peerPath is like toolPath for a store that has to be built from source, and so is never required.
func peerPath(t *testing.T, name string) string {
	if _, err := os.Stat(filepath.Join("..", ".tools", name)); err != nil {
		t.Skipf("%s has not been built into .tools", name)
	}
	return toolPath(t, name)
}

// startGateway forwards requests with a token and a tenant. Like Thanos, it offers no remote read.
func startGateway(t *testing.T, upstream string) string {
	target, err := url.Parse(upstream)
	require.NoError(t, err)
	proxy := http.StripPrefix("/prometheus", httputil.NewSingleHostReverseProxy(target))
	gateway := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Header.Get("Authorization") != "Bearer secret" || r.Header.Get("X-Scope-OrgID") != "lab":
			w.WriteHeader(http.StatusUnauthorized)
		case strings.HasSuffix(r.URL.Path, "/read"):
			http.NotFound(w, r)
		default:
			proxy.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(gateway.Close)
	return gateway.URL + "/prometheus"
}

// check imports the history into a Varve that gets some of it by remote write, before and after the import.
// hasMarkers says whether the source returns stale markers. Without them, a series stays visible after its end.
func (h sourceHistory) check(t *testing.T, wantOutput string, hasMarkers bool, args ...string) *server {
	dir := t.TempDir()
	varve := startVarve(t, dir, "--bucket-store.sync-interval=200ms")
	h.send(varve, sourceSteps-10, sourceSteps-5)
	// --load=100 removes the pauses between requests.
	out := runImport(t, append(args, "--storage.path="+dir, "--start=-27h", "--load=100")...)
	require.Contains(t, out, wantOutput)
	h.send(varve, sourceSteps-5, sourceSteps)
	h.send(varve, sourceSteps+1, sourceSteps+2) // Skips the stale marker, so only the import can have brought it.

	const power = `DCGM_FI_DEV_POWER_USAGE{cluster="eu"}`
	holds := func(format string, want int) bool {
		return len(varve.instant(fmt.Sprintf(format, power, want), time.Now())) == sourceNodes
	}
	waitFor(t, "Varve has every sample once", func() bool { return holds("count_over_time(%s[2d]) == %d", sourceSteps+1) })
	// The values are 0 to sourceSteps-1, and sourceSteps+1.
	require.True(t, holds("sum_over_time(%s[2d]) == %d", sourceSteps*(sourceSteps+1)/2+1))
	require.Len(t, varve.instant("dcgm_gpu_temp == 40.5", h.at(1)), sourceNodes)
	afterEnd := url.Values{
		"query": {power}, "time": {formatTime(h.at(sourceSteps).Add(time.Second))}, "lookback_delta": {"10m"},
	}
	require.Equal(t, hasMarkers, len(varve.get("/api/v1/query", afterEnd).result(t)) == 0)
	return varve
}

func TestImportFromURL(t *testing.T) {
	t.Parallel()
	h := sourceHistory{start: time.Now().Add(-25*time.Hour - 10*time.Minute).Truncate(5 * time.Minute)}
	// Each node has 3 metrics, of which --gpu selects 2. A series has one more sample than steps if the source returns
	// its stale marker. A full import from Prometheus also has the histogram.
	samples := func(n int) string { return fmt.Sprintf(": %d samples", n) }
	t.Run("Prometheus 3", func(t *testing.T) {
		varve := h.check(t, samples(3*sourceNodes*(sourceSteps+1)+1), true, h.startPrometheus(t, "prometheus-3"))
		// GenerateTestHistogram(0) has the count 12.
		require.Len(t, varve.instant("histogram_count(latency) == 12", h.start), 1)
	})
	t.Run("Prometheus 2, only GPUs", func(t *testing.T) {
		h.check(t, samples(2*sourceNodes*(sourceSteps+1)), true, "--gpu", h.startPrometheus(t, "prometheus-2"))
	})
	withLimitOnSeries := func(t *testing.T, binary string) {
		source := h.startVictoriaMetrics(t, binary)
		varve := h.check(t, samples(3*sourceNodes*(sourceSteps+1)), true, source)
		require.Len(t, varve.instant("other == +Inf", h.at(1)), sourceNodes)
		h.check(t, samples(2*sourceNodes*(sourceSteps+1)), true, "--gpu", source)
	}
	t.Run("Debian's VictoriaMetrics", func(t *testing.T) { withLimitOnSeries(t, toolPath(t, "victoria-metrics-debian")) })
	t.Run("current VictoriaMetrics", func(t *testing.T) { withLimitOnSeries(t, peerPath(t, "victoria-metrics")) })
	t.Run("Thanos with a limit on series", func(t *testing.T) {
		h.check(t, samples(2*sourceNodes*sourceSteps), false, "--gpu", h.startThanos(t))
	})
	t.Run("query API with a limit on samples", func(t *testing.T) {
		// The import reads this API 15 minutes at a time. That is at least 36 samples of the 12 series that --gpu
		// selects.
		source := startGateway(t, h.startPrometheus(t, "prometheus-3", "--query.max-samples=30"))
		token := filepath.Join(t.TempDir(), "token")
		require.NoError(t, os.WriteFile(token, []byte("secret\n"), 0o600))
		// Unlike remote read, Prometheus' query API omits external labels, so --label adds the cluster.
		args := []string{source, "--from-tenant=lab", "--from-token-file=" + token, "--label=cluster=eu"}
		h.check(t, samples(2*sourceNodes*sourceSteps), false, append(args, "--gpu")...)

		importHistogram := func(args ...string) *process {
			common := []string{"import", "--match=latency", "--start=-27h", "--storage.path=" + t.TempDir()}
			return startProcess(t, filepath.Join(binDir, "varve"), append(common, args...)...)
		}
		importHistogram(source, "--from-tenant=lab").waitLog("--from-token-file")
		importHistogram(args...).waitLog("skipped native histograms")
	})
}
