package gpu_test

import (
	"fmt"
	"maps"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/simulator/fleet"
)

var allConventions = []fleet.Convention{
	fleet.Mixed, fleet.Operator, fleet.OperatorHonor, fleet.Standalone, fleet.Slurm, fleet.AMD, fleet.NvidiaSMI,
}

func TestModelOfExporterPages(t *testing.T) {
	t.Parallel()
	pages, err := realdata.ExporterPages()
	require.NoError(t, err)
	const unknown = -1
	type counts struct{ gpus, allocated float64 }
	want := map[string]counts{
		"operator-exported": {gpus: 8, allocated: 1},
		"operator-honor":    {gpus: 16, allocated: 1},
		"helm-default":      {gpus: 1, allocated: unknown},
		"t4-busy":           {gpus: 1, allocated: unknown},
		"vgpu":              {gpus: 1, allocated: unknown},
		"mig":               {gpus: 1, allocated: 1},
		"fraction":          {gpus: 2, allocated: 1},
		"smi":               {gpus: 1, allocated: unknown},
		"smi-mig":           {gpus: 1, allocated: unknown},
		"amd":               {gpus: 1, allocated: unknown},
	}
	require.Len(t, pages, len(want))
	spec := defaultSpec(t, time.Minute)
	for name, page := range pages {
		o := gputest.Replay(t, spec, realDB(page), minute(0), minute(0))
		get := func(expr string) float64 { return o.By(minute(0), expr)[""] }
		got := counts{gpus: get(inventory.MetricInfo), allocated: get("sum(varve:gpu_allocated) or vector(-1)")}
		assert.Equal(t, want[name], got, name)
		assert.Equal(t, want[name].gpus, get(inventory.MetricHealthy), name)
		assert.Empty(t, o.Alerts(), name)
		if name == "mig" {
			// These are the page's own readings. It has four instances, and a workload holds one slice of seven.
			assert.Equal(t, 112.252, get("varve:gpu_power_watts"))
			assert.Equal(t, 6890.956, get(inventory.MetricEnergy))
			assert.Equal(t, float64(6+4384+6+13)*(1<<20), get("varve:gpu_memory_used_bytes"))
			assert.InDelta(t, 0.408493/7, get(inventory.MetricUtilization), 1e-9)
			assert.InDelta(t, 1.0/7, get(allocation.MetricShare), 1e-9)
		}
	}
}

func TestModelMatchesSimulator(t *testing.T) {
	t.Parallel()
	for _, convention := range allConventions {
		t.Run(string(convention), func(t *testing.T) {
			t.Parallel()
			c := quietFleet(convention, 6, 4)
			c.Inference = 0.4
			c.MIG = 0.3
			c.TimeSlicing = 0.5
			c.Churn = 20
			c.ScrapeInterval = 2 * time.Minute
			c.Inject = []fleet.Injection{
				{Kind: "off_the_bus", Target: "node-00001/1", Start: gputest.Origin.Add(30 * time.Minute), Duration: time.Hour},
				{Kind: "vanished", Target: "node-00002/0", Start: gputest.Origin.Add(45 * time.Minute), Duration: time.Hour},
			}
			f, db := scrapeFleet(t, c, minute(180))
			o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(180))
			seen := map[string]bool{}
			for at := minute(5); at <= minute(180); at += minute(7) - minute(0) {
				compareWithSimulator(t, f, o, at, seen)
			}
			assert.Subset(t, slices.Collect(maps.Keys(seen)), []string{"healthy", "dead", "missing", "free", "shared"})
		})
	}
}

// compareWithSimulator checks the model at one step, and notes in seen which situations it has checked.
func compareWithSimulator(t *testing.T, f *fleet.Fleet, o gputest.Outcome, at int64, seen map[string]bool) {
	c := f.Config()
	byGPU := func(expr string) map[string]float64 { return o.By(at, expr, "uuid") }
	healthy := byGPU(inventory.MetricHealthy)
	allocated := byGPU(allocation.MetricAllocated)
	power := byGPU("varve:gpu_power_watts")
	utilization := byGPU(inventory.MetricUtilization)
	memory := byGPU("varve:gpu_memory_temperature_celsius")
	shares := byGPU(allocation.MetricShare)
	teams := o.By(at, allocation.MetricShare, "uuid", "team")
	if c.Convention == fleet.Mixed { // Its targets have a team label, which takes precedence.
		teams = o.By(at, allocation.MetricShare, "uuid", "namespace")
	}
	named := byGPU(allocation.MetricShare + `{workload!=""}`)
	nodes := o.By(at, inventory.MetricInfo, "uuid", "cluster", "node")
	count := map[string]int{}
	const perGPU = `{uuid!="", __name__=~"varve:gpu_.*", __name__!~"varve:gpu_(workload|busy|activity|model)_.*"}`
	for _, s := range o.At(at, perGPU) {
		count[s.Metric.Get("uuid")]++
	}
	require.Len(t, healthy, c.Nodes*c.GPUsPerNode)
	node := 0
	for i := range f.Targets() {
		target := &f.Targets()[i]
		if target.Kind != fleet.NodeTarget {
			continue
		}
		// The model shows the state at the node's last scrape up to the step.
		scraped := f.NewScraper(target, 0, at-c.ScrapeInterval.Milliseconds()+1).At()
		for index := range c.GPUsPerNode {
			g := f.GPUAt(node, index, scraped)
			id := source.NormalizeID(g.ID)
			where := []any{"%s/%d at minute %d: %+v", g.Node, index, (at - minute(0)) / 60_000, g}
			seen[string(g.Health)] = true
			seen["free"] = seen["free"] || (g.Health == fleet.Healthy && len(g.Owners) == 0)
			seen["shared"] = seen["shared"] || len(g.Owners) > 1
			require.Contains(t, nodes, id+"/"+g.Cluster+"/"+g.Node, where...)
			before := f.GPUAt(node, index, scraped-c.ScrapeInterval.Milliseconds())
			awaitsSecondLook := g.Health == fleet.Missing && before.Health == fleet.Healthy
			require.Equal(t, g.Health == fleet.Healthy || awaitsSecondLook, healthy[id] == 1, where...)
			const maxSeriesPerGPU = 13 // As docs/reference/gpu-model.md promises.
			require.LessOrEqual(t, count[id], maxSeriesPerGPU, where...)
			if g.Health != fleet.Healthy {
				continue
			}
			// The simulated AMD exporter rounds to whole watts.
			require.InDelta(t, g.Watts, power[id], 0.51, where...)
			require.Equal(t, g.MemoryCelsius, memory[id], where...)
			// The simulated nvidia-smi has no utilization under MIG.
			if _, known := utilization[id]; known || c.Convention != fleet.NvidiaSMI {
				require.InDelta(t, g.Utilization, utilization[id], 1e-5, where...)
			}
			if c.Convention == fleet.Standalone || c.Convention == fleet.NvidiaSMI {
				require.NotContains(t, named, id, where...)
				continue
			}
			share := 0.0
			byTeam := map[string]float64{}
			for _, owner := range g.Owners {
				share += owner.Share
				if strings.Contains(owner.Workload, "-") { // A pod.
					byTeam[owner.Team] += owner.Share
				}
			}
			if c.Convention != fleet.Mixed { // Its free MIG instances hold memory.
				require.Contains(t, allocated, id, where...)
				require.Equal(t, len(g.Owners) > 0, allocated[id] == 1, where...)
				require.InDelta(t, share, shares[id], 1e-9, where...)
			}
			for team, want := range byTeam {
				require.InDelta(t, want, teams[id+"/"+team], 1e-9, where...)
			}
		}
		node++
	}
}

// A Multi-Instance GPU (MIG) profile such as 3g.40gb has 3 compute slices. An A100 has 7 in all, and an A30 has 4.
func TestMIGShares(t *testing.T) {
	t.Parallel()
	want := map[string]float64{
		"3g.40gb": 3.0 / 7, "1g.12gb": 1.0 / 7, "1g.10gb+me": 1.0 / 7, "7g.80gb": 1, "1c.2g.20gb": 2.0 / 7,
		"1g.6gb": 0.25, "2g.12gb": 0.5, "4g.24gb": 1, // A30.
	}
	db := memDB{}
	for profile := range want {
		name := "NVIDIA A100-SXM4-80GB"
		if slices.Contains([]string{"1g.6gb", "2g.12gb", "4g.24gb"}, profile) {
			name = "NVIDIA A30"
		}
		instance := fmt.Sprintf(`{UUID=%q, GPU_I_ID="1", GPU_I_PROFILE=%[1]q, modelName=%q, pod="p"}`, profile, name)
		db.Constant("DCGM_FI_DEV_GPU_TEMP"+instance, 0, 0, 40)
		db.Constant("DCGM_FI_PROF_GR_ENGINE_ACTIVE"+instance, 0, 0, 1)
	}
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(0))
	for _, metric := range []string{allocation.MetricShare, inventory.MetricUtilization, allocation.MetricWorkloadBusy} {
		assert.InDeltaMapValues(t, want, o.By(minute(0), metric, "uuid"), 1e-9, metric)
	}
}

func TestSchedulerLabels(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for series, v := range map[string]float64{
		`DCGM_FI_DEV_GPU_TEMP{UUID="a", Hostname="dcgm-exporter-x", namespace="ml", pod="train-0-abcde"}`: 40,
		`DCGM_FI_DEV_GPU_TEMP{UUID="b", Hostname="n2", namespace="web", pod="llm-5d8f7c9b64-x2x7k"}`:      40,
		`DCGM_FI_DEV_GPU_TEMP{UUID="c", Hostname="n3", hpc_job="17"}`:                                     40,
		`DCGM_FI_DEV_GPU_TEMP{uuid="e", node="n5", pod_namespace="old", pod_name="job"}`:                  40,

		`amd_gpu_power_usage{serial_number="d", hostname="n4"}`:                                                     90,
		`amd_gpu_used_vram{serial_number="d", job_id="18", job_user="bo", namespace="amd", pod="metrics-exporter"}`: 9,

		`kube_pod_info{pod="dcgm-exporter-x", node="n1"}`:                                           1,
		`kube_node_labels{node="n1", label_rack="r1"}`:                                              1,
		`kube_pod_labels{namespace="ml", pod="train-0-abcde", label_team="vision"}`:                 1,
		`kube_pod_owner{namespace="ml", pod="train-0-abcde", owner_kind="Job", owner_name="train"}`: 1,
		`kube_node_status_allocatable{node="n1", resource="nvidia_com_gpu"}`:                        8,
		`kube_pod_status_phase{namespace="ml", pod="next", phase="Pending"}`:                        1,

		`kube_pod_container_resource_requests{namespace="ml", pod="train-0-abcde", resource="nvidia_com_gpu", node="n1"}`: 1,
		`kube_pod_container_resource_requests{namespace="ml", pod="next", resource="nvidia_com_gpu"}`:                     4,

		`slurm_job_info{job_id="17", account="physics", user="al"}`: 1,
	} {
		db.Constant(series, 0, 0, v)
	}
	// GPU a gets its node from the exporter's pod, and its team and workload from kube-state-metrics. b and e fall back
	// to the namespace and the pod's name without generated suffixes. c and d run Slurm jobs. Only job 17 has an
	// account, which becomes its team.
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(0))
	assert.Equal(t,
		map[string]float64{
			"r1/n1/vision/train/": 1, "/n2/web/llm/": 1, "/n3/physics/17/al": 1, "/n4//18/bo": 1, "/n5/old/job/": 1,
		},
		o.By(minute(0), allocation.MetricShare, "rack", "node", "team", "workload", "user"))
	assert.Equal(t, map[string]float64{"capacity": 8, "allocated": 1, "queued": 4},
		o.By(minute(0), "varve:scheduler_gpus", "state"))
}

// The examples in the reference change a limit, turn an alert off and add a vendor.
func TestOverrideExample(t *testing.T) {
	t.Parallel()
	doc, err := os.ReadFile("../docs/reference/gpu-model.md")
	require.NoError(t, err)
	var examples []string
	for _, m := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllSubmatch(doc, -1) {
		examples = append(examples, string(m[1]))
	}
	db := memDB{}
	db.Constant(`DCGM_FI_DEV_GPU_TEMP{UUID="a", Hostname="n1", pod="idle"}`, 0, 70, 78)
	db.Constant(`DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1", pod="idle"}`, 0, 70, 0)
	db.Constant(`acme_power_milliwatts{serial="b", card="3", instance="n2:9000"}`, 0, 70, 250_000)
	db.Constant(`acme_memory_celsius{serial="b", card="3", instance="n2:9000"}`, 0, 70, 86)

	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(70))
	assert.Equal(t, "GPUAllocatedButIdle:info=1", o.Alerts())
	// The examples turn off that alert, which takes an hour to fire. They set limits of 80 °C for GPU a and 90 °C for
	// the memory of b. That leaves 2 and 4 °C of headroom, and the alerts fire at 3 and 5 °C or less.
	o = gputest.Replay(t, modelSpec(t, gpu.DefaultConfig(), examples...), db, minute(0), minute(70))
	assert.Equal(t, "GPUMemoryTemperatureHigh:warning=1 GPUTemperatureHigh:warning=1", o.Alerts())
	assert.Equal(t, map[string]float64{"n2/3/b/acme": 250},
		o.By(minute(70), "varve:gpu_power_watts * on (uuid) group_right varve:gpu_info", "node", "gpu", "uuid", "vendor"))
}

func TestOverridesMatchByName(t *testing.T) {
	for _, c := range []struct {
		group, kind, name string
		builtIn           int // The rules of that name that remain.
	}{
		{"varve.gpu", "alert", "GPULost", 0},
		{"varve.gpu.mine", "alert", "GPUClusterSilent", 0},
		{"varve.gpu.alerts", "alert", "PortDown", 0},
		{"varve.gpu", "record", "varve:node_hot_gpus", 0},
		// The Kubernetes group has a rule of this name, and so does Slurm's. A new group replaces neither.
		{"varve.gpu.slurm", "record", "varve:scheduler_gpus", 1},
		{"varve.gpu.pbs", "record", "varve:scheduler_gpus", 2},
	} {
		const file = "groups: [{name: %s, rules: [{%s: %q, expr: a}, {%[2]s: %[3]q, expr: b}]}]"
		var builtIn, custom int
		for _, r := range modelSpec(t, gpu.DefaultConfig(), fmt.Sprintf(file, c.group, c.kind, c.name)).Group.Rules {
			if r.Name != c.name {
				continue
			}
			if r.BuiltIn {
				builtIn++
			} else {
				custom++
			}
		}
		assert.Equal(t, c.builtIn, builtIn, c)
		assert.Equal(t, 2, custom, c)
	}
}

func TestAlertsDoNotReplaceRecordingRules(t *testing.T) {
	const overrides = `groups:
- {name: varve.gpu.alerts, rules: [{alert: "varve:node_hot_gpus", expr: up}]}`
	assert.Equal(t, defaultSpec(t, time.Minute).Recording().Group.Fingerprint(),
		modelSpec(t, gpu.DefaultConfig(), overrides).Recording().Group.Fingerprint())
}

func TestReferenceListsAllSeries(t *testing.T) {
	doc, err := os.ReadFile("../docs/reference/gpu-model.md")
	require.NoError(t, err)
	for _, name := range gpu.RecordedNames(defaultSpec(t, time.Minute)) {
		assert.True(t, strings.HasPrefix(name, "varve:ledger_") || strings.Contains(string(doc), "`"+name+"`"), name)
	}
}

// A rule that read a later one would lag by a step, and make backfills evaluate each step on its own.
func TestRulesReadOnlyEarlierRules(t *testing.T) {
	all := defaultSpec(t, time.Minute).Group.Rules
	for i, r := range all {
		for _, later := range all[i:] {
			require.False(t, r.Reads(later), "%s reads %s", r.Name, later.Name)
		}
	}
}

// The recorder caches labels and rows across steps, but must let go of those of workloads that have ended.
func TestModelReleasesItsInputs(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for n := range 30 {
		addWorking(db, fmt.Sprintf(`%s, pod="p%d"`, gpuA, n), n, n)
		db.Constant(fmt.Sprintf(`kube_pod_labels{pod="p%d"}`, n), n, n, 1)
	}
	r := gpu.NewRecorder(defaultSpec(t, time.Minute), gpu.Options{})
	var early []weak.Pointer[source.LabelSet]
	for n := range 30 {
		gputest.Record(t, r, db.Query, n, n)
		if n >= 10 {
			continue
		}
		early = append(early, weak.Make(r.Devices()[0].Info[0].LabelSet))
		for _, rows := range r.Step().Workloads {
			early = append(early, weak.Make(rows[0].LabelSet))
		}
	}
	runtime.GC()
	require.NotEmpty(t, early)
	for _, set := range early {
		require.Nil(t, set.Value())
	}
	// Keeping even one series for each of the 30 pods would exceed this. Their runs are remembered for an hour.
	addWorking(db, gpuA, 30, 100)
	gputest.Record(t, r, db.Query, 30, 99)
	written := memDB{}
	_, err := r.Record(t.Context(), db.Query, rules.StepsIn(minute(100), minute(100), time.Minute), written.Write)
	require.NoError(t, err)
	require.Less(t, len(written.Matrix()), 55)
}
