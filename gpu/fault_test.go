package gpu

import (
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

// scenario is like an entry of billingCases, and also checks outages and the comparison with the scheduler.
// minutes holds the GPU-minutes from minute 11 to 110 by "state/team/failed node", so each GPU has 100. The helpers'
// ranges are inclusive: a cordon from 31 to 60 takes 30 minutes, and is listed as the outage "31-61".
type scenario struct {
	name     string
	source   string // A tenant's source file.
	setup    func(memDB)
	minutes  map[string]float64 // As in billingCases.
	failures float64
	outages  []string           // As from outcome.outages.
	checks   map[string]float64 // The GPUs at the end, by "check/side". They are not compared if this is nil.
	alerts   string
	doctor   string
	// onRulers also runs it on several rulers in short tests. Long tests do so for all.
	onRulers bool
}

func runScenarios(t *testing.T, scenarios []scenario) {
	t.Parallel()
	m, err := New(DefaultConfig())
	require.NoError(t, err)
	end := minute(lastMinute)
	for _, c := range scenarios {
		t.Run(c.name, func(t *testing.T) {
			spec := m.Spec(nil, nil)
			if c.source != "" {
				spec = modelSpec(t, DefaultConfig(), c.source)
			}
			db := memDB{}
			c.setup(db)
			o := replayModel(t, spec, db, minute(0), end)
			minutes := o.by(end, "sum_over_time("+ledger.TeamSeconds+"[100m]) / 60", "state", "team", "failed_node")
			assert.Equal(t, c.minutes, minutes)
			assert.Equal(t, c.failures, o.by(end, "sum_over_time("+failure.MetricFailedParts+"[2h])")[""], "failures")
			assert.Equal(t, c.outages, o.outages())
			assert.Equal(t, c.alerts, o.alerts())
			if c.checks != nil {
				assert.Equal(t, c.checks, o.by(end, allocation.CheckSeconds+" / 60", "check", "side"))
			}
			if c.doctor != "" {
				d, err := m.Diagnose(t.Context(), db.query, time.UnixMilli(end), Patient{Sources: c.source})
				require.NoError(t, err)
				assert.Contains(t, fmt.Sprint(d.Problems, d.Alerts), c.doctor)
			}
			if c.onRulers || !testing.Short() {
				// Minutes 28 to 44 surround minute 31, at which most faults begin.
				requireSameOnAnyRulers(t, spec, db, 28, 44)
			}
		})
	}
}

// outages lists the minutes of each outage and its reasons, as in "n1 31-61 failure: xid 79".
func (o outcome) outages() (list []string) {
	reasons := map[string][]string{}
	ends := map[string]float64{}
	for _, s := range o.at(minute(lastMinute), "max_over_time("+failure.MetricOutages+"[3h])") {
		// The label is the start of the outage, and the value its end so far, both in Unix seconds.
		since, err := strconv.ParseInt(s.Metric.Get("since"), 10, 64)
		require.NoError(o.t, err)
		format := fmt.Sprintf("%s %d-%%v %s: ", s.Metric.Get("node"), (since-origin.Unix())/60, s.Metric.Get("kind"))
		reasons[format] = append(reasons[format], s.Metric.Get("reason"))
		ends[format] = max(ends[format], (s.Floats[0].F-float64(origin.Unix()))/60)
	}
	for _, format := range slices.Sorted(maps.Keys(reasons)) {
		slices.Sort(reasons[format])
		list = append(list, fmt.Sprintf(format, ends[format])+strings.Join(reasons[format], ", "))
	}
	return list
}

// emptyNode adds a ready node with one free GPU.
func (db memDB) emptyNode(node string) {
	db.kubeNode(node, never)
	db.run(node, 0, 1, "", phases{0: resting})
}

func (db memDB) condition(node, name, status string, from, to int) {
	db.constant(fmt.Sprintf("kube_node_status_condition{node=%q, condition=%q, status=%q}", node, name, status),
		from, to, 1)
}

func (db memDB) taint(node, key string, from, to int) {
	db.constant(fmt.Sprintf(`kube_node_spec_taint{node=%q, key=%q, effect="NoSchedule"}`, node, key), from, to, 1)
}

func (db memDB) drain(node, reason string, from, to int) {
	db.constant(fmt.Sprintf(`slurm_node_drain_reason_info{node=%q, reason=%q}`, node, reason), from, to, 1)
}

// reading adds a constant field of dcgm-exporter to a GPU from memDB.run, from a minute on.
func (db memDB) reading(field, node string, i, from int, v float64) {
	db.constant(fmt.Sprintf(`DCGM_FI_DEV_%s{UUID=%q, Hostname=%q, gpu="%d", modelName="H100"}`,
		field, gpuUUID(node, i), node, i), from, lastMinute, v)
}

func (db memDB) narrowLink(node string, from int) {
	db.reading("PCIE_MAX_LINK_WIDTH", node, 0, from, 16)
	db.reading("PCIE_LINK_WIDTH", node, 0, from, 8)
}

// A stated fault is one that a scheduler or a health checker reports, such as a node condition or a drain reason.
func TestStatedFaults(t *testing.T) {
	const checker = "source: bmc\nfields:\n  node_fault: [{metric: bmc_ok, if: == 0, reason: $part has failed}]"
	runScenarios(t, []scenario{
		{
			name: "condition of a cloud's agent stops a job",
			setup: func(db memDB) {
				db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: hanging}, never)
				db.condition("n2", "AcceleratedHardwareReady", "true", 0, 30)
				db.condition("n2", "AcceleratedHardwareReady", "false", 31, lastMinute)
			},
			minutes:  map[string]float64{"busy/ml/": 80, "blocked/ml/n2": 320},
			failures: 1, alerts: "GPUWorkloadBlocked:warning=1",
		},
		{
			name: "condition costs nothing",
			setup: func(db memDB) {
				db.kubeJob(phases{0: training}, phases{0: training}, never)
				db.condition("n2", "GpuThermalWatch", "true", 31, lastMinute)
			},
			minutes: map[string]float64{"busy/ml/": 400},
		},
		{
			name: "workload idles on after a condition has passed",
			setup: func(db memDB) {
				db.kubeNode("n1", never)
				db.run("n1", 0, 1, "ml/a", phases{0: training, 33: resting, 81: training})
				db.condition("n1", "GpuMemWatch", "true", 31, 35)
			},
			// The pause lasts from 33 to 80. It counts as blocked up to minute 36, one step after the condition's last.
			minutes: map[string]float64{"busy/ml/": 52, "blocked/ml/n1": 4, "idle/ml/": 44}, failures: 1,
		},
		{
			name: "workload goes idle as a lasting warning appears", onRulers: true,
			setup: func(db memDB) {
				db.kubeNode("n1", never)
				db.run("n1", 0, 1, "ml/a", phases{0: training, 33: resting, 81: training})
				db.condition("n1", "NTPProblem", "true", 31, lastMinute)
			},
			// NTPProblem is a node_warning in sources/kubernetes.yml, which blocks no idle GPU; see spreadIncidents.
			minutes: map[string]float64{"busy/ml/": 52, "idle/ml/": 48},
		},
		{
			name: "warning does not hide a fault",
			setup: func(db memDB) {
				db.kubeNode("n1", never)
				db.run("n1", 0, 1, "ml/a", phases{0: training, 33: resting, 36: training})
				db.condition("n1", "NTPProblem", "true", 31, lastMinute)
				db.condition("n1", "GpuMemWatch", "true", 32, lastMinute)
			},
			minutes: map[string]float64{"busy/ml/": 97, "blocked/ml/n1": 3}, failures: 1,
		},
		{
			name: "scrape adds the node of the scheduler's exporter",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.emptyNode("n2")
				db.constant(`kube_node_spec_unschedulable{node="n1", exported_node="n2"}`, 31, 60, 1)
			},
			minutes: map[string]float64{"free//": 170, "unavailable//": 30},
			outages: []string{"n2 31-61 unexplained: cordoned"},
		},
		{
			name: "two conditions and a cordon", onRulers: true,
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.condition("n1", "GpuNvswitchFatalWatch", "true", 31, 34)
				db.condition("n1", "FanTooSlow", "true", 32, 60)
				db.cordon("n1", 36, 90)
			},
			minutes:  map[string]float64{"free//": 45, "unavailable//n1": 55},
			failures: 1, outages: []string{"n1 36-91 failure: FanTooSlow, GpuNvswitchFatalWatch"},
		},
		{
			name: "checker repeats an XID",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.run("n1", 1, 1, "", phases{0: resting})
				db.xid("n1", 0, 31, 48)
				db.condition("n1", "SysLogsXIDError", "true", 31, lastMinute)
				db.cordon("n1", 31, lastMinute)
			},
			minutes:  map[string]float64{"free//": 40, "unhealthy//": 80, "unavailable//n1": 80},
			failures: 1, outages: []string{"n1 31-111 failure: SysLogsXIDError, xid 48"},
			alerts: "GPUNeedsReset:critical=1",
		},
		{
			name: "neither a standing condition nor a later one explains a cordon",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.condition("n1", "Provisioned", "true", 0, lastMinute)
				db.cordon("n1", 31, 60)
				db.condition("n1", "KernelReady", "false", 40, 45)
			},
			minutes: map[string]float64{"free//": 70, "unavailable//": 30},
			outages: []string{"n1 31-61 unexplained: KernelReady=false, cordoned"},
		},
		{
			name: "repaired fault explains no later outage", onRulers: true,
			setup: func(db memDB) {
				db.run("n1", 0, 1, "", phases{0: resting})
				db.drain("n1", "NHC: check_gpu_nvlink: link 3 is down", 31, 32)
				db.drain("n1", "bad fan", 34, 36)
				db.cordon("n1", 38, 42)
			},
			minutes: map[string]float64{"free//": 90, "unavailable//n1": 5, "unavailable//": 5}, failures: 2,
			outages: []string{
				"n1 31-33 failure: NHC: check_gpu_nvlink: link 3 is down", "n1 34-37 failure: bad fan",
				"n1 38-43 unexplained: cordoned",
			},
		},
		{
			name: "node fails its test after maintenance",
			setup: func(db memDB) {
				db.run("n1.example", 0, 1, "", phases{0: resting})
				db.drain("n1", "BIOS update", 31, 40)
				db.drain("n1", "NHC: GPU needs a reboot", 41, 60)
			},
			minutes: map[string]float64{"free//": 70, "unavailable//": 10, "unavailable//n1.example": 20}, failures: 1,
			outages: []string{"n1.example 31-41 maintenance: BIOS update", "n1.example 41-61 failure: NHC: GPU needs a reboot"},
		},
		{
			name: "own alert and then a cordon",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.narrowLink("n1", 1)
				db.cordon("n1", 41, lastMinute)
			},
			minutes:  map[string]float64{"free//": 30, "unavailable//n1": 70},
			failures: 1, outages: []string{"n1 41-111 failure: GPUPCIeWidthDegraded"},
			alerts: "GPUPCIeWidthDegraded:warning=1",
		},
		{
			name: "own alert neither blocks a job nor overrules maintenance",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "7", phases{0: training, 61: resting})
				db.narrowLink("n1", 61)
				db.drain("n1", "maintenance", 81, 90)
			},
			minutes: map[string]float64{"busy//": 50, "idle//": 50},
			outages: []string{"n1 81-91 maintenance: maintenance"}, alerts: "GPUPCIeWidthDegraded:warning=1",
		},
		{
			name: "leak drains a rack",
			setup: func(db memDB) {
				db.busyGPU(1, 0, "", lastMinute)
				db.constant(`coolant_leak_detected{rack="r1"}`, 31, 40, 1)
				db.cordon("n1", 35, 60)
			},
			minutes:  map[string]float64{"busy//": 100},
			failures: 1, outages: []string{"n1 35-61 failure: CoolantLeak"}, alerts: "CoolantLeak:critical=1",
		},
		{
			name: "site's own checker", source: checker,
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.scrape(`bmc_ok{instance="n1:9290", part="PSU 2"}`, 0, lastMinute, 1, switchAt(31, 1, 0))
				db.constant(`bmc_ok{instance="10.0.0.9:9290", part="fan"}`, 0, lastMinute, 0)
				db.cordon("n1", 41, 60)
			},
			minutes:  map[string]float64{"free//": 80, "unavailable//n1": 20},
			failures: 1, outages: []string{"n1 41-61 failure: PSU 2 has failed"}, doctor: "10.0.0.9",
		},
		{
			name: "only a new taint closes a node", onRulers: true,
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.emptyNode("n2")
				db.taint("n1", "example.com/for-training", 0, lastMinute)
				db.taint("n1", "nvidia.com/gpu", 20, lastMinute)
				db.taint("n2", "example.com/quarantine", 31, 90)
			},
			minutes: map[string]float64{"free//": 140, "unavailable//": 60},
			outages: []string{"n2 31-91 unexplained: taint example.com/quarantine"},
		},
		{
			name: "new taint turns out to reserve its node",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.taint("n1", "example.com/project", 11, lastMinute)
				db.kubePod("n1", "ml/a", 1, 36, 45)
			},
			// The pod starts over 15 minutes after the taint, which ends the outage; see schedulesDespiteClosure.
			minutes: map[string]float64{"unavailable//": 25, "idle/ml/": 10, "free//": 65},
			outages: []string{"n1 11-36 unexplained: taint example.com/project"},
		},
		{
			name: "old condition does not overrule maintenance",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.condition("n1", "NTPProblem", "true", 0, lastMinute)
				db.taint("n1", "maintenance", 81, 90)
			},
			// The node has run with the condition for longer than failureMemory (1h), so causesOf rules it out.
			minutes: map[string]float64{"unavailable//": 10, "free//": 90},
			outages: []string{"n1 81-91 maintenance: NTPProblem, taint maintenance"},
		},
		{
			name: "dead GPU explains only the first maintenance",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.xid("n1", 0, 1, 48)
				db.drain("n1", "maintenance", 71, 75)
				db.drain("n1", "maintenance", 91, 95)
			},
			minutes: map[string]float64{"unhealthy//": 100}, failures: 1, alerts: "GPUNeedsReset:critical=1",
			outages: []string{"n1 71-76 failure: xid 48", "n1 91-96 maintenance: maintenance"},
		},
		{
			name: "outage outlasts a silent scheduler",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.condition("n1", "KernelDeadlock", "true", 15, 16)
				db.taint("n1", "broken", 15, 90)
				db.interrupt("kube_", 21, 40)
			},
			// The taint lasts 76 minutes. The scheduler is last heard at minute 20, and indexFacts keeps its facts for
			// lookback (15m). So the GPU counts as free from 36 to 40, but updateOutage keeps the outage open.
			minutes:  map[string]float64{"free//": 29, "unavailable//n1": 71},
			failures: 1, outages: []string{"n1 15-91 failure: KernelDeadlock"},
		},
		{
			name: "Slurm's state is only a label",
			setup: func(db memDB) {
				db.run("n1", 0, 2, "", phases{0: resting})
				db.constant(`slurm_node_cpu_total{node="n1", status="idle"}`, 0, 30, 64)
				db.constant(`slurm_node_cpu_total{node="n1", status="drained"}`, 31, lastMinute, 64)
			},
			minutes: map[string]float64{"free//": 40, "unavailable//": 160},
			outages: []string{"n1 31-111 unexplained: drained"},
		},
		{
			name: "exporter is down while a running job writes a checkpoint",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "7", phases{0: training, 31: resting, 41: training})
				db.run("n2", 0, 1, "7", phases{0: training, 31: absent, 39: resting, 41: training})
				db.constant(`slurm_job_info{job_id="7", account="physics"}`, 0, lastMinute, 1)
			},
			// n1 is idle for ten minutes and n2 for two. Slurm confirms the job, so n2 stays busy while it is unobserved.
			minutes: map[string]float64{"busy/physics/": 188, "idle/physics/": 12},
		},
	})
}

func TestGPUsDoNotExpireDuringRepair(t *testing.T) {
	t.Parallel()
	cfg := DefaultConfig()
	cfg.Expiry = 20 * time.Minute
	db := memDB{}
	db.run("n1", 0, 1, "", phases{0: resting, 12: absent})
	db.run("n2", 0, 1, "", phases{0: resting, 12: absent})
	db.drain("n1", "board is dead", 10, 90)
	db.drain("n2", "decommissioned", 10, 90)
	o := replayModel(t, modelSpec(t, cfg), db, minute(0), minute(lastMinute))
	// Both GPUs are gone from minute 12. That of n2 expires 20 minutes later, but that of n1 is under repair.
	assert.Equal(t, []string{"n1 10-91 failure: board is dead", "n2 10-32 maintenance: decommissioned"}, o.outages())
}

func TestThresholdsFollowTheAlerts(t *testing.T) {
	spec := defaultSpec(t, time.Minute)
	alerts, err := fs.ReadFile(Files(), "rules/alerts.yml")
	require.NoError(t, err)
	signals, err := fs.ReadFile(Files(), "rules/signals.yml")
	require.NoError(t, err)
	thresholds := newPipeline(spec).step.Thresholds
	require.NotEmpty(t, thresholds)
	for metric, reads := range thresholds {
		for _, r := range reads {
			_, rest, _ := strings.Cut(string(alerts)+string(signals), "alert: "+r.Reason+"\n")
			rule, _, _ := strings.Cut(rest, "labels:")
			assert.Contains(t, rule, metric, r.Reason)
			if r.If != "" && metric != "varve:port_errors" { // That alert adds up an hour.
				assert.Regexp(t, metric+" "+string(r.If)+`\s`, rule)
			}
		}
	}
}

func TestKindsOfReasons(t *testing.T) {
	t.Parallel()
	// The patterns under node_fault and node_maintenance in sources/slurm.yml and sources/kubernetes.yml decide. A
	// reason that matches both is maintenance, and one that matches neither explains nothing.
	cases := []struct{ reason, status, want string }{ // A reason with a status is a condition.
		{"GPU fell off the bus, needs reboot", "", failure.OutageFailure},
		{"bad DIMM, replacement scheduled", "", failure.OutageFailure},
		{"Node unexpectedly rebooted", "", failure.OutageFailure},
		{"upgrade failed", "", failure.OutageFailure},
		{"upgrade default kernel", "", failure.OutageMaintenance},
		{"maintenance: NHC upgrade", "", failure.OutageMaintenance},
		{"Reboot ASAP", "", failure.OutageMaintenance},
		{"none", "", failure.OutageUnexplained},
		{"IBLinkFlapping", "true", failure.OutageFailure},
		{"GPUCheckPassed", "false", failure.OutageFailure},
		{"VMEventScheduled", "true", failure.OutageMaintenance},
		{"NoGpuErrors", "true", failure.OutageUnexplained},
		{"SlurmNodeStateIdle", "true", failure.OutageUnexplained},
		{"GpuMemWatch", "false", failure.OutageUnexplained},
	}
	db := memDB{}
	for i, c := range cases {
		node := fmt.Sprint("n", i)
		db.emptyNode(node)
		db.cordon(node, 2, 3)
		if c.status == "" {
			db.drain(node, c.reason, 2, 3)
		} else {
			db.condition(node, c.reason, c.status, 2, 3)
		}
	}
	o := replayModel(t, defaultSpec(t, time.Minute), db, minute(0), minute(3))
	for i, c := range cases {
		kinds := o.by(minute(3), fmt.Sprintf(`group by (kind) (%s{node="n%d"})`, failure.MetricOutages, i), "kind")
		assert.Equal(t, map[string]float64{c.want: 1}, kinds, c.reason)
	}
}
