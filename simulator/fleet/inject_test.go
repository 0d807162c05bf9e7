package fleet

import (
	"cmp"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func healthy(c *Config) {
	c.Failures = 0
	c.Rollouts = 0
	c.Garbage = 0
	c.NoIdleJobs = true
	c.NoJitter = true
}

// readings returns the values of a GPU by short metric name, from the next scrape of s at or after t.
func readings(s *Scraper, gpu int, t int64) map[string]float64 {
	for s.At() < t {
		s.Scrape(&countingAppender{})
	}
	c := newRecorder()
	s.Scrape(c)
	values := map[string]float64{}
	for k, ps := range c.series {
		if ls := series.LabelBytes(k); string(ls.Get("gpu")) == strconv.Itoa(gpu) && !value.IsStaleNaN(ps[0].v) {
			values[strings.TrimPrefix(string(ls.Get("__name__")), "DCGM_FI_DEV_")] = ps[0].v
		}
	}
	return values
}

func TestInject(t *testing.T) {
	type values = map[string]float64
	// The bounds are exclusive: XID_ERRORS above 78 stands for XID 79; see defaultXIDs. A firmware hang freezes the
	// readings before its XID shows.
	tests := map[string]struct {
		target       string
		xid          int
		health       Health
		frozen       bool
		above, below values
	}{
		"gpu_hot":       {above: values{"GPU_TEMP": 92}},
		"memory_hot":    {above: values{"MEMORY_TEMP": 102}},
		"thermal":       {above: values{"MEMORY_TEMP": 100, "THERMAL_VIOLATION": 0}},
		"throttling":    {above: values{"GPU_TEMP": 85, "THERMAL_VIOLATION": 0}, below: values{"SM_CLOCK": 1200}},
		"coolant_loss":  {target: "r0001", above: values{"GPU_TEMP": 90, "MEMORY_TEMP": 96, "THERMAL_VIOLATION": 0}},
		"memory_error":  {health: Dead, above: values{"ECC_DBE_VOL_TOTAL": 0, "UNCORRECTABLE_REMAPPED_ROWS": 0}},
		"remap_failure": {health: Dead, above: values{"ROW_REMAP_FAILURE": 0, "XID_ERRORS": 63}},
		"xid":           {xid: 13, above: values{"XID_ERRORS": 12}},
		"link_error":    {above: values{"NVLINK_REPLAY_ERROR_COUNT_TOTAL": 100}},
		"pcie_replays":  {above: values{"PCIE_REPLAY_COUNTER": 1000}},
		"narrow_link":   {below: values{"PCIE_LINK_WIDTH": 16}},
		"off_the_bus":   {health: Dead, frozen: true, above: values{"XID_ERRORS": 78}},
		"firmware":      {health: Dead, frozen: true, below: values{"XID_ERRORS": 1}},
		"hang":          {target: "node-00002", frozen: true, below: values{"XID_ERRORS": 1}},
		"vanished":      {health: Missing},
		"node_down":     {target: "gpu-eu-01-node-00002", health: Missing},
		"straggler":     {above: values{"GPU_UTIL": 50}, below: values{"GPU_UTIL": 65, "POWER_USAGE": 480}},
		"idle":          {above: values{"FB_USED": 0}, below: values{"GPU_UTIL": 1}},
		"hung_job": {
			target: "node-00002", above: values{"GPU_UTIL": 99}, below: values{"MEM_COPY_UTIL": 1, "POWER_USAGE": 140},
		},
		"blocked_job":   {health: Dead, frozen: true, above: values{"XID_ERRORS": 78}},
		"slow_node":     {target: "node-00002", above: values{"SM_CLOCK": 1000}, below: values{"SM_CLOCK": 1300}},
		"port_flap":     {target: "node-00002"},
		"exporter_down": {target: "node-00002"},
		"drain":         {target: "node-00002", below: values{"GPU_UTIL": 1, "FB_USED": 10}},
	}
	require.ElementsMatch(t, FailureKinds(), slices.Collect(maps.Keys(tests)))
	for kind, tt := range tests {
		t.Run(kind, func(t *testing.T) {
			f := testFleet(t, func(c *Config) {
				healthy(c)
				c.Profile = Extended
				c.Liquid = 0
				c.ScrapeInterval = 5 * time.Minute
				c.Inject = []Injection{{
					Kind: kind, Target: cmp.Or(tt.target, "node-00002/3"), XID: tt.xid,
					Start: time.UnixMilli(testTime), Duration: 3 * time.Hour,
				}}
			})
			tg := f.target("/node/gpu-eu-01-node-00002/metrics")
			s := f.NewScraper(tg, 0, testTime-20*minute)
			before := readings(s, 3, 0)
			early := readings(s, 3, testTime+hour)
			late := readings(s, 3, testTime+2*hour)
			require.Equal(t, late, readings(f.NewScraper(tg, 0, testTime+2*hour), 3, 0), "depends on earlier scrapes")
			for name, limit := range tt.above {
				require.Greater(t, late[name], limit, name)
			}
			for name, limit := range tt.below {
				require.Contains(t, late, name)
				require.Less(t, late[name], limit, name)
			}
			require.Equal(t, tt.health == Missing || kind == "exporter_down", len(late) == 0)
			require.Equal(t, tt.frozen, len(late) > 0 && maps.Equal(early, late))

			// GPUAt counts nodes from 0. Node 4 is in another rack, and must not be affected.
			truth := f.GPUAt(1, 3, testTime+2*hour)
			require.Equal(t, cmp.Or(tt.health, Healthy), truth.Health)
			require.Equal(t, tt.frozen, truth.Frozen)
			if kind == "blocked_job" { // It is injected as off_the_bus, plus a job that the GPU blocks.
				kind = "off_the_bus"
			}
			require.Equal(t, kind, truth.Failure.Kind.String())
			// Each explicit target is a whole node or rack, and so includes the adjacent GPU.
			require.Equal(t, tt.target != "", f.GPUAt(1, 4, testTime+2*hour).Failure != nil)
			require.Nil(t, f.GPUAt(4, 3, testTime+2*hour).Failure)

			const energy = "TOTAL_ENERGY_CONSUMPTION"
			for _, name := range []string{energy, "FB_USED"} {
				_, ok := late[name]
				require.Equal(t, kind != "off_the_bus" && len(late) > 0, ok, name)
			}

			// After the repair, all series are back. The energy counter has been reset if the node has rebooted. A
			// coolant loss reboots no node, whatever reboots returns, because injectInto adds it to the rack instead.
			after := readings(s, 3, testTime+3*hour+10*minute)
			require.Len(t, after, len(before))
			require.Zero(t, after["XID_ERRORS"])
			require.Equal(t, truth.Failure.reboots() && kind != "coolant_loss", after[energy] < before[energy])
			require.Equal(t, Healthy, f.GPUAt(1, 3, s.At()).Health)
		})
	}
}

// TestInjectedJobs reads the progress of a job on nodes 1 and 2, before, during and after a failure of node 2.
func TestInjectedJobs(t *testing.T) {
	for kind, tt := range map[string]struct {
		target         string
		pace           float64 // The job's speed during the failure, relative to before.
		ownUtilization float64 // Of the other GPUs of node 2.
	}{
		"hung_job":    {"node-00002", 0, 1},
		"blocked_job": {"node-00002/3", 0, 0},
		"slow_node":   {"node-00002", slowPace, 1},
	} {
		t.Run(kind, func(t *testing.T) {
			f := testFleet(t, func(c *Config) {
				healthy(c)
				c.Inject = []Injection{{Kind: kind, Target: tt.target, Start: time.UnixMilli(testTime), Duration: time.Hour}}
			})
			read := func(name string, at int64) (v float64) {
				c := newRecorder()
				f.NewScraper(f.target("/train/gpu-eu-01-node-00001/metrics"), 0, at).Scrape(c)
				c.each(name, func(_ series.LabelBytes, ps []point) { v = ps[0].v })
				return v
			}
			increase := func(name string, from int64) float64 { return read(name, from+55*minute) - read(name, from) }
			before, during := testTime-hour, testTime+minute
			const steps, loss = "megatron_training_step_duration_ms_milliseconds_count", "megatron_training_loss"
			require.InDelta(t, tt.pace, increase(steps, during)/increase(steps, before), 0.05)
			require.Equal(t, tt.pace == 0, increase(loss, during) == 0)
			require.Positive(t, increase("train_checkpoint_duration_seconds_count", before))
			if tt.pace > 0 {
				const step = "megatron_training_step_duration_ms_milliseconds"
				const tokens = "megatron_training_tokens_per_sec_per_second"
				mean := func(from int64) float64 { return increase(step+"_sum", from) / increase(step+"_count", from) }
				require.InDelta(t, tt.pace, mean(before)/mean(during), 0.01)
				require.InDelta(t, 1, mean(before)/mean(during+hour), 0.01)
				require.InDelta(t, tt.pace, read(tokens, during)/read(tokens, before), 0.05)
				return
			}
			peer, own := f.GPUAt(0, 0, during), f.GPUAt(1, 0, during)
			require.Equal(t, peer.Owners[0].Job, own.Owners[0].Job)
			require.Equal(t, []float64{1, tt.ownUtilization}, []float64{peer.Utilization, own.Utilization})
		})
	}
}

func TestInvalidInjections(t *testing.T) {
	for _, tc := range []struct {
		wantErr string
		in      Injection
	}{
		{"kind must be", Injection{Kind: "fire", Target: "all"}},
		// DefaultConfig has ten nodes. Nodes 1 to 5 train, 9 transcodes video, and 10 has MIG partitions.
		{"no such node", Injection{Kind: "hang", Target: "node-00011"}},
		{"needs a rack", Injection{Kind: "coolant_loss", Target: "node-00002"}},
		{"GPU must be", Injection{Kind: "idle", Target: "node-00002/8"}},
		{"XID must be", Injection{Kind: "xid", Target: "node-00002"}},
		{"partitioned", Injection{Kind: "idle", Target: "node-00010"}},
		{"neighbor", Injection{Kind: "hung_job", Target: "node-00009"}},
		// This rack includes node 1, where every case also has a vanished GPU.
		{"another failure", Injection{Kind: "hang", Target: "r0001"}},
	} {
		t.Run(tc.wantErr, func(t *testing.T) {
			c := DefaultConfig()
			in := tc.in
			in.Start = time.UnixMilli(testTime)
			c.Inject = []Injection{{Kind: "vanished", Target: "node-00001/0", Start: in.Start}, in}
			_, err := New(c)
			require.ErrorContains(t, err, tc.wantErr)
		})
	}
}

func TestHealthyFleet(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		healthy(c)
		c.Nodes = 200
	})
	for i := range f.nodes {
		s := newDCGMSource(baseSource{fleet: f, node: &f.nodes[i]}).(*dcgmSource)
		s.updateNodeState(testTime)
		for index := range 8 {
			g := s.lookUpGPU(index, testTime)
			g.measure(testTime, laggedPowerAt(g.job, testTime), s.interval)
			require.Zero(t, g.pcieReplays()+g.linkErrors(replayErrors)+g.remapFailed())
			require.NotEqual(t, jobIdle, g.job.kind)
			require.Less(t, max(g.temp, g.memTemp), 85.0)
		}
	}
}

func TestWastefulTeam(t *testing.T) {
	f := testFleet(t, func(c *Config) {
		healthy(c)
		c.WastefulTeam = "robotics"
	})
	held, idle := map[string]float64{}, map[string]float64{}
	for at := testTime; at < testTime+60*day; at += 6 * hour {
		for _, g := range f.GPUs(at) {
			for _, o := range g.Owners {
				held[o.Team] += o.Share
				idle[o.Team] += o.Share * boolToFloat(g.Utilization == 0)
			}
		}
	}
	require.Contains(t, held, "robotics")
	for team := range held {
		require.Equal(t, team == "robotics", idle[team] > 0.2*held[team], team)
	}
}

// TestConventionsAgreeWithTruth reads each convention as a user would, including partitioned and time-sliced GPUs.
func TestConventionsAgreeWithTruth(t *testing.T) {
	const dcgmPower, dcgmUtil = "DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_GPU_UTIL"
	for convention, tt := range map[Convention]struct {
		power, util, id, node, workload string
		without                         []string
	}{
		Mixed:         {dcgmPower, dcgmUtil, "UUID", "node", "pod", nil},
		Operator:      {dcgmPower, dcgmUtil, "UUID", "Hostname", "exported_pod", []string{"hpc_job", "team"}},
		OperatorHonor: {dcgmPower, dcgmUtil, "UUID", "Hostname", "pod", []string{"hpc_job", "exported_pod"}},
		Standalone:    {dcgmPower, dcgmUtil, "UUID", "Hostname", "", []string{"node", "rack", "pod", "hpc_job"}},
		Slurm:         {dcgmPower, dcgmUtil, "UUID", "Hostname", "hpc_job", []string{"pod", "namespace"}},
		AMD:           {"gpu_power_usage", "gpu_gfx_activity", "serial_number", "hostname", "pod", []string{"node"}},
		NvidiaSMI:     {"nvidia_smi_power_draw_watts", "", "uuid", "instance", "", []string{"node", "pod"}},
	} {
		t.Run(string(convention), func(t *testing.T) {
			f := testFleet(t, func(c *Config) {
				healthy(c)
				c.Convention = convention
				c.Nodes = 16
				c.MIG = 0.2
				c.TimeSlicing = 0.7
			})
			free, shared := 0, 0
			for node := range f.nodes {
				tg := f.target("/node/" + f.nodes[node].name + "/metrics")
				require.NoError(t, f.NewPage(tg).Write(io.Discard, testTime))
				s, c := f.NewScraper(tg, 0, testTime), newRecorder()
				at := s.At()
				s.Scrape(c)
				for index := range 8 {
					truth := f.GPUAt(node, index, at)
					each := func(name string, do func(get func(string) string, v float64)) {
						c.each(name, func(ls series.LabelBytes, ps []point) {
							if get := func(l string) string { return string(ls.Get(l)) }; get(tt.id) == truth.ID {
								do(get, ps[0].v)
							}
						})
					}
					var watts, memory, active float64
					var got, want []string
					each(tt.power, func(get func(string) string, v float64) {
						watts = max(watts, v)
						require.Equal(t, truth.Node, strings.TrimSuffix(get(tt.node), ":9835"))
						for _, name := range tt.without {
							require.Empty(t, get(name), name)
						}
						w := cmp.Or(get(tt.workload), get("hpc_job"))
						isExporter := strings.HasPrefix(get("pod"), "nvidia-dcgm-exporter")
						wantExporter := convention == Operator || (convention == OperatorHonor && get("namespace") == "gpu-operator")
						require.Equal(t, wantExporter, isExporter)
						if w != "" && !strings.HasPrefix(w, "nvidia-dcgm-exporter") {
							got = append(got, w)
						}
					})
					require.InDelta(t, truth.Watts, watts, 0.5)
					for _, o := range truth.Owners {
						want = append(want, o.Workload)
					}
					if tt.workload != "" {
						require.Equal(t, want, got)
					}
					each(tt.util, func(_ func(string) string, v float64) { require.Equal(t, truth.Utilization, v/100) })
					if f.nodes[node].role == roleMIG && convention.isDCGM() {
						each("DCGM_FI_PROF_GR_ENGINE_ACTIVE", func(get func(string) string, v float64) {
							// A profile such as "3g.40gb" has three of the seven compute slices.
							active += v * float64(get("GPU_I_PROFILE")[0]-'0') / 7
						})
						require.InDelta(t, truth.Utilization, active, 1e-9)
						each("DCGM_FI_DEV_FB_USED", func(_ func(string) string, v float64) { memory += v })
						// Under Mixed, each instance reports the memory of the whole GPU.
						require.True(t, memory < fbTotal || convention == Mixed, "instances use %v MiB", memory)
					}
					if len(want) == 0 {
						free++
					} else if len(want) > 1 {
						shared++
					}
				}
			}
			require.Positive(t, free)
			require.Positive(t, shared)
		})
	}
}
