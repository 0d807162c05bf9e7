package e2e

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const (
	pairNodes       = 8
	pairGPUsPerNode = 8
	pairGPUs        = pairNodes * pairGPUsPerNode
	shortestPod     = 2 * time.Minute
	longestPod      = 5 * time.Minute
)

// TestLaggingPair has an HA pair of Prometheus servers scrape sound GPUs whose pods keep changing.
//
// A new pod ends a GPU's series and begins others. While samples are in flight, or at the edge of a gap, the GPU
// may then have no series for a few seconds. That must not count as a failure.
func TestLaggingPair(t *testing.T) {
	if os.Getenv("VARVE_PAIR") == "" {
		t.Skip("runs in make test-pair")
	}
	duration, err := time.ParseDuration(os.Getenv("VARVE_PAIR"))
	require.NoError(t, err)
	require.GreaterOrEqual(t, duration, longestPod, "the run is too short for each GPU to change its pod")

	address := freeAddress(t)
	binary := cmp.Or(os.Getenv("VARVE_PAIR_BINARY"), filepath.Join(binDir, "varve"))
	varve := &server{url: "http://" + address}
	varve.process = startProcess(t, binary, "--web.listen-address="+address, "--storage.path="+t.TempDir())
	varve.waitReady()
	startLaggingPair(t, varve)

	// value returns 0 for an empty result.
	value := func(query string, at time.Time) float64 {
		result := varve.instant(query+" or vector(0)", at)
		v, err := strconv.ParseFloat(strings.Trim(string(result[0].Value[1]), `"`), 64)
		require.NoError(t, err)
		return v
	}
	waitFor(t, "all GPUs are modeled", func() bool { return value("count(varve:gpu_info)", time.Now()) == pairGPUs })
	var oldest float64 // The highest age of a target's newest sample, in seconds.
	for start := time.Now(); time.Since(start) < duration; time.Sleep(5 * time.Second) {
		oldest = max(oldest, value("max(time() - timestamp(up))", time.Now()))
	}

	// The step before the last is complete, with the results of its rules.
	lastStep := value("max(varve:gpu_model_timestamp_seconds)", time.Now())
	end := time.Unix(int64(lastStep), 0).Add(-time.Minute)
	window := duration.Truncate(time.Minute) - time.Minute
	busy := value(fmt.Sprintf(`sum(sum_over_time(varve:ledger_team_seconds{state="busy", team="ml"}[%s]))`, window), end)
	busyGPUs := busy / window.Seconds()
	pods := value("count(count by (workload) (count_over_time(varve:ledger_workload_seconds[1y])))", time.Now())
	t.Logf("the ledger has %.2f busy GPUs and %.0f pods; the newest sample was up to %.0f s old", busyGPUs, pods, oldest)
	assert.InEpsilon(t, pairGPUs, busyGPUs, 0.005, "busy GPUs")
	assert.Greater(t, pods, pairGPUs*float64(duration/longestPod), "pods")
	assert.Greater(t, oldest, 35.0, "the senders did not lag")

	for _, query := range []string{
		"count by (failure, cause) (count_over_time(varve:ledger_failure_end_timestamp_seconds[1y]))",
		"count by (node, gpu, reason) (count_over_time(varve:gpu_fault_timestamp_seconds[1y]))",
		`count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1y]))`,
	} {
		for _, found := range varve.instant(query, time.Now()) {
			t.Errorf("sound GPUs have %v", found.Metric)
		}
	}
}

// startLaggingPair starts the exporters, and two Prometheus servers that scrape them every 30 seconds.
func startLaggingPair(t *testing.T, varve *server) {
	seed := testSeed(t)
	var targets []string
	for node := range pairNodes {
		exporter := httptest.NewServer(&soundNode{index: node, rng: rand.New(rand.NewPCG(seed, uint64(node)))})
		t.Cleanup(exporter.Close)
		targets = append(targets, strconv.Quote(exporter.Listener.Addr().String()))
	}
	// A batch never fills, so samples wait for its deadline. The deadlines drift against the scrapes and the steps.
	for replica, deadline := range map[string]string{"a": "29s", "b": "26s"} {
		prometheus := startPrometheusWith(t, toolPath(t, "prometheus-3"), fmt.Sprintf(`
global: {scrape_interval: 30s, external_labels: {prometheus_replica: %s}}
scrape_configs: [{job_name: dcgm-exporter, static_configs: [{targets: [%s]}]}]
remote_write: [{url: "%s/api/v1/write", queue_config: {batch_send_deadline: %s, max_shards: 1}}]`,
			replica, strings.Join(targets, ", "), varve.url, deadline))
		t.Cleanup(prometheus.requireRunning)
	}
}

// soundNode is the dcgm-exporter of a node whose GPUs are always busy, each with one short pod after the other.
type soundNode struct {
	index int

	mu   sync.Mutex
	rng  *rand.Rand
	pods [pairGPUsPerNode]struct {
		number int
		end    time.Time
	}
}

func (n *soundNode) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	n.mu.Lock()
	defer n.mu.Unlock()
	w.Header().Set("Content-Type", "text/plain; version=0.0.4")
	now := time.Now()
	for gpu := range n.pods {
		pod := &n.pods[gpu]
		if now.After(pod.end) {
			pod.number++
			pod.end = cmp.Or(pod.end, now).Add(shortestPod + time.Duration(n.rng.Int64N(int64(longestPod-shortestPod))))
		}
		labels := fmt.Sprintf(`{UUID="GPU-%d-%d",gpu="%[2]d",Hostname="node-%[1]d",modelName="NVIDIA H100 80GB HBM3",`+
			`namespace="ml",pod="eval%[1]dg%[2]dp%[3]d"}`, n.index, gpu, pod.number)
		fmt.Fprintf(w, "DCGM_FI_DEV_GPU_UTIL%s %d\n", labels, 85+n.rng.IntN(14))
		fmt.Fprintf(w, "DCGM_FI_DEV_GPU_TEMP%s %d\n", labels, 60+n.rng.IntN(5))
		fmt.Fprintf(w, "DCGM_FI_DEV_POWER_USAGE%s %.3f\n", labels, 550+100*n.rng.Float64())
		fmt.Fprintf(w, "DCGM_FI_DEV_XID_ERRORS%s 0\n", labels)
	}
}
