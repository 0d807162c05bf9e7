package failure

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

const (
	// stopWindow is how close to the start of a fault a task must have last worked to be blocked by that fault.
	stopWindow = 5 * time.Minute
	// maxIdleLead is how long before a fault an idle task may have last worked. The fault may be scraped later.
	maxIdleLead = 2 * time.Minute
	// restartGrace is the time that a team has to restart a job; see waives.
	restartGrace = time.Hour
)

// blockKey identifies a task.
type blockKey struct {
	gpuID string
	job   allocation.Job
}

// block says that a failure keeps a task from working. It outlasts a short absence of the job from the GPU, because a
// workload may restart its pods after a failure, and then go on waiting.
type block struct {
	failure *Failure // Nil if a verdict has dismissed the block. The dismissal lasts until the task works again.
	seen    int64    // The last step at which the task was waiting.
}

// BlockedBy returns the failure that keeps a GPU from working for a job, or nil.
func (t *Tracker) BlockedBy(d *allocation.GPU, j allocation.Job) *Failure {
	if b := t.blocks[blockKey{d.ID, j}]; b.seen == t.step.Time {
		return b.failure
	}
	return t.foundBlocks[blockKey{d.ID, j}]
}

// IsBlocked reports whether a failure blocks any GPU of a job.
func (t *Tracker) IsBlocked(j allocation.Job) bool { return t.blockedJobs[j] }

// threat is a fault on one of the nodes of a job.
type threat struct {
	node     *node
	evidence *evidence
}

// nvlinkRack returns the rack in which an NVLink error may have its origin, or "" for other faults.
func (c threat) nvlinkRack() string {
	isNVLinkError := c.evidence.Kind == inventory.KindLink && c.evidence.GPUID != ""
	if !isNVLinkError || c.node.host == nil {
		return ""
	}
	rack, _ := c.node.host.RackAndModel()
	return rack
}

// elsewhereInRack returns the further NVLink errors that have begun together with a job's own NVLink error, in the same
// rack. One bad link stops every job of the rack, and most of those jobs do not hold the node that is at fault.
func (t *Tracker) elsewhereInRack(causes []threat) (further []threat) {
	i := slices.IndexFunc(causes, func(c threat) bool { return c.nvlinkRack() != "" })
	if i < 0 {
		return nil
	}
	own := causes[i]
	for _, n := range t.nodes {
		for _, e := range n.faults {
			c := threat{n, e}
			isSameRack := n.key.Cluster == own.node.key.Cluster && c.nvlinkRack() == own.nvlinkRack()
			apart := time.Duration(e.Since-own.evidence.Since) * time.Millisecond
			if isSameRack && apart.Abs() <= maxIdleLead && !slices.Contains(causes, c) {
				further = append(further, c)
			}
		}
	}
	slices.SortFunc(further, compareThreats)
	return further
}

// compareThreats puts the best explanation first.
func compareThreats(a, b threat) int {
	return cmp.Or(
		allocation.TrueFirst(a.evidence.failure != nil, b.evidence.failure != nil),
		compareEvidence(a.evidence, b.evidence),
		cmp.Compare(a.node.key.Node, b.node.key.Node),
	)
}

// exposedJobs returns the jobs that hold the GPU of a fault, or any GPU of the node if the fault names no GPU. The
// fault may have ended a job's process there, so the jobs that were there at the fault's start count too.
func (t *Tracker) exposedJobs(n *node, e *evidence) map[allocation.Job]bool {
	jobs := map[allocation.Job]bool{}
	for _, h := range n.holds {
		isAffected := e.GPUID == "" || e.GPUID == h.gpuID
		isHeld := h.last == t.step.Time || t.covers(h, e.Since)
		if isAffected && isHeld {
			jobs[n.jobOf(h)] = true
		}
	}
	return jobs
}

// threats returns the faults that could stop each job, with the best explanation first.
func (t *Tracker) threats() map[allocation.Job][]threat {
	all := map[allocation.Job][]threat{}
	for _, n := range t.nodes {
		for _, e := range n.faults {
			if e.standing || e.Kind == inventory.KindWarning || t.verdictOf(n).dismisses() {
				continue
			}
			for j := range t.exposedJobs(n, e) {
				all[j] = append(all[j], threat{n, e})
			}
		}
	}
	for _, threats := range all {
		slices.SortFunc(threats, compareThreats)
	}
	return all
}

// updateBlocks finds the tasks that wait because of a failure, and opens the failures that only a stopped job shows.
func (t *Tracker) updateBlocks(in Input) {
	t.blockedJobs = map[allocation.Job]bool{}
	maps.DeleteFunc(t.blocks, func(_ blockKey, b block) bool { return t.isOverruled(b.failure) })
	threats := t.threats()
	t.noteEndedJobs(in, threats)
	stopped, nodesOf := t.surveyTasks(in, threats)

	blockers := map[activity.Task]*Failure{} // A job may have a threat on each of its nodes, but few distinct tasks.
	blockerOf := func(k activity.Task) *Failure {
		if f, isKnown := blockers[k]; isKnown || len(threats[k.Job]) == 0 {
			return f
		}
		isUnrelated := func(c threat) bool { return !t.hasStoppedWith(k, in.Activity.JobWorked(k.Job), c.evidence) }
		causes := slices.DeleteFunc(slices.Clone(threats[k.Job]), isUnrelated)
		causes = append(causes, t.elsewhereInRack(causes)...)
		if !in.Activity.Works(k.Job) {
			t.openForJob(k, causes, nodesOf[k.Job])
		}
		blockers[k] = t.findBlocker(k, causes)
		return blockers[k]
	}
	for _, s := range stopped {
		key := blockKey{s.gpu.ID, s.task.Job}
		_, wasWaiting := t.blocks[key]
		t.updateBlock(s.gpu, s.task, blockerOf)
		if f := t.blocks[key].failure; f != nil && !wasWaiting {
			t.find(finding.OfTask(finding.Blocked, s.gpu, s.task.Job), in.Activity.StoppedSince(s.gpu, s.task), f)
		}
	}
	maps.DeleteFunc(t.blocks, func(_ blockKey, b block) bool { return t.step.Since(b.seen) > faultMemory })
}

// noteEndedJobs marks the silence of a node whose job ends on its other nodes, although it was at work on this one
// until the last sample. A job seldom waits for a dead node until the silence is long.
func (t *Tracker) noteEndedJobs(in Input, threats map[allocation.Job][]threat) {
	for _, d := range in.Allocation.GPUs {
		for _, l := range d.LastLeases {
			j := d.JobOf(l.Owner)
			if len(threats[j]) == 0 || !d.Reporting(t.step.Time) || d.IsHeldBy(j) || in.Activity.Works(j) {
				continue
			}
			for _, c := range threats[j] {
				isRecent := t.step.Since(c.evidence.Since) <= stopWindow+t.step.Config.Interval
				if isRecent && c.node.host != nil && t.isUnexplainedSilence(c.node, c.evidence) && c.node.wasBusyWith(j) {
					c.evidence.endedJob = true
				}
			}
		}
	}
}

// wasBusyWith reports whether a job used any GPU of a silent node at its last sample.
func (n *node) wasBusyWith(j allocation.Job) bool {
	return slices.ContainsFunc(n.host.GPUs, func(d *allocation.GPU) bool {
		return slices.ContainsFunc(d.LastLeases, func(l allocation.Lease) bool { return d.JobOf(l.Owner) == j && !l.Unused })
	})
}

type stoppedTask struct {
	gpu  *allocation.GPU
	task activity.Task
}

// surveyTasks ends the blocks of the tasks that work, and returns the tasks that have stopped. nodesOf has the nodes
// of each threatened job, once for each task that has stopped or is unseen.
func (t *Tracker) surveyTasks(
	in Input, threats map[allocation.Job][]threat,
) (stopped []stoppedTask, nodesOf map[allocation.Job][]*node) {
	nodesOf = map[allocation.Job][]*node{}
	for _, d := range in.Allocation.GPUs {
		for _, k := range in.Activity.TasksOf(d) {
			if k.State == activity.Working {
				delete(t.blocks, blockKey{d.ID, k.Job})
				continue
			}
			if b := t.blocks[blockKey{d.ID, k.Job}]; b.failure != nil && b.seen == t.previous && d.AwaitsSecondLook() {
				t.blockedJobs[k.Job] = true // The gap that the end of a job leaves in a GPU's series is no recovery.
			}
			if len(threats[k.Job]) > 0 {
				nodesOf[k.Job] = append(nodesOf[k.Job], t.nodes[d.Host.NodeKey])
			}
			if k.State != activity.Unseen && k.Job.Name != "" {
				stopped = append(stopped, stoppedTask{d, k})
			}
		}
	}
	// A task can open a failure that blocks the tasks after it, so their order matters. The order of the GPU inventory
	// will not do, because it changes with a restart.
	slices.SortFunc(stopped, func(a, b stoppedTask) int {
		return cmp.Or(cmp.Compare(a.gpu.ID, b.gpu.ID), cmp.Compare(a.task.Job.Name, b.task.Job.Name))
	})
	return stopped, nodesOf
}

// updateBlock decides which failure a stopped task waits for, if any.
func (t *Tracker) updateBlock(d *allocation.GPU, k activity.Task, blockerOf func(activity.Task) *Failure) {
	key := blockKey{d.ID, k.Job}
	v := t.verdicts[verdictKey{source.NodeKey{Cluster: d.Cluster}, k.Job.WorkloadKey}]
	last, wasWaiting := t.blocks[key]
	wasDismissed := wasWaiting && last.failure == nil
	if v.dismisses() || (wasDismissed && v == nil) {
		t.blocks[key] = block{seen: t.step.Time}
		return
	}

	f := cmp.Or(last.failure, t.returnedFrom(d, k))
	if f == nil || !t.waives(f, k) {
		f = blockerOf(k)
	}
	if f == nil && v.declares() {
		f = t.add(&Failure{
			ID: newID(v.From, v.Cluster, v.Namespace, v.Workload), NodeKey: source.NodeKey{Cluster: v.Cluster},
			model: d.Model, cause: v.statement(), since: v.From,
		})
	}
	if f == nil {
		delete(t.blocks, key)
		return
	}
	t.blocks[key] = block{failure: f, seen: t.step.Time}
	t.blockedJobs[k.Job] = true
	f.lastOpen = t.step.Time
}

// returnedFrom returns the failure for which a task's GPU has been down until the current step, or nil. Such a task
// has forgotten when it last worked.
func (t *Tracker) returnedFrom(d *allocation.GPU, k activity.Task) *Failure {
	n := t.nodes[d.Host.NodeKey]
	for _, e := range n.faults {
		hasJustEnded := e.GPUID == d.ID && e.disables() && e.seen == t.previous
		if hasJustEnded && e.failure != nil && t.blockedBefore(k.Job, e.failure) {
			return e.failure
		}
	}
	return nil
}

// blockedBefore reports whether a failure has blocked any task of a job lately.
func (t *Tracker) blockedBefore(j allocation.Job, f *Failure) bool {
	for key, b := range t.blocks {
		if key.job == j && b.failure == f {
			return true
		}
	}
	return false
}

// waives reports whether a task that has stopped with a failure still counts as blocked by that failure, so that its
// team does not pay.
func (t *Tracker) waives(f *Failure, k activity.Task) bool {
	isRecent := t.step.Since(f.since) <= restartGrace
	hangsOnSeenFault := k.LooksHung() && f.cause.Source == inventory.OwnSource
	if isRecent || hangsOnSeenFault || f.cause.Source == OperatorSource {
		return true
	}
	// A job that has left the failed node is not waiting for its repair.
	n := t.nodes[f.NodeKey]
	return n != nil && n.isHeldBy(k.Job) && t.step.Since(f.lastBroken) <= restartGrace
}

// failureBehind returns the failure that a fault is a sign of, or nil.
func (t *Tracker) failureBehind(e *evidence) *Failure {
	return cmp.Or(e.failure, t.failures[e.sharedID])
}

// findBlocker returns the failure that a task waits for, or nil. causes has the faults with which the task has stopped.
func (t *Tracker) findBlocker(k activity.Task, causes []threat) *Failure {
	for _, c := range causes {
		if f := t.failureBehind(c.evidence); f != nil && t.waives(f, k) {
			return f
		}
	}
	return nil
}

// openForJob opens the failure that a stopped job shows, unless one of the causes already belongs to a failure.
func (t *Tracker) openForJob(k activity.Task, causes []threat, nodes []*node) {
	if slices.ContainsFunc(causes, func(c threat) bool { return t.failureBehind(c.evidence) != nil }) {
		return
	}
	// A crash causes link errors on the job's other nodes, minutes before the scheduler notices the crash. So does a GPU
	// that vanishes, before a second look confirms that the GPU is missing.
	mayHaveCrashed := slices.ContainsFunc(nodes, func(n *node) bool {
		hasFallenSilent := t.isSilent(n.host) && t.wasHeardUntil(n, t.step.Time)
		return hasFallenSilent || slices.ContainsFunc(n.host.GPUs, (*allocation.GPU).AwaitsSecondLook)
	})
	causes = slices.DeleteFunc(slices.Clone(causes), func(c threat) bool {
		return !t.canStop(c.node, c.evidence, k) || (mayHaveCrashed && !c.evidence.isSymptom())
	})
	// Nodes are scraped at different moments, so the other nodes of the job or rack get a step to show their faults.
	spansNodes := slices.ContainsFunc(nodes, func(n *node) bool { return n != nodes[0] })
	isDue := func(c threat) bool {
		mayBeElsewhere := spansNodes || c.nvlinkRack() != ""
		return !mayBeElsewhere || c.evidence.noticed < t.step.Time
	}
	if !slices.ContainsFunc(causes, isDue) {
		return
	}

	best := causes[0]
	isElsewhere := func(c threat) bool { return c.node != best.node }
	if !best.evidence.isSymptom() && slices.ContainsFunc(causes, isElsewhere) {
		t.openShared(k.Job, causes)
		return
	}
	for _, c := range causes {
		if c == best || c.evidence.isSymptom() { // A node that has stopped answering is no bystander.
			t.open(c.node, c.evidence, c.evidence.Since)
			t.explain(c.node, &c.node.outage)
		}
	}
}

// openShared opens a failure without a node for faults on several nodes of a job. One bad NVLink makes all GPUs of a
// rack report errors, so most of those nodes are sound. A node that is closed afterward gets a record of its own.
func (t *Tracker) openShared(j allocation.Job, causes []threat) {
	f := &Failure{NodeKey: source.NodeKey{Cluster: j.Cluster}, since: t.step.Time}
	f.rack, f.model = causes[0].node.host.RackAndModel()
	reports := map[source.Statement]int{}
	for _, c := range causes {
		reports[c.evidence.Statement]++
		f.since = min(f.since, c.evidence.Since)
		if rack, _ := c.node.host.RackAndModel(); rack != f.rack {
			f.rack = ""
		}
	}
	// The rarest reason says the most, as does one XID 149 among 31 of the XID 145 that it causes downstream.
	rarest := slices.MinFunc(causes, func(a, b threat) int {
		return cmp.Compare(reports[a.evidence.Statement], reports[b.evidence.Statement])
	})
	f.cause = rarest.evidence.Statement
	f.ID = newID(f.since, j.Cluster, j.Namespace, j.Name, f.cause.Reason)

	f = t.add(f)
	t.keepOpen(f)
	for _, c := range causes {
		c.evidence.sharedID = f.ID
		t.recordReason(f, c.evidence.Statement)
		t.listVictims(c.node, f, c.evidence)
	}
}

// hasStoppedWith reports whether a task last worked at about the time at which a fault began. jobWorked is the
// last step at which any of its job's stopped tasks worked.
func (t *Tracker) hasStoppedWith(k activity.Task, jobWorked int64, e *evidence) bool {
	before := stopWindow
	worked := k.Worked
	switch {
	case e.Kind == inventory.KindDeclared:
		return true
	case k.Worked == 0: // A job that starts on a dead link never gets to work.
		return e.Kind == inventory.KindLink && t.isCurrent(e) && k.State == activity.Spinning
	case k.LooksHung(): // A job hangs as a whole. The last samples of one GPU may merely have caught it waiting.
		worked = jobWorked
	case e.Kind == inventory.KindStated: // Jobs go idle for many reasons, and the effect of this fault is unknown.
		return false
	default:
		before = maxIdleLead
	}
	before = max(before, t.step.Config.Interval)
	after := max(stopWindow, t.step.Config.Interval)
	return worked >= e.Since-before.Milliseconds() && k.Worked <= e.Since+after.Milliseconds()
}

// canStop reports whether a fault becomes a failure because a job has stopped with it.
func (t *Tracker) canStop(n *node, e *evidence, k activity.Task) bool {
	if n.outage.wasExpected() && !t.struckWhileDraining(n, e) {
		return false
	}
	switch e.Kind {
	case inventory.KindLink:
		return true
	case inventory.KindStated, inventory.KindUnready:
		// A job also looks hung for a moment while it writes a training checkpoint.
		return k.State == activity.Spinning
	}
	return t.isLongSilence(n, e)
}
