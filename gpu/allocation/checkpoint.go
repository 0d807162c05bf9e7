package allocation

import (
	"slices"
	"strconv"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Kinds of records in the model checkpoint.
const (
	recordOwnership = "ownership" // Of a GPU: its ownership is known, but the current samples would not show that.
	recordWithdrawn = "withdrawn" // Of a GPU.
	recordLease     = "lease"     // Of a GPU: an owner that the exporter does not name, and when it was last confirmed.
	recordDeleted   = "deleted"   // Of a GPU: a pod or job that its exporter still names; see hasLeft.
	recordMark      = "mark"      // Of a node; see mark.
	recordStray     = "stray"     // Of a node; see compareLabels.
	recordUnlabeled = "unlabeled" // Likewise.
	recordJobHost   = "job_host"  // Of a set of pods: the time of its last job.
)

// Labels returns the names and values by which JobIn finds a job again, apart from its cluster.
func (j Job) Labels(more ...string) []string {
	return append([]string{"namespace", j.Namespace, "workload", j.Name, "peers", j.replica}, more...)
}

// JobIn returns the job of a record.
func JobIn(r output.Record) Job {
	return Job{r.Get("cluster"), PeerGroup{workloadIn(r), r.Get("peers")}}
}

func workloadIn(r output.Record) source.WorkloadKey {
	return source.WorkloadKey{Namespace: r.Get("namespace"), Name: r.Get("workload")}
}

func (d *GPU) save(out *output.Writer) {
	if d.OwnershipKnown && !d.attributed && len(d.Holders) == 0 {
		out.Save(recordOwnership, 1)
	}
	if d.Withdrawn {
		out.Save(recordWithdrawn, 1)
	}
	for _, key := range d.deleted {
		out.Save(recordDeleted, 1, "namespace", key.Namespace, "workload", key.Name)
	}
	for _, l := range d.Leases {
		if l.basis != byExporter {
			l.save(out)
		}
	}
}

func (l Lease) save(out *output.Writer) {
	out.Save(recordLease, source.Seconds(l.Confirmed), append([]string{
		"holder", l.Key.Name, "peers", l.Peers.replica, "basis", l.basis, "scheduled", strconv.FormatBool(l.scheduled),
		"share", strconv.FormatFloat(l.Share, 'g', -1, 64), "unused", strconv.FormatBool(l.Unused),
		"described", strconv.FormatBool(l.described), "was_labeled", strconv.FormatBool(l.wasLabeled),
		"described_by", strconv.Itoa(l.describedBy),
	}, l.Labels...)...)
}

// OwnerIn returns the owner whose labels a record has.
func OwnerIn(r output.Record, teamLabels []string) *Owner {
	values := map[string]string{}
	for _, name := range append([]string{"workload", "namespace", "pod", "user", "team"}, teamLabels...) {
		values[name] = r.Get(name)
	}
	return newOwner(source.WorkloadKey{Namespace: r.Get("namespace"), Name: r.Get("holder")}, values, r.Get("peers"))
}

func leaseIn(r output.Record, teamLabels []string) Lease {
	share, _ := strconv.ParseFloat(r.Get("share"), 64)
	o := OwnerIn(r, teamLabels)
	o.described, o.describedBy = r.Get("described") == "true", int(r.Int("described_by"))
	return Lease{
		Owner: o, basis: r.Get("basis"), Confirmed: r.Time(), scheduled: r.Get("scheduled") == "true",
		Share: share, Unused: r.Get("unused") == "true", wasLabeled: r.Get("was_labeled") == "true",
	}
}

func (h *Host) save(out *output.Writer) {
	for reason, since := range h.marks {
		if since != 0 {
			out.SaveOfNode(h.NodeKey, recordMark, source.Seconds(since), "reason", reason)
		}
	}
	for key, since := range h.strays {
		out.SaveOfNode(h.NodeKey, recordStray, source.Seconds(since), "namespace", key.Namespace, "workload", key.Name)
	}
	for key, since := range h.unlabeled {
		out.SaveOfNode(h.NodeKey, recordUnlabeled, source.Seconds(since), "namespace", key.Namespace, "workload", key.Name)
	}
}

// Restore gives a new tracker the state after the current step. The leases that the exporter names are not saved, so
// Restore runs the step again, and then goes back to the stored outcome for the rest.
func (t *Tracker) Restore(devices []*inventory.Device, records output.Records, discard *output.Writer) {
	t.follow(devices)
	hostOf := func(r output.Record) *Host {
		if t.Hosts[r.Node()] == nil {
			t.Hosts[r.Node()] = &Host{}
		}
		return t.Hosts[r.Node()]
	}
	for _, r := range records[recordMark] {
		setTime(&hostOf(r).marks, r.Get("reason"), r.Time())
	}
	for _, r := range records[recordStray] {
		setTime(&hostOf(r).strays, workloadIn(r), r.Time())
	}
	for _, r := range records[recordUnlabeled] {
		setTime(&hostOf(r).unlabeled, workloadIn(r), r.Time())
	}
	for _, r := range records[recordJobHost] {
		t.jobHosts[jobHostKey{r.Get("cluster"), workloadIn(r)}] = r.Time()
	}
	t.loadGPUs(records)
	for _, r := range records[recordDeleted] {
		if d := t.byID[r.Get("uuid")]; d != nil {
			d.deleted = append(d.deleted, workloadIn(r))
		}
	}
	t.Run(devices, func(*GPU) bool { return false }, discard) // No state depends on which GPUs are omitted.
	t.loadGPUs(records)
}

func (t *Tracker) loadGPUs(records output.Records) {
	for _, d := range t.GPUs {
		d.Leases = slices.DeleteFunc(d.Leases, func(l Lease) bool { return l.basis != byExporter })
	}
	for _, r := range slices.Concat(records[recordOwnership], records[recordWithdrawn], records[recordLease]) {
		d := t.byID[r.Get("uuid")]
		switch kind := r.Get("record"); {
		case d == nil:
		case kind == recordOwnership:
			d.OwnershipKnown = true
		case kind == recordWithdrawn:
			d.Withdrawn = true
		case d.mayHave(source.WorkloadKey{Namespace: r.Get("namespace"), Name: r.Get("holder")}):
			d.Leases = append(d.Leases, leaseIn(r, t.step.Config.TeamLabels))
		}
	}
}

// mayHave reports whether a saved lease agrees with the exporter, which may have named other workloads in late samples.
func (d *GPU) mayHave(key source.WorkloadKey) bool {
	namesOthers := slices.ContainsFunc(d.Leases, func(l Lease) bool { return l.basis == byExporter })
	return d.lease(key) == nil && (d.isHeldBy(key) || !namesOthers)
}
