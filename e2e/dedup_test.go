package e2e

import (
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// haReplica is a Prometheus that can be killed and restarted with the same data directory.
type haReplica struct {
	*server
	name, dir, address string
}

// startHAReplica starts a Prometheus that scrapes the fleet and writes to a Varve tenant. If name is not empty, it is
// used as the replica label.
func startHAReplica(t *testing.T, name, fleetAddr, varveAddr, tenant string) *haReplica {
	t.Helper()
	r := &haReplica{name: name, dir: t.TempDir(), address: freeAddress(t)}
	replica := ""
	if name != "" {
		replica = ", prometheus_replica: " + name
	}
	config := fmt.Sprintf(`
global: {scrape_interval: 1s, scrape_timeout: 900ms, external_labels: {cluster: eu%s}}
scrape_configs:
  - job_name: dcgm-exporter
    http_sd_configs: [{url: "http://%s/sd", refresh_interval: 1s}]
remote_write:
  - url: http://%s/api/v1/write
    headers: {X-Scope-OrgID: %s}
    queue_config: {batch_send_deadline: 200ms, max_backoff: 500ms}
    protobuf_message: io.prometheus.write.v2.Request
`, replica, fleetAddr, varveAddr, tenant)
	require.NoError(t, os.WriteFile(filepath.Join(r.dir, "prometheus.yml"), []byte(config), 0o666))
	r.start(t)
	return r
}

// matcher returns a selector for the series that this replica writes.
func (r *haReplica) matcher() string { return fmt.Sprintf("{prometheus_replica=%q}", r.name) }

func (r *haReplica) start(t *testing.T) {
	r.server = &server{url: "http://" + r.address}
	r.process = startProcess(t, toolPath(t, "prometheus-3"),
		"--config.file="+filepath.Join(r.dir, "prometheus.yml"),
		"--storage.tsdb.path="+filepath.Join(r.dir, "data"),
		"--web.listen-address="+r.address,
		"--scrape.discovery-reload-interval=100ms") // Starts scraping after 1s instead of 5s.
	r.waitReady()
}

// TestHADeduplication randomly kills and restarts the replicas of a Prometheus HA pair. The deduplicated series must
// match those of a third, undisturbed Prometheus within the bounds given in docs/design/deduplication.md.
func TestHADeduplication(t *testing.T) {
	t.Parallel()
	duration := 5 * time.Minute
	if testing.Short() {
		duration = 0 // One outage.
	}
	varveAddr := freeAddress(t)
	varve := startVarveAt(t, varveAddr, t.TempDir())
	testHAFailover(t, duration, varveAddr, varve, func(int) {})
	varve.interrupt()
}

// TestHADeduplicationInCluster repeats TestHADeduplication with three ingesters, one of which is also restarted.
func TestHADeduplicationInCluster(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	toolPath(t, "prometheus-3")
	c := newCluster(t)
	distributor, querier := c.startDefault()
	testHAFailover(t, 8*time.Second, distributor.http, querier.server, func(outage int) {
		if outage == 1 {
			c.nodes["ingester-1"].kill()
			c.start("ingester-1", "ingester")
		}
	})
}

// failoverDelays lists the metrics that the test compares. Each value is the number of extra samples that deduplication
// may skip when it switches HA replicas. To avoid a false counter reset, dedup's switchPoint drops the old replica's
// last samples if they exceed the new one's first. A gauge that rarely decreases is treated alike, whereas up is
// constant. The numbers are allowances for this fleet, not limits that switchPoint guarantees.
var failoverDelays = map[string]int{
	"up":                                   0,
	"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION": 1,
	"DCGM_FI_DEV_GPU_TEMP":                 3,
	"DCGM_FI_DEV_POWER_USAGE":              3,
}

// waitWritten waits until every series selected by matcher has a sample later than at. Remote write sends a series'
// samples in order, so all earlier ones have then arrived too.
func waitWritten(t *testing.T, varve *server, matcher string, at time.Time) {
	t.Helper()
	for name := range failoverDelays {
		waitFor(t, fmt.Sprintf("%s%s has samples after %s", name, matcher, at), func() bool {
			now := time.Now()
			lagging := fmt.Sprintf("timestamp(%s%s) <= %s", name, matcher, formatTime(at))
			return len(varve.instant(name+matcher, now)) > 0 && len(varve.instant(lagging, now)) == 0
		})
	}
}

// testHAFailover restarts HA replicas for the given duration and verifies the deduplicated data. The replicas write to
// varveAddr, and queries go to varve. onOutage is called during each outage with its number, starting at 1.
func testHAFailover(t *testing.T, duration time.Duration, varveAddr string, varve *server, onOutage func(n int)) {
	seed := testSeed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	t.Cleanup(func() { t.Logf("VARVE_SEED=%d", seed) })
	fleetAddr := freeAddress(t)
	startProcess(t, filepath.Join(binDir, "fleetgen"), "serve", "--listen="+fleetAddr, "--nodes=2", "--gpus-per-node=4",
		"--garbage=0",
		"--collect=1s", "--interval=1s", "--mig=0", "--churn=0")
	replicas := []*haReplica{
		startHAReplica(t, "a", fleetAddr, varveAddr, "pair"),
		startHAReplica(t, "b", fleetAddr, varveAddr, "pair"),
	}
	startHAReplica(t, "", fleetAddr, varveAddr, "truth")
	pair := varve.withTenant("pair")
	reference := varve.withTenant("truth")
	allWritten := func(at time.Time) {
		t.Helper()
		waitWritten(t, reference, "", at)
		for _, replica := range replicas {
			waitWritten(t, pair, replica.matcher(), at)
		}
	}

	start := time.Now()
	allWritten(start)
	outages := 0
	for outages == 0 || time.Since(start) < duration {
		replica := replicas[rng.IntN(2)]
		replica.kill()
		outages++
		onOutage(outages)
		time.Sleep(time.Duration(rng.IntN(6000)) * time.Millisecond)
		replica.start(t)
		waitWritten(t, pair, replica.matcher(), time.Now()) // One replica must be up at all times.
		time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
	}
	end := time.Now().Truncate(time.Second)
	allWritten(end)
	window := int(end.Sub(start).Seconds())

	// The highest number of irregular intervals in any series. Outages cause them, as do delayed or failed scrapes on a
	// slow machine.
	irregular := 0
	for name, delay := range failoverDelays {
		raw := fmt.Sprintf("%s[%ds]", name, window)
		want, got := sampleTimes(t, reference, raw, end), sampleTimes(t, pair, raw, end)
		require.Equal(t, len(want), len(got), "%s: number of deduplicated series", name)
		byReplica := map[string]map[string][]float64{}
		for _, replica := range replicas {
			byReplica[replica.name] = sampleTimes(t, pair, fmt.Sprintf("%s%s[%ds]", name, replica.matcher(), window), end)
		}
		for ls, times := range got {
			require.Contains(t, want, ls)
			a, b := byReplica["a"][ls], byReplica["b"][ls]
			gaps := unevenSteps(a) + unevenSteps(b)
			irregular = max(irregular, gaps+unevenSteps(want[ls]))
			switches, skipped := analyzeFailovers(t, times, a, b)
			// Deduplication may switch replicas only at a gap or at an hour boundary, which accounts for the +1.
			require.LessOrEqual(t, switches, gaps+1, "%s: too many failovers: got %v from %v and %v", ls, times, a, b)
			// A switch aims for a step of up to 4/3 intervals, which can enclose two samples of one replica.
			require.LessOrEqual(t, skipped, 2+delay, "%s: gap too long: got %v from %v and %v", ls, times, a, b)
		}
	}
	for _, tc := range []struct {
		function  string
		tolerance float64 // Relative.
	}{
		{function: "resets", tolerance: 0},
		// Allow 2%, plus one second's worth of the increase for each outage or irregular interval.
		{function: "increase", tolerance: .02 + float64(outages+irregular)/float64(window)},
	} {
		query := fmt.Sprintf("%s(%s[%ds])", tc.function, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", window)
		want, got := instantValues(t, reference, query, end), instantValues(t, pair, query, end)
		require.Equal(t, len(want), len(got))
		for ls, v := range got {
			require.InDelta(t, want[ls], v, tc.tolerance*math.Abs(want[ls]), "%s for %s", query, ls)
		}
	}
	require.Equal(t, pair.instant("count(up)", end)[0].Value, reference.instant("count(up)", end)[0].Value)
	t.Logf("%d outages in %ds, up to %d irregular intervals per series", outages, window, irregular)
}

// unevenSteps counts the intervals between consecutive times that are not close to 1s.
func unevenSteps(times []float64) (n int) {
	for i := 1; i < len(times); i++ {
		if step := times[i] - times[i-1]; step < 0.8 || step > 1.2 {
			n++
		}
	}
	return n
}

// analyzeFailovers compares the timestamps of a deduplicated series with those of replicas a and b. It returns the
// number of switches between replicas, and the most samples of one replica that fall between two consecutive times.
func analyzeFailovers(t *testing.T, times, a, b []float64) (switches, skipped int) {
	t.Helper()
	last := byte(0)
	for i, at := range times {
		inA, inB := slices.Contains(a, at), slices.Contains(b, at)
		require.True(t, inA || inB, "timestamp %f is in neither replica", at)
		if i > 0 {
			require.Less(t, times[i-1], at)
			skipped = max(skipped, countBetween(a, times[i-1], at), countBetween(b, times[i-1], at))
		}
		// A timestamp that both replicas have does not tell which one was used.
		if inA && inB {
			continue
		}
		source := byte('a')
		if inB {
			source = 'b'
		}
		if last != 0 && source != last {
			switches++
		}
		last = source
	}
	return switches, skipped
}

// countBetween counts the times in the open interval (from, to).
func countBetween(times []float64, from, to float64) (n int) {
	for _, at := range times {
		if at > from && at < to {
			n++
		}
	}
	return n
}

// sampleTimes returns each series' timestamps in seconds, keyed by label set without the replica label. It omits the
// "up" samples of failed scrapes.
func sampleTimes(t *testing.T, s *server, query string, at time.Time) map[string][]float64 {
	t.Helper()
	times := map[string][]float64{}
	for _, p := range s.instant(query, at) {
		delete(p.Metric, "prometheus_replica")
		ls := fmt.Sprint(p.Metric)
		times[ls] = []float64{}
		for _, v := range p.Values {
			if p.Metric["__name__"] == "up" && string(v[1]) != `"1"` {
				continue
			}
			var at float64
			mustUnmarshal(t, v[0], &at)
			times[ls] = append(times[ls], at)
		}
	}
	return times
}

// instantValues returns the result of an instant query, keyed by label set.
func instantValues(t *testing.T, s *server, query string, at time.Time) map[string]float64 {
	t.Helper()
	values := map[string]float64{}
	for _, r := range s.instant(query, at) {
		var text string
		mustUnmarshal(t, r.Value[1], &text)
		v, err := strconv.ParseFloat(text, 64)
		require.NoError(t, err)
		values[fmt.Sprint(r.Metric)] = v
	}
	return values
}
