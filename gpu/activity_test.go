package gpu

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

// load is what a GPU does, in the units of dcgm-exporter. The gauge shows power, while the energy counter grows at
// meanPower if that is set. Negative values are not reported.
type load struct{ utilization, memory, tensor, power, meanPower, clock float64 }

var (
	training = load{utilization: 99, memory: 45, tensor: 0.6, power: 620, clock: 1980}
	hanging  = load{utilization: 100, power: 110, clock: 1980}
	resting  = load{power: 70, clock: 345}
	absent   = load{-1, -1, -1, -1, -1, -1}
)

// phases maps minutes to the load that begins at them.
type phases map[int]load

const lastMinute = 110

// gpuUUID returns the UUID of a node's GPU, such as GPU-n1-1 for the first of n1.
func gpuUUID(node string, index int) string {
	return fmt.Sprintf("GPU-%s-%x", node, (index+int(node[1]))%16)
}

// run adds GPUs to a node, which a job or a pod holds unless its name is empty. See ownerLabelsOf.
func (db memDB) run(node string, first, count int, job string, p phases) {
	for i := first; i < first+count; i++ {
		ls := fmt.Sprintf(`{UUID=%q, Hostname=%q, gpu="%d", modelName="H100", %s}`,
			gpuUUID(node, i), node, i, ownerLabelsOf(job))
		starts := slices.Sorted(maps.Keys(p))
		energy := 1e9
		for k, from := range starts {
			l := p[from]
			to := lastMinute
			if k+1 < len(starts) {
				to = starts[k+1] - 1
			}
			add := func(name string, present float64, v func(minute int) float64) {
				if present >= 0 {
					db.scrape("DCGM_FI_"+name+ls, from, to, 1, v)
				}
			}
			for name, v := range map[string]float64{
				"DEV_GPU_UTIL": l.utilization, "DEV_MEM_COPY_UTIL": l.memory, "PROF_PIPE_TENSOR_ACTIVE": l.tensor,
				"DEV_SM_CLOCK": l.clock,
			} {
				add(name, v, func(int) float64 { return v })
			}
			// The power varies by up to a watt, which is steady enough for device.spinning.
			add("DEV_POWER_USAGE", l.power, func(m int) float64 { return l.power + float64((m+i)%3)/2 })
			add("DEV_TOTAL_ENERGY_CONSUMPTION", l.power, func(int) float64 {
				energy += 60e3 * max(l.power, l.meanPower) // The millijoules of one minute.
				return energy
			})
		}
	}
	for _, byLabels := range db { // A phase replaces the stale marker of the previous one.
		for _, s := range byLabels {
			slices.Reverse(s.Floats)
			s.Floats = slices.CompactFunc(s.Floats, func(a, b promql.FPoint) bool { return a.T == b.T })
			slices.Reverse(s.Floats)
		}
	}
}

func (db memDB) xid(node string, i, from int, code float64) {
	db.constant(fmt.Sprintf(`DCGM_FI_DEV_XID_ERRORS{UUID=%q, Hostname=%q, gpu="%d"}`,
		gpuUUID(node, i), node, i), from, lastMinute, code)
}

// hangs adds a job on four GPUs that hangs for 70 minutes. It takes spinWindow to notice, so 60 of them are stalled.
func hangs(db memDB, job string) {
	db.run("n1", 0, 2, job, phases{0: training, 20: hanging, 90: training})
	db.run("n2", 0, 2, job, phases{0: training, 20: hanging, 90: training})
}

// lookAlike is a healthy job with a phase of the given load.
func lookAlike(l load, minutes int) func(memDB) {
	return func(db memDB) { db.run("n1", 0, 2, "a", phases{0: training, 20: l, 20 + minutes: training}) }
}

// activityCases list the GPU-minutes in the states stalled, blocked and idle, by "workload/state/failed node".
// They cover the minutes 0 to lastMinute. A hang is stalled after the ten minutes of spinWindow. A failure blocks other
// GPUs from the step after it, if they last worked within workedBefore and workedAfter of it.
// GPUWorkloadStalled needs more than 20 stalled minutes, and GPUWorkloadBlocked ten blocked ones.
var activityCases = []struct {
	name    string
	setup   func(memDB)
	minutes map[string]float64
	alerts  string
}{
	{
		name: "hung job",
		setup: func(db memDB) {
			hangs(db, "a")
			db.run("n3", 0, 1, "b", phases{0: training})
		},
		minutes: map[string]float64{"a/stalled/": 4 * 60},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name: "hung from the start, with a rank that has left",
		setup: func(db memDB) {
			db.run("n1", 0, 3, "a", phases{0: hanging, 50: training})
			db.run("n1", 3, 1, "a", phases{0: resting, 50: training})
		},
		minutes: map[string]float64{"a/stalled/": 3 * 40, "a/idle/": 50},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name:    "hung without workload labels",
		setup:   func(db memDB) { hangs(db, "") },
		minutes: map[string]float64{"/stalled/": 4 * 60},
	},
	{
		name: "opted out",
		setup: func(db memDB) {
			hangs(db, "a")
			db.constant(`varve_ignore_stalls{workload="a"}`, 0, lastMinute, 1)
		},
		minutes: map[string]float64{"a/stalled/": 4 * 60},
	},
	{
		name: "opt-out withdrawn",
		setup: func(db memDB) {
			hangs(db, "a")
			db.constant(`varve_ignore_stalls{workload="a"}`, 0, lastMinute, 0)
		},
		minutes: map[string]float64{"a/stalled/": 4 * 60},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name: "one rank stirs now and then",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 20: hanging, 70: training})
			db.run("n1", 1, 1, "a", phases{0: training, 20: resting, 40: training, 41: resting, 55: training, 56: resting})
		},
		// The first GPU is stalled from 30 to 69, and the second idle from 20 to 110. The two minutes of work reduce both.
		minutes: map[string]float64{"a/stalled/": 38, "a/idle/": 89},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name:    "short hang",
		setup:   lookAlike(hanging, 25),
		minutes: map[string]float64{"a/stalled/": 2 * 15},
	},
	{
		name: "peers spin after an XID",
		setup: func(db memDB) {
			db.run("n1", 0, 4, "a", phases{0: training, 20: hanging})
			db.run("n2", 0, 4, "a", phases{0: training, 20: hanging})
			db.xid("n2", 1, 20, 119)
			db.run("n3", 0, 1, "b", phases{0: training, 20: resting, 40: training})
		},
		// The job's seven other GPUs are blocked from 21 to 110. Job b pauses at the same time, but has no failed GPU.
		minutes: map[string]float64{"a/blocked/n2": 7 * 90, "b/idle/": 20},
		alerts:  "GPUNeedsReset:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "peers idle after a GPU vanishes, even once it is back",
		setup: func(db memDB) {
			db.run("n1", 0, 3, "a", phases{0: training, 22: resting, 100: training})
			db.run("n1", 3, 1, "a", phases{0: training, 20: absent, 40: training})
		},
		// The peers are blocked from their stop at 22 until they work again at 100.
		minutes: map[string]float64{"a/blocked/n1": 3 * 78},
		alerts:  "GPUMissing:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "job outlives the failure",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 45: resting, 60: training})
			db.run("n1", 1, 1, "a", phases{0: training, 20: absent})
		},
		// The first GPU works for 25 more minutes, longer than workedAfter, so the failure does not explain its pause.
		minutes: map[string]float64{"a/idle/": 15},
		alerts:  "GPUMissing:critical=1",
	},
	{
		name: "idle long before the failure",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 5: resting, 60: training})
			db.run("n1", 1, 1, "a", phases{0: training, 40: absent})
		},
		// The first GPU stopped 35 minutes before the failure, which is more than workedBefore (30 minutes).
		minutes: map[string]float64{"a/idle/": 55},
		alerts:  "GPUMissing:critical=1",
	},
	{
		name: "exporter restarts",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 10: resting, 50: training})
			db.run("n2", 0, 1, "a", phases{0: training, 20: absent, 22: training})
		},
		// n1 stopped ten minutes before n2 fell silent, which is more than workedBeforeSilence.
		minutes: map[string]float64{"a/idle/": 40},
	},
	{
		name: "node crashes",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 20: resting, 50: training})
			db.run("n2", 0, 1, "a", phases{0: training, 20: absent, 30: training})
		},
		// n1 is idle at minute 20. n2 stays silent beyond MinSilence, so n1 is then blocked until it works again.
		minutes: map[string]float64{"a/idle/": 1, "a/blocked/n2": 29},
		alerts:  "GPUWorkloadBlocked:warning=1",
	},
	{
		name: "GPU vanishes without staleness markers",
		setup: func(db memDB) {
			db.run("n1", 0, 3, "a", phases{0: training, 20: resting, 50: training})
			db.run("n1", 3, 1, "a", phases{0: training, 20: absent})
			db.dropStaleMarkers()
		},
		// Without a marker, the GPU is missed only at minute 21 (see device.late), and blocks the others from 22.
		minutes: map[string]float64{"a/idle/": 3 * 2, "a/blocked/n1": 3 * 28},
		alerts:  "GPUMissing:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "job pauses while scrapes are missed",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 20: resting, 50: training})
			db.run("n2", 0, 1, "a", phases{0: training, 20: absent, 22: training})
		},
		// A short silence blocks only while it lasts: two of the pause's 30 minutes.
		minutes: map[string]float64{"a/idle/": 28, "a/blocked/n2": 2},
	},
	{
		name: "failure takes the exporter down",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "a", phases{0: training, 20: absent, 23: resting, 50: training})
			db.run("n1", 2, 1, "a", phases{0: training, 20: absent})
		},
		// GPUs are not blocked at their first step after a silence, so the two are idle at 23 and blocked from 24 to 49.
		minutes: map[string]float64{"a/idle/": 2, "a/blocked/n1": 2 * 26},
		alerts:  "GPUMissing:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "failed GPU is back at once",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 21: resting, 50: training})
			db.run("n1", 1, 1, "a", phases{0: training, 20: absent, 22: training})
		},
		// The node's other GPU still reports, so this is a failure, not a silence, and blocks from 21 to 49. GPUMissing
		// would need five minutes.
		minutes: map[string]float64{"a/blocked/n1": 29},
		alerts:  "GPUWorkloadBlocked:warning=1",
	},
	{
		name: "pods restart and go on waiting",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a", phases{0: training, 21: resting, 26: absent, 29: resting, 50: training})
			db.run("n1", 0, 1, "", phases{26: resting, 29: absent})
			db.run("n1", 1, 1, "a", phases{0: training, 20: absent})
		},
		// These are the minutes 21 to 49, less the three in which the job does not hold the GPU.
		minutes: map[string]float64{"a/blocked/n1": 26},
		alerts:  "GPUMissing:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "all GPUs out of sight",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "a", phases{0: training, 20: absent, 30: resting, 50: training})
		},
		// GPUs that were silent together do not block each other.
		minutes: map[string]float64{"a/idle/": 2 * 20},
	},
	{
		name: "job pauses while briefly out of sight",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "a", phases{0: training, 20: absent, 22: resting, 50: training})
		},
		minutes: map[string]float64{"a/idle/": 2 * 28},
	},
	{
		name: "slow node",
		setup: func(db memDB) {
			slow := training
			slow.clock = 1400
			db.run("n1", 0, 2, "a", phases{0: training})
			db.run("n2", 0, 2, "a", phases{0: training, 20: slow})
			db.run("n3", 0, 2, "b", phases{0: slow}) // A job is compared only with itself.
			db.run("n4", 0, 2, "b", phases{0: slow})
		},
		alerts: "GPUNodeSlow:warning=1",
	},

	{
		// From here on, the cases resemble a hang, but each lacks a sign of one: unused memory and tensor cores, low power
		// that the energy counter confirms, a duration of spinWindow, or no working GPU in the job.
		name:  "low-batch inference",
		setup: lookAlike(load{utilization: 98, memory: 12, power: 140}, 70),
	},
	{
		name:  "power cap",
		setup: lookAlike(load{utilization: 100, memory: 20, tensor: 0.3, power: 150}, 70),
	},
	{
		name:  "FP64 code",
		setup: lookAlike(load{utilization: 100, memory: 30, power: 170}, 70),
	},
	{
		name:  "code within caches",
		setup: lookAlike(load{utilization: 100, power: 400}, 70),
	},
	{
		name:  "small tensors",
		setup: lookAlike(load{utilization: 100, tensor: 0.05, power: 150}, 70),
	},
	{
		name:  "checkpoint",
		setup: lookAlike(hanging, 9),
	},
	{
		name:  "gauge hits pauses",
		setup: lookAlike(load{utilization: 100, power: 110, meanPower: 160}, 70),
	},
	{
		// The memory utilization is not reported, so nothing shows that it is zero.
		name:  "no memory activity",
		setup: lookAlike(load{utilization: 100, memory: -1, power: 110}, 70),
	},
	{
		name: "trainer awaits rollouts",
		setup: func(db memDB) {
			hangs(db, "a")
			db.run("n3", 0, 1, "a", phases{0: training})
		},
	},
}

// activityFleet has an empty GPU too, which shows the idle power.
func activityFleet(setup func(memDB)) memDB {
	db := memDB{}
	db.run("n9", 0, 1, "", phases{0: resting})
	setup(db)
	return db
}

func TestStalledAndBlockedTime(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, c := range activityCases {
		t.Run(c.name, func(t *testing.T) {
			o := replayModel(t, spec, activityFleet(c.setup), minute(0), minute(lastMinute))
			lost := fmt.Sprintf(`sum_over_time(%s{state=~"stalled|blocked|idle"}[2h]) / 60`, ledger.GPUSeconds)
			got := o.by(minute(lastMinute), lost, "workload", "state", "failed_node")
			assert.True(t, maps.Equal(c.minutes, got), "got %v, want %v", got, c.minutes)
			assert.Equal(t, c.alerts, o.alerts())
			for id, seconds := range o.by(minute(lastMinute), "sum_over_time("+ledger.GPUSeconds+"[1h])", "uuid") {
				assert.Equal(t, 3600.0, seconds, id)
			}
		})
	}
}

func TestPodsOfOneWorkload(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i, pod := range []string{"set-workers-0-0-x2x4z", "set-workers-1-0-b5b7k", "big-master-0", "big-worker-1024"} {
		db.busyGPU(1, i, fmt.Sprintf(`namespace="ml", pod=%q`, pod), 2)
		ls := fmt.Sprintf(`namespace="monitoring", pod="ksm", exported_namespace="ml", exported_pod=%q`, pod)
		if i < 2 {
			db.constant(fmt.Sprintf(`kube_pod_owner{%s, owner_kind="Job", owner_name="set-workers-%d"}`, ls, i), 0, 2, 1)
			db.constant("kube_pod_labels{"+ls+`, label_jobset_sigs_k8s_io_jobset_name="set"}`, 0, 2, 1)
		} else {
			db.constant("kube_pod_labels{"+ls+`, label_varve_ignore_stalls="true"}`, 0, 2, 1)
		}
	}
	o := replayModel(t, defaultSpec(t, time.Minute), db, minute(0), minute(2))
	assert.Equal(t, map[string]float64{"set": 2, "big": 2}, o.by(minute(2), allocation.MetricShare, "workload"))
	assert.Equal(t, map[string]float64{"big": 1}, o.by(minute(2), "varve:workload_ignores_stalls", "workload"))
}

func TestActivityIsTheSameOnAnyRulers(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, c := range activityCases {
		if testing.Short() && c.name != "failure takes the exporter down" && c.name != "short hang" {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			// The rulers take over just before minute 20, at which most cases go wrong.
			requireSameOnAnyRulers(t, spec, activityFleet(c.setup), 18, 52)
		})
	}
}

// requireSameOnAnyRulers compares one recorder with those that take over from a minute on, every other step.
func requireSameOnAnyRulers(t *testing.T, spec *Spec, db memDB, from, to int) {
	all := recordMinutes(t, NewRecorder(spec, Options{}), db.query, 0, to)
	want := memDB{}
	got := memDB{}
	db.insert(filter(all, func(p promql.FPoint) bool { return p.T < minute(from) })...)
	want.insert(filter(all, func(p promql.FPoint) bool { return p.T >= minute(from) })...)
	var r *Recorder
	for n := from; n <= to; n++ {
		if (n-from)%2 == 0 {
			r = NewRecorder(spec, Options{})
		}
		before := r.pipeline // Follow replaces it if it rewinds to a corrected state.
		require.NoError(t, r.Follow(t.Context(), db.query, minute(n)))
		require.True(t, before == r.pipeline, "nothing has been recomputed before minute %d", n)
		m := recordMinutes(t, r, db.query, n, n)
		db.insert(m...)
		got.insert(m...)
	}
	require.Equal(t, want.matrix().String(), got.matrix().String())
}

// dcgm-exporter collects every 30 s, whenever it is scraped, so the energy counter seems to grow unevenly.
func TestSpinningWithHeldReadings(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for at := int64(0); at <= 40*60; at += 25 {
		collected := float64(at / 30 * 30)
		for name, v := range map[string]float64{
			"GPU_UTIL": 100, "MEM_COPY_UTIL": 0, "POWER_USAGE": 110 + math.Sin(collected),
			"TOTAL_ENERGY_CONSUMPTION": 110e3 * collected,
		} {
			ls := labels.FromStrings("__name__", "DCGM_FI_DEV_"+name, "UUID", "GPU-a", "hpc_job", "a")
			db.insert(promql.Series{Metric: ls, Floats: []promql.FPoint{{T: minute(0) + at*1000, F: v}}})
		}
	}
	o := replayModel(t, defaultSpec(t, time.Minute), db, minute(0), minute(40))
	assert.Equal(t, "10-40", o.spans(ledger.GPUSeconds+`{state="stalled"}`))
}

// Nodes 039a and 6a5e started work together. The GPUs of the first spun once the second had fallen off the bus.
func TestRealHang(t *testing.T) {
	if testing.Short() {
		t.Skip("replays a lot of data")
	}
	t.Parallel()
	data, err := realdata.Load("dcgm-sparse")
	require.NoError(t, err)
	const step = 10 * time.Minute
	episodes := func(data []realdata.Series) (list []string) {
		from, to, _ := realdata.Bounds(data)
		o := replayModel(t, defaultSpec(t, step), realDB(data), from, to)
		expr := fmt.Sprintf(`count by (node, state, failed_node) (%s{state=~"stalled|blocked"})`, ledger.GPUSeconds)
		m, err := o.recorded.query(t.Context(), rules.Query{Expr: expr, Steps: rules.StepsIn(from, to, step)})
		require.NoError(t, err)
		for _, s := range m {
			for _, p := range s.Floats {
				at := time.UnixMilli(p.T).UTC().Format("2006-01-02 15:04")
				get := s.Metric.Get
				line := fmt.Sprintf("%s %v %s %.9s %.9s", at, p.F, get("state"), get("node"), get("failed_node"))
				list = append(list, strings.TrimSpace(line))
			}
		}
		return slices.Sorted(slices.Values(list))
	}
	assert.Equal(t, []string{
		"2025-03-15 14:10 4 stalled node_039a", "2025-03-15 14:20 2 stalled node_039a",
		"2025-03-15 14:30 2 stalled node_039a", "2025-03-15 14:40 2 stalled node_039a",
	}, episodes(data))

	// Given a common job label, the failure of 6a5e explains the hang, so the GPUs of 039a count as blocked.
	start := time.Date(2025, 3, 15, 12, 50, 0, 0, time.UTC)
	before := realdata.Between(data, start.Add(-12*time.Hour).UnixMilli(), start.UnixMilli())
	during := realdata.Between(data, start.UnixMilli(), start.Add(130*time.Minute).UnixMilli())
	for i, s := range during {
		if node := s.Labels.Get("Hostname"); strings.HasPrefix(node, "node_039a") || strings.HasPrefix(node, "node_6a5e") {
			during[i].Labels = labels.NewBuilder(s.Labels).Set("hpc_job", "1").Labels()
		}
	}
	var want []string
	for minutes := 0; minutes < 60; minutes += 10 {
		want = append(want, fmt.Sprintf("2025-03-15 14:%02d 4 blocked node_039a node_6a5e", minutes))
	}
	assert.Equal(t, want, episodes(slices.Concat(before, during)))
}
