package main

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// writeSeries writes a sample to each of n series of a tenant's metric, which look like GPUs, and returns the status.
func (s *server) writeSeries(t *testing.T, tenant, metric string, n int, more ...string) int {
	t.Helper()
	e := remotewrite.NewEncoder(remotewrite.Protocol1)
	for i := range n {
		pairs := append([]string{"__name__", metric, "UUID", fmt.Sprint("GPU-", i), "Hostname", "n1"}, more...)
		e.Series(series.FromStrings(pairs...))
		e.Sample(0, time.Now().UnixMilli(), 1)
	}
	status, _ := s.requestWith(t, http.MethodPost, "/api/v1/write", string(e.Snappy()),
		"Content-Type", "application/x-protobuf", "X-Scope-OrgID", tenant)
	return status
}

// rulesDirWithSource returns a rules directory in which a tenant reads temperatures from acme_temp.
func rulesDirWithSource(t *testing.T, tenant string) string {
	dir := t.TempDir()
	const source = "source: acme\npresence: [acme_up]\nlabels: {id: [UUID]}\n" +
		"fields: {temperature_celsius: [{metric: acme_temp}]}\n"
	require.NoError(t, os.Mkdir(filepath.Join(dir, tenant), 0o777))
	require.NoError(t, os.WriteFile(filepath.Join(dir, tenant, "acme.yml"), []byte(source), 0o666))
	return dir
}

func TestWhichMetricsHavePriority(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t, "--limits.max-global-series-per-tenant=500", "--rules.dir="+rulesDirWithSource(t, "a"),
		"--query.metric-aliases=dcgm,my_xid=DCGM_FI_DEV_XID_ERRORS*1")
	for _, tenant := range []string{"a", "b"} {
		require.Equal(t, http.StatusBadRequest, s.writeSeries(t, tenant, "app", 600))
	}
	for name, c := range map[string]struct {
		tenant, metric string
		want           int
	}{
		"an exporter's input":     {"b", "DCGM_FI_DEV_XID_ERRORS", http.StatusNoContent},
		"a scheduler's input":     {"b", "kube_pod_owner", http.StatusNoContent},
		"a built-in alias":        {"b", "DCGM_FI_DEV_SM_CLOCK_HERTZ", http.StatusNoContent},
		"the site's alias":        {"b", "my_xid", http.StatusNoContent},
		"the tenant's source":     {"a", "acme_temp", http.StatusNoContent},
		"another tenant's source": {"b", "acme_temp", http.StatusBadRequest},
		"not an input":            {"b", "DCGM_FI_DEV_VGPU_LICENSE_STATUS", http.StatusBadRequest},
	} {
		assert.Equal(t, c.want, s.writeSeries(t, c.tenant, c.metric, 1), name)
	}

	// A sentinel becomes a series of varve_out_of_range.
	require.Equal(t, http.StatusBadRequest, s.writeSeries(t, "anonymous", "app", 600))
	s.writeGPUs(t, func(b gpuBatch) {
		b.Sample(series.FromStrings("__name__", "DCGM_FI_DEV_GPU_TEMP"), time.Now().UnixMilli(), 0x7ffffff0)
	})
}

// A runaway label on an exporter floods all of its metrics together.
func TestFloodsOfOtherInputsSpareGPUAlerts(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t, "--limits.max-global-series-per-tenant=2000")
	inputs, err := execute(t, "gpu", "metrics", "--inputs")
	require.NoError(t, err)
	for _, n := range []int{40, 80, 120, 160, 200} {
		for _, metric := range strings.Fields(inputs) {
			if strings.HasPrefix(metric, "vllm:") || strings.HasPrefix(metric, "kube_") {
				s.writeSeries(t, "anonymous", metric, n)
			}
		}
	}
	require.Equal(t, http.StatusBadRequest, s.writeSeries(t, "anonymous", "kube_pod_info", 200))
	for _, metric := range []string{"DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_ROW_REMAP_FAILURE"} {
		require.Equal(t, http.StatusNoContent, s.writeSeries(t, "anonymous", metric, 1))
	}
	s.waitModel(t, `ALERTS{alertname="GPURowRemapFailed"}`)
}

func TestLostInputsAreReported(t *testing.T) {
	t.Parallel()
	limits := writeConfig(t, `tenants:
  dropped: {metric_relabel_configs: [{action: drop, source_labels: [job], regex: debug}]}
  renamed: {metric_relabel_configs: [{source_labels: [__name__], regex: .*(XID).*, target_label: __name__}]}
  hidden: {metric_relabel_configs: [{action: drop, source_labels: [__name__], regex: DCGM.*}]}
  flooded: {max_series: 500}
`)
	s := startGPUServer(t, "--limits.file="+limits)
	const xid = "DCGM_FI_DEV_XID_ERRORS"
	for _, c := range []struct {
		tenant, metric string
		series         int
		job            string
		reason, want   string
	}{
		{"dropped", xid, 1, "debug", "dropped_by_relabeling", "GPULost"},
		{"renamed", xid, 1, "gpu", "dropped_by_relabeling", "GPULost"},
		{"hidden", xid, 1, "gpu", "dropped_by_relabeling", "none of their hardware alerts can fire"},
		{"flooded", "DCGM_FI_DEV_SM_CLOCK_HERTZ", 2000, "gpu", "series_limit", "GPUNodeSlow"},
		{"invalid", "kube_node_status_condition", 1, strings.Repeat("x", 20_000), "label_too_long", "GPUExporterDown"},
	} {
		t.Run(c.tenant, func(t *testing.T) {
			s.writeSeries(t, c.tenant, "up", 1, "job", "debug") // Dropping it is harmless.
			for _, metric := range []string{"GPU_TEMP", "GPU_UTIL", "POWER_USAGE"} {
				s.writeSeries(t, c.tenant, "DCGM_FI_DEV_"+metric, 1)
			}
			s.writeSeries(t, c.tenant, c.metric, c.series, "job", c.job)

			require.EventuallyWithT(t, func(collect *assert.CollectT) {
				_, body := s.send(t, http.MethodGet, "/api/v1/alerts", "X-Scope-OrgID", c.tenant)
				assert.Regexp(collect, `\(`+c.reason+`\)\. They belong to [^"]*`+c.want, body)
				assert.Equal(collect, 1, strings.Count(body, `"GPUInputsLost"`))
			}, time.Minute, 100*time.Millisecond)

			// The command fails if no GPU is reporting.
			out, _ := execute(t, "gpu", "doctor", "--url=http://"+s.listener.Addr().String(), "--tenant="+c.tenant)
			require.Regexp(t, `not stored \(`+c.reason+`\)\. [^.]*`+c.want, strings.Join(strings.Fields(out), " "))
			require.NotContains(t, out, "have what they need")
		})
	}

	require.NoError(t, os.WriteFile(limits, []byte("tenants: {flooded: {max_series: 500}}"), 0o666))
	require.NoError(t, s.reloader.Reload(true))
	s.writeSeries(t, "dropped", xid, 1, "job", "debug")
	s.waitModel(t, `absent(ALERTS{alertname="GPUInputsLost"})`, "X-Scope-OrgID", "dropped")
}

// The GPUs exceed the limit a thousandfold, which leaves room neither for all of them nor for the model's results.
func TestFullStoreIsReported(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t, "--limits.max-global-series-per-tenant=2")
	require.Equal(t, http.StatusBadRequest, s.writeSeries(t, "a", "DCGM_FI_DEV_GPU_TEMP", 2000))
	for name, want := range map[string]string{
		"lost inputs":     `"GPUInputsLost"[^}]*"series_limit"[^}]*}[^}]*They belong to DCGM_FI_DEV_GPU_TEMP`,
		"refused results": `"GPUResultsRefused"[^}]*"series_limit"`, // It is pending.
	} {
		t.Run(name, func(t *testing.T) {
			require.EventuallyWithT(t, func(collect *assert.CollectT) {
				_, body := s.send(t, http.MethodGet, "/api/v1/alerts", "X-Scope-OrgID", "a")
				assert.Regexp(collect, want, body)
			}, time.Minute, 100*time.Millisecond)
		})
	}

	out, _ := execute(t, "gpu", "doctor", "--url=http://"+s.listener.Addr().String(), "--tenant=a")
	require.Contains(t, strings.Join(strings.Fields(out), " "), "the GPU model is incomplete")
}

func TestRelabelingSparesTheModel(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t, "--limits.file="+writeConfig(t, `tenants:
  keep-job: {metric_relabel_configs: [{action: keep, source_labels: [job], regex: gpus}]}
  keep-names: {metric_relabel_configs: [{action: keep, source_labels: [__name__], regex: DCGM.*}]}
  keep-labels: {metric_relabel_configs: [{action: labelkeep, regex: __name__|UUID|Hostname}]}
`))
	for _, tenant := range []string{"keep-job", "keep-names", "keep-labels"} {
		t.Run(tenant, func(t *testing.T) {
			s.writeSeries(t, tenant, "DCGM_FI_DEV_GPU_TEMP", 1, "job", "gpus")
			s.writeSeries(t, tenant, "DCGM_FI_DEV_ROW_REMAP_FAILURE", 1, "job", "gpus")
			require.EventuallyWithT(t, func(collect *assert.CollectT) {
				_, body := s.send(t, http.MethodGet, "/api/v1/alerts", "X-Scope-OrgID", tenant)
				assert.Regexp(collect, `"GPURowRemapFailed"[^}]*"node":"n1"`, body)
			}, time.Minute, 100*time.Millisecond)
		})
	}
}

func TestConfigCheckWarnsOfLostInputs(t *testing.T) {
	t.Parallel()
	dir := rulesDirWithSource(t, "a")
	const byName = "source_labels: [__name__], "
	for name, c := range map[string]struct{ rule, want string }{
		"drop an input":    {byName + "action: drop, regex: .*XID_ERRORS", "tenant a: .*DCGM_FI_DEV_XID_ERRORS.*GPULost"},
		"drop an alias":    {byName + "action: drop, regex: .*SM_CLOCK_HERTZ", "GPUNodeSlow"},
		"drop an own one":  {byName + "action: drop, regex: acme_temp", "source acme .*GPUTemperatureHigh"},
		"rename an input":  {byName + "regex: .*(XID).*, target_label: __name__", "GPULost"},
		"keep only inputs": {byName + "action: keep, regex: DCGM.*", "can drop ALERTS,"},
		"translate inputs": {byName + "regex: vllm_(.*), replacement: 'vllm:$1', target_label: __name__", "^$"},
		"drop others":      {byName + "action: drop, regex: go_.*", "^$"},
		"keep some jobs":   {"source_labels: [job], action: keep, regex: gpus", `^(.* can drop ALERTS.*\n)+$`},
		"drop a label":     {"action: labeldrop, regex: hash", "^$"},
	} {
		limits := writeConfig(t, "defaults: {metric_relabel_configs: [{"+c.rule+"}]}")
		var warnings bytes.Buffer
		env := cli.Env{Ctx: t.Context(), Stdout: io.Discard, Stderr: &warnings, Now: time.Now}
		require.NoError(t, run(env, []string{"config", "check", "--limits.file=" + limits, "--rules.dir=" + dir}), name)
		assert.Regexp(t, c.want, warnings.String(), name)
	}
}

// An HA pair sends the five phases of 4,600 finished pods. Like each test with a memory limit, this one runs alone,
// because its server measures the heap of the process.
func TestInputOfTheModelMayUseFreeMemory(t *testing.T) {
	s := startGPUServer(t, "--memory.limit=512MiB")
	for _, replica := range []string{"prometheus-k8s-0", "prometheus-k8s-1"} {
		for _, phase := range []string{"Pending", "Running", "Succeeded", "Failed", "Unknown"} {
			status := s.writeSeries(t, "anonymous", "kube_pod_status_phase", 4600, "phase", phase,
				"prometheus_replica", replica, "pod", strings.Repeat("x", 250))
			require.Equal(t, http.StatusNoContent, status)
		}
	}
}

// The flood is larger than a read may be, and lies in the head or in a local block when a GPU fails.
func TestFloodBeyondAReadSparesGPUAlerts(t *testing.T) {
	for _, place := range []string{"head", "block"} {
		t.Run(place, func(t *testing.T) {
			s := startGPUServer(t, "--memory.limit=512MiB")
			const metric = "DCGM_FI_DEV_ROW_REMAP_FAILURE"
			write := func(gpu, pods int, v float64) {
				s.writeGPUs(t, func(b gpuBatch) {
					for pod := range pods {
						for _, name := range []string{"DCGM_FI_DEV_GPU_TEMP", metric} {
							b.Sample(series.FromStrings("__name__", name, "UUID", fmt.Sprint("GPU-", gpu), "Hostname", "n1",
								"request", fmt.Sprint(pod, strings.Repeat("x", 2000))), time.Now().UnixMilli(), v)
						}
					}
				})
			}
			for gpu := range 6 {
				write(gpu, 2000, 0)
			}
			if place == "block" {
				require.NoError(t, s.ingester.Flush(t.Context()))
			}
			write(9, 1, 1)
			s.waitModel(t, `ALERTS{alertname="GPURowRemapFailed"}`)
			s.waitModel(t, `varve:gpu_model_failed_reads{error=~".*too many series.*"}`)
		})
	}
}

// A backlog of an hour has a flood on the GPUs 0 and 1 at its minute 30, when the GPU 1 fails too.
func TestBacklogWithAFloodIsBilled(t *testing.T) {
	for _, place := range []string{"head", "block"} {
		t.Run(place, func(t *testing.T) {
			s := newSimulation(t, 0, append(gpuModelFlags, "--memory.limit=256MiB", "--gpu.expiry=1h")...)
			start := s.now.Add(-3 * time.Hour)
			flood, end := start.Add(30*time.Minute), start.Add(time.Hour)
			const util, fault = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_ROW_REMAP_FAILURE"
			selector := func(metric string, gpu int, pod, more string) string {
				return fmt.Sprintf(`%s{Hostname="n",UUID="%d",namespace="team%[2]d",pod=%q,%s}`, metric, gpu, pod, more)
			}
			for gpu := range 3 {
				s.sendSeries(pastSeries{selector(util, gpu, "real", ""), start, end.Add(time.Minute)})
			}
			sendZeros := func(from, to int) {
				var zeros []pastSeries
				for i := from; i < to; i++ {
					gpu := i / 5500 // The GPU 0 fills the quota, which leaves the GPU 1 only its allowances.
					for _, metric := range []string{util, fault} {
						text := selector(metric, gpu, fmt.Sprint("junk", i), `zero="`+strings.Repeat("0", 2000)+`"`)
						zeros = append(zeros, pastSeries{text, flood, flood.Add(time.Minute)})
					}
				}
				s.sendSeries(zeros...)
			}
			sendZeros(0, 6000)
			// It is neither among the first series nor among the last, by age or by labels.
			s.sendSeries(pastSeries{selector(fault, 1, "junk6", ""), flood, flood.Add(time.Minute)})
			sendZeros(6000, 7000)
			if place == "block" {
				require.NoError(t, s.server.ingester.Flush(t.Context()))
			}
			s.settle()

			s.requireValues("3600", `sum(sum_over_time(varve:ledger_gpu_seconds{team="team2"}[1h]))`, end)
			assert.Equal(t, "1 0 1", s.values("varve:gpu_healthy", flood))
			assert.Empty(t, s.values(`count({__name__=~"varve:.*",workload=~"junk.*"})`, flood))
			const thinned = `group(varve:gpu_model_failed_reads{error=~".*too many series.*"})`
			for at, want := range map[time.Time]string{flood.Add(-time.Minute): "", flood: "1", end: ""} {
				assert.Equal(t, want, s.values(thinned, at), at)
			}
		})
	}
}
