package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// An HA pair sends a whole site to three stores. A runaway label drives one to its series limit and fills the memory of
// another, while the third is spared. Then the jobs change, and a GPU falls off the bus.
func TestRunawayLabel(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	before := serveWholeSite(t, "--churn=0")
	after := serveWholeSite(t, "--churn=50", "--inject=off_the_bus@-1m:node-00001/2")
	var current atomic.Pointer[url.URL]
	current.Store(before)
	site := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) { r.SetURL(current.Load()) },
	})
	t.Cleanup(site.Close)
	var sessions atomic.Int64
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "text/plain; version=0.0.4")
		for i := range sessions.Load() {
			fmt.Fprintf(w, "app_requests_total{session=\"%0200d\"} 1\n", i)
		}
	}))
	t.Cleanup(app.Close)

	spared := startPagingStore(t)
	limited := startPagingStore(t, "--limits.max-global-series-per-tenant=90000", "--limits.series-retry")
	full := startPagingStore(t, "--memory.limit=256MiB")
	inputs, err := exec.Command(filepath.Join(binDir, "varve"), "gpu", "metrics", "--inputs", "--format=regex").Output()
	require.NoError(t, err)
	queue := func(s *pagingStore, action string) string {
		return fmt.Sprintf(`
  - url: %s/api/v1/write
    queue_config: {batch_send_deadline: 500ms, retry_on_http_429: true, max_shards: 2}
    write_relabel_configs: [{action: %s, source_labels: [__name__], regex: %q}]`,
			s.url, action, strings.TrimSpace(string(inputs)))
	}
	queues := queue(spared, "keep") + queue(limited, "keep") + queue(limited, "drop") + queue(full, "keep") +
		queue(full, "drop")
	for _, replica := range []string{"a", "b"} {
		startPrometheusWith(t, toolPath(t, "prometheus-3"), fmt.Sprintf(`
global: {scrape_interval: 10s, external_labels: {prometheus_replica: %s}}
scrape_configs:
  - job_name: site
    http_sd_configs: [{url: "%s/sd", refresh_interval: 1s}]
    relabel_configs: [{target_label: __address__, replacement: %q}]
  - {job_name: app, scrape_interval: 20s, scrape_timeout: 20s, static_configs: [{targets: [%q]}]}
remote_write: %s
`, replica, before, site.Listener.Addr(), app.Listener.Addr(), queues))
	}
	stores := map[string]*pagingStore{"spared": spared, "at its series limit": limited, "with full memory": full}
	for _, s := range stores {
		s.waitResult("count(varve:gpu_info) == 24")
	}

	sessions.Store(100_000)
	isFull := func() bool { return metricValue(t, full.server, "varve_ingester_memory_full") == 1 }
	waitFor(t, "memory is full", isFull)
	waitFor(t, "the limit is reached", func() bool {
		return metricValue(t, limited.server, `varve_discarded_samples_total{reason="series_limit"}`) > 0
	})
	require.False(t, spared.hasPaged("GPULost"))
	oldBills := spared.bills(time.Now())
	current.Store(after)
	end := time.Now().Add(time.Minute)
	for name, s := range stores {
		waitFor(t, "the store "+name+" pages", func() bool { return s.hasPaged("GPULost") })
		s.waitResult(fmt.Sprint("varve:gpu_model_timestamp_seconds > ", end.Unix()))
	}
	require.True(t, isFull(), "memory has recovered")

	want := spared.bills(end)
	require.Greater(t, len(want), len(oldBills)+1, "the test needs new workloads")
	for name, s := range stores {
		assert.Equal(t, want, s.bills(end), name)
		assert.False(t, s.hasPaged("GPUInputsLost"), name)
	}
}

// serveWholeSite serves all that kube-prometheus scrapes of three nodes.
func serveWholeSite(t *testing.T, args ...string) *url.URL {
	address := freeAddress(t)
	args = append([]string{
		"serve", "--listen=" + address, "--nodes=3", "--kube-prometheus", "--convention=operator", "--only-gpus",
		"--collect=5s", "--failures=0", "--rollouts=0", "--mig=0", "--inference=0",
	}, args...)
	startProcess(t, filepath.Join(binDir, "fleetgen"), args...)
	return &url.URL{Scheme: "http", Host: address}
}

// pagingStore is a Varve with the GPU model and an Alertmanager of its own.
type pagingStore struct {
	*server
	alertmanager *server
}

func startPagingStore(t *testing.T, args ...string) *pagingStore {
	alertmanager := startAlertmanagerWith(t, "{route: {receiver: none}, receivers: [{name: none}]}")
	args = append(args, "--gpu.model", "--alertmanager.url="+alertmanager.url, "--rules.evaluation-interval=10s",
		"--rules.query-offset=20s", "--rules.poll-interval=1s")
	return &pagingStore{server: startVarve(t, t.TempDir(), args...), alertmanager: alertmanager}
}

func (s *pagingStore) waitResult(expr string) {
	waitFor(s.t, expr, func() bool { return len(s.instant(expr, time.Now())) > 0 })
}

func (s *pagingStore) hasPaged(alert string) bool {
	resp, err := http.Get(s.alertmanager.url + "/api/v2/alerts")
	require.NoError(s.t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(s.t, err)
	return strings.Contains(string(body), strconv.Quote(alert))
}

// bills returns the GPU-seconds of the 80 seconds up to end, by team, workload and state.
func (s *pagingStore) bills(end time.Time) map[string]string {
	seconds := map[string]string{}
	for _, r := range s.instant("sum by (team, workload, state) (sum_over_time(varve:ledger_gpu_seconds[80s]))", end) {
		seconds[fmt.Sprint(r.Metric)] = string(r.Value[1])
	}
	return seconds
}
