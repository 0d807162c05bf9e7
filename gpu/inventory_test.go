package gpu_test

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/fleet"
)

// addWorking adds the readings of a GPU whose driver was loaded just before the first of them.
// A second call for the same GPU thus restarts the energy counter, which the model takes for a reset.
func addWorking(db memDB, labels string, from, to int) {
	db.Constant("DCGM_FI_DEV_GPU_TEMP{"+labels+"}", from, to, 40)
	db.Scrape("DCGM_FI_DEV_POWER_USAGE{"+labels+"}", from, to, 1, func(m int) float64 { return 100.5 + float64(m%2) })
	db.Scrape("DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{"+labels+"}", from, to, 1,
		func(m int) float64 { return 6e6 * float64(m-from+1) })
}

const (
	gpuA = `UUID="GPU-a", Hostname="n1", gpu="0"`
	gpuB = `UUID="GPU-b", Hostname="n1", gpu="1"`
	gpuC = `UUID="GPU-c", Hostname="n2", gpu="0"`
	xidA = "DCGM_FI_DEV_XID_ERRORS{" + gpuA + "}"
)

// inventoryCase describes what happens to the GPU "a" in an hour. Missing GPUs expire after 45 minutes.
type inventoryCase struct {
	name      string
	setup     func(memDB)
	listed    string // The minutes in which it is in the inventory; see outcome.spans.
	unhealthy string // The minutes in which it is unhealthy.
	alerts    string
}

// The XIDs 48, 119, 120 and 136 (see inventory/xid.go) keep a GPU unhealthy until it is reset,
// and of these only 136 is a warning. 79 means that the GPU has fallen off the bus. 31, 43 and 45 leave it healthy. An
// XID that a GPU has in its first sample may be months old, and counts only if the readings are frozen or absent.
//
// GPUMissing needs another GPU of the node to report. Otherwise the node is silent, and GPUNodeSilent fires only after
// 15 minutes, so shorter absences raise no alert. It is critical if a scheduler lists the node. A second db.working for
// a GPU is a reset, which ends an XID fault: with one from minute 32, the GPU is unhealthy up to minute 31.
var inventoryCases = []inventoryCase{
	{
		name: "missing until it returns",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 9)
			addWorking(db, gpuA, 40, 60)
			addWorking(db, gpuB, 0, 60)
		},
		listed:    "0-60",
		unhealthy: "11-39",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "missing without staleness markers",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuB, 0, 60)
			db.DropStaleMarkers()
		},
		listed: "0-60",
		// The sample of minute 19 counts for the five minutes of MinSilence.
		unhealthy: "25-60",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "missing after its node has rebooted",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuB, 0, 19)
			addWorking(db, gpuB, 22, 60)
			addWorking(db, gpuC, 0, 60)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "XID after a failed scrape",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			db.Scrape("DCGM_FI_DEV_POWER_USAGE{"+gpuA+`, job="x"}`, 21, 60, 1, func(m int) float64 { return 90.5 + float64(m) })
			db.Constant(xidA, 21, 60, 48)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "expired",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 9)
			addWorking(db, gpuB, 0, 60)
		},
		// The last sample is at minute 9, and the expiry is 45 minutes.
		listed:    "0-54",
		unhealthy: "11-54",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "replaced in its slot",
		setup: func(db memDB) {
			addWorking(db, gpuA+`, pci_bus_id="1"`, 0, 9)
			addWorking(db, `UUID="other", Hostname="n1", gpu="0", pci_bus_id="2"`, 12, 60)
			addWorking(db, `UUID="new", Hostname="n1", gpu="1", pci_bus_id="1"`, 30, 60)
		},
		listed:    "0-29",
		unhealthy: "11-29",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "replaced at its index",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, `UUID="new", Hostname="n1", gpu="0"`, 22, 60)
			db.DropStaleMarkers()
		},
		// Without stale markers, it counts as reporting for MinSilence. Prune removes it as soon as it is missing.
		listed: "0-24",
	},
	{
		// Only a GPU that arrives after the last sample of a missing one replaces it; see Device.replaces.
		name: "not replaced by a neighbor that moves up",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuB, 0, 19)
			addWorking(db, `UUID="GPU-b", Hostname="n1", gpu="0"`, 20, 60)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "retired, and added back",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 9)
			addWorking(db, gpuA, 30, 34)
			addWorking(db, gpuC, 0, 60)
			db.Act(inventory.ActionRetire, "a", 5) // It is still reporting.
			db.Act(inventory.ActionRetire, "a", 20)
			db.Act(inventory.ActionRetire, "a", 45)
		},
		listed:    "0-19 30-44",
		unhealthy: "11-19 36-44",
	},
	{
		name: "scaled down",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 9)
			addWorking(db, gpuC, 0, 60)
			db.Constant(`kube_node_info{node="n1"}`, 0, 14, 1)
			db.Constant(`kube_node_info{node="n2"}`, 0, 60, 1)
		},
		listed:    "0-14",
		unhealthy: "11-14",
	},
	{
		// GPUClusterSilent needs at least two silent nodes, and cluster b has only one.
		name: "silent cluster beside one without a cluster label",
		setup: func(db memDB) {
			addWorking(db, gpuA+`, cluster="b"`, 0, 19)
			db.Constant(`kube_node_info{cluster="b", node="n1"}`, 0, 19, 1)
			addWorking(db, gpuC, 0, 60)
			db.Constant(`kube_node_info{node="n2"}`, 0, 60, 1)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUNodeSilent:critical=1",
	},
	{
		name: "two XIDs from two scrapes",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 29)
			addWorking(db, gpuA, 32, 60)
			db.Constant("DCGM_FI_DEV_XID_ERRORS{"+gpuA+`, instance="a"}`, 10, 60, 119)
			db.Constant("DCGM_FI_DEV_XID_ERRORS{"+gpuA+`, instance="b"}`, 20, 60, 43)
		},
		listed:    "0-60",
		unhealthy: "10-31",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "silent node that Kubernetes lists",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuB, 0, 19)
			addWorking(db, gpuC, 0, 60)
			db.Constant(`kube_node_info{node="n1"}`, 0, 60, 1)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUNodeSilent:critical=1",
	},
	{
		name: "silent node without a scheduler",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuC, 0, 60)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUNodeSilent:warning=1",
	},
	{
		name: "silent cluster",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 19)
			addWorking(db, gpuC, 0, 20)
			db.Constant(`kube_node_info{node="n1"}`, 0, 19, 1)
			db.Constant(`kube_node_info{node="n2"}`, 0, 19, 1)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUClusterSilent:critical=1",
	},
	{
		name: "XID outlasts later codes and an exporter restart",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 39)
			addWorking(db, gpuA, 42, 60)
			db.Constant(xidA, 10, 14, 48)
			db.Constant(xidA, 16, 19, 45)
		},
		listed:    "0-60",
		unhealthy: "10-41",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "worse XID takes over",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 60)
			db.Constant(xidA, 10, 14, 136)
			db.Constant(xidA, 16, 60, 48)
		},
		listed:    "0-60",
		unhealthy: "10-60",
		alerts:    "GPUNeedsReset:critical=1 GPUNeedsReset:warning=1",
	},
	{
		name: "old XID after a reset",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 29)
			addWorking(db, gpuA, 32, 60)
			db.Constant(xidA, 10, 60, 119)
		},
		listed:    "0-60",
		unhealthy: "10-31",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "cleared twice",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 60)
			db.Constant(xidA, 20, 38, 119)
			db.Constant(xidA, 40, 60, 120)
			db.Act(inventory.ActionClear, "a", 25)
			db.Act(inventory.ActionClear, "a", 45)
		},
		listed:    "0-60",
		unhealthy: "20-24 40-44",
		alerts:    "GPUNeedsReset:critical=2",
	},
	{
		name: "lost before the model started",
		setup: func(db memDB) {
			db.Constant("DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", 0, 43, 312.5)
			db.Constant(xidA, 0, 43, 79)
			addWorking(db, gpuA, 45, 60)
		},
		listed: "0-60",
		// The constant power counts as frozen after ten minutes. Recovery takes two changed samples; see
		// minLiveChanges.
		unhealthy: "10-45",
		alerts:    "GPULost:critical=1",
	},
	{
		name: "lost before the model started, without readings",
		setup: func(db memDB) {
			db.Constant("DCGM_FI_DEV_GPU_UTIL{"+gpuA+"}", 0, 60, 0)
			db.Constant(xidA, 0, 60, 79)
		},
		listed:    "0-60",
		unhealthy: "0-60",
		alerts:    "GPULost:critical=1",
	},
	{
		name: "XID from before the first sample, and then a new one",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 60)
			db.Constant(xidA, 0, 38, 119)
			db.Constant(xidA, 40, 60, 48)
			addWorking(db, gpuB, 5, 60)
			db.Constant("DCGM_FI_DEV_XID_ERRORS{"+gpuB+"}", 5, 60, 31)
		},
		listed:    "0-60",
		unhealthy: "40-60",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "XID from before the first sample that a scrape lacks, and then again",
		setup: func(db memDB) {
			addWorking(db, gpuA, 0, 60)
			db.Constant(xidA, 0, 10, 48)
			// After a short gap, this is still the old XID. After the gap of more than MinSilence, it is a new one.
			db.Constant(xidA, 12, 29, 48)
			db.Constant(xidA, 40, 60, 48)
		},
		listed:    "0-60",
		unhealthy: "40-60",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "missing after its last workload",
		setup: func(db memDB) {
			addWorking(db, gpuA+`, pod="train"`, 0, 9)
			addWorking(db, gpuA, 40, 60)
			addWorking(db, gpuB, 0, 60)
		},
		listed:    "0-60",
		unhealthy: "11-39",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "dated XID from before the first sample, and then again",
		setup: func(db memDB) {
			db.Constant(`nvidia_smi_gpu_info{uuid="a"}`, 0, 60, 1)
			db.Constant(`nvidia_smi_temperature_gpu{uuid="a"}`, 0, 60, 40)
			db.Scrape(`nvidia_smi_xid_last_timestamp_seconds{uuid="a", xid="48"}`, 0, 60, 1,
				gputest.SwitchAt(40, source.Seconds(minute(-60)), source.Seconds(minute(40))))
		},
		listed:    "0-60",
		unhealthy: "40-60",
		alerts:    "GPUNeedsReset:critical=1",
	},
	{
		name: "not replaced by a GPU that has reported beside it",
		setup: func(db memDB) {
			addWorking(db, gpuA+`, pci_bus_id="1"`, 0, 19)
			addWorking(db, `UUID="other", Hostname="n1", gpu="0", pci_bus_id="1"`, 0, 60)
		},
		listed:    "0-60",
		unhealthy: "21-60",
		alerts:    "GPUMissing:critical=1",
	},
	{
		name: "replaced by a GPU from another node",
		setup: func(db memDB) {
			addWorking(db, gpuA+`, pci_bus_id="1"`, 0, 19)
			addWorking(db, gpuC+`, pci_bus_id="1"`, 0, 19)
			addWorking(db, `UUID="GPU-c", Hostname="n1", gpu="0", pci_bus_id="1"`, 25, 60)
		},
		listed:    "0-24",
		unhealthy: "21-24",
	},
	{
		name: "frozen",
		setup: func(db memDB) {
			db.Scrape("DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", 0, 60, 1,
				// The power is constant from minute 5 to 49, and FrozenAfter is ten minutes.
				func(m int) float64 { return 300.5 + float64(min(m, 5)+max(m, 49)) })
		},
		listed:    "0-60",
		unhealthy: "15-49",
		alerts:    "GPUTelemetryFrozen:warning=1",
	},
	{
		name: "frozen at ten-minute scrapes",
		setup: func(db memDB) {
			db.Scrape("DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", 0, 60, 10, func(m int) float64 { return 300.5 + float64(min(m, 10)) })
		},
		listed: "0-60",
		// The value of minute 10 must repeat twice; see minFrozenRepeats.
		unhealthy: "30-60",
		alerts:    "GPUTelemetryFrozen:warning=1",
	},
	{
		// Without an energy counter, a constant integer is no sign of frozen readings; see Device.frozen.
		name: "idle at whole watts",
		setup: func(db memDB) {
			db.Constant("DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", 0, 60, 60)
		},
		listed: "0-60",
	},
}

func inventorySpec(t *testing.T) *gpu.Spec {
	cfg := gpu.DefaultConfig()
	cfg.Expiry = 45 * time.Minute
	return modelSpec(t, cfg, "")
}

func TestInventory(t *testing.T) {
	t.Parallel()
	spec := inventorySpec(t)
	for _, c := range inventoryCases {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			c.setup(db)
			o := gputest.Replay(t, spec, db, minute(0), minute(60))
			assert.Equal(t, c.listed, o.Spans(`varve:gpu_info{uuid="a"}`))
			assert.Equal(t, c.unhealthy, o.Spans(`varve:gpu_healthy{uuid="a"} == 0`))
			assert.Equal(t, c.alerts, o.Alerts())
		})
	}
}

// A failure is counted at the first step with evidence against the GPU itself. Silence of its whole node is none.
func TestFailuresAreCountedOnce(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ inventoryCase, countedAt string }{
		{"missing until it returns", "11-11"},
		{"missing after its node has rebooted", "23-23"},
		{"XID after a failed scrape", "21-21"},
		{"XID outlasts later codes and an exporter restart", "10-10"},
		{"silent node without a scheduler", ""},
	} {
		t.Run(c.inventoryCase, func(t *testing.T) {
			i := slices.IndexFunc(inventoryCases, func(ic inventoryCase) bool { return ic.name == c.inventoryCase })
			require.NotEqual(t, -1, i, "no such case")
			db := memDB{}
			inventoryCases[i].setup(db)
			o := gputest.Replay(t, inventorySpec(t), db, minute(0), minute(60))
			assert.Equal(t, c.countedAt, o.Spans(failure.MetricFailedParts+`{uuid="a"}`))
		})
	}
}

// A ruler that takes over at any step records the same series as one that never stopped.
func TestRestore(t *testing.T) {
	t.Parallel()
	stride := 1 // Minutes between the restarts that are tried.
	if testing.Short() {
		stride = 3
	}
	spec := inventorySpec(t)
	for _, c := range inventoryCases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			db := memDB{}
			c.setup(db)
			sources := map[string]promql.Matrix{} // Evaluating them again after each restart would take a minute.
			record := func(db memDB, from int) promql.Matrix {
				query := func(ctx context.Context, q rules.Query) (_ promql.Matrix, err error) {
					if q.Internal {
						return db.Query(ctx, q)
					}
					if _, ok := sources[q.Expr]; !ok {
						all := q
						all.Steps = rules.StepsIn(minute(0), minute(60), time.Minute)
						sources[q.Expr], err = db.Query(ctx, all)
					}
					wanted := func(p promql.FPoint) bool { return q.Steps.Start <= p.T && p.T <= q.Steps.End }
					return gputest.Filter(sources[q.Expr], wanted), err
				}
				return gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), query, from, 60)
			}
			want := record(db, 0)
			for from := 1; from <= 60; from += stride {
				stored := maps.Clone(db)
				wanted := memDB{}
				got := memDB{}
				stored.Insert(gputest.Filter(want, func(p promql.FPoint) bool { return p.T < minute(from) })...)
				wanted.Insert(gputest.Filter(want, func(p promql.FPoint) bool { return p.T >= minute(from) })...)
				got.Insert(record(stored, from)...)
				gputest.RequireSameMatrix(t, wanted.Matrix(), got.Matrix(), "restart at minute %d", from)
			}
		})
	}
}

// The value of a completion marker must be its own timestamp; see lastStep.
func TestRestoreIgnoresImpossibleHeartbeats(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	db := memDB{}
	addWorking(db, gpuA, 0, 40)
	addWorking(db, gpuB, 0, 5) // Only the restored inventory knows it.
	before := gputest.Replay(t, spec, db, minute(0), minute(29)).Recorded
	betweenSteps, earlierStep := source.Seconds(minute(29))+30, source.Seconds(minute(2))
	for _, v := range []float64{4e9, betweenSteps, earlierStep, 1, -1, math.Inf(1), math.NaN()} {
		for _, more := range []string{"", `{job="other"}`} {
			stored := maps.Clone(db)
			stored.Insert(before.Matrix()...)
			ls, err := parser.NewParser(parser.Options{}).ParseMetric(output.MetricCompletion + more)
			require.NoError(t, err)
			stored.Insert(promql.Series{Metric: ls, Floats: []promql.FPoint{{T: minute(29) + 1, F: v}}})
			m := gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), stored.Query, 30, 40)
			after := gputest.Outcome{T: t, Recorded: memDB{}}
			after.Recorded.Insert(m...)
			// The steps 30 to 40 have 60 seconds each.
			assert.Equal(t, map[string]float64{"a": 660, "b": 660},
				after.By(minute(40), "sum_over_time("+ledger.GPUSeconds+"[1h])", "uuid"),
				"%s%s %v", output.MetricCompletion, more, v)
		}
	}
}

// Commit 085100e6 writes checkpoints of version 3, and 16 copies of each completion marker.
func TestContinuesFromPreviousCheckpointVersion(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	db := memDB{}
	addWorking(db, gpuA, 0, 40)
	addWorking(db, gpuB, 0, 5)
	want := gputest.Replay(t, spec, maps.Clone(db), minute(0), minute(40))
	for _, s := range gputest.Replay(t, spec, maps.Clone(db), minute(0), minute(29)).Recorded.Matrix() {
		b := labels.NewBuilder(s.Metric)
		if s.Metric.Get("version") == output.CheckpointVersion {
			b.Set("version", "3")
		}
		if s.Metric.Get("__name__") != output.MetricCompletion {
			db.Insert(promql.Series{Metric: b.Labels(), Floats: s.Floats})
			continue
		}
		for lane := range 16 {
			db.Insert(promql.Series{Metric: b.Set("lane", fmt.Sprintf("%x", lane)).Labels(), Floats: s.Floats})
		}
	}
	// The second recorder finds both kinds of markers.
	db.Insert(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), db.Query, 30, 34)...)
	db.Insert(gputest.Record(t, gpu.NewRecorder(spec, gpu.Options{}), db.Query, 35, 40)...)

	got := gputest.Outcome{T: t, Recorded: db}
	for _, metric := range []string{ledger.GPUSeconds, failure.MetricFailedParts} {
		expr := "sum_over_time(" + metric + "[1h])"
		assert.Equal(t, want.By(minute(40), expr, "uuid"), got.By(minute(40), expr, "uuid"), metric)
	}
	assert.Len(t, got.At(minute(40), output.MetricCompletion+" == time()"), 1)
}

func TestScrapeIntervals(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, interval := range []time.Duration{5 * time.Second, 90 * time.Second, 5 * time.Minute, 10 * time.Minute} {
		for _, markers := range []bool{true, false} {
			c := quietFleet(fleet.Operator, 4, 2)
			c.ScrapeInterval = interval
			c.MIG = 0
			for target, kind := range map[string]string{
				"node-00001/0": "off_the_bus", "node-00002/1": "vanished", "node-00003": "hang",
			} {
				c.Inject = append(c.Inject, fleet.Injection{Kind: kind, Target: target, Start: gputest.Origin.Add(time.Hour)})
			}
			_, db := scrapeFleet(t, c, minute(110))
			if !markers {
				db.DropStaleMarkers()
			}
			o := gputest.Replay(t, spec, db, minute(0), minute(110))
			name := fmt.Sprint(interval, " markers=", markers)
			assert.Equal(t, "GPULost:critical=1 GPUMissing:critical=1 GPUNodeTelemetryFrozen:warning=1", o.Alerts(), name)
			// The faults start at minute 60. How soon the first is noticed depends on the scrape interval.
			assert.Regexp(t, `^[67]\d-110$`, o.Spans("varve:gpu_healthy == 0"), name)
		}
	}
}

func TestOwnershipWithoutStalenessMarkers(t *testing.T) {
	t.Parallel()
	db := memDB{}
	addWorking(db, gpuA+`, pod="first"`, 0, 9)
	addWorking(db, gpuA+`, pod="second"`, 10, 19)
	addWorking(db, gpuA, 20, 40)
	db.DropStaleMarkers()
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(40))
	assert.Equal(t, "0-9", o.Spans(allocation.MetricShare+`{workload="first"} == 1`))
	assert.Equal(t, "10-19", o.Spans(allocation.MetricShare+`{workload="second"} == 1`))
	assert.Equal(t, "20-40", o.Spans(allocation.MetricAllocated+" == 0"))
}

// The first job's last readings are higher than those of the second, and stay within the lookback.
func TestReadingsWithoutStalenessMarkers(t *testing.T) {
	t.Parallel()
	for _, e := range []struct{ util, power, id string }{
		{"DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_POWER_USAGE", gpuA},
		{"amd_gpu_gfx_activity", "amd_gpu_power_usage", `serial_number="a"`},
	} {
		db := memDB{}
		for i, job := range []string{`, pod="train"`, `, pod="notebook"`, ""} {
			labels := "{" + e.id + job + "}"
			db.Constant(e.util+labels, 20*i, 20*i+19, []float64{90, 2, 0}[i])
			db.Scrape(e.power+labels, 20*i, 20*i+19, 1, func(m int) float64 { return 500.5 - float64(200*i+m%2) })
		}
		db.DropStaleMarkers()
		o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(59))
		assert.Equal(t, "0-19", o.Spans(ledger.GPUSeconds+`{state="busy"}`), e.util)
		assert.Equal(t, "40-59", o.Spans("varve:gpu_power_watts < 200"), e.util)
		assert.Empty(t, o.Spans(inventory.MetricFault), e.util)
	}
}

// The exporters take turns, spell the UUID differently, and only one of them knows the node and the workload.
func TestTwoExporters(t *testing.T) {
	t.Parallel()
	db := memDB{}
	db.Scrape(`DCGM_FI_DEV_GPU_TEMP{pod="train", `+gpuA+"}", 0, 30, 4, func(int) float64 { return 40 })
	db.Constant(`nvidia_smi_gpu_info{uuid="a", index="0", instance="10.0.0.1:9835"}`, 0, 30, 1)
	db.Constant(`nvidia_smi_temperature_gpu{uuid="a"}`, 0, 30, 41)
	db.Constant(`nvidia_smi_power_draw_watts{uuid="a"}`, 0, 30, 300)
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(30))
	assert.Len(t, o.Recorded[inventory.MetricInfo], 1)
	assert.Equal(t, "0-30", o.Spans(`varve:gpu_temperature_celsius{node="n1"} == 40`))
	assert.Equal(t, "0-30", o.Spans(allocation.MetricWorkloadPower+`{workload="train"} == 300`))
}
