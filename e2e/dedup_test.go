package e2e

import (
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// twin is a Prometheus that may be killed and started again with what it has on its disk.
type twin struct {
	*server
	name, dir, address string
}

// startTwin starts a Prometheus that scrapes the fleet and writes to Varve as a tenant, with a replica
// label if it has a name.
func startTwin(t *testing.T, name, fleetAddr, varveAddr, tenant string) *twin {
	t.Helper()
	w := &twin{name: name, dir: t.TempDir(), address: freeAddress(t)}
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
	require.NoError(t, os.WriteFile(filepath.Join(w.dir, "prometheus.yml"), []byte(config), 0o666))
	w.start(t)
	return w
}

// matcher picks what it writes.
func (w *twin) matcher() string { return fmt.Sprintf("{prometheus_replica=%q}", w.name) }

func (w *twin) start(t *testing.T) {
	w.server = &server{url: "http://" + w.address}
	w.process = start(t, tool(t, "prometheus-3"), "--config.file="+filepath.Join(w.dir, "prometheus.yml"), "--storage.tsdb.path="+filepath.Join(w.dir, "data"), "--web.listen-address="+w.address,
		"--scrape.discovery-reload-interval=100ms") // it scrapes a second after its start, not five
	w.waitReady()
}

// TestTwins: two real Prometheus scrape a fleet, one or the other is killed and started again at random,
// and Varve shows one series as a third Prometheus has it that nothing happened to, within what
// docs/dedup.md promises. Ten minutes with VARVE_SOAK.
func TestTwins(t *testing.T) {
	t.Parallel()
	howLong := 15 * time.Second
	if soak() {
		howLong = 10 * time.Minute
	}
	varveAddr := freeAddress(t)
	varve := startVarveAt(t, varveAddr, t.TempDir())
	killTwins(t, howLong, varveAddr, varve, func(int) {})
	varve.interrupt()
}

// TestTwinsInACluster: the same with three ingesters, one of which is killed, too, and comes back.
func TestTwinsInACluster(t *testing.T) {
	t.Parallel()
	tool(t, "prometheus-3")
	c := newCluster(t)
	distributor, querier := c.usual()
	killTwins(t, 8*time.Second, distributor.http, querier.server, func(outage int) {
		if outage == 1 {
			c.nodes["ingester-1"].kill()
			c.start("ingester-1", "ingester")
		}
	})
}

// twinMetrics are looked at, each with how many samples a change of twins may make a series wait (docs/dedup.md): a counter for one that is not below
// the last one shown, where scrapes are slow; a gauge that hardly moves may be taken for a counter at rest, and waits for its last value.
var twinMetrics = map[string]int{
	"up":                                   0,
	"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION": 1,
	"DCGM_FI_DEV_GPU_TEMP":                 3,
	"DCGM_FI_DEV_POWER_USAGE":              3,
}

// written waits until Varve has a sample of later than at of each series that a Prometheus writes, and so all up to then. matcher picks it where there are two.
func written(t *testing.T, varve *server, matcher string, at time.Time) {
	t.Helper()
	for name := range twinMetrics {
		waitFor(t, fmt.Sprintf("%s%s of later than %s is written", name, matcher, at), func() bool {
			now := time.Now()
			return len(varve.instant(name+matcher, now)) > 0 && len(varve.instant(fmt.Sprintf("timestamp(%s%s) <= %s", name, matcher, unix(at)), now)) == 0
		})
	}
}

// killTwins kills twins for so long, and calls also at each outage, from 1 on. They write to varveAddr, and varve answers.
func killTwins(t *testing.T, howLong time.Duration, varveAddr string, varve *server, also func(outage int)) {
	seed := faultSeed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	t.Cleanup(func() { t.Logf("VARVE_SEED=%d", seed) })
	fleetAddr := freeAddress(t)
	start(t, filepath.Join(bin, "fleetgen"), "serve", "--listen="+fleetAddr, "--nodes=2", "--gpus-per-node=4", "--collect=1s", "--interval=1s", "--mig=0", "--churn=0")
	twins := []*twin{startTwin(t, "a", fleetAddr, varveAddr, "pair"), startTwin(t, "b", fleetAddr, varveAddr, "pair")}
	startTwin(t, "", fleetAddr, varveAddr, "truth")
	pair, truth := varve.as("pair"), varve.as("truth")
	allWritten := func(at time.Time) {
		t.Helper()
		written(t, truth, "", at)
		for _, w := range twins {
			written(t, pair, w.matcher(), at)
		}
	}

	begin := time.Now()
	allWritten(begin)
	outages := 0
	for time.Since(begin) < howLong {
		w := twins[rng.IntN(2)]
		w.kill()
		outages++
		also(outages)
		time.Sleep(time.Duration(rng.IntN(6000)) * time.Millisecond)
		w.start(t)
		written(t, pair, w.matcher(), time.Now()) // before the other one goes
		time.Sleep(time.Duration(rng.IntN(2000)) * time.Millisecond)
	}
	end := time.Now().Truncate(time.Second)
	allWritten(end)
	window := int(end.Sub(begin).Seconds())

	irregular := 0 // steps of a twin, at most: an outage is one, and where the machine is slow scrapes are late or missing
	for name, wait := range twinMetrics {
		raw := fmt.Sprintf("%s[%ds]", name, window)
		want, got := timesOf(t, truth, raw, end), timesOf(t, pair, raw, end)
		require.Equal(t, len(want), len(got), "%s: as many series, without the replica label", name)
		had := map[string]map[string][]float64{} // by twin
		for _, w := range twins {
			had[w.name] = timesOf(t, pair, fmt.Sprintf("%s%s[%ds]", name, w.matcher(), window), end)
		}
		for ls, times := range got {
			require.Contains(t, want, ls)
			a, b := had["a"][ls], had["b"][ls]
			steps := unevenSteps(a) + unevenSteps(b)
			irregular = max(irregular, steps+unevenSteps(want[ls]))
			switches, left := followed(t, times, a, b)
			require.LessOrEqual(t, switches, steps+1, "%s: the other twin is shown only where one leaves a gap, and where an hour begins: %v of %v and %v", ls, times, a, b)
			require.LessOrEqual(t, left, 2+wait, "%s: samples of one twin in a row that are not shown, nor any of the other one: %v of %v and %v", ls, times, a, b)
		}
	}
	for query, tolerance := range map[string]float64{
		"resets(%s[%ds])":   0,
		"increase(%s[%ds])": .02 + float64(outages+irregular)/float64(window),
	} {
		query = fmt.Sprintf(query, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", window)
		want, got := valuesOf(t, truth, query, end), valuesOf(t, pair, query, end)
		require.Equal(t, len(want), len(got))
		for ls, v := range got {
			require.LessOrEqual(t, math.Abs(v-want[ls]), tolerance*math.Abs(want[ls]), "%s of %s: %v, not %v", query, ls, v, want[ls])
		}
	}
	require.Equal(t, pair.instant("count(up)", end)[0].Value, truth.instant("count(up)", end)[0].Value)
	t.Logf("%d outages in %d s, %d steps between samples of a series were not of a second", outages, window, irregular)
}

// unevenSteps counts the steps between times that are not of a second.
func unevenSteps(times []float64) (n int) {
	for i := 1; i < len(times); i++ {
		if step := times[i] - times[i-1]; step < 0.8 || step > 1.2 {
			n++
		}
	}
	return n
}

// followed tells of the times shown, which are those of samples of a and b, how often they go from one to the other, and how many samples in a row at most one of
// them has between two that are shown.
func followed(t *testing.T, times, a, b []float64) (switches, left int) {
	t.Helper()
	last := byte(0)
	for i, at := range times {
		inA, inB := slices.Contains(a, at), slices.Contains(b, at)
		require.True(t, inA || inB, "%f is shown, and no twin has it", at)
		if i > 0 {
			require.Less(t, times[i-1], at)
			for _, twin := range [][]float64{a, b} {
				left = max(left, between(twin, times[i-1], at))
			}
		}
		if inA && inB {
			continue
		}
		of := byte('a')
		if inB {
			of = 'b'
		}
		if last != 0 && of != last {
			switches++
		}
		last = of
	}
	return switches, left
}

// between counts the times after from and before to.
func between(times []float64, from, to float64) (n int) {
	for _, at := range times {
		if at > from && at < to {
			n++
		}
	}
	return n
}

// timesOf returns the times of the samples of each series, in seconds, by its labels without the one that tells twins apart. A target that could not be
// scraped counts as not there.
func timesOf(t *testing.T, s *server, query string, at time.Time) map[string][]float64 {
	t.Helper()
	all := map[string][]float64{}
	for _, p := range s.instant(query, at) {
		delete(p.Metric, "prometheus_replica")
		ls := fmt.Sprint(p.Metric)
		all[ls] = []float64{}
		for _, v := range p.Values {
			if p.Metric["__name__"] == "up" && string(v[1]) != `"1"` {
				continue
			}
			var at float64
			mustUnmarshal(t, v[0], &at)
			all[ls] = append(all[ls], at)
		}
	}
	return all
}

// valuesOf returns the value of each series.
func valuesOf(t *testing.T, s *server, query string, at time.Time) map[string]float64 {
	t.Helper()
	all := map[string]float64{}
	a := s.get("/api/v1/query", url.Values{"query": {query}, "time": {unix(at)}})
	var data struct {
		Result []struct {
			Metric map[string]string
			Value  [2]json.RawMessage
		}
	}
	mustUnmarshal(t, a.Data, &data)
	for _, r := range data.Result {
		var text string
		mustUnmarshal(t, r.Value[1], &text)
		v, err := strconv.ParseFloat(text, 64)
		require.NoError(t, err)
		all[fmt.Sprint(r.Metric)] = v
	}
	return all
}
