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

// restartGrace is how long after a repair an idle GPU stays blocked. By then, its job could have been restarted.
const restartGrace = time.Hour

// blockKey identifies a task.
type blockKey struct {
	gpuID string
	job   allocation.Job
}

// block says that a failure keeps a task from working. It outlasts a short absence of the job from the GPU, because a
// workload may restart its pods after a failure, and then go on waiting.
type block struct {
	failure *Failure
	seen    int64 // The last step at which the task was waiting.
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
			if e.standing || e.Kind == inventory.KindWarning || t.correctionOf(n).dismisses() {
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
	for _, d := range in.Allocation.GPUs {
		for _, k := range in.Activity.TasksOf(d) {
			if k.State == activity.Unseen {
				continue
			}
			key := blockKey{d.ID, k.Job}
			f := t.blockerOf(d, k, threats[k.Job], in.Activity)
			if f == nil {
				delete(t.blocks, key)
				continue
			}
			t.blocks[key] = block{failure: f, seen: t.step.Time}
			t.blockedJobs[k.Job] = true
			f.lastOpen = t.step.Time
		}
	}
	maps.DeleteFunc(t.blocks, func(_ blockKey, b block) bool { return t.step.Since(b.seen) > faultMemory })
}

// blockerOf returns the failure that a task waits for, or nil.
func (t *Tracker) blockerOf(d *allocation.GPU, k activity.Task, threats []threat, jobs *activity.Tracker) *Failure {
	if k.State == activity.Working || k.Job.Name == "" {
		return nil
	}
	c := t.corrections[correctionKey{source.NodeKey{Cluster: d.Cluster}, k.Job.WorkloadKey}]
	if c.dismisses() {
		return nil
	}
	if f := t.blocks[blockKey{d.ID, k.Job}].failure; f != nil {
		if k.LooksHung() || t.step.Since(f.lastBroken) <= restartGrace {
			return f
		}
	}
	for _, threat := range threats {
		n, e := threat.node, threat.evidence
		if !t.hasStoppedWith(k, e) {
			continue
		}
		if e.failure == nil && !jobs.Works(k.Job) && t.canStop(n, e, k) {
			t.open(n, e, e.Since)
			t.explain(n, &n.outage)
		}
		if e.failure != nil {
			return e.failure
		}
	}
	if !c.declares() {
		return nil
	}
	return t.add(&Failure{
		ID: newID(c.From, c.Cluster, c.Namespace, c.Workload), NodeKey: source.NodeKey{Cluster: c.Cluster}, model: d.Model,
		cause: c.statement(), since: c.From,
	})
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
	case e.disables():
		before, after = 30*time.Minute, 15*time.Minute
	case e.Kind == inventory.KindSilence:
		before, after = time.Minute, 15*time.Minute
	}
	before = max(before, t.step.Config.Interval)
	return k.Worked >= e.Since-before.Milliseconds() && k.Worked <= e.Since+after.Milliseconds()
}

// canStop reports whether a job that has stopped with a fault makes that a failure. Jobs go idle for many reasons, so
// for a fault of unknown effect, only a hang does.
func (t *Tracker) canStop(n *node, e *evidence, k activity.Task) bool {
	if n.outage.wasExpected() {
		return false
	}
	switch e.Kind {
	case inventory.KindLink:
		return true
	case inventory.KindStated, inventory.KindUnready:
		return k.LooksHung()
	}
	return t.isUnexplainedSilence(n, e) && t.step.Since(e.Since) > source.MinSilence
}
