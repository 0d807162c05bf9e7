package e2e

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/klauspost/compress/snappy"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
)

const (
	soakNodes   = 4
	soakGPUs    = 8 * soakNodes
	soakPeriods = 8 // The schedule and the table of resources divide a run into this many periods.
)

// soak is the cluster of TestSoak.
type soak struct {
	*cluster
	front  *server       // Load balancer for writes and queries.
	skew   time.Duration // How far the cluster's clock is ahead of the real one.
	scrape time.Duration
}

func (s *soak) now() time.Time { return time.Now().Add(s.skew) }

// TestSoak runs a cluster with a Prometheus pair, Alertmanager and dashboards; see CONTRIBUTING.md.
//
// The cluster's clock is set ahead, so that midnight UTC comes after three periods. With 2h blocks, the day would not
// be compacted until 05:30, so the blocks are shorter, and so is the compactor's day, which is always 12 blocks.
func TestSoak(t *testing.T) {
	if os.Getenv("VARVE_SOAK") == "" {
		t.Skip("runs in make soak")
	}
	duration, err := time.ParseDuration(os.Getenv("VARVE_SOAK"))
	require.NoError(t, err)
	require.GreaterOrEqual(t, duration, 4*time.Minute, "the run is too short to compact a day")
	require.NotEmpty(t, os.Getenv("VARVE_MINIO"), "run the test with scripts/with-stores.sh")
	long := duration >= 2*time.Hour
	blockDuration, step, scrape := 25*time.Second, 10*time.Second, 5*time.Second
	if long {
		blockDuration, step, scrape = 5*time.Minute, time.Minute, 15*time.Second
	}

	s3 := blocktest.NewS3(t)
	alertmanager, notified := startSoakAlertmanager(t)
	start, period := time.Now(), duration/soakPeriods
	midnight := start.Add(duration).UTC().Truncate(24*time.Hour).AddDate(0, 0, 1)
	s := &soak{scrape: scrape, skew: midnight.Sub(start.Add(3 * period)).Truncate(time.Second)}
	s.cluster = newCluster(t, "--gpu.model", "--alertmanager.url="+alertmanager, "--shutdown-delay=3s",
		"--gossip.fast=false", fmt.Sprint("--rules.evaluation-interval=", step), fmt.Sprint("--rules.query-offset=", step),
		fmt.Sprint("--ingester.block-duration=", blockDuration), fmt.Sprint("--ingester.visible-after=", blockDuration),
		fmt.Sprint("--compactor.interval=", blockDuration/5), fmt.Sprint("--compactor.wait-period=", blockDuration/6),
		// Ingesters must delete blocks during the run, or open files could not level off.
		"--ingester.local-retention=1s", fmt.Sprint("--ingester.out-of-order-time-window=", 4*blockDuration),
		"--compactor.deletion-delay=1s") // Varve raises it to the time for which a query can still read a block.
	s.binary = cmp.Or(os.Getenv("VARVE_SOAK_BINARY"), s.binary)
	s.bucketConfig = s.writeFile("minio.yaml", string(s3.Config))
	bucketFlag := "--objstore.config-file=" + s.bucketConfig
	s.beforeStart = func(n *node) {
		n.skew = s.skew
		if strings.Contains(n.role, "querier") {
			// The heap levels off only once the caches are full. Larger caches would not fill in two hours.
			n.args = append(n.args, "--memory.limit=128MiB")
		}
	}
	for i := range 3 {
		s.start(fmt.Sprint("ingester-", i), "ingester")
	}
	s.start("front-0", "distributor,querier,ruler")
	s.start("front-1", "distributor,querier,ruler")
	s.start("compactor", "compactor")
	s.waitSettled(3)
	s.front = s.balance("front-0", "front-1").server
	s.addAlert("AtStart")

	fleet := freeAddress(t)
	startProcess(t, filepath.Join(binDir, "fleetgen"), "serve", "--listen="+fleet, fmt.Sprint("--nodes=", soakNodes),
		fmt.Sprint("--interval=", scrape), fmt.Sprint("--collect=", scrape),
		"--failures=0", "--rollouts=0", "--garbage=0", "--no-idle-jobs").waitLog("serving")
	pair := map[string]*server{"a": s.startReplica("a", fleet), "b": s.startReplica("b", fleet)}
	waitFor(t, "all GPUs are modeled", func() bool { return len(s.front.instant("varve:gpu_info", s.now())) == soakGPUs })
	modeledFrom := s.now()
	require.True(t, modeledFrom.Before(midnight), "the model started after midnight")

	ctx, stop := context.WithCancel(t.Context())
	var viewer sync.WaitGroup
	defer viewer.Wait()
	defer stop()
	viewer.Go(func() {
		for ctx.Err() == nil { // The load goes on after a failure.
			t.Run("dashboards", func(t *testing.T) { s.viewDashboards(ctx, t) })
		}
	})

	lows := resourceLows{}
	backup := t.TempDir()
	var early []*block.Manifest
	for i := range soakPeriods {
		t.Logf("period %d starts at %s", i+1, s.now().UTC().Format(time.DateTime))
		switch i {
		case 2: // Early, so that leaks have time to show afterward.
			early = rawBlocks(t, s3)
			s.restartAll()
			s.killIngesters()
		case 6:
			s.bucketCommand("backup", backup, bucketFlag)
			s.addAlert("NearEnd")
		}
		lows.observe(s.cluster, i)
		for time.Since(start) < time.Duration(i+1)*period {
			time.Sleep(2 * time.Second)
			lows.observe(s.cluster, i)
		}
	}
	stop()
	viewer.Wait()
	end := time.Now()
	lows.report(t, long)

	day := block.Ranges(blockDuration.Milliseconds()).Day(midnight.UnixMilli() - 1)
	blocks := rawBlocks(t, s3)
	assert.True(t, slices.ContainsFunc(blocks, func(m *block.Manifest) bool {
		return m.TimeRange() == day && len(m.RemovedReplicaLabels) > 0
	}), "the day before midnight was not compacted and deduplicated")
	assert.True(t, slices.ContainsFunc(blocks, func(m *block.Manifest) bool { return m.From >= day.To }),
		"no block was cut after midnight")
	s.bucketCommand("verify", bucketFlag)
	// Subtests keep one failure from hiding the other results of a long run.
	t.Run("cleanup", func(t *testing.T) { waitDeleted(t, s3, early) })
	t.Run("counts", func(t *testing.T) { s.checkCounts(s.front.in(t), pair, start, end) })
	t.Run("restored counts", func(t *testing.T) {
		// The backup lacks what ingesters had not uploaded, so compare only up to the cluster's midnight, in real time.
		s.checkCounts(s.restore(t, backup, blockDuration), pair, start, midnight.Add(-s.skew-time.Millisecond))
	})
	t.Run("ledger", func(t *testing.T) {
		s.checkLedger(t, end.Add(s.skew), end.Add(s.skew).Sub(modeledFrom).Truncate(step))
	})
	for _, n := range s.nodes {
		checkCounters(t, n)
	}
	assert.Equal(t, []string{"AtStart", "NearEnd"}, notified(), "alerts that Alertmanager delivered")
}

// addAlert adds a rule that fires at once. Its delivery shows that false alerts would have been delivered too.
func (s *soak) addAlert(name string) {
	s.front.requirePost(202, "/config/v1/rules/soak",
		fmt.Sprintf(`{name: %s, rules: [{alert: %[1]s, expr: count(up)}]}`, name))
}

// in returns a client of s that reports failures to t.
func (s *server) in(t *testing.T) *server { return &server{process: &process{t: t}, url: s.url} }

func rawBlocks(t *testing.T, s3 *blocktest.S3) []*block.Manifest {
	blocks, err := catalogtest.Raw(t.Context(), s3.Client, "anonymous")
	require.NoError(t, err)
	return blocks
}

// waitDeleted waits until the objects of blocks that compaction has replaced are gone.
func waitDeleted(t *testing.T, s3 *blocktest.S3, replaced []*block.Manifest) {
	require.NotEmpty(t, replaced)
	for _, m := range replaced {
		for _, name := range m.Objects("anonymous") {
			waitFor(t, name+" is deleted", func() bool {
				exists, err := s3.Exists(t.Context(), name)
				require.NoError(t, err)
				return !exists
			})
		}
	}
}

// restore returns a single process that serves only what a backup has.
func (s *soak) restore(t *testing.T, backup string, blockDuration time.Duration) *server {
	storage, address := "--storage.path="+t.TempDir(), freeAddress(t)
	out, err := exec.Command(s.binary, "bucket", "restore", backup, storage).CombinedOutput()
	require.NoError(t, err, "%s", out)
	restored := &server{url: "http://" + address}
	restored.process = startProcess(t, s.binary, storage, "--web.listen-address="+address, "--no-gpu.model",
		fmt.Sprint("--clock-skew=", s.skew), fmt.Sprint("--ingester.block-duration=", blockDuration))
	restored.waitReady()
	return restored
}

// startSoakAlertmanager returns the URL of an Alertmanager, and a function that lists the alerts it has delivered.
func startSoakAlertmanager(t *testing.T) (string, func() []string) {
	var mu sync.Mutex
	names := map[string]bool{}
	webhook := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var message struct{ GroupLabels map[string]string }
		assert.NoError(t, json.NewDecoder(r.Body).Decode(&message))
		t.Log("notification:", message.GroupLabels)
		mu.Lock()
		defer mu.Unlock()
		names[message.GroupLabels["alertname"]] = true
	}))
	t.Cleanup(webhook.Close)
	alertmanager := startAlertmanagerWith(t, fmt.Sprintf(`
route: {receiver: test, group_wait: 0s, group_by: ['...']}
receivers: [{name: test, webhook_configs: [{url: %q}]}]`, webhook.URL))
	return alertmanager.url, func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Sorted(maps.Keys(names))
	}
}

// startReplica starts one Prometheus of the pair. Its clock cannot be set, so it writes through a proxy that adds the
// skew to all timestamps. Retries are left to Prometheus.
func (s *soak) startReplica(replica, fleet string) *server {
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := shiftTimestamps(r.Body, s.skew)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		if code, text := s.front.post(remotewrite.Protocol1, body); code/100 != 2 {
			s.t.Logf("write of replica %s: %d %s", replica, code, text)
			http.Error(w, text, cmp.Or(code, http.StatusBadGateway))
		}
	}))
	s.t.Cleanup(proxy.Close)
	return startPrometheusWith(s.t, toolPath(s.t, "prometheus-3"), fmt.Sprintf(`
global: {scrape_interval: %s, external_labels: {prometheus_replica: %s}}
scrape_configs: [{job_name: fleet, http_sd_configs: [{url: "http://%s/sd"}]}]
remote_write: [{url: %q, queue_config: {batch_send_deadline: 1s}}]`, s.scrape, replica, fleet, proxy.URL))
}

// shiftTimestamps adds d to the timestamps of the samples in a remote write 1.0 request.
func shiftTimestamps(body io.Reader, d time.Duration) ([]byte, error) {
	data, err := io.ReadAll(body)
	if err != nil {
		return nil, err
	}
	if data, err = snappy.Decode(nil, data); err != nil {
		return nil, err
	}
	var request prompb.WriteRequest
	if err := request.Unmarshal(data); err != nil {
		return nil, err
	}
	for _, ts := range request.Timeseries {
		for i := range ts.Samples {
			ts.Samples[i].Timestamp += d.Milliseconds()
		}
	}
	data, err = request.Marshal()
	return snappy.Encode(nil, data), err
}

// viewDashboards refreshes the dashboards until ctx is canceled. No query may fail or warn, even during restarts.
func (s *soak) viewDashboards(ctx context.Context, t *testing.T) {
	front := s.front.in(t)
	for i := 0; ctx.Err() == nil; i++ {
		time.Sleep(time.Second)
		name := gpuDashboards[i%len(gpuDashboards)]
		v := openDashboard(t, front, name, s.now(), time.Hour)
		if name == "fleet" {
			assert.EqualValues(t, soakGPUs, v.value(t, "GPUs", 0), "at %s", s.now())
		}
	}
}

func (s *soak) restartAll() {
	for _, name := range slices.Sorted(maps.Keys(s.nodes)) {
		n := s.nodes[name]
		checkCounters(s.t, n) // A restart resets them.
		n.signal(syscall.SIGTERM)
		waitFor(s.t, name+" exits", n.exited)
		n.requireSuccess()
		s.start(name, n.role).waitReady()
		s.waitSettled(3)
	}
}

// killIngesters sends SIGKILL to one ingester at a time, and waits until it has replayed its WAL and is active again.
func (s *soak) killIngesters() {
	for _, name := range slices.Sorted(maps.Keys(s.nodes)) {
		n := s.nodes[name]
		if n.role != "ingester" {
			continue
		}
		checkCounters(s.t, n) // A restart resets them.
		n.kill()
		s.start(name, n.role).waitReady()
		s.waitSettled(3)
	}
}

func (s *soak) bucketCommand(args ...string) {
	flags := []string{"bucket", "--storage.path=" + s.t.TempDir()}
	out, err := exec.Command(s.binary, append(flags, args...)...).CombinedOutput()
	assert.NoError(s.t, err)
	s.t.Logf("varve bucket %v:\n%s", args, out)
}

// checkCounters looks for failures that retries would hide, and prints the node's warnings and errors.
func checkCounters(t *testing.T, n *node) {
	for line := range strings.Lines(n.log.String()) {
		if strings.Contains(line, "level=WARN") || strings.Contains(line, "level=ERROR") {
			t.Log(n.name, line)
		}
	}
	reference, err := os.ReadFile("../docs/reference/metrics.md")
	require.NoError(t, err)
	for _, name := range []string{
		"varve_compactor_failures_total", "varve_ingester_shipper_upload_failures_total",
		"varve_ruler_rule_failures_total", "varve_distributor_unaccounted_samples_total",
	} {
		assert.Contains(t, string(reference), name, "a counter that does not exist is always zero")
		assert.Zero(t, metricValue(t, n.server, name), "%s of %s", name, n.name)
	}
}

// checkLedger checks that every second of every GPU is booked once, in a known state.
func (s *soak) checkLedger(t *testing.T, end time.Time, length time.Duration) {
	front := s.front.in(t)
	waitFor(t, "the model passes the end", func() bool {
		return len(front.instant("timestamp(varve:ledger_total_seconds) > "+formatTime(end), s.now())) > 0
	})
	seconds := int(length.Seconds())
	const query = `sum by (uuid) (sum_over_time(varve:ledger_gpu_seconds{state!="unknown"}[%ds]))`
	gpus := map[string]int{}
	for _, gpu := range front.instant(fmt.Sprintf(query, seconds), end) {
		gpus[string(gpu.Value[1])]++
	}
	assert.Equal(t, map[string]int{fmt.Sprintf(`"%d"`, seconds): soakGPUs}, gpus, "GPUs by seconds in the ledger")
	total := fmt.Sprintf("sum_over_time(varve:ledger_total_seconds[%ds])", seconds)
	assert.Equal(t, soakGPUs*seconds, front.sum(total, end, false), "the ledger's total")
	t.Log("GPUs by seconds in the ledger:", gpus)
}

// checkCounts compares the number of samples of each metric in Varve and in each Prometheus. The times are real ones.
func (s *soak) checkCounts(varve *server, pair map[string]*server, start, end time.Time) {
	t, window := varve.t, end.Sub(start).Milliseconds()
	for replica, prometheus := range pair {
		prometheus = prometheus.in(t)
		waitFor(t, "replica "+replica+" has sent all scrapes that began before the end", func() bool {
			sent := metricValue(t, prometheus, "prometheus_remote_storage_queue_highest_sent_timestamp_seconds")
			return int64(sent) > end.Add(2*s.scrape).Unix()
		})
		var names []string
		mustUnmarshal(t, prometheus.get("/api/v1/label/__name__/values", nil).Data, &names)
		total, totalDeduplicated := 0, 0
		for _, name := range names {
			all := fmt.Sprintf("count_over_time(%s[%dms])", name, window)
			ofReplica := fmt.Sprintf("count_over_time(%s{prometheus_replica=%q}[%dms])", name, replica, window)
			want := prometheus.sum(all, end, false)
			assert.Equal(t, want, varve.sum(ofReplica, end.Add(s.skew), false), "samples of %s from %s", name, replica)

			// The replicas scrape at different times, so a series can gain or lose a sample at either end, and in each
			// hour, for which Varve may select another replica.
			slack := (3 + int(end.Sub(start).Hours())) * prometheus.sum("count("+all+")", end, false)
			deduplicated := varve.sum(all, end.Add(s.skew), true)
			assert.InDelta(t, want, deduplicated, float64(slack), "deduplicated samples of %s", name)
			total, totalDeduplicated = total+want, totalDeduplicated+deduplicated
		}
		assert.NotZero(t, total)
		t.Logf("replica %s: %d metrics with %d samples; %d after deduplication",
			replica, len(names), total, totalDeduplicated)
	}
}

// sum returns the sum of a query's results, which must be an integer. Metrics have the names that they were sent with.
func (s *server) sum(query string, at time.Time, dedup bool) (sum int) {
	resp := s.get("/api/v1/query", url.Values{
		"query": {"sum(" + query + ") or vector(0)"}, "time": {formatTime(at)},
		"dedup": {strconv.FormatBool(dedup)}, "aliases": {"false"},
	})
	require.Equal(s.t, "success", resp.Status, "%s: %s", query, resp.Error)
	require.Empty(s.t, resp.Warnings, query)
	_, err := fmt.Sscanf(string(resp.result(s.t)[0].Value[1]), `"%d"`, &sum)
	require.NoError(s.t, err, "%s: %s", query, resp.Data)
	return sum
}

// soakResources may each grow to factor times their usage in the middle of a run, plus slack. Those without a factor
// are only shown.
var soakResources = [...]struct {
	name, metric        string
	unit, factor, slack float64
}{
	{"heap MiB", "go_memstats_heap_alloc_bytes", 1 << 20, 1.2, 8},
	{"caches MiB", "varve_cache_bytes", 1 << 20, 0, 0},
	{"- metadata", `varve_cache_bytes{cache="metadata"}`, 1 << 20, 0, 0},
	{"- pages", `varve_cache_bytes{cache="pages"}`, 1 << 20, 0, 0},
	{"- results", `varve_cache_bytes{cache="results"}`, 1 << 20, 0, 0},
	{"RSS MiB", "process_resident_memory_bytes", 1 << 20, 0, 0},
	// report compares periods that are three apart. In a run of 2h, that is 45 minutes, or nine block cuts, so a leak
	// of one per cut exceeds the slack.
	{"goroutines", "go_goroutines", 1, 1, 6},
	{"open files", "process_open_fds", 1, 1, 6},
}

// resourceLows holds each process's lowest usage by resource and period. A leak raises it, but garbage and work in
// progress do not.
type resourceLows map[string][len(soakResources)][soakPeriods]float64

func (l resourceLows) observe(c *cluster, period int) {
	for name, n := range c.nodes {
		n.requireRunning()
		lows := l[name]
		for i, r := range soakResources {
			v := metricValue(c.t, n.server, r.metric) / r.unit
			require.True(c.t, v > 0 || r.factor == 0, "%s is missing", r.metric)
			lows[i][period] = min(v, cmp.Or(lows[i][period], v)) // 0 means no observation yet.
		}
		l[name] = lows
	}
}

func (l resourceLows) report(t *testing.T, mustLevelOff bool) {
	var table strings.Builder
	for _, name := range slices.Sorted(maps.Keys(l)) {
		for i, r := range soakResources {
			lows := l[name][i]
			fmt.Fprintf(&table, "%-11s %-11s %5.0f\n", name, r.name, lows)
			if mustLevelOff && r.factor > 0 {
				limit := r.factor*lows[soakPeriods/2] + r.slack
				assert.LessOrEqual(t, lows[soakPeriods-1], limit, "%s of %s", r.name, name)
			}
		}
	}
	t.Logf("lowest usage in each period:\n%s", &table)
}
