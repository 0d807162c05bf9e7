package e2e

import (
	"encoding/json"
	"maps"
	"math"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	demomodel "github.com/varvedb/varve/cmd/fleetgen/model"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/demo"
	"github.com/varvedb/varve/simulator/fleet"
)

// view is what a dashboard shows. It maps the title of each panel to the results of its queries, and the name of each
// variable, with a leading $, to a result with one series per value.
type view map[string][]model.Matrix

// value returns the result of a query that has one sample.
func (v view) value(t *testing.T, title string, query int) float64 {
	t.Helper()
	require.Contains(t, v, title)
	require.Len(t, v[title][query], 1, title)
	return float64(v[title][query][0].Values[0].Value)
}

// sparsePanels have queries that are empty unless a certain thing has gone wrong. TestPanelsOnIncidents in
// deploy/grafana fills them.
var sparsePanels = []string{
	"Faults", "Failed nodes", "Failures by cause", "Goodput", "Goodput by team",
	"ECC errors", "Throttling", "NVLink errors", "PCIe replays", "Fabric errors", "Fabric links down",
	"NVLink traffic",                                                          // The demo's exporters lack its fields.
	"Budgets of departments", "Budgets of teams", "Share of the budget spent", // Only a live ruler records them.
}

// requireFull fails unless every query of the other panels has a result other than NaN.
func (v view) requireFull(t *testing.T) {
	t.Helper()
	require.Greater(t, len(v), 10)
	for title, results := range v {
		if slices.Contains(sparsePanels, title) {
			continue
		}
		for i, m := range results {
			assert.True(t, hasNumber(m), "query %d of %q is empty", i, title)
		}
	}
}

func hasNumber(m model.Matrix) bool {
	for _, s := range m {
		for _, p := range s.Values {
			if !math.IsNaN(float64(p.Value)) {
				return true
			}
		}
	}
	return false
}

var labelValues = regexp.MustCompile(`^label_values\((.+), (\w+)\)$`)

// openDashboard runs the queries of a dashboard as Grafana does. choices are name-value pairs that override the
// defaults of its variables.
func openDashboard(t *testing.T, s *server, name string, end time.Time, length time.Duration, choices ...string) view {
	t.Helper()
	content, err := os.ReadFile("../deploy/grafana/dashboards/" + name + ".json")
	require.NoError(t, err)
	var dashboard struct {
		Templating struct {
			List []struct{ Name, Type, Query, AllValue string }
		}
		Panels []struct {
			Title, Type string
			FieldConfig struct{ Defaults struct{ Unit string } }
			Targets     []struct {
				Expr    string
				Instant bool
			}
		}
	}
	mustUnmarshal(t, content, &dashboard)
	variables := map[string]string{"__range": model.Duration(length).String(), "__interval": "5m", "__rate_interval": "6m"}
	expand := func(s string) string {
		return os.Expand(s, func(name string) string {
			require.Contains(t, variables, name)
			return variables[name]
		})
	}
	get := func(path string, params url.Values) json.RawMessage {
		params.Set("start", formatTime(end.Add(-length)))
		params.Set("end", formatTime(end))
		resp := s.get("/api/v1/"+path, params)
		require.Equal(t, "success", resp.Status, "%v: %s", params, resp.Error)
		require.Empty(t, resp.Warnings, params)
		return resp.Data
	}

	v := view{}
	for _, variable := range dashboard.Templating.List {
		value := variable.Query
		if variable.Type == "query" {
			args := labelValues.FindStringSubmatch(expand(variable.Query))
			var values []string
			mustUnmarshal(t, get("label/"+args[2]+"/values", url.Values{"match[]": {args[1]}}), &values)
			oneSeries := model.Matrix{{Values: []model.SamplePair{{}}}}
			v["$"+variable.Name] = []model.Matrix{slices.Repeat(oneSeries, len(values))}
			value = variable.AllValue
			if value == "" && len(values) > 0 {
				value = values[0]
			}
		}
		if i := slices.Index(choices, variable.Name); i >= 0 {
			value = choices[i+1]
		}
		variables[variable.Name] = value
	}

	for _, panel := range dashboard.Panels {
		for i, target := range panel.Targets {
			require.Len(t, v[panel.Title], i, "the title %q is not unique", panel.Title)
			params := url.Values{"query": {expand(target.Expr)}, "time": {formatTime(end)}, "step": {"300"}}
			var matrix struct{ Result model.Matrix }
			if target.Instant {
				var vector struct{ Result model.Vector }
				mustUnmarshal(t, get("query", params), &vector)
				for _, s := range vector.Result {
					point := model.SamplePair{Timestamp: s.Timestamp, Value: s.Value}
					matrix.Result = append(matrix.Result, &model.SampleStream{Metric: s.Metric, Values: []model.SamplePair{point}})
				}
			} else {
				mustUnmarshal(t, get("query_range", params), &matrix)
			}
			for _, s := range matrix.Result {
				for _, p := range s.Values {
					isRatio := panel.FieldConfig.Defaults.Unit == "percentunit"
					outOfRange := p.Value < 0 || p.Value > 1.0001
					require.False(t, isRatio && outOfRange, "%q shows %v", panel.Title, p.Value)
				}
			}
			v[panel.Title] = append(v[panel.Title], matrix.Result)
		}
	}
	return v
}

var gpuDashboards = []string{"fleet", "node", "workloads", "capacity"}

func backfillModel(t *testing.T, s *server, tenant string, at time.Time) {
	t.Helper()
	out, err := exec.Command(filepath.Join(binDir, "varve"), "rules", "backfill", "--gpu", "--url="+s.url,
		"--tenant="+tenant, "--start="+formatTime(at.Add(-time.Minute)), "--end="+formatTime(at)).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// TestDashboards opens the dashboards on the last hours of the demo, and compares them with the simulator's truth.
func TestDashboards(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	dir := t.TempDir()
	end := time.Date(2026, 11, 2, 12, 0, 0, 0, time.UTC)
	cfg := demo.Scenario{Start: end}.Config()
	cfg.ScrapeInterval = time.Minute
	bkt, err := bucket.OpenDir(filepath.Join(dir, "bucket"))
	require.NoError(t, err)
	period := demo.Phase{From: end.Add(-2 * time.Hour), To: end, Config: cfg, Step: time.Minute}
	require.NoError(t, demo.Write(t.Context(), bkt, "demo", period, demomodel.Recorder(bkt, "demo")))
	varve := startVarve(t, dir, "--gpu.model").withTenant("demo")
	views := map[string]view{}
	for _, name := range gpuDashboards {
		views[name] = openDashboard(t, varve, name, end, 110*time.Minute)
		t.Run(name, views[name].requireFull)
	}

	f, err := fleet.New(cfg)
	require.NoError(t, err)
	const (
		deadNode = "gpu-eu-01-node-00006"
		migNode  = "gpu-eu-01-node-00016"
	)
	var allocated, wattHours, migWattHours, busyHours float64
	for _, gpu := range f.GPUs(end.UnixMilli()) {
		allocated += min(1, float64(len(gpu.Owners)))
	}
	// Sample the simulator every 5 minutes, so that each sample stands for 1/12 of an hour.
	for at := end.Add(-110*time.Minute + 30*time.Second); at.Before(end); at = at.Add(5 * time.Minute) {
		for _, gpu := range f.GPUs(at.UnixMilli()) {
			wattHours += gpu.Watts / 12
			if gpu.Node == migNode {
				migWattHours += gpu.Watts / 12
			}
			// 0.05 is the model's busyThreshold. A GPU whose job has hung or lost a GPU may spin, but is not busy.
			if gpu.Utilization >= 0.05 && !gpu.Waiting {
				busyHours += 1.0 / 12
			}
		}
	}
	// demo.Scenario has 128 GPUs, of which one has been dead for 95 minutes. One rack loses its coolant, and GPU 5 of
	// node-00007 is the straggler.
	counts := map[string]float64{"GPUs": 128, "Allocated": allocated, "Unhealthy": 1, "Overheating racks": 1}
	for title, want := range counts {
		assert.Equal(t, want, views["fleet"].value(t, title, 0), title)
	}
	capacity := views["capacity"]
	assert.InDelta(t, 128*110.0/60, capacity.value(t, "GPU-hours", 0), 1e-9)
	// The tolerances are empirical: the truth is sampled every five minutes, but the dashboards' data every minute.
	assert.InEpsilon(t, wattHours, capacity.value(t, "Energy", 0), 0.03)
	assert.InEpsilon(t, busyHours, capacity.value(t, "Busy share", 0)*capacity.value(t, "GPU-hours", 0), 0.05)
	assert.True(t, hasNumber(views["fleet"]["Faults"][0]))
	assert.True(t, hasNumber(views["workloads"]["Goodput"][1]))
	assert.True(t, hasNumber(capacity["Goodput by team"][1]))
	assert.True(t, hasNumber(capacity["Failures by cause"][0]))
	assert.Len(t, capacity["Failed GPUs"][0], 2, "the dead one, and that of the Slurm job")
	worstStraggler := slices.MaxFunc(views["workloads"]["Stragglers"][0], func(a, b *model.SampleStream) int {
		return int(1000 * (a.Values[0].Value - b.Values[0].Value))
	})
	assert.EqualValues(t, "5", worstStraggler.Metric["gpu"])

	// Each MIG instance repeats the power of its board.
	mig := openDashboard(t, varve, "node", end, 110*time.Minute, "node", migNode)
	assert.Equal(t, 8.0, mig.value(t, "GPUs", 0))
	assert.InEpsilon(t, migWattHours, mig.value(t, "Energy", 0), 0.03)

	// The exporter of a dead GPU repeats its last utilization.
	require.NotEmpty(t, varve.instant(`DCGM_FI_DEV_GPU_UTIL{node="`+deadNode+`", gpu="3"} > 50`, end))
	// The GPU has been dead for all of these 90 minutes, or 1.5 hours.
	dead := openDashboard(t, varve, "node", end, 90*time.Minute, "node", deadNode, "gpu", "3")
	for i, want := range []float64{0, 0, 0, 0, 0, 1.5, 0} { // The states, of which the sixth is unhealthy.
		assert.Equal(t, want, dead.value(t, "Hours by GPU", i))
	}
	assert.Equal(t, 1.0, dead.value(t, "Failed nodes", 0))

	t.Run("server", func(t *testing.T) {
		for i := range 3 { // A rate needs two samples, and the first scrape precedes all writes.
			varve.instant("vector(1)", end)
			require.NoError(t, demo.Monitor(t.Context(), varve.url, end.Add(time.Duration(i-2)*time.Minute)))
		}
		openDashboard(t, varve.withTenant(""), "server", end, time.Hour).requireFull(t)
	})
}

// TestDashboardsOnExporterPages opens the dashboards on five scrapes of each real exporter page. Most panels are empty,
// because a page has neither all fields nor any other exporter's metrics.
func TestDashboardsOnExporterPages(t *testing.T) {
	t.Parallel()
	// These are from the README of realdata. NaN means that the page does not show allocation.
	unknown := math.NaN()
	truth := map[string]struct{ gpus, allocated float64 }{
		"operator-exported": {8, 1}, "operator-honor": {16, 1}, "mig": {1, 1}, "fraction": {2, 1},
		"helm-default": {1, unknown}, "t4-busy": {1, unknown}, "vgpu": {1, unknown},
		"smi": {1, unknown}, "smi-mig": {1, unknown}, "amd": {1, unknown},
	}
	pages, err := realdata.ExporterPages()
	require.NoError(t, err)
	require.ElementsMatch(t, slices.Collect(maps.Keys(truth)), slices.Collect(maps.Keys(pages)))
	varve := startVarve(t, t.TempDir(), "--gpu.model")
	end := time.Date(2026, 11, 2, 12, 0, 0, 0, time.UTC)
	for name, page := range pages {
		t.Run(name, func(t *testing.T) {
			if name != "mig" && name != "smi" {
				skipIfShort(t)
			}
			tenant := varve.withTenant(name)
			enc := remotewrite.NewEncoder(remotewrite.Protocol1)
			boardWatts := 0.0
			for _, s := range page {
				if s.Labels.Get("__name__") == "DCGM_FI_DEV_POWER_USAGE" {
					boardWatts = max(boardWatts, s.Values[0])
				}
			}
			for _, s := range page {
				enc.Series(series.AppendLabels(nil, s.Labels))
				increase := 0.0
				if s.Labels.Get("__name__") == "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION" {
					increase = boardWatts * 60_000 // Millijoules in a minute.
				}
				for i := range 5 {
					enc.Sample(0, end.Add(time.Duration(i-4)*time.Minute).UnixMilli(), s.Values[0]+float64(i)*increase)
				}
			}
			tenant.writeWithRetry(remotewrite.Protocol1, enc.Snappy())
			backfillModel(t, tenant, name, end)
			views := map[string]view{}
			for _, dashboard := range gpuDashboards {
				views[dashboard] = openDashboard(t, tenant, dashboard, end, 5*time.Minute)
			}
			want := truth[name]
			assert.Equal(t, want.gpus, views["fleet"].value(t, "GPUs", 0))
			assert.Equal(t, 0.0, views["fleet"].value(t, "Unhealthy", 0))
			assert.InDelta(t, want.gpus/12, views["capacity"].value(t, "GPU-hours", 0), 1e-9) // 5 minutes each.
			assert.NotEmpty(t, views["node"]["Inventory"][0])
			if math.IsNaN(want.allocated) {
				assert.Empty(t, views["fleet"]["Allocated"][0])
			} else {
				assert.Equal(t, want.allocated, views["fleet"].value(t, "Allocated", 0))
			}
			if name == "mig" {
				assert.InEpsilon(t, boardWatts, views["fleet"].value(t, "Power", 0), 1e-9)
				assert.InEpsilon(t, boardWatts/12, views["capacity"].value(t, "Energy", 0), 1e-3)
			}
		})
	}
}
