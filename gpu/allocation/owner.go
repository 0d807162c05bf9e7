package allocation

import (
	"cmp"
	"maps"
	"slices"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// The labels of a row make a claim, which names a pod or a batch job. If the pod or job is a real workload, it becomes
// an owner, with the team and the name that its scheduler reports. A holder ties an owner to a GPU or to one partition,
// and a usage adds up all that an owner holds of one GPU.

// jobHostKey identifies a set of pods that run batch jobs, such as Slurm's workers in Kubernetes.
type jobHostKey struct {
	cluster string
	stem    source.WorkloadKey
}

// isJobHost reports whether a pod or one of its siblings has run batch jobs.
func (t *Tracker) isJobHost(cluster string, c *source.Claim) bool {
	return len(t.jobHosts) > 0 && t.jobHosts[jobHostKey{cluster, c.Stem()}] != 0
}

// observeClaim notes the pods that a GPU's row shows not to be workloads: exporters, and hosts of batch jobs. For
// example, with pod="exporter-x" and exported_pod="train-0", exporter-x is the exporter's own pod.
func (t *Tracker) observeClaim(r *source.Row) {
	c := r.Claims()
	if c.Pod.Name != c.TargetPod.Pod { // The scrape has renamed the workload's label, because the target has its own.
		t.step.ExporterPods[c.TargetPod] = true
	}
	if c.Job != "" && c.Pod.Name != "" {
		t.jobHosts[jobHostKey{r.First(t.step.Config.ClusterLabels), c.Stem()}] = t.step.Time
	}
}

// findJobHosts notes the pods of a node that are not owners, because they only host batch jobs. A pod is such a host if
// it has all GPUs of a node on which batch jobs run. The jobs pay for their GPUs, and the pod's other GPUs are free.
func (t *Tracker) findJobHosts(h *Host) {
	runsJobs := slices.ContainsFunc(h.requests, func(q Request) bool { return q.Workload.IsJob() })
	for _, d := range h.GPUs {
		for _, r := range d.Info {
			t.observeClaim(r)
			runsJobs = runsJobs || (r.Claims().Job != "" && d.Current(r))
		}
	}
	size := cmp.Or(len(h.GPUs), int(source.Known(h.capacity, 0)), 1)
	for _, q := range h.requests {
		if runsJobs && !q.Workload.IsJob() && q.gpus >= size {
			t.jobHosts[jobHostKey{h.Cluster, q.row.Claims().Stem()}] = t.step.Time
		}
	}
}

// recordJobHosts records the sets of pods that only wait for jobs, and forgets those that have expired.
func (t *Tracker) recordJobHosts(out *output.Writer) {
	for k, lastJob := range t.jobHosts {
		if t.step.Time-lastJob > t.step.Config.Expiry.Milliseconds() {
			delete(t.jobHosts, k)
			continue
		}
		pairs := []string{"namespace", k.stem.Namespace, "workload", k.stem.Name}
		out.SaveOfNode(source.NodeKey{Cluster: k.cluster}, recordJobHost, source.Seconds(lastJob), pairs...)
		out.AddTotal(metricJobHost, source.Seconds(lastJob), append(pairs, "cluster", k.cluster)...)
	}
}

// Owner is a workload that holds a GPU or one of its partitions.
type Owner struct {
	Key       source.WorkloadKey // Zero if the GPU is in use, but the exporter does not say by whom.
	Labels    []string           // Names and values, sorted by name.
	Peers     PeerGroup
	IsService bool // Its controller keeps replicas running, as a Deployment does.
	described bool // A scheduler has contributed to the labels.
	// describedBy is the number of the scheduler's metrics that have.
	describedBy int
}

// PeerGroup identifies the GPUs of a cluster that work in step: those of a job, or of one replica of a service.
type PeerGroup struct {
	source.WorkloadKey
	replica string
}

// Replica returns the name of the replica, or "" for a job.
func (g PeerGroup) Replica() string { return g.replica }

// Job identifies GPUs that work in step. It has no name if their workload is unknown.
type Job struct {
	Cluster string
	PeerGroup
}

// Workload identifies a batch job, or the pods that have one controller.
type Workload struct {
	Cluster string
	source.WorkloadKey
}

// Workload returns the workload that the job is, or is a replica of.
func (j Job) Workload() Workload { return Workload{j.Cluster, j.WorkloadKey} }

func newOwner(key source.WorkloadKey, values map[string]string, replica string) *Owner {
	workload := source.WorkloadKey{Namespace: values["namespace"], Name: values["workload"]}
	o := &Owner{Key: key, Peers: PeerGroup{workload, replica}}
	for _, name := range slices.Sorted(maps.Keys(values)) {
		if values[name] != "" {
			o.Labels = append(o.Labels, name, values[name])
		}
	}
	return o
}

// IsNamed reports whether the workload and its team are known. Any other owner only says that a GPU or a partition is
// taken. It has a key if that is the name of two workloads.
func (o *Owner) IsNamed() bool { return o.Labels != nil }

// AppendWorkloadLabels appends the owner's labels except for the pod, whose name would only multiply the series.
func (o *Owner) AppendWorkloadLabels(dst []string) []string {
	for pair := range slices.Chunk(o.Labels, 2) {
		if pair[0] != "pod" {
			dst = append(dst, pair...)
		}
	}
	return dst
}

// Holder is the hold of an owner on one partition, or on a whole GPU.
type Holder struct {
	*Owner
	Row   *source.Row
	Share float64 // The fraction of the GPU that it pays for; see divideAmongHolders.
}

// findHolders sets the holders that the exporters name for a GPU. An owner that several scrapes report counts once.
func (t *Tracker) findHolders(d *GPU) {
	d.Holders = nil
	d.Overruled = nil
	if !d.Reporting(t.step.Time) { // The labels will be the same after a restart of the exporter.
		return
	}
	deleted := d.deleted
	d.deleted = nil
	add := func(r *source.Row) {
		if d.IsCrowded() { // The one row that the GPU inventory has kept is no better than the dropped rows.
			return
		}
		if key := r.Claims().Key(); t.hasLeft(d, key, slices.Contains(deleted, key)) {
			d.Overruled = append(d.Overruled, key)
		} else {
			d.Holders = addHolder(d.Holders, t.ownerOf(d, r), r)
		}
	}
	for _, r := range d.Info {
		if d.Current(r) && t.namesWorkload(r) {
			add(r)
		}
	}
	for _, r := range d.Holds {
		if t.namesWorkload(r) {
			add(r)
		}
	}
	if slices.ContainsFunc(d.Holders, func(o Holder) bool { return o.Row.Partition == "" }) { // It has all partitions.
		return
	}
	for _, r := range d.PartReadings {
		if showsTakenPartition(r) {
			d.Holders = addHolder(d.Holders, &Owner{}, r)
		}
	}
}

// showsTakenPartition reports whether a partition uses more memory than an idle one. It is then taken, even if nothing
// says by whom.
func showsTakenPartition(r *source.Row) bool {
	isPartitionMemory := r.Field == source.FieldMemoryUsed && r.Partition != ""
	return isPartitionMemory && r.IdlePartitionBytes > 0 && r.Value > r.IdlePartitionBytes
}

// hasLeft reports whether a pod or job has ended, although an exporter names it. wasDeleted says that it had been
// found deleted at the last step.
func (t *Tracker) hasLeft(d *GPU, key source.WorkloadKey, wasDeleted bool) bool {
	node := d.Host.NodeKey
	if t.step.IsRunning(node, key) {
		return false
	}
	if len(t.step.On(t.step.Ended, node, key)) > 0 {
		return true
	}
	if key.IsJob() && wasDeleted { // A list has ruled it out, and its label must not count again in Slurm's outage.
		d.deleted = append(d.deleted, key)
		return true
	}
	if !key.IsJob() { // A pod that is deleted is never listed as ended, but only lacks in the later scrapes.
		l := d.lease(key)
		wasListed := wasDeleted || (l != nil && l.scheduled)
		isDeleted := wasListed && (d.Host.asOf > d.SampleTime || t.step.RulesOut(node, key))
		if isDeleted {
			d.deleted = append(d.deleted, key)
		}
		return isDeleted
	}
	// If the scheduler gives no list of jobs, a job is known to have ended only if its node is idle. Descriptions are read
	// ahead of the step, so they include a job that the exporter has seen before the scheduler.
	isIdle := d.Host.empty && !d.Host.schedulerSilent && d.Host.ListTime == 0
	return isIdle && len(t.step.On(t.step.Workloads, node, key)) == 0
}

// addHolder lets an owner hold the partition or GPU of a row, unless it does already. An unnamed owner holds only what
// nobody else does, and gives way to a named one.
func addHolder(holders []Holder, o *Owner, r *source.Row) []Holder {
	for _, h := range holders {
		if h.Row.Partition == r.Partition && (h.Key == o.Key || !o.IsNamed()) {
			return holders
		}
	}
	holders = slices.DeleteFunc(holders, func(h Holder) bool { return h.Row.Partition == r.Partition && !h.IsNamed() })
	return append(holders, Holder{Owner: o, Row: r})
}

// namesWorkload reports whether a row names a job or a pod. The exporter's own pod does not count, nor do pods such as
// Slurm's workers that only wait for jobs.
func (t *Tracker) namesWorkload(r *source.Row) bool {
	c := r.Claims()
	if c.Job != "" {
		return true
	}
	if c.Pod.Name == "" || c.Pod.Name == "N/A" {
		return false
	}
	if t.isJobHost(r.First(t.step.Config.ClusterLabels), c) {
		return false
	}
	isExporter := c.Pod.Name == c.TargetPod.Pod && t.step.ExporterPods[c.TargetPod]
	return !isExporter
}
