// Package allocation is the stage of the GPU model that knows who holds what, and which nodes are in service.
//
// The scheduler says who pays. Where it states that a workload has some GPUs or MIG instances of a node, that amount
// holds, and the exporter only chooses which ones those are. What no exporter shows is Unplaced. A workload that only
// an exporter names holds what is left.
package allocation

import (
	"slices"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// The series of this stage.
const (
	MetricAllocated     = source.ModelPrefix + "allocated"
	MetricShare         = source.ModelPrefix + "workload_share_ratio"
	MetricWorkloadBusy  = source.ModelPrefix + "workload_busy_ratio"
	MetricWorkloadPower = source.ModelPrefix + "workload_power_watts"
	MetricReporting     = source.ModelPrefix + "model_reporting_gpus"
	metricJobHost       = source.ModelPrefix + "model_job_host_timestamp_seconds"
	metricNodeReporting = source.ReservedPrefix + "node_reporting_gpus"
	metricNodeSilent    = source.ReservedPrefix + "node_silent_gpus"
	metricNodeWithdrawn = source.ReservedPrefix + "node_withdrawn_gpus"
	MetricNodeAbsent    = source.ReservedPrefix + "node_absent_gpus"
	MetricUnaccounted   = source.ReservedPrefix + "node_unaccounted_gpus"
	metricReplicas      = source.ReservedPrefix + "workload_replicas"
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{
		MetricAllocated, MetricShare, MetricWorkloadBusy, MetricWorkloadPower, MetricReporting, metricJobHost,
		metricNodeReporting, metricNodeSilent, metricNodeWithdrawn, MetricNodeAbsent, MetricUnaccounted, metricReplicas,
		CheckSeconds, metricSchedulerGPUs, metricQueuedJobs, QuotaGPUs,
	}
}

// GPU is a GPU of the GPU inventory, together with the workloads that hold it.
type GPU struct {
	*inventory.Device
	Host *Host

	// These are worked out again at each step, and are empty while the GPU is silent.
	Holders   []Holder
	Usages    []Usage              // Also empty if the size of a partition is unknown.
	Overruled []source.WorkloadKey // The exporter names them, but their scheduler contradicts it.
	deleted   []source.WorkloadKey // Those that a list has ruled out. They outlast the GPU's silence.

	Carried []Unplaced // They take the place of time that nobody holds; see carry.

	Leases         []Lease
	LastLeases     []Lease // The leases of the previous step.
	OwnershipKnown bool    // Workloads have been named for it or its scrape job, so without a holder it is free.
	attributed     bool    // Some GPU of its cluster and scrape job names a workload.
	Withdrawn      bool    // The scheduler has stopped offering it; see withdraw.
}

// IsDisabled reports whether a fault keeps a reporting GPU from being used. A workload may compute in spite of one.
func (d *GPU) IsDisabled() bool {
	isInUse := len(d.Holders) > 0
	return d.IsFaulty() && (!isInUse || !d.Works())
}

// JobOf returns the job that an owner has on the GPU.
func (d *GPU) JobOf(o *Owner) Job { return Job{d.Cluster, o.Peers} }

// IsHeldBy reports whether a job has a lease on the GPU.
func (d *GPU) IsHeldBy(j Job) bool {
	return slices.ContainsFunc(d.Leases, func(l Lease) bool { return d.JobOf(l.Owner) == j })
}

// Tracker holds the state of the stage.
type Tracker struct {
	GPUs  []*GPU // In the order of the GPU inventory.
	Hosts map[source.NodeKey]*Host
	// Unplaced is worked out again at each step.
	Unplaced []Unplaced

	step       *source.Step
	byID       map[string]*GPU
	hostOfFact map[source.NodeKey]*Host // By the names that the facts of schedulers have for the nodes.
	unseen     map[source.NodeKey]*Host // Likewise, for the nodes that have no GPU in the GPU inventory.
	models     map[string]bool          // Those of the GPU inventory.
	clusters   []string                 // Up to two of the clusters that have GPUs.
	jobHosts   map[jobHostKey]int64     // The last step at which each set of pods ran a job.
}

// New returns the state before the first step.
func New(step *source.Step) *Tracker {
	return &Tracker{
		step: step, Hosts: map[source.NodeKey]*Host{}, byID: map[string]*GPU{}, jobHosts: map[jobHostKey]int64{},
	}
}

// follow adds and removes GPUs, so that the tracker has the same ones as the GPU inventory.
func (t *Tracker) follow(devices []*inventory.Device) {
	for _, d := range t.GPUs {
		if d.Removed {
			delete(t.byID, d.ID)
		}
	}
	t.GPUs = make([]*GPU, len(devices))
	for i, d := range devices {
		if t.byID[d.ID] == nil {
			t.byID[d.ID] = &GPU{Device: d}
		}
		t.GPUs[i] = t.byID[d.ID]
		t.GPUs[i].Carried = nil
		d.Omitted = false
	}
}

// Run decides who holds each GPU at the current step, and adds the stage's series and its part of the model checkpoint
// to out. hasFailed says whether a GPU was out of order at the last step.
func (t *Tracker) Run(devices []*inventory.Device, hasFailed func(*GPU) bool, out *output.Writer) {
	t.follow(devices)
	t.groupHosts()
	for _, h := range t.Hosts {
		t.findJobHosts(h)
	}
	t.findUnseenHosts()
	t.findWorkerPods()
	for _, h := range t.Hosts {
		t.allocate(h)
		if !h.Ready && !h.Down { // No scheduler reports the node's state.
			h.Ready = t.runsBatchJob(h)
		}
		t.withdraw(h)
	}
	t.findKnownOwnership()
	t.findOmitted(hasFailed)

	for _, d := range t.GPUs {
		out.Begin(d.Location())
		d.Usages = nil
		if d.OwnershipKnown && d.Reporting(t.step.Time) {
			out.Add(MetricAllocated, float64(min(1, len(d.Holders))))
			d.Usages = recordOwners(out, d)
			d.remember()
		}
		d.save(out)
	}
	for _, h := range t.Hosts {
		h.save(out)
	}
	t.findUnplaced(hasFailed)
	t.recordJobHosts(out)
	t.recordTotals(out)
	t.recordSchedulerTotals(out)
	t.recordServices(out)
	t.recordChecks(out)
}

// scrapeJob identifies exporters that are set up alike.
type scrapeJob struct{ cluster, name string }

func (d *GPU) scrapeJob() scrapeJob { return scrapeJob{d.Cluster, d.ScrapeJob} }

func (t *Tracker) findKnownOwnership() {
	// A GPU without a workload's labels is known to be free only if its exporter would name a workload. One GPU that
	// has such labels shows this for its whole scrape job.
	attributed := map[scrapeJob]bool{}
	for _, d := range t.GPUs {
		names := func(r *source.Row) bool { return d.Current(r) && t.namesWorkload(r) }
		key := d.scrapeJob()
		if !attributed[key] && slices.ContainsFunc(d.Info, names) {
			attributed[key] = true
		}
	}
	for _, d := range t.GPUs {
		d.attributed = attributed[d.scrapeJob()]
		d.OwnershipKnown = d.OwnershipKnown || d.attributed || len(d.Holders) > 0
	}
}

// recordTotals records what the presence of the GPUs and the schedulers tell.
func (t *Tracker) recordTotals(out *output.Writer) {
	total := 0
	for _, d := range t.GPUs {
		switch h := d.Host; {
		case h.Reporting == 0:
			out.AddTotal(metricNodeSilent, 1,
				"cluster", d.Cluster, "rack", d.Rack, "node", d.Node, "scheduler", d.Scheduler, "status", h.status())
		case d == h.GPUs[0]: // Once for each node.
			total += h.Reporting
			out.AddTotal(metricNodeReporting, float64(h.Reporting), "cluster", d.Cluster, "node", d.Node)
			if h.Withdrawn > 0 && !h.Closed {
				out.AddTotal(metricNodeWithdrawn, float64(h.Withdrawn), "cluster", d.Cluster, "rack", d.Rack, "node", d.Node)
			}
		}
	}
	if total > 0 {
		out.AddTotal(MetricReporting, float64(total))
	}
}

// recordServices counts the replicas of each service.
func (t *Tracker) recordServices(out *output.Writer) {
	seen := map[Job]bool{}
	for _, d := range t.GPUs {
		for _, l := range d.Leases {
			j := d.JobOf(l.Owner)
			if j.replica != "" && l.Confirmed == t.step.Time && !seen[j] {
				seen[j] = true
				out.AddTotal(metricReplicas, 1, l.AppendWorkloadLabels([]string{"cluster", d.Cluster})...)
			}
		}
	}
}
