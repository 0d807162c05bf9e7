package main

import (
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/url"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/relabel"
	"github.com/stretchr/testify/require"

	demomodel "github.com/varvedb/varve/cmd/fleetgen/model"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/demo"
)

func listGPUMetrics(t *testing.T, args ...string) string {
	t.Helper()
	out, err := execute(t, append([]string{"gpu", "metrics"}, args...)...)
	require.NoError(t, err)
	return out
}

func writeAlertFile(t *testing.T, group, expr string) string {
	return writeConfig(t, fmt.Sprintf("groups: [{name: %s, rules: [{alert: Own, expr: %q}]}]", group, expr))
}

func TestGPUMetrics(t *testing.T) {
	source := writeConfig(t, "source: coolant\nfields: {coolant_leak: [{metric: cdu_leak}]}")
	ofModel := writeAlertFile(t, "varve.gpu", `{__name__=~"psu_(volts|amps)"} and {__name__=~"varve:gpu_.+"}`)
	ofSite := writeAlertFile(t, "site", "door_open")
	for _, c := range []struct {
		name       string
		args       []string
		has, lacks string
	}{
		{name: "sources and rules", has: "DCGM_FI_DEV_XID_ERRORS up slurm_jobs_pending", lacks: "varve:gpu_info"},
		{name: "pages", has: "node_cpu_seconds_total ALERTS varve_build_info", lacks: "node_load1"},
		{name: "exporters that the doctor only mentions", lacks: "slurm_node_job habanalabs_utilization"},
		{name: "info function", args: []string{writeAlertFile(t, "site", "info(foo)")}, has: "foo target_info"},
		{name: "an operator's actions", has: "varve_gpu_action_timestamp_seconds"},
		{name: "histograms", has: "train_step_seconds train_step_seconds_sum vllm:e2e_request_latency_seconds_bucket"},
		{name: "OTLP's spellings", has: "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION_total vllm_generation_tokens_total"},
		{
			name: "inputs with built-in aliases", args: []string{"--inputs"},
			has: "DCGM_FI_DEV_XID_ERROR dcgm_xid_errors", lacks: "node_cpu_seconds_total",
		},
		{
			name: "own aliases", args: []string{"--query.metric-aliases=alive=up,node_cpu_seconds_total=node_cpu,a=b"},
			has: "alive node_cpu", lacks: "dcgm_xid_errors a b",
		},
		{
			name: "own files", args: []string{source, ofModel, ofSite},
			has: "cdu_leak psu_volts psu_amps door_open", lacks: "coolant_leak_detected",
		},
		{
			name: "inputs of own files", args: []string{"--inputs", source, ofModel, ofSite},
			has: "cdu_leak psu_volts", lacks: "door_open",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			names := strings.Fields(listGPUMetrics(t, c.args...))
			require.IsIncreasing(t, names)
			require.Subset(t, names, strings.Fields(c.has))
			for name := range strings.FieldsSeq(c.lacks) {
				require.NotContains(t, names, name)
			}
		})
	}
}

func TestGPUMetricsErrors(t *testing.T) {
	for _, c := range []struct{ name, arg, want string }{
		{"open pattern", writeAlertFile(t, "varve.gpu", `{__name__=~"ipmi_.+"}`), `{__name__=~"ipmi_.+"}`},
		{"no metric name", writeAlertFile(t, "site", `{job="ipmi"}`), `cannot list the metrics of [{job="ipmi"}]`},
		{"invalid source", writeConfig(t, "source: new"), "neither presence nor fields"},
		{"inputs alone in Varve", "--inputs", "would drop the series of alerts"},
		{"invalid alias", "--query.metric-aliases=up", "invalid metric alias"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := execute(t, "gpu", "metrics", "--format=varve", c.arg)
			require.ErrorContains(t, err, c.want)
		})
	}
}

func TestGPUMetricsRuleForPrometheus(t *testing.T) {
	file := writeAlertFile(t, "site", `{"door.open"}`)
	rule := strings.ReplaceAll(listGPUMetrics(t, "--format=prometheus", file), "\n", "\n  ")
	cfg, err := config.Load("remote_write:\n- url: http://varve\n  "+rule, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	keep := cfg.RemoteWriteConfigs[0].WriteRelabelConfigs[0]
	require.Equal(t, relabel.Keep, keep.Action)
	require.True(t, keep.Regex.MatchString("door.open"))
	require.False(t, keep.Regex.MatchString("door_open"))
	require.Equal(t, listGPUMetrics(t, "--format=regex", file), keep.Regex.String()+"\n")
}

func TestGPUMetricsRuleForVarve(t *testing.T) {
	t.Parallel()
	file := writeConfig(t, "groups: [{name: site, rules: [{record: site_targets, expr: count(up)}]}]")
	rule := strings.ReplaceAll(listGPUMetrics(t, "--format=varve", file), "\n", "\n  ")
	require.Contains(t, rule, "|site_targets")
	s := startGPUServer(t, "--limits.file="+writeConfig(t, "tenants:\n anonymous:\n  "+rule))
	s.writeGPUs(t, func(b gpuBatch) {
		for _, name := range []string{"node_load1", "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_XID_ERROR"} {
			ls := labels.FromStrings("__name__", name, "UUID", "GPU-0", "Hostname", "n1", "gpu", "0")
			b.Sample(series.AppendLabels(nil, ls), time.Now().UnixMilli(), 79)
		}
	})
	s.waitModel(t, `ALERTS{alertname="GPULost"} and on () varve:gpu_info unless on () node_load1`)
}

// TestGPUMetricsSufficeForTheDemo stores the demo twice: whole, and with only the listed metrics. That the pages read
// nothing but what is compared here is checked by web/test/needs.test.js.
func TestGPUMetricsSufficeForTheDemo(t *testing.T) {
	t.Parallel()
	listed := map[string]bool{}
	for name := range strings.FieldsSeq(listGPUMetrics(t)) {
		listed[name] = true
	}
	whole := demo.Scenario{Start: time.Date(2026, 11, 2, 4, 0, 0, 0, time.UTC)}.Recent()
	reduced := whole
	reduced.Dropped = func(metric string) bool { return !listed[metric] }
	askWhole := serveDemo(t, whole)
	askReduced := serveDemo(t, reduced)

	query := func(expr string) string { return "query?query=" + url.QueryEscape(expr) }
	allSeries := query(`count({__name__!=""})`)
	require.NotEqual(t, askWhole(t, allSeries), askReduced(t, allSeries), "the list drops nothing")

	for _, c := range []struct{ name, request, mentions string }{
		{"model", query(`{__name__=~"varve:.+"}[3h]`), "varve:ledger_gpu_seconds"},
		{"alerts", query(`{__name__=~"ALERTS.*"}[3h]`), "GPULost"},
		{"doctor", "gpu/doctor?", "dcgm-exporter"},
		{"capacity", "capacity?", "robotics"},
		{"jobs", "gpu/runs?", "protein-finetune"},
		{"suspects", "gpu/suspects?", "node-00006"},
	} {
		t.Run(c.name, func(t *testing.T) {
			want := askWhole(t, c.request)
			require.Contains(t, want, c.mentions)
			requireSameFields(t, want, askReduced(t, c.request))
		})
	}
}

// serveDemo starts a server with a period of the demo. ask sends it a request about that period.
func serveDemo(t *testing.T, p demo.Phase) (ask func(t *testing.T, request string) string) {
	dir := t.TempDir()
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	require.NoError(t, demo.Write(t.Context(), bkt, "anonymous", p, demomodel.Record))
	s, _ := startServer(t, "--storage.path="+dir, "--no-gpu.model", "--capacity.price=2.50")
	s.waitReady(t, 200, "ready")

	times := fmt.Sprintf("&start=%d&end=%d&time=%[2]d", p.From.Unix(), p.To.Unix())
	return func(t *testing.T, request string) string {
		status, body := s.send(t, http.MethodGet, "/api/v1/"+request+times)
		require.Equal(t, http.StatusOK, status, body)
		return body
	}
}

// requireSameFields compares two JSON texts. Numbers may differ in their last digits, because the order of a sum
// depends on the order in which its series were stored.
func requireSameFields(t *testing.T, want, got string) {
	isSeparator := func(r rune) bool { return strings.ContainsRune(`",:[]{}`, r) }
	wantFields := strings.FieldsFunc(want, isSeparator)
	gotFields := strings.FieldsFunc(got, isSeparator)
	for i := range min(len(wantFields), len(gotFields)) {
		if wantFields[i] == gotFields[i] {
			continue
		}
		a, errA := strconv.ParseFloat(wantFields[i], 64)
		b, errB := strconv.ParseFloat(gotFields[i], 64)
		isClose := errA == nil && errB == nil && math.Abs(a-b) <= 1e-12*math.Abs(a)
		require.True(t, isClose, "got %s, want %s after %s", gotFields[i], wantFields[i], wantFields[max(0, i-20):i])
	}
	require.Zero(t, len(gotFields)-len(wantFields), "surplus fields")
}
