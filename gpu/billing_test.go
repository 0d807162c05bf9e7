package gpu

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
)

// kubeNode adds a node that is ready before a minute, and then not.
func (db memDB) kubeNode(node string, readyBefore int) {
	db.constant(fmt.Sprintf("kube_node_info{node=%q}", node), 0, lastMinute, 1)
	db.scrape(fmt.Sprintf(`kube_node_status_condition{node=%q, condition="Ready", status="true"}`, node), 0, lastMinute, 1,
		switchAt(readyBefore, 1, 0))
}

// never is a minute that no scenario reaches.
const never = lastMinute + 1

func switchAt(at int, before, after float64) func(int) float64 {
	return func(m int) float64 {
		if m < at {
			return before
		}
		return after
	}
}

// kubePod adds a pod, given as "namespace/name", that runs from one minute to another and then stays listed.
func (db memDB) kubePod(node, pod string, gpus float64, from, to int) {
	ls := ownerLabelsOf(pod)
	db.scrape(`kube_pod_status_phase{phase="Running", `+ls+"}", from, lastMinute, 1, switchAt(to+1, 1, 0))
	for _, replica := range []string{"a", "b"} { // kube-state-metrics has two replicas.
		db.constant(fmt.Sprintf(`kube_pod_container_resource_requests{%s, node=%q, resource="nvidia_com_gpu", instance=%q}`,
			ls, node, replica), from, lastMinute, gpus)
	}
}

// ownerLabelsOf returns the labels of a pod, given as "namespace/name", or of a Slurm job.
func ownerLabelsOf(owner string) string {
	if namespace, pod, ok := strings.Cut(owner, "/"); ok {
		return fmt.Sprintf("namespace=%q, pod=%q", namespace, pod)
	}
	return fmt.Sprintf("hpc_job=%q", owner)
}

// kubeJob adds a job with two GPUs on each of n1 and n2.
func (db memDB) kubeJob(n1, n2 phases, n2ReadyBefore int) {
	db.kubeNode("n1", never)
	db.kubeNode("n2", n2ReadyBefore)
	for i, p := range []phases{n1, n2} {
		node := fmt.Sprint("n", i+1)
		pod := fmt.Sprint("ml/train-worker-", i)
		db.kubePod(node, pod, 2, 0, lastMinute)
		db.run(node, 0, 2, pod, p)
	}
}

// interrupt makes the scrapes of the matching series fail from one minute to another.
func (db memDB) interrupt(pattern string, from, to int) {
	for _, byLabels := range db {
		for _, s := range byLabels {
			if !regexp.MustCompile(pattern).MatchString(s.Metric.String()) {
				continue
			}
			for i, p := range s.Floats {
				if p.T >= minute(from) && p.T <= minute(to) {
					s.Floats[i].F = math.Float64frombits(value.StaleNaN)
				}
			}
		}
	}
}

func (db memDB) cordon(node string, from, to int) {
	db.constant(fmt.Sprintf("kube_node_spec_unschedulable{node=%q}", node), from, to, 1)
}

// portFails adds an InfiniBand port whose state changes from 4 (active) to 1 (down) at a minute.
func (db memDB) portFails(node string, at int) {
	db.scrape(fmt.Sprintf(`node_infiniband_state_id{node=%q, device="mlx5_0"}`, node), 0, lastMinute, 1,
		switchAt(at, 4, 1))
}

// cycles repeats some phases with a period.
func cycles(period int, p phases) phases {
	all := phases{}
	for m := 0; m <= lastMinute; m++ {
		if l, ok := p[m%period]; ok {
			all[m] = l
		}
	}
	return all
}

const replicaA, replicaB = "ml/llama-3-7d9f8b6c5d-x2k4b", "ml/llama-3-7d9f8b6c5d-b5b7k"

// billingCases list the GPU-minutes after minute 10 by "state/team/failed node", so a GPU has 100. Faults usually begin
// at minute 31. Most follow public reports.
// Delays explain the uneven numbers. Most faults block a job one step later, and a hang is stalled after spinWindow
// (10m). An owner that nobody confirms pays for maxUnconfirmed (5m), and a job's description lasts for the lookback
// (15m). db.run takes the node, the first GPU, the number of GPUs, their owner, and their load from each minute on.
var billingCases = []struct {
	name     string
	setup    func(memDB)
	minutes  map[string]float64
	failures float64 // The faults that the ledger counts.
	alerts   string
	doctor   string // A part of the diagnosis at the end.
}{
	{
		name: "cordoned node",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "", phases{0: resting})
			db.run("n1", 2, 1, "ml/a", phases{0: training})
			db.cordon("n1", 31, 90)
		},
		minutes: map[string]float64{"free//": 80, "unavailable//": 120, "busy/ml/": 100},
	},
	{
		name: "node is switched off for maintenance",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting, 40: absent})
			db.kubeNode("n1", 41)
			db.cordon("n1", 31, lastMinute)
		},
		minutes: map[string]float64{"free//": 20, "unavailable//": 80},
	},
	{
		name: "Slurm drains a node, and powers down another",
		setup: func(db memDB) {
			db.run("n1.example", 0, 1, "", phases{0: resting})
			db.run("n2", 0, 1, "", phases{0: resting, 31: absent})
			for node, status := range map[string]string{"n1": "drained", "n2": "idle~"} {
				db.constant(fmt.Sprintf(`slurm_node_status{node=%q, status="idle"}`, node), 0, 30, 1)
				db.constant(fmt.Sprintf(`slurm_node_status{node=%q, status=%q}`, node, status), 31, lastMinute, 1)
			}
		},
		minutes: map[string]float64{"free//": 40, "unavailable//": 160},
	},
	{
		name: "node is drained after a fault, and stays so after the reset",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "", phases{0: resting})
			db.xid("n1", 0, 31, 48)
			db.act(ActionClear, "n1-1", 41)
			db.cordon("n1", 36, lastMinute)
		},
		// The failed GPU is free for 20 minutes, unhealthy for 10 and drained for 70. The other is drained for 75.
		minutes:  map[string]float64{"free//": 45, "unhealthy//": 10, "unavailable//n1": 145},
		failures: 1,
		alerts:   "GPUNeedsReset:critical=1",
	},
	{
		name: "XID 45 hides why a GPU was withdrawn",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training})
			db.run("n1", 1, 2, "", phases{0: resting})
			db.xid("n1", 2, 31, 45)
			db.constant(`kube_node_status_capacity{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, 3)
			db.scrape(`kube_node_status_allocatable{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, 1, switchAt(31, 3, 2))
		},
		// The GPU with the XID counts as withdrawn from minute 32 (see host.withdraw), and as failed a step later.
		minutes:  map[string]float64{"busy/ml/": 100, "free//": 121, "unavailable//": 1, "unavailable//n1": 78},
		failures: 1,
		alerts:   "GPUWithdrawn:warning=1",
	},
	{
		name: "exporter is down on a ready node",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training}, phases{0: training, 31: absent}, never)
		},
		minutes: map[string]float64{"busy/ml/": 400},
		alerts:  "GPUExporterDown:warning=1",
	},
	{
		name: "pods change while the exporter is down",
		setup: func(db memDB) {
			db.kubeNode("n1", never)
			db.run("n1", 0, 2, "ml/a", phases{0: training, 31: absent})
			db.kubePod("n1", "ml/a", 2, 0, 40)
			db.kubePod("n1", "lab/b", 1, 51, lastMinute)
		},
		// The scheduler confirms ml on both GPUs until minute 40, and lab on one from 51. The rest is unknown.
		minutes: map[string]float64{"busy/ml/": 60, "busy/lab/": 60, "unknown//": 80},
		alerts:  "GPUExporterDown:warning=1",
	},
	{
		name: "pod moves away while the exporter is down",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training}, phases{0: training, 31: absent}, never)
			db.interrupt(`resource_requests.*node="n2"`, 61, lastMinute)
			db.constant(`kube_pod_container_resource_requests{namespace="ml", pod="train-worker-1", node="n3", `+
				`resource="nvidia_com_gpu"}`, 61, lastMinute, 2)
		},
		minutes: map[string]float64{"busy/ml/": 300, "unknown//": 100},
		alerts:  "GPUExporterDown:warning=1 " + mismatch,
	},
	{
		name: "Slurm misses a scrape while the exporter is down",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "7", phases{0: training, 31: absent})
			db.constant(`slurm_node_status{node="n1", status="allocated"}`, 0, lastMinute, 1)
			db.constant(`slurm_job_info{job="textfile", job_id="7", account="physics"}`, 0, lastMinute, 1)
			db.interrupt("slurm_job_info", 41, 41)
		},
		// The lease is dormant at minute 41, and resumes when Slurm lists the job again; see tracker.expireLeases.
		minutes: map[string]float64{"busy/physics/": 99, "unknown//": 1},
		alerts:  "GPUExporterDown:warning=1",
	},
	{
		name: "unnamed pod replaces another beside an idle one",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: training, 61: resting})
			db.run("n1", 1, 1, "", phases{0: training})
			db.kubePod("n1", "a/p", 1, 0, lastMinute)
			db.kubePod("n1", "b/p", 1, 0, 70)
			db.kubePod("n1", "c/p", 1, 71, lastMinute)
		},
		minutes: map[string]float64{"busy/a/": 50, "idle/a/": 50, "busy/b/": 60, "busy/c/": 40},
	},
	{
		name: "scheduler counts nonsense",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting})
			db.constant(`kube_node_status_capacity{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, -1)
			db.constant(`kube_node_status_allocatable{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, -2)
		},
		minutes: map[string]float64{"free//": 100},
	},
	{
		name: "job idles before its exporter is down",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a-0", phases{0: training, 21: resting, 61: training})
			db.run("n2", 0, 1, "ml/a-1", phases{0: training, 21: resting, 31: absent, 38: resting, 61: training})
		},
		// Both GPUs rest for 40 minutes. n2 is silent for 7 of them, which is 2 more than maxUnconfirmed.
		minutes: map[string]float64{"busy/ml/": 120, "idle/ml/": 78, "unknown//": 2},
	},
	{
		name: "exporter names no pod",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting})
			db.run("n1", 1, 1, "", phases{0: training})
			db.kubePod("n1", "ml/a", 1, 0, lastMinute)
			db.kubePod("n1", "lab/finished", 1, 0, 5)
		},
		minutes: map[string]float64{"busy/ml/": 100, "free//": 100},
		doctor:  "pod-resources",
	},
	{
		name: "exporter drops a job's label for a while",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "7", phases{0: training, 31: absent, 35: training})
			db.run("n1", 0, 1, "", phases{31: training, 35: absent})
			db.constant(`slurm_job_info{job_id="7", account="physics"}`, 0, lastMinute, 1)
		},
		minutes: map[string]float64{"busy/physics/": 100},
	},
	{
		name: "a pod's only GPU vanishes",
		setup: func(db memDB) {
			db.kubeNode("n1", never)
			db.kubePod("n1", "ml/a", 1, 0, lastMinute)
			db.run("n1", 0, 1, "ml/a", phases{0: training, 31: absent})
			db.run("n1", 1, 1, "", phases{0: resting})
		},
		minutes:  map[string]float64{"busy/ml/": 20, "unknown//": 80, "free//": 100},
		failures: 1,
		alerts:   "GPUMissing:critical=1",
	},
	{
		name: "exporter names one of two pods on a shared GPU",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "a/p", phases{0: training})
			db.constant(`kube_node_status_allocatable{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, 4)
			db.kubePod("n1", "a/p", 1, 0, lastMinute)
			db.kubePod("n1", "b/p", 1, 0, lastMinute)
		},
		minutes: map[string]float64{"busy/a/": 100},
		alerts:  mismatch,
		doctor:  "KUBERNETES_VIRTUAL_GPUS",
	},
	{
		name: "exporter names a pod that has ended",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training}, phases{0: training}, never)
			db.interrupt("kube_pod.*worker-1", 31, lastMinute)
		},
		minutes: map[string]float64{"busy/ml/": 400},
		alerts:  mismatch,
		doctor:  "does not list it as running",
	},
	{
		name: "exporter names a pod that has succeeded",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training, 31: resting})
			db.kubePod("n1", "ml/a", 1, 0, 30)
			db.constant(`kube_pod_status_phase{phase="Succeeded", namespace="ml", pod="a"}`, 31, lastMinute, 1)
			db.kubeNode("n1", never)
			db.interrupt("kube_", 41, 45)
		},
		minutes: map[string]float64{"busy/ml/": 20, "free//": 80},
		doctor:  "it has left",
	},
	{
		name: "exporter names a deleted pod instead of its successor",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "ml/a", phases{0: training})
			db.kubePod("n1", "ml/a", 2, 0, 30)
			db.interrupt("kube_pod", 31, lastMinute)
			db.kubePod("n1", "lab/b", 2, 31, lastMinute)
		},
		minutes: map[string]float64{"busy/ml/": 40, "busy/lab/": 160},
	},
	{
		name: "epilog leaves a job's label behind",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "7", phases{0: training, 31: resting})
			db.constant(`slurm_job_info{job_id="7", account="physics"}`, 0, 30, 1)
			db.constant(`slurm_node_status{node="n1", status="allocated"}`, 0, 30, 1)
			db.constant(`slurm_node_status{node="n1", status="idle"}`, 31, lastMinute, 1)
		},
		// The job's last description, from minute 30, lasts until minute 44.
		minutes: map[string]float64{"busy/physics/": 20, "idle/physics/": 14, "free//": 66},
		doctor:  "epilog",
	},
	{
		name: "device plugin dies on one node, and another never had one",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting})
			db.run("n2", 0, 1, "", phases{0: resting})
			db.scrape(`kube_node_status_capacity{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, 1, switchAt(36, 1, 0))
			db.scrape(`kube_node_status_allocatable{node="n1", resource="nvidia_com_gpu"}`, 0, lastMinute, 1, switchAt(31, 1, 0))
			db.constant(`kube_node_status_capacity{node="n2", resource="nvidia_com_gpu"}`, 0, lastMinute, 0)
		},
		// n2 is free throughout. n1 is free for 21 minutes, because host.withdraw waits a step after minute 31.
		minutes: map[string]float64{"free//": 121, "unavailable//": 79},
	},
	{
		name: "exporter sees a new pod before the scheduler",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training, 31: absent})
			db.run("n1", 0, 1, "lab/b", phases{31: training})
			db.kubePod("n1", "ml/a", 1, 0, 31)
			db.kubePod("n1", "lab/b", 1, 32, lastMinute)
			db.constant(`kube_pod_owner{namespace="lab", pod="b", owner_kind="Job", owner_name="b"}`, 32, lastMinute, 1)
		},
		minutes: map[string]float64{"busy/ml/": 20, "busy/lab/": 80},
	},
	{
		name: "exporter names a pod on one of its GPUs",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training})
			db.run("n1", 1, 1, "", phases{0: resting})
			db.run("n1", 2, 1, "", phases{0: training, 31: resting, 36: training})
			db.kubePod("n1", "ml/a", 2, 0, lastMinute)
		},
		minutes: map[string]float64{"busy/ml/": 195, "idle/ml/": 5, "free//": 100},
	},
	{
		name: "schedulers are silent for an hour",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training})
			db.run("n2", 0, 1, "7", phases{0: training})
			db.constant(`kube_pod_labels{namespace="ml", pod="a", label_team="speech"}`, 0, lastMinute, 1)
			db.constant(`slurm_job_info{job_id="7", account="physics"}`, 0, lastMinute, 1)
			db.interrupt("kube_|slurm_", 18, 78)
		},
		minutes: map[string]float64{"busy/speech/": 100, "busy/physics/": 100},
	},
	{
		name: "kube-state-metrics restarts, and a pod changes its team",
		setup: func(db memDB) {
			db.kubeNode("n1", never)
			db.cordon("n1", 0, lastMinute)
			db.run("n1", 0, 1, "", phases{0: training})
			db.run("n1", 1, 1, "ml/b", phases{0: training})
			db.run("n1", 2, 1, "", phases{0: resting})
			db.kubePod("n1", "ml/a", 1, 0, lastMinute)
			db.kubePod("n1", "ml/b", 1, 0, lastMinute)
			db.constant(`kube_pod_labels{namespace="ml", pod="b", label_team="speech"}`, 0, 60, 1)
			db.constant(`kube_pod_labels{namespace="ml", pod="b", label_team="vision"}`, 61, lastMinute, 1)
			db.interrupt("kube_", 31, 38)
		},
		minutes: map[string]float64{"busy/ml/": 100, "busy/speech/": 50, "busy/vision/": 50, "unavailable//": 100},
	},
	{
		name: "Slurm describes short jobs a minute late",
		setup: func(db memDB) {
			for from := 1; from < lastMinute; from += 10 {
				db.run("n1", 0, 1, fmt.Sprint(from), phases{from: training, from + 10: absent})
				db.constant(fmt.Sprintf(`slurm_job_info{job_id="%d", account="physics"}`, from), from+1, from+10, 1)
			}
		},
		minutes: map[string]float64{"busy/physics/": 100},
	},
	{
		name: "Slurm's pod has a node, and nothing describes its jobs",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "7", phases{0: training})
			db.run("n1", 1, 1, "", phases{0: resting})
			db.kubePod("n1", "slurm/worker-0", 2, 0, lastMinute)
		},
		minutes: map[string]float64{"busy//": 100, "free//": 100},
		doctor:  "job-info.sh",
	},

	{
		// The four GPUs are busy until minute 31, and blocked for the other 79.
		name: "port stops a job",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: hanging}, never)
			db.portFails("n2", 31)
		},
		minutes:  map[string]float64{"busy/ml/": 84, "blocked/ml/n2": 316},
		failures: 1,
		alerts:   "GPUWorkloadBlocked:warning=1 PortDown:critical=1",
	},
	{
		name: "port stops two jobs in a row",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training, 31: hanging, 35: absent})
			db.run("n1", 0, 1, "ml/b", phases{35: training, 81: hanging, 85: training})
			db.scrape(`node_infiniband_state_id{node="n1", device="mlx5_0"}`, 0, lastMinute, 1,
				stairs(4, 31, 1, 32, 4, 81, 1, 82, 4))
		},
		// Each job hangs for four minutes, and is blocked from the second.
		minutes:  map[string]float64{"busy/ml/": 94, "blocked/ml/n1": 6},
		failures: 2,
	},
	{
		name: "job hangs on a port that was down before",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting, 26: absent})
			db.run("n1", 0, 1, "ml/a", phases{26: hanging})
			db.portFails("n1", 5)
		},
		// The job starts at minute 26, and counts as busy for spinWindow.
		minutes:  map[string]float64{"free//": 15, "busy/ml/": 10, "blocked/ml/n1": 75},
		failures: 1,
		alerts:   "GPUWorkloadBlocked:warning=1 PortDown:critical=1",
	},
	{
		name: "withdrawn GPU takes the exporter down",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: absent}, never)
			db.constant(`kube_node_status_capacity{node="n2", resource="nvidia_com_gpu"}`, 0, lastMinute, 2)
			db.scrape(`kube_node_status_allocatable{node="n2", resource="nvidia_com_gpu"}`, 0, lastMinute, 1, switchAt(31, 2, 1))
		},
		// All four GPUs are busy until minute 32. For the other 78, those of n1 are blocked and those of n2 unknown.
		minutes: map[string]float64{"busy/ml/": 88, "blocked/ml/n2": 156, "unknown//": 156},
		alerts:  "GPUExporterDown:warning=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "job outlives a port",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training, 61: resting})
			db.portFails("n1", 31)
		},
		minutes: map[string]float64{"busy/ml/": 50, "idle/ml/": 50},
		alerts:  "PortDown:critical=1",
	},
	{
		name: "NVLink error stops a job",
		setup: func(db memDB) {
			db.run("n1", 0, 2, "ml/a", phases{0: training, 31: hanging})
			db.xid("n1", 0, 31, 74)
		},
		minutes:  map[string]float64{"busy/ml/": 42, "blocked/ml/n1": 158},
		failures: 1,
		alerts:   "GPULinkErrors:warning=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "node crashes",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: absent}, 32)
		},
		// The GPUs of n2 are unknown from minute 32 (2 * 79), and those of n1 blocked a step later (2 * 78).
		minutes: map[string]float64{"busy/ml/": 86, "blocked/ml/n2": 156, "unknown//": 158},
		alerts:  "GPUNodeSilent:critical=1 GPUWorkloadBlocked:warning=1",
	},
	{
		name: "job hangs as its node becomes unready",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: hanging}, 31)
		},
		minutes:  map[string]float64{"busy/ml/": 84, "blocked/ml/n2": 316},
		failures: 1,
		alerts:   "GPUWorkloadBlocked:warning=1",
	},
	{
		name: "job trains on an unready node",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training}, phases{0: training}, 31)
		},
		minutes: map[string]float64{"busy/ml/": 400},
	},
	{
		name: "node vanishes from its scheduler",
		setup: func(db memDB) {
			db.kubeJob(phases{0: training, 31: hanging}, phases{0: training, 31: absent}, never)
			db.interrupt(`node="n2"`, 34, lastMinute)
		},
		// The GPUs of n2 leave the ledger at minute 34 (2 * 23 busy). Those of n1 are blocked a step later (2 * 76).
		minutes: map[string]float64{"busy/ml/": 94, "blocked/ml/n2": 152},
		alerts:  "GPUWorkloadBlocked:warning=1",
	},
	{
		name: "next job trains in spite of an XID",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training, 31: resting, 41: training})
			db.xid("n1", 0, 31, 109)
		},
		minutes:  map[string]float64{"busy/ml/": 90, "unhealthy/ml/": 10},
		failures: 1,
		alerts:   "GPUNeedsReset:critical=1",
	},
	{
		name: "error ends the job whose label the counter had",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting})
			db.constant(`DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS{UUID="GPU-n1-1", hpc_job="7"}`, 0, 30, 0)
			db.constant(`DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS{UUID="GPU-n1-1"}`, 31, lastMinute, 1)
		},
		minutes: map[string]float64{"free//": 100},
		alerts:  "GPUUncorrectableMemoryErrors:warning=1",
	},

	{
		name: "job trains and infers",
		setup: func(db memDB) {
			db.run("n1", 0, 4, "ml/a", phases{0: training})
			db.run("n1", 4, 4, "ml/a", phases{0: {utilization: 80, memory: 10, power: 130, clock: 1980}})
		},
		minutes: map[string]float64{"busy/ml/": 800},
	},
	{
		name: "one replica hangs",
		setup: func(db memDB) {
			db.run("n1", 0, 2, replicaA, phases{0: training, 31: hanging})
			db.run("n2", 0, 2, replicaB, phases{0: training})
		},
		// The two GPUs of replicaA are stalled from minute 41.
		minutes: map[string]float64{"busy/ml/": 260, "stalled/ml/": 140},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name: "one of two idle replicas fails",
		setup: func(db memDB) {
			db.run("n1", 0, 1, replicaA, phases{0: training, 21: resting})
			db.run("n2", 0, 1, replicaB, phases{0: training, 21: resting})
			db.xid("n2", 0, 31, 79)
		},
		minutes:  map[string]float64{"busy/ml/": 20, "idle/ml/": 100, "unhealthy/ml/": 80},
		failures: 1,
		alerts:   "GPULost:critical=1",
	},
	{
		name: "slow node in a job that pauses",
		setup: func(db memDB) {
			for node, clock := range map[string]float64{"n1": 1980, "n2": 1980, "n3": 600} {
				l := training
				l.clock = clock
				db.run(node, 0, 1, "ml/a", cycles(15, phases{0: resting, 1: l}))
			}
		},
		// Three GPUs pause seven times, at the minutes 15, 30, ..., 105.
		minutes: map[string]float64{"busy/ml/": 279, "idle/ml/": 21},
		alerts:  "GPUNodeSlow:warning=1",
	},

	{
		name: "hang on a model that sleeps when empty",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 100, power: 97}})
			db.run("n1", 1, 1, "", phases{0: {power: 36}})
		},
		// The empty GPU draws 36 W, so maxSpinPower is 144 W. A limit of 2.5 times the idle power would miss 97 W.
		minutes: map[string]float64{"stalled/ml/": 100, "free//": 100},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name: "steady work on a model that is never empty",
		setup: func(db memDB) {
			// Only the power tells this from a hang: it exceeds assumedSpinPower, which is 35% of 700 W.
			db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 100, memory: 1, power: 520}})
		},
		minutes: map[string]float64{"busy/ml/": 100},
	},
	{
		name: "watchdog restarts a hung job",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", cycles(12, phases{0: hanging, 10: resting}))
		},
		// The job rests at minute 11, and for two minutes in each of the next eight cycles.
		// The first hang spans nine minutes, one short of spinWindow. device.updateSuspicion cuts out the pauses, so
		// the job is busy at minute 12, and stalled whenever it hangs from minute 13 on.
		minutes: map[string]float64{"busy/ml/": 1, "idle/ml/": 17, "stalled/ml/": 82},
		alerts:  "GPUWorkloadStalled:warning=1",
	},
	{
		name: "video encoding",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 3, power: 90}})
			db.constant(`DCGM_FI_DEV_ENC_UTIL{UUID="GPU-n1-1"}`, 0, lastMinute, 95)
		},
		minutes: map[string]float64{"busy/ml/": 100},
		doctor:  "PortDown cannot fire",
	},
	{
		name: "metrics without a source",
		setup: func(db memDB) {
			db.run("n1", 0, 1, "", phases{0: resting})
			db.constant(`hw_gpu_utilization_ratio`, 0, lastMinute, 1)
		},
		minutes: map[string]float64{"free//": 100},
		doctor:  "hw_gpu_*",
	},
}

func TestBilledTime(t *testing.T) {
	t.Parallel()
	m, err := New(DefaultConfig())
	require.NoError(t, err)
	end := minute(lastMinute)
	for _, c := range billingCases {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			c.setup(db)
			o := replayModel(t, m.Spec(nil, nil), db, minute(0), end)
			got := o.by(end, "sum_over_time("+ledger.TeamSeconds+"[100m]) / 60", "state", "team", "failed_node")
			assert.True(t, maps.Equal(c.minutes, got), "got %v, want %v", got, c.minutes)
			assert.Equal(t, c.failures, o.by(end, "sum_over_time("+failure.MetricFailedParts+"[2h])")[""])
			assert.Equal(t, c.alerts, o.alerts())
			if c.doctor != "" {
				d, err := m.Diagnose(t.Context(), db.query, time.UnixMilli(end), Patient{})
				require.NoError(t, err)
				assert.Contains(t, fmt.Sprint(d.Problems, d.Alerts), c.doctor)
			}
		})
	}
}

func TestBilledTimeIsTheSameOnAnyRulers(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, c := range billingCases {
		if testing.Short() && c.name != "port stops a job" && c.name != "pods change while the exporter is down" {
			continue
		}
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			db := memDB{}
			c.setup(db)
			requireSameOnAnyRulers(t, spec, db, 28, 44) // The minutes around the faults.
		})
	}
}
