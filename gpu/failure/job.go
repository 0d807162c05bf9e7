package failure

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// restartGrace is how long after a repair a GPU stays blocked. By then, its job could have been restarted.
const restartGrace = time.Hour

// blockKey identifies a task.
type blockKey struct {
	gpuID string
	job   allocation.Job
}

// block says that a failure keeps a task from working. It outlasts a short absence of the job from the GPU, because a
// workload may restart its pods after a failure, and then go on waiting.
type block struct {
	failure *Failure // Nil if an operator says that none does. That holds until the task works again.
	seen    int64    // The last step at which the task was waiting.
}

// BlockedBy returns the failure that keeps a GPU from working for a job, or nil.
func (t *Tracker) BlockedBy(d *allocation.GPU, j allocation.Job) *Failure {
	if b := t.blocks[blockKey{d.ID, j}]; b.seen == t.step.Time {
		return b.failure
	}
	return nil
}

// IsBlocked reports whether a failure blocks any GPU of a job.
func (t *Tracker) IsBlocked(j allocation.Job) bool { return t.blockedJobs[j] }

// threat is a fault on one of the nodes of a job.
type threat struct {
	node     *node
	evidence *evidence
}

func distinctJobs(jobs []allocation.Job) (distinct []allocation.Job) {
	for _, j := range jobs {
		if !slices.Contains(distinct, j) {
			distinct = append(distinct, j)
		}
	}
	return distinct
}

// threats returns the faults that could stop each job, with the best explanation first.
func (t *Tracker) threats() map[allocation.Job][]threat {
	all := map[allocation.Job][]threat{}
	for _, n := range t.nodes {
		for _, e := range n.faults {
			if e.standing || e.Kind == inventory.KindWarning || t.verdictOf(n).dismisses() {
				continue
			}
			jobs := slices.Clone(e.jobs)
			for _, d := range n.gpusOf(e) {
				jobs = d.AppendJobs(jobs)
			}
			for _, j := range distinctJobs(jobs) {
				all[j] = append(all[j], threat{n, e})
			}
		}
	}
	for _, threats := range all {
		slices.SortFunc(threats, func(a, b threat) int {
			return cmp.Or(
				allocation.TrueFirst(a.evidence.failure != nil, b.evidence.failure != nil),
				compareEvidence(a.evidence, b.evidence),
				cmp.Compare(a.node.key.Node, b.node.key.Node),
			)
		})
	}
	return all
}

// updateBlocks finds the tasks that wait because of a failure, and opens those that only a stopped job shows.
func (t *Tracker) updateBlocks(in Input) {
	threats := t.threats()
	t.blockedJobs = map[allocation.Job]bool{}
	maps.DeleteFunc(t.blocks, func(_ blockKey, b block) bool { return t.isOverruled(b.failure) })
	type stoppedTask struct {
		gpu  *allocation.GPU
		task activity.Task
	}
	var stopped []stoppedTask
	for _, d := range in.Allocation.GPUs {
		for _, k := range in.Activity.TasksOf(d) {
			if k.State == activity.Working {
				delete(t.blocks, blockKey{d.ID, k.Job})
			} else if k.State != activity.Unseen && k.Job.Name != "" {
				stopped = append(stopped, stoppedTask{d, k})
			}
		}
	}
	// A task can open a failure for the later ones, and the order of the inventory changes with a restart.
	slices.SortFunc(stopped, func(a, b stoppedTask) int {
		return cmp.Or(cmp.Compare(a.gpu.ID, b.gpu.ID), cmp.Compare(a.task.Job.Name, b.task.Job.Name))
	})
	blockers := map[activity.Task]*Failure{} // A job may have a threat on each of its nodes, but few distinct tasks.
	blockerOf := func(k activity.Task) *Failure {
		if _, isKnown := blockers[k]; !isKnown && len(threats[k.Job]) > 0 {
			blockers[k] = t.findBlocker(k, threats[k.Job], in.Activity.Works(k.Job))
		}
		return blockers[k]
	}
	for _, s := range stopped {
		t.updateBlock(s.gpu, s.task, blockerOf)
	}
	maps.DeleteFunc(t.blocks, func(_ blockKey, b block) bool { return t.step.Since(b.seen) > faultMemory })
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

	f := last.failure
	if f == nil || !t.stillWaits(k, f) {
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

// stillWaits reports whether a blocked task stays so. A hang outlasts the repair if Varve has seen the fault itself.
func (t *Tracker) stillWaits(k activity.Task, f *Failure) bool {
	return t.step.Since(f.lastBroken) <= restartGrace || (k.LooksHung() && f.cause.Source == inventory.OwnSource)
}

// findBlocker returns the failure with which a task has stopped, or nil. It opens one if the whole job has stopped.
func (t *Tracker) findBlocker(k activity.Task, threats []threat, jobWorks bool) *Failure {
	for _, threat := range threats {
		n, e := threat.node, threat.evidence
		if !t.hasStoppedWith(k, e) {
			continue
		}
		if e.failure == nil && !jobWorks && t.canStop(n, e, k) {
			t.open(n, e, e.Since)
			t.explain(n, &n.outage)
		}
		if e.failure != nil {
			return e.failure
		}
	}
	return nil
}

// hasStoppedWith reports whether a task last worked at about the time at which a fault began. The surer it is that
// the fault stops jobs, the more leeway there is: a job can take a while to notice, or may have been pausing.
func (t *Tracker) hasStoppedWith(k activity.Task, e *evidence) bool {
	before, after := 5*time.Minute, 5*time.Minute
	switch {
	case e.Kind == inventory.KindDeclared:
		return true
	case k.Worked == 0: // A job that starts on a dead link never gets to work.
		return e.Kind == inventory.KindLink && t.isCurrent(e) && k.State == activity.Spinning
	case e.Kind == inventory.KindStated && !k.LooksHung(): // Jobs go idle for many reasons, and its effect is unknown.
		return false
	case e.Kind == inventory.KindLink && !k.LooksHung():
		before = 2 * time.Minute // The port may be scraped later than the GPU.
	case e.disables():
		before, after = 30*time.Minute, 15*time.Minute
	case e.Kind == inventory.KindSilence:
		before, after = time.Minute, 15*time.Minute
	}
	before = max(before, t.step.Config.Interval)
	return k.Worked >= e.Since-before.Milliseconds() && k.Worked <= e.Since+after.Milliseconds()
}

// canStop reports whether a job that has stopped with a fault makes that a failure.
func (t *Tracker) canStop(n *node, e *evidence, k activity.Task) bool {
	if n.outage.wasExpected() && !t.struckWhileDraining(n, e) {
		return false
	}
	switch e.Kind {
	case inventory.KindLink:
		return true
	case inventory.KindStated, inventory.KindUnready: // A job also looks hung for a moment while it writes a checkpoint.
		return k.State == activity.Spinning
	}
	return t.isUnexplainedSilence(n, e) && t.step.Since(e.Since) > source.MinSilence
}
