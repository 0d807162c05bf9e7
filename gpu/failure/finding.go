package failure

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// A failure costs nothing from when it happened, however late it is found. This file makes the findings that say so,
// and applies those of later steps. They change only what the stage records and answers, never what it remembers.

func downOf(d *allocation.GPU) finding.Subject {
	return finding.Subject{Kind: finding.Down, Cluster: d.Cluster, GPU: d.ID}
}

func outageOf(n *node) finding.Subject {
	return finding.Subject{Kind: finding.Outage, Cluster: n.key.Cluster, Node: n.key.Node}
}

func struckOf(j allocation.Job) finding.Subject {
	return finding.Subject{Kind: finding.Struck, Cluster: j.Cluster, Peers: j.PeerGroup}
}

// find makes a finding about the time since from, or since the failure's start if that is later.
func (t *Tracker) find(s finding.Subject, from int64, f *Failure) {
	cited := finding.Failure{ID: f.ID, NodeKey: f.NodeKey, Rack: f.rack, Model: f.model, Cause: f.cause, Since: f.since}
	t.findings.Add(finding.Finding{Subject: s, From: max(from, f.since), Failure: cited})
}

// found returns the failure that a later step has found for a subject, or nil.
func (t *Tracker) found(s finding.Subject) *Failure {
	found, _ := t.findings.About(s)
	f := found.Failure
	if f.ID == "" || t.verdicts[verdictKey{node: f.NodeKey}].dismisses() {
		return nil
	}
	return &Failure{ID: f.ID, NodeKey: f.NodeKey, rack: f.Rack, model: f.Model, cause: f.Cause, since: f.Since}
}

// backdate makes the findings for a fault that has just joined a failure, if the fault means that GPUs have died.
func (t *Tracker) backdate(n *node, e *evidence) {
	from := cmp.Or(e.Since, t.step.Time)
	var dead []*allocation.GPU
	switch d := n.gpuOf(e); {
	case e.Kind == inventory.KindSilence:
		from = max(from, lastSample(n.host)+1)
		hasLeft := slices.ContainsFunc(n.host.GPUs, func(d *allocation.GPU) bool { return d.Removed })
		if !n.host.Ready || hasLeft { // Otherwise, its GPUs may be at work behind a dead exporter.
			dead = n.host.GPUs
		}
	case e.noticed < t.step.Time && n.outage.since == 0: // It has outlasted maintenance or a verdict, which stand.
		return
	case e.Kind == inventory.KindDisabling && d != nil && (d.IsDisabled() || !d.Reporting(t.step.Time)):
		from++ // Such a fault is dated from the last good sample.
		dead = append(dead, d)
	default:
		return
	}
	for _, d := range dead {
		t.find(downOf(d), from, e.failure)
	}
	for j := range t.exposedJobs(n, e) { // They may have ended by now, so that updateBlock never sees them.
		t.find(struckOf(j), from, e.failure)
	}
}

// findReturns makes a finding for each job that is confirmed again on a GPU which has been silent since the job's lease
// lapsed. Unless the node has failed, the job has had the GPU all along. The holds must be those of the previous step.
func (t *Tracker) findReturns(n *node) {
	if len(n.holds) == 0 {
		return
	}
	positions := n.indexHolds()
	for _, d := range n.host.GPUs {
		for _, l := range d.Leases {
			i, wasHeld := positions[holdKey{d.ID, l.Peers}]
			hasPaid := func(last allocation.Lease) bool { return last.Peers == l.Peers && last.Pays() }
			if !wasHeld || !l.Pays() || slices.ContainsFunc(d.LastLeases, hasPaid) {
				continue
			}
			h := n.holds[i]
			from := max(h.first, h.last-source.MinSilence.Milliseconds()) // A hold includes a lease that pays nothing.
			if d.PreviousTime <= h.last && t.step.Since(h.last) <= finding.Reach && !t.remembersFailureOf(n) {
				lease := allocation.Lease{Owner: l.Owner, Share: l.Share, Unused: l.Unused}
				t.findings.Add(finding.Finding{Subject: finding.OfTask(finding.Held, d, n.jobOf(h)), From: from, Lease: lease})
			}
		}
	}
}

func (t *Tracker) remembersFailureOf(n *node) bool {
	for _, f := range t.failures {
		if f.NodeKey == n.key {
			return true
		}
	}
	return false
}

// LeasesOf returns the leases of a silent GPU, as far as this step and later ones show.
func (t *Tracker) LeasesOf(d *allocation.GPU) []allocation.Lease {
	if found := t.foundLeases[d.ID]; len(found) > 0 && !slices.ContainsFunc(d.Leases, allocation.Lease.Pays) {
		return found
	}
	return d.Leases
}

// applyFindings records the failures that later steps will open, and finds the tasks that already wait for them.
func (t *Tracker) applyFindings(in Input) {
	t.foundBlocks = map[blockKey]*Failure{}
	t.foundLeases = map[string][]allocation.Lease{}
	if t.findings.IsEmpty() {
		return
	}
	for found := range t.findings.All() {
		if f := t.found(found.Subject); f != nil {
			t.recordReason(f, f.cause)
		} else if found.Kind == finding.Held {
			t.foundLeases[found.GPU] = append(t.foundLeases[found.GPU], found.Lease)
		}
	}
	for _, d := range in.Allocation.GPUs {
		for _, k := range in.Activity.TasksOf(d) {
			key := blockKey{d.ID, k.Job}
			isDecided := t.blocks[key].seen == t.step.Time
			if isDecided || k.State == activity.Working || k.Job.Name == "" {
				continue
			}
			if f := t.foundBlocker(d, k); f != nil {
				t.foundBlocks[key] = f
				t.blockedJobs[k.Job] = true
			}
		}
	}
}

// foundBlocker returns the failure that a task which does not work is later found to wait for, or nil.
func (t *Tracker) foundBlocker(d *allocation.GPU, k activity.Task) *Failure {
	if f := t.found(finding.OfTask(finding.Blocked, d, k.Job)); f != nil {
		return f
	}
	f := t.found(struckOf(k.Job))
	if f == nil || k.State == activity.Unseen {
		return nil
	}
	crash := &evidence{Fault: inventory.Fault{Kind: inventory.KindSilence, Since: f.since}}
	if !t.hasStoppedWith(k, k.Worked, crash) {
		return nil
	}
	return f
}

// failureOfOutage returns the failure for which a node is out of service, or nil.
func (t *Tracker) failureOfOutage(n *node) *Failure {
	return cmp.Or(n.outage.failure, t.found(outageOf(n)))
}
