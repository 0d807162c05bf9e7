package gpu_test

import (
	"cmp"
	"encoding/csv"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/fleet"
)

// Each failure lasts from minute 30 to the end. The test logs the delay of the first alert.
func TestInjectedFailures(t *testing.T) {
	t.Parallel()
	const (
		one  = "node-00001/1" // A single GPU.
		node = "node-00001"
		full = fleet.Extended
	)
	cases := []struct {
		kind, target string
		xid          int
		convention   fleet.Convention
		profile      fleet.Profile
		want         string // "name:severity" of each alert, without the prefix GPU. Each fires once.
	}{
		{kind: "gpu_hot", target: one, want: "TemperatureCritical:critical TemperatureHigh:warning"},
		{
			kind: "gpu_hot", target: one, convention: fleet.AMD,
			want: "TemperatureCritical:critical TemperatureHigh:warning",
		},
		{
			kind: "gpu_hot", target: one, convention: fleet.NvidiaSMI,
			want: "TemperatureCritical:critical TemperatureHigh:warning",
		},
		{kind: "memory_hot", target: one, want: "MemoryTemperatureCritical:critical MemoryTemperatureHigh:warning"},
		{
			kind: "memory_hot", target: one, convention: fleet.AMD,
			want: "MemoryTemperatureCritical:critical MemoryTemperatureHigh:warning",
		},
		{
			kind: "throttling", target: one,
			want: "Straggler:warning TemperatureCritical:critical TemperatureHigh:warning ThermalThrottling:warning",
		},
		{
			kind: "throttling", target: one, profile: full,
			want: "Straggler:warning TemperatureCritical:critical TemperatureHigh:warning ThermalThrottling:warning",
		},
		{
			kind: "throttling", target: one, convention: fleet.AMD,
			want: "TemperatureHigh:warning ThermalThrottling:warning", // The simulated exporter has no clocks.
		},
		{
			kind: "throttling", target: one, convention: fleet.NvidiaSMI,
			want: "TemperatureCritical:critical TemperatureHigh:warning ThermalThrottling:warning",
		},
		{
			kind: "thermal", target: one,
			want: "MemoryTemperatureCritical:critical MemoryTemperatureHigh:warning Straggler:warning ThermalThrottling:warning",
		},
		{kind: "coolant_loss", target: "r0001", want: "RackCoolingFailure:critical"},
		{kind: "memory_error", target: one, want: "NeedsReset:critical"},
		{
			kind: "memory_error", target: one, xid: 94,
			want: "ApplicationError:warning UncorrectableMemoryErrors:warning",
		},
		{
			kind: "memory_error", target: one, xid: 94, profile: full,
			want: "ApplicationError:warning RowRemapPending:warning UncorrectableMemoryErrors:warning",
		},
		{kind: "memory_error", target: one, convention: fleet.AMD, want: "Unhealthy:critical"},
		{kind: "memory_error", target: one, convention: fleet.NvidiaSMI, want: "NeedsReset:critical"},
		{kind: "remap_failure", target: one, want: "RowRemapFailed:critical"},
		{kind: "xid", target: one, xid: 13, want: "ApplicationError:info"},
		{kind: "xid", target: one, xid: 43, want: ""},
		{kind: "xid", target: one, xid: 63, want: "Degrading:info"},
		{kind: "xid", target: one, xid: 92, want: "Degrading:warning"},
		{kind: "xid", target: one, xid: 119, want: "NeedsReset:critical"},
		{kind: "xid", target: one, xid: 154, want: "UnclassifiedXID:warning"},
		{kind: "xid", target: one, xid: 999, want: "UnclassifiedXID:warning"},
		{kind: "link_error", target: one, want: "LinkErrors:warning"},
		{kind: "link_error", target: one, profile: full, want: "LinkErrors:warning"},
		{kind: "pcie_replays", target: one, want: "PCIeReplays:warning"},
		{kind: "narrow_link", target: one, profile: full, want: "PCIeWidthDegraded:warning"},
		{kind: "off_the_bus", target: one, want: "Lost:critical"},
		{kind: "off_the_bus", target: one, convention: fleet.AMD, want: "TelemetryFrozen:warning Unhealthy:critical"},
		{kind: "off_the_bus", target: one, convention: fleet.NvidiaSMI, want: "Lost:critical"},
		{kind: "vanished", target: one, want: "Missing:critical"},
		{kind: "node_down", target: node, want: "NodeSilent:warning"},
		{kind: "node_down", target: "all", want: "ClusterSilent:warning"},
		{kind: "exporter_down", target: node, want: "NodeSilent:warning"}, // No scheduler says that it is up.
		{kind: "drain", target: node},
		{kind: "firmware", target: one, want: "TelemetryFrozen:warning"},
		{kind: "hang", target: node, want: "NodeTelemetryFrozen:warning"},
		{kind: "straggler", target: one, want: "Straggler:warning"},
		{kind: "straggler", target: one, convention: fleet.Slurm, want: "Straggler:warning"},
		{kind: "idle", target: node, want: "AllocatedButIdle:info"},
		{kind: "hung_job", target: node, want: "WorkloadStalled:warning"},
		{kind: "blocked_job", target: one, want: "Lost:critical WorkloadBlocked:warning"},
		{kind: "slow_node", target: node, want: "NodeSlow:warning"},
	}
	spec := defaultSpec(t, time.Minute)
	var kinds []string
	for _, c := range cases {
		kinds = append(kinds, c.kind)
		t.Run(strings.TrimSpace(fmt.Sprintln(c.kind, c.target, c.xid, c.convention, c.profile)), func(t *testing.T) {
			t.Parallel()
			cfg := quietFleet(cmp.Or(c.convention, fleet.Operator), 3, 4)
			start := gputest.Origin.Add(30 * time.Minute)
			cfg.Profile = cmp.Or(c.profile, fleet.Default25)
			cfg.MIG = 0
			cfg.TimeSlicing = 0
			cfg.Inject = []fleet.Injection{{Kind: c.kind, Target: c.target, XID: c.xid, Start: start}}
			end := minute(70)
			// These two need more time: the simulated memory heats up over two hours, and GPUAllocatedButIdle has "for:
			// 1h".
			if c.kind == "memory_hot" || c.kind == "idle" {
				end = minute(120)
			}
			_, db := scrapeFleet(t, cfg, end)
			o := gputest.Replay(t, spec, db, minute(0), end)
			assert.Equal(t, c.want, strings.NewReplacer("GPU", "", "=1", "").Replace(o.Alerts()))
			for _, f := range o.Firings {
				t.Logf("%s after %s", f.Labels.Get("alertname"), f.Start.Sub(start))
				assert.False(t, f.Start.Before(start))
				allowed := []string{"alertname", "severity", "cluster", "rack", "node", "gpu", "uuid", "xid"}
				if f.Labels.Has("workload") {
					allowed = slices.Concat(allowed, []string{"workload", "user", "model", "failed_node"},
						gpu.DefaultConfig().TeamLabels)
				}
				assert.Subset(t, allowed, slices.Collect(maps.Keys(f.Labels.Map())))
				if c.kind == "link_error" { // A node has one alert for all of its GPUs.
					assert.Regexp(t, "node-00001$", f.Labels.Get("node"))
				} else if c.target == one && !f.Labels.Has("failed_node") {
					assert.Regexp(t, one+"$", f.Labels.Get("node")+"/"+f.Labels.Get("gpu"))
				}
			}
		})
	}
	// These fleets have no ports. The demo's test has a flapping one.
	assert.Subset(t, append(kinds, "port_flap"), fleet.FailureKinds())
}

// A credential that is restricted to namespace=~"team-a|" also sees every series without that label. A series that
// names a workload (here, anything with "secret") must therefore carry all labels that identify its team.
func TestWhatNamesAWorkloadKeepsTheLabelsOfItsTeam(t *testing.T) {
	t.Parallel()
	cfg := gpu.DefaultConfig()
	db := memDB{}
	cfg.TeamLabels = []string{"cost_center", "account"}
	for _, job := range []struct {
		name        string
		utilization float64
		extraWatts  int
	}{{"idle", 0, 0}, {"straggling", 100, 400}} {
		for i := range 4 {
			ls := fmt.Sprintf(`UUID="%d-%s", gpu="%[1]d", Hostname="n%[3]v", pod="secret-%[2]s", namespace="secret", `+
				`cost_center="secret", account="secret"`, i, job.name, job.utilization)
			db.Constant("DCGM_FI_DEV_GPU_TEMP{"+ls+"}", 0, 70, 40)
			db.Constant("DCGM_FI_DEV_GPU_UTIL{"+ls+"}", 0, 70, job.utilization)
			// GPU 0 has half the clock and a third of the power of its peers, which makes it the busy job's straggler.
			db.Constant("DCGM_FI_DEV_SM_CLOCK{"+ls+"}", 0, 70, float64(990+990*min(i, 1)))
			db.Scrape("DCGM_FI_DEV_POWER_USAGE{"+ls+"}", 0, 70, 1, func(m int) float64 {
				return float64(200 + job.extraWatts*min(i, 1) + m%2)
			})
		}
	}
	o := gputest.Replay(t, modelSpec(t, cfg, ""), db, minute(0), minute(70))
	require.Equal(t, "GPUAllocatedButIdle:info=1 GPUStraggler:warning=1", o.Alerts())
	all := o.Recorded.Matrix()
	for _, f := range o.Firings {
		all = append(all, promql.Series{Metric: f.Labels})
	}
	for _, s := range all {
		for _, name := range append(cfg.TeamLabels, "namespace", "team") {
			assert.Equal(t, strings.Contains(s.Metric.String(), "secret"), s.Metric.Has(name), "%s of %s", name, s.Metric)
		}
	}
}

// thermalMetrics keep large fleets cheap.
var thermalMetrics = []string{"DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_MEMORY_TEMP", "DCGM_FI_DEV_POWER_USAGE"}

func TestRackFailureIsOnePage(t *testing.T) {
	t.Parallel()
	for _, interval := range []time.Duration{15 * time.Second, time.Minute, 5 * time.Minute} {
		c := quietFleet(fleet.Operator, 18, 8)
		start := gputest.Origin.Add(30 * time.Minute)
		c.NodesPerRack = 9
		c.Metrics = thermalMetrics
		c.ScrapeInterval = interval
		c.Inject = []fleet.Injection{{Kind: "coolant_loss", Target: "r0002", Start: start, Duration: 30 * time.Minute}}
		_, db := scrapeFleet(t, c, minute(90))
		o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(90))
		require.Equal(t, "GPURackCoolingFailure:critical=1", o.Alerts(), interval)
		assert.Equal(t, 72.0, o.By(minute(50), "varve:node_hot_gpus")[""]) // The rack has 9 nodes of 8 GPUs.
		assert.False(t, o.Firings[0].Ongoing)
		t.Logf("scrapes every %s: paged after %s", interval, o.Firings[0].Start.Sub(start))
	}
}

func TestHealthyFleetIsSilent(t *testing.T) {
	if testing.Short() {
		t.Skip("replays a lot of data")
	}
	t.Parallel()
	for _, c := range []struct {
		convention fleet.Convention
		interval   time.Duration
		hours      int
	}{
		{fleet.Operator, 5 * time.Minute, 7 * 24}, {fleet.Slurm, time.Minute, 12}, {fleet.AMD, 5 * time.Minute, 24},
		{fleet.NvidiaSMI, 5 * time.Minute, 24},
	} {
		t.Run(string(c.convention), func(t *testing.T) {
			t.Parallel()
			cfg := quietFleet(c.convention, 6, 4)
			end := minute(60 * c.hours)
			cfg.ScrapeInterval = c.interval
			cfg.NodesPerRack = 2
			cfg.Churn = 10
			cfg.MIG = 0.17
			cfg.TimeSlicing = 0.5
			cfg.PowerCaps = true
			_, db := scrapeFleet(t, cfg, end)
			o := gputest.Replay(t, defaultSpec(t, c.interval), db, minute(0), end)
			assert.Empty(t, o.Firings)
			workloads := o.By(end, "last_over_time("+allocation.MetricShare+"[8d])", "workload")
			t.Logf("%d workloads in %d hours", len(workloads), c.hours)
			assert.True(t, len(workloads) > 10 || c.convention == fleet.NvidiaSMI)
		})
	}
}

// The memory of 1,200 GPUs heats up to 105 °C in two hours, while their own temperature stays normal.
func TestMemoryOfAClusterOverheats(t *testing.T) {
	if testing.Short() {
		t.Skip("replays a lot of data")
	}
	t.Parallel()
	c := quietFleet(fleet.Operator, 150, 8)
	start := gputest.Origin.Add(5 * time.Minute)
	c.NodesPerRack = 9
	c.Metrics = thermalMetrics
	c.MIG = 0
	c.TimeSlicing = 0
	c.Inject = []fleet.Injection{{Kind: "memory_hot", Target: "all", Start: start}}
	_, db := scrapeFleet(t, c, minute(125))
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(125))
	require.Len(t, o.At(minute(125), "varve:gpu_memory_temperature_celsius > 95"), 1200)

	reached := func(expr string) time.Time {
		var first int
		_, err := fmt.Sscanf(o.Spans(expr), "%d", &first)
		require.NoError(t, err)
		return time.UnixMilli(minute(first))
	}
	first := reached("varve:gpu_memory_temperature_celsius >= 95")
	half := reached("count(varve:gpu_memory_temperature_celsius >= 95) >= 600")
	pages := slices.DeleteFunc(slices.Clone(o.Firings),
		func(f rules.Firing) bool { return f.Labels.Get("severity") != "critical" })
	require.NotEmpty(t, pages)
	t.Logf("first page after %s, %s before the first GPU and %s before half of them reach 95 °C: %s",
		pages[0].Start.Sub(start), first.Sub(pages[0].Start), half.Sub(pages[0].Start), o.Alerts())
	// These bounds are goals, not derived from the rules: ten minutes of notice, and pages that scale with the racks
	// instead of the GPUs.
	assert.GreaterOrEqual(t, first.Sub(pages[0].Start), 10*time.Minute)
	assert.LessOrEqual(t, len(pages), 2*17) // There are 17 racks.
}

func TestRealIncidents(t *testing.T) {
	if testing.Short() {
		t.Skip("replays a lot of data")
	}
	t.Parallel()
	data, err := realdata.Load("dcgm-sparse")
	require.NoError(t, err)
	incidents, err := csv.NewReader(strings.NewReader(realdata.IncidentsCSV)).ReadAll()
	require.NoError(t, err)
	from, to, _ := realdata.Bounds(data)
	const step = 10 * time.Minute
	o := gputest.Replay(t, defaultSpec(t, step), realDB(data), from, to)

	others := gputest.Outcome{Firings: slices.Clone(o.Firings)}
	for _, incident := range incidents[1:] {
		start, _ := time.Parse(time.RFC3339, incident[0])
		end, _ := time.Parse(time.RFC3339, incident[1])
		during := func(f rules.Firing) bool {
			return f.Labels.Get("node") == incident[2] && !f.Start.Before(start) && f.Start.Before(end)
		}
		assert.True(t, slices.ContainsFunc(o.Firings, func(f rules.Firing) bool {
			return during(f) && f.Start.Equal(start) && f.Labels.Get("alertname") == "GPULost"
		}), incident)
		others.Firings = slices.DeleteFunc(others.Firings, during)
	}
	t.Logf("all alerts: %s", o.Alerts())
	// These counts were recorded from a run, not derived. The temperatures are real, and nodes go silent wherever a
	// window of the data ends.
	assert.Equal(t, "GPUClusterSilent:warning=3 GPUMemoryTemperatureCritical:critical=2 "+
		"GPUMemoryTemperatureHigh:warning=3 GPUNodeSilent:warning=9 GPUNodeTemperatureCritical:critical=2 "+
		"GPUNodeTemperatureHigh:warning=7 GPUTemperatureCritical:critical=2 GPUTemperatureHigh:warning=7 "+
		"GPUThermalThrottling:warning=6", others.Alerts())

	hours := func(expr string) float64 {
		m, err := o.Recorded.Query(t.Context(), rules.Query{Expr: expr, Steps: rules.StepsIn(from, to, step)})
		require.NoError(t, err)
		return float64(m.TotalSamples()) * step.Hours()
	}
	const lost = inventory.MetricFault + `{xid="79"}`
	// The incidents add up to 1878.7 GPU-hours; see benchmarks/realdata/README.md.
	reporting := hours(lost + ` unless on (uuid) varve:ledger_gpu_seconds{state="unknown"}`)
	t.Logf("dead GPUs that still report: %.1f hours", reporting)
	assert.InEpsilon(t, 1878.7, reporting, 0.002)
	assert.Zero(t, hours(inventory.MetricUtilization+" and on (uuid) "+lost))
}
