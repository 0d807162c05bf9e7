package gpu

import (
	"fmt"
	"testing"
)

func (db memDB) capacity(node string, gpus float64) {
	db.constant(fmt.Sprintf(`kube_node_status_capacity{node=%q, resource="nvidia_com_gpu"}`, node), 0, lastMinute, gpus)
}

func allocationCheck(scheduler, ledger float64) map[string]float64 {
	return map[string]float64{"allocation/scheduler": scheduler, "allocation/ledger": ledger}
}

const mismatch = "GPULedgerMismatch:warning=1"

// The scenarios count minutes 11 to 110, so each GPU has 100; see scenario in fault_test.go. checks holds the numbers
// of GPUs that the scheduler and the ledger show at the end, and doctor a part of the diagnosis.
func TestLedgerIsComparedWithTheScheduler(t *testing.T) {
	// The job pays for 25 of each GPU's 100 minutes: 20 with its label, and five for maxUnconfirmed.
	jobLosesItsLabel := func(db memDB) {
		db.run("n1", 0, 2, "7", phases{0: training, 31: absent})
		db.run("n1", 0, 2, "", phases{31: training})
	}
	runScenarios(t, []scenario{
		{
			name:    "no scheduler",
			setup:   func(db memDB) { db.run("n1", 0, 1, "ml/a", phases{0: training}) },
			minutes: map[string]float64{"busy/ml/": 100}, checks: map[string]float64{},
		},
		{
			// kubeJob requests two GPUs on each node. Those of n2 fail both checks, which makes two alerts.
			name: "node has never had an exporter", onRulers: true,
			setup: func(db memDB) {
				db.kubeJob(phases{0: training}, phases{0: absent}, never)
				db.capacity("n1", 2)
				db.capacity("n2", 2)
			},
			minutes: map[string]float64{"busy/ml/": 200},
			checks: map[string]float64{
				"allocation/scheduler": 4, "allocation/ledger": 2, "capacity/scheduler": 4, "capacity/ledger": 2,
			},
			alerts: "GPULedgerMismatch:warning=2", doctor: "pod ml/train-worker-1 on n2 has 0 instead of 2",
		},
		{
			name: "empty node has no exporter",
			setup: func(db memDB) {
				db.emptyNode("n1")
				db.capacity("n2", 8)
			},
			minutes: map[string]float64{"free//": 100}, alerts: mismatch, doctor: "capacity: n2 has 0 instead of 8",
		},
		{
			// With a capacity of twice its GPUs, the node looks time-sliced, so its capacity is not compared. The
			// allocation is, because a request for a node's full capacity counts as whole GPUs.
			name: "exporter shows half of a node",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "ml/a", phases{0: training})
				db.capacity("n1", 2)
				db.kubePod("n1", "ml/a", 2, 0, lastMinute)
			},
			minutes: map[string]float64{"busy/ml/": 100}, checks: allocationCheck(2, 1), alerts: mismatch,
		},
		{
			// The suffix "~" means powered down. The size of n2 is unknown, so the totals are not compared.
			name: "Slurm's total includes a node that is powered down",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "", phases{0: resting})
				db.constant(`slurm_node_status{node="n2", status="idle~"}`, 0, lastMinute, 1)
				db.constant(`slurm_gpus_total`, 0, lastMinute, 2)
			},
			minutes: map[string]float64{"free//": 100}, checks: map[string]float64{},
		},
		{
			// n2 is never ready. Kubernetes still lists its pod, whose two GPUs the comparison leaves out.
			name:    "pods of a dead node",
			setup:   func(db memDB) { db.kubeJob(phases{0: training}, phases{0: absent}, 0) },
			minutes: map[string]float64{"busy/ml/": 200}, checks: allocationCheck(2, 2),
		},
		{
			// The two sides are joined by workload, not by node.
			name: "scheduler has another name for the node",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "ml/a", phases{0: training})
				db.kubePod("ip-10-0-0-1", "ml/a", 1, 0, lastMinute)
			},
			minutes: map[string]float64{"busy/ml/": 100}, checks: allocationCheck(1, 1),
		},
		{
			name: "job loses its label, and Slurm counts GPUs",
			setup: func(db memDB) {
				jobLosesItsLabel(db)
				db.constant(`slurm_job_info{job_id="7", account="physics", gpus="2"}`, 0, lastMinute, 1)
				db.constant(`slurm_gpus_alloc`, 0, lastMinute, 2)
			},
			minutes: map[string]float64{"busy/physics/": 50, "busy//": 150}, checks: allocationCheck(2, 0),
			alerts: "GPUBusyWithoutOwner:warning=1 " + mismatch, doctor: "job 7 on the cluster has 0",
		},
		{
			// Without a number of GPUs, the job may not need any, so there is nothing to compare.
			name: "job loses its label, and Slurm only lists it",
			setup: func(db memDB) {
				jobLosesItsLabel(db)
				db.constant(`slurm_job_info{job_id="7", account="physics"}`, 0, lastMinute, 1)
			},
			minutes: map[string]float64{"busy/physics/": 50, "busy//": 150}, checks: map[string]float64{},
			alerts: "GPUBusyWithoutOwner:warning=1", doctor: "Busy GPUs have no owner on n1",
		},
		{
			// The pod is in one of the reservation_namespaces of sources/dcgm.yml, so it is not billed. No series says
			// who shares the GPU, which leaves it without an owner.
			name: "reservation pod holds a GPU for others",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "kai-resource-reservation/r", phases{0: training})
				db.kubePod("n1", "kai-resource-reservation/r", 1, 0, lastMinute)
			},
			minutes: map[string]float64{"busy//": 100}, checks: allocationCheck(1, 0),
			alerts: mismatch, doctor: "pod kai-resource-reservation/r on n1",
		},
		{
			// Both pods need a GPU, but the exporter names only a/p.
			name: "unknown way of sharing",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "a/p", phases{0: training})
				for _, pod := range []string{"a/p", "b/p"} {
					ls := ownerLabelsOf(pod)
					db.constant(`kube_pod_status_phase{phase="Running", `+ls+"}", 0, lastMinute, 1)
					db.constant(`kube_pod_container_resource_requests{node="n1", resource="acme_io_vgpu_memory", `+ls+"}",
						0, lastMinute, 4096)
				}
			},
			minutes: map[string]float64{"busy/a/": 100}, checks: allocationCheck(2, 1),
			alerts: mismatch, doctor: "pod b/p on n1",
		},
		{
			name: "node lacks a GPU from the start",
			setup: func(db memDB) {
				// Only the node of three is incomplete. Two divides the usual four, so it passes for a smaller product.
				for i, gpus := range []int{2, 3, 4, 4, 4, 4, 4, 4} {
					db.run(fmt.Sprint("n", i), 0, gpus, "", phases{0: resting})
				}
			},
			minutes: map[string]float64{"free//": 2900},
			alerts:  "GPUNodeIncomplete:warning=1", doctor: "model: n1 lacks 1.",
		},
	})
}

// HAMi shares a GPU among pods. A pod pays for the larger of its parts of the cores and of the memory, here 80 GiB.
func TestFractions(t *testing.T) {
	sharedGPU := func(db memDB) {
		db.run("n1", 0, 1, "", phases{0: training})
		db.reading("FB_USED", "n1", 0, 0, 10<<10)
		db.reading("FB_FREE", "n1", 0, 0, 70<<10)
	}
	grant := func(db memDB, pod string, container int, corePercent, gib float64) {
		for _, replica := range []string{"a", "b"} { // Of the scheduler.
			ls := fmt.Sprintf(`{device_uuid="GPU-n1-1", container_index="%d", instance=%q, %s}`,
				container, replica, ownerLabelsOf(pod))
			db.constant("hami_vgpu_core_allocated_ratio"+ls, 0, lastMinute, corePercent)
			db.constant("hami_vgpu_memory_allocated_bytes"+ls, 0, lastMinute, gib*(1<<30))
		}
	}
	runScenarios(t, []scenario{
		{
			name: "a quarter, also through a missed scrape", onRulers: true,
			setup: func(db memDB) {
				sharedGPU(db)
				grant(db, "a/p", 0, 25, 20)
				db.interrupt("hami_", 31, 33)
			},
			minutes: map[string]float64{"busy/a/": 25, "free//": 75},
		},
		{
			name: "the larger part counts, over all containers",
			setup: func(db memDB) {
				sharedGPU(db)
				grant(db, "a/p", 0, 0, 20)
				grant(db, "a/p", 1, 10, 20)
				grant(db, "b/p", 0, 25, 1)
			},
			// a/p has 40 of the 80 GiB, and b/p 25% of the cores.
			minutes: map[string]float64{"busy/a/": 50, "busy/b/": 25, "free//": 25},
		},
		{
			name: "series outlast their pod",
			setup: func(db memDB) {
				sharedGPU(db)
				grant(db, "a/p", 0, 50, 1)
				grant(db, "b/p", 0, 50, 1)
				db.constant(`kube_pod_status_phase{phase="Succeeded", namespace="b", pod="p"}`, 31, lastMinute, 1)
			},
			// b/p pays for half of the GPU in minutes 11 to 30.
			minutes: map[string]float64{"busy/a/": 50, "busy/b/": 10, "free//": 40},
		},
		{
			name: "oversubscribed",
			setup: func(db memDB) {
				sharedGPU(db)
				grant(db, "a/p", 0, 90, 8)
				grant(db, "b/p", 0, 10, 24)
			},
			// 90% of the cores and 24 of 80 GiB add up to 1.2 GPUs, which are scaled down to one.
			minutes: map[string]float64{"busy/a/": 75, "busy/b/": 25},
		},
	})
}
