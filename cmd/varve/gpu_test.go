package main

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// gpuBatch collects samples for one remote write request. It implements fleet.Appender.
type gpuBatch struct{ encoder *remotewrite.Encoder }

func (b gpuBatch) Sample(ls series.LabelBytes, t int64, v float64) {
	b.encoder.Series(ls)
	b.encoder.Sample(0, t, v)
}

func (gpuBatch) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

func (s *server) writeGPUs(t *testing.T, fill func(gpuBatch)) {
	t.Helper()
	b := gpuBatch{remotewrite.NewEncoder(remotewrite.Protocol1)}
	fill(b)
	r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/api/v1/write", bytes.NewReader(b.encoder.Snappy()))
	remotewrite.SetRequestHeaders(r.Header, remotewrite.Protocol1)
	w := httptest.NewRecorder()
	s.http.Handler.ServeHTTP(w, r)
	require.Less(t, w.Code, 300, w.Body)
}

func startGPUServer(t *testing.T, args ...string) *server {
	defaults := []string{
		"--storage.path=" + t.TempDir(), "--gpu.model", "--rules.evaluation-interval=1s", "--rules.query-offset=1s",
		"--rules.poll-interval=100ms",
	}
	s, _ := startServer(t, append(defaults, args...)...)
	s.waitReady(t, 200, "ready")
	return s
}

// waitModel waits until an expression has a result.
func (s *server) waitModel(t *testing.T, expr string, header ...string) {
	t.Helper()
	var body string
	for start := time.Now(); time.Since(start) < 3*time.Minute; time.Sleep(100 * time.Millisecond) {
		_, body = s.send(t, http.MethodGet, "/api/v1/query?query="+url.QueryEscape(expr), header...)
		if strings.Contains(body, `"metric"`) {
			return
		}
	}
	t.Fatalf("%s has no result: %s", expr, body)
}

func TestGPUCommands(t *testing.T) {
	t.Parallel()
	file := fmt.Sprintf("- {name: team, tenants: [default], scopes: [read], matchers: '{namespace=\"own\"}', "+
		"token_sha256: %x}\n", sha256.Sum256([]byte("token")))
	s := startGPUServer(t, "--tenant.default=default", "--auth.credentials-file="+writeConfig(t, file),
		"--auth.anonymous-scopes=read,write,admin")
	write := func(metric, id, namespace string, v float64) {
		ls := labels.FromStrings("__name__", "DCGM_FI_DEV_"+metric, "UUID", "GPU-"+id, "Hostname", "n1", "gpu", id,
			"namespace", namespace, "pod", namespace+"-job")
		s.writeGPUs(t, func(b gpuBatch) { b.Sample(series.AppendLabels(nil, ls), time.Now().UnixMilli(), v) })
	}
	gpu := func(args ...string) (string, error) {
		return execute(t, append(append([]string{"gpu"}, args...), "--url=http://"+s.listener.Addr().String())...)
	}
	write("XID_ERRORS", "0", "own", 119) // XID 119, a GSP timeout, calls for a reset.
	write("GPU_UTIL", "0", "own", 50)
	write("GPU_UTIL", "1", "secret", 100)
	// The GPUs are 50% and 100% busy. The token sees only the first.
	s.waitModel(t, `sum(varve:gpu_workload_busy_ratio) == 1.5`)
	s.waitModel(t, `sum(varve:gpu_workload_busy_ratio) == 0.5`, "Authorization", "Bearer token")
	s.waitModel(t, `ALERTS{alertname="GPUNeedsReset", alertstate="firing", uuid="0"}`)
	_, body := s.send(t, http.MethodGet, "/api/v1/metadata?metric=varve:gpu_energy_joules_total")
	require.JSONEq(t, `{"status": "success", "data": {"varve:gpu_energy_joules_total": [
		{"type": "counter", "unit": "joules", "help": "Energy since the driver was loaded."}]}}`, body)

	_, err := gpu("retire", "--node=n1")
	require.EqualError(t, err, "no selected GPU is missing")
	out, err := gpu("clear", "GPU-0")
	require.NoError(t, err)
	require.Contains(t, out, "clear: node n1, GPU 0, 0\n")
	s.waitModel(t, `sum(varve:gpu_healthy) == 2 unless on () ALERTS`)

	write("GPU_UTIL", "1", "secret", math.Float64frombits(value.StaleNaN))
	s.waitModel(t, `ALERTS{alertname="GPUMissing", uuid="1"}`)
	out, err = gpu("retire", "--node=n1")
	require.NoError(t, err)
	require.Contains(t, out, "retire: node n1, GPU 1, 1\n")
	s.waitModel(t, `count(varve:gpu_info) == 1 unless on () ALERTS{alertname="GPUMissing"}`)

	out, err = execute(t, "gpu", "rules")
	require.NoError(t, err)
	require.Contains(t, out, "alerts.yml\n")
	out, err = execute(t, "gpu", "rules", "rules/alerts.yml")
	require.NoError(t, err)
	require.Contains(t, out, "alert: GPUMissing")
	_, err = execute(t, "gpu", "rules", "nosuch.yml")
	require.ErrorContains(t, err, "dcgm.yml")
}

// Megatron names its job only in resource attributes. For a task of an array, the ID that Slurm's metrics use is in
// slurm.job.id.raw.
func TestStepsOverOTLPOnSharedNode(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t)
	attribute := func(key, value string) string {
		return fmt.Sprintf(`{"key": %q, "value": {"stringValue": %q}}`, key, value)
	}
	now := time.Now()
	for gpu, job := range []struct {
		id, attributes string
		stepMillis     int
	}{
		{"41", attribute("slurm.job.id", "41"), 2000},
		{"42", attribute("slurm.job.id", "40_2") + "," + attribute("slurm.job.id.raw", "42"), 5000},
	} {
		ls := labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL", "UUID", "GPU-"+job.id, "Hostname", "n1",
			"gpu", fmt.Sprint(gpu), "hpc_job", job.id)
		s.writeGPUs(t, func(b gpuBatch) { b.Sample(series.AppendLabels(nil, ls), now.UnixMilli(), 100) })
		for i, at := range []time.Time{now.Add(-20 * time.Second), now} {
			steps := 1 + 4*i
			body := fmt.Sprintf(`{"resourceMetrics": [{"resource": {"attributes": [%s, %s]}, "scopeMetrics": [{"metrics": [
				{"name": "megatron.training.step_duration_ms", "unit": "ms", "histogram": {"aggregationTemporality": 2,
				"dataPoints": [{"timeUnixNano": "%d", "count": %d, "bucketCounts": [%[4]d], "sum": %d}]}}]}]}]}`,
				attribute("host.name", "n1"), job.attributes, at.UnixNano(), steps, steps*job.stepMillis)
			status, text := s.requestWith(t, http.MethodPost, "/otlp/v1/metrics", body, "Content-Type", "application/json")
			require.Equal(t, http.StatusOK, status, text)
			require.NotContains(t, text, "rejected")
		}
	}
	s.waitModel(t, `round(varve:workload_step_seconds{workload="41"}, 0.1) == 2 and on () `+
		`round(varve:workload_step_seconds{workload="42"}, 0.1) == 5`)
}

// A faulty GPU goes from one team to the token's team, and on to a third.
func TestTeamSeesGPUWhileItHoldsIt(t *testing.T) {
	t.Parallel()
	file := fmt.Sprintf("- {name: team, tenants: [default], scopes: [read], matchers: '{namespace=\"own\"}', "+
		"token_sha256: %x}\n", sha256.Sum256([]byte("token")))
	s := startGPUServer(t, "--tenant.default=default", "--auth.credentials-file="+writeConfig(t, file),
		"--auth.anonymous-scopes=read,write")
	scrape := func(b gpuBatch, at int64, id, namespace string, v float64) {
		readings := map[string]float64{"GPU_UTIL": v, "FB_USED": v, "SM_CLOCK": v}
		if id != "healthy" {
			readings["ROW_REMAP_FAILURE"] = 1
		}
		for metric, reading := range readings {
			if value.IsStaleNaN(v) {
				reading = v
			}
			ls := labels.FromStrings("__name__", "DCGM_FI_DEV_"+metric, "UUID", "GPU-"+id, "Hostname", "n1", "gpu", id,
				"namespace", namespace, "pod", namespace+"-job")
			b.Sample(series.AppendLabels(nil, ls), at, reading)
		}
	}
	teams := []string{"secret-before", "own", "secret-after"}
	for i, team := range teams {
		s.writeGPUs(t, func(b gpuBatch) {
			now := time.Now().UnixMilli()
			scrape(b, now, "secret-broken", "secret-neighbor", 90)
			for _, id := range []string{"healthy", "broken"} {
				scrape(b, now, id, team, float64(60-10*i))
				if i > 0 {
					scrape(b, now, id, teams[i-1], math.Float64frombits(value.StaleNaN))
				}
			}
		})
		s.waitModel(t, fmt.Sprintf(`ALERTS_FOR_WORKLOAD{uuid="broken", namespace=%q}`, team))
	}

	query := func(expr string, header ...string) string {
		status, body := s.send(t, http.MethodGet, "/api/v1/query?query="+url.QueryEscape(expr), header...)
		require.Equal(t, http.StatusOK, status, body)
		return body
	}
	asTeam := func(expr string) string { return query(expr, "Authorization", "Bearer token") }
	// The teams' readings were 60, 50 and 40. The token must see only its own 50, in MiB and MHz.
	for metric, want := range map[string]int{
		`varve:gpu_workload_memory_used_bytes{uuid="healthy"}`: 50 << 20,
		`varve:gpu_busy_clock_hertz{uuid="healthy"}`:           50e6,
		`ALERTS_FOR_WORKLOAD{alertname="GPURowRemapFailed"}`:   1,
	} {
		constant := fmt.Sprintf("min(min_over_time(%s[1h])) == max(max_over_time(%[1]s[1h])) == %d", metric, want)
		require.Contains(t, asTeam(constant), `"metric"`, asTeam(metric+"[1h]"))
		require.NotContains(t, asTeam(metric), `"metric"`, "the team has released the GPU")
	}
	status, body := s.send(t, http.MethodGet, "/api/v1/alerts", "Authorization", "Bearer token")
	require.Equal(t, http.StatusForbidden, status)
	require.Contains(t, body, "ALERTS_FOR_WORKLOAD instead")
	require.NotContains(t, asTeam(`{uuid!=""}[1h]`), "secret")
	require.NotContains(t, asTeam(`{uuid!="", namespace!="own"}[1h]`), `"metric"`)
	// An alert must not belong to two teams at any step, even as the GPU changes hands.
	require.NotContains(t, query(`(count by (uuid, alertname) (ALERTS_FOR_WORKLOAD) > 1)[5m:1s]`), `"metric"`)

	// The value of ALERTS_FOR_STATE is the alert's start, so one constant series means that no new team restarted it.
	const changes = `changes(ALERTS_FOR_STATE{alertname="GPURowRemapFailed", uuid="broken"}[1h])`
	require.Contains(t, query("count("+changes+") == 1 and sum("+changes+") == 0"), `"metric"`, "it must fire only once")
}

// The model relies on the querier for the names of other dcgm-exporter releases, and for deduplicating HA pairs.
func TestGPUModelOfHAPairs(t *testing.T) {
	t.Parallel()
	for _, version := range []fleet.Version{"1.7", "4.9.0"} {
		t.Run(string(version), func(t *testing.T) {
			t.Parallel()
			c := fleet.DefaultConfig()
			now := time.Now()
			c.Nodes = 2
			c.GPUsPerNode = 4
			c.Exporter = version
			c.MIG = 0
			c.Failures = 0
			c.Rollouts = 0
			c.Garbage = 0
			c.Inject = []fleet.Injection{
				{Kind: "off_the_bus", Target: "node-00001/1", Start: now.Add(-3 * time.Minute)},
				{Kind: "straggler", Target: "node-00002/0", Start: now.Add(-time.Hour)}, // It brings a job that is busy.
			}
			f, err := fleet.New(c)
			require.NoError(t, err)
			// The fault lies in the past, so the model finds it only by recomputing steps for the late samples. That
			// work runs between live steps, and on a slow machine an interval of 1s leaves no time for it.
			s := startGPUServer(t, "--rules.evaluation-interval=5s")
			s.writeGPUs(t, func(b gpuBatch) {
				for i := range f.Targets() {
					if f.Targets()[i].Kind != fleet.NodeTarget {
						continue
					}
					for replica := range 2 {
						scraper := f.NewScraper(&f.Targets()[i], replica, now.Add(-5*time.Minute).UnixMilli())
						for scraper.At() <= now.UnixMilli() {
							scraper.Scrape(b)
						}
					}
				}
			})
			// Of the 8 GPUs, the one that fell off the bus has no readings, which leaves 7. busy shares the straggler's
			// job.
			const busy = `{node=~".*node-00002", gpu="1"}`
			for _, expr := range []string{
				"count(varve:gpu_info) == 8", "sum(varve:gpu_healthy) == 7", `count(ALERTS{alertname="GPULost"}) == 1`,
				"count(varve:gpu_power_watts > 50 < 750) == 7", "count(varve:gpu_temperature_celsius > 20 < 80) == 7",
				"count(varve:gpu_memory_total_bytes > 80e9 < 90e9) == 7", "varve:gpu_utilization_ratio" + busy + " > 0.9 <= 1",
				"varve:gpu_clock_hertz" + busy + " > 1e9 < 2e9",
			} {
				s.waitModel(t, expr)
			}
			if version != "1.7" { // It does not name Slurm jobs.
				s.waitModel(t, "sum(varve:gpu_workload_share_ratio"+busy+") == 1")
			}
		})
	}
}
