package run

import (
	"cmp"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// schedule is what the scheduler says about the current attempt of a run. Times are in Unix seconds, or 0.
type schedule struct {
	title, queue          string
	created               float64 // See createdAt.
	submitted             float64 // Of the holder that started first.
	firstStart, lastStart float64
}

func (t *Tracker) scheduleOf(w allocation.Workload, holders map[source.WorkloadKey]bool) (s schedule) {
	s.created = t.createdAt(w)
	for _, r := range t.step.InCluster(t.step.Workloads[w.WorkloadKey], w.Cluster) {
		s.title = cmp.Or(s.title, t.step.Stated(r, r.Labels.Title...))
		s.queue = cmp.Or(s.queue, t.step.Stated(r, r.Labels.Queue...))
	}
	for key := range holders {
		start, _ := t.latest(w.Cluster, key, source.FieldStartTime)
		if start == 0 {
			continue
		}
		submitted, _ := t.latest(w.Cluster, key, source.FieldSubmitTime)
		isEarlier := cmp.Or(cmp.Compare(start, s.firstStart), cmp.Compare(submitted, s.submitted)) < 0
		if s.firstStart == 0 || isEarlier {
			s.firstStart = start
			s.submitted = submitted
		}
		s.lastStart = max(s.lastStart, start)
	}
	return s
}

// createdAt returns when the Kubernetes Job or the pod that is a workload was created, or 0.
func (t *Tracker) createdAt(w allocation.Workload) float64 {
	created, _ := t.latest(w.Cluster, w.WorkloadKey, source.FieldCreateTime)
	if created == 0 && !w.IsJob() {
		created, _ = t.latest(w.Cluster, w.WorkloadKey, source.FieldSubmitTime)
	}
	return created
}

// controllerCreated returns when the Job of a run's pod was created, or 0. Under a JobSet, the Job has another name
// than the run.
func (t *Tracker) controllerCreated(r *run) (created float64) {
	pod := source.WorkloadKey{Namespace: r.Namespace, Name: r.holder}
	for _, info := range t.step.InCluster(t.step.Workloads[pod], r.Cluster) {
		controller := source.WorkloadKey{Namespace: r.Namespace, Name: t.step.WorkloadName(info)}
		at, _ := t.latest(r.Cluster, controller, source.FieldCreateTime)
		created = max(created, at)
	}
	return created
}

// latest returns the latest time that a field has for a pod or job, and its row. Without such a time, it returns 0 and
// nil.
func (t *Tracker) latest(cluster string, key source.WorkloadKey, f source.Field) (at float64, row *source.Row) {
	for _, r := range t.step.InCluster(t.step.Times[key], cluster) {
		if r.Field == f && r.Value > at {
			at, row = r.Value, r
		}
	}
	return at, row
}

// outcomeOf returns the state of a run without GPUs, and the time of its end if the scheduler states that.
func (t *Tracker) outcomeOf(r *run) (state string, end float64) {
	key := source.WorkloadKey{Namespace: r.Namespace, Name: r.holder}
	submitted, _ := t.latest(r.Cluster, key, source.FieldSubmitTime)
	end, row := t.latest(r.Cluster, key, source.FieldEndTime)
	if row != nil && end >= max(submitted, r.scheduledAt) {
		return stateIn(row), end
	}
	state = Ended
	if rows := t.step.InCluster(t.step.Ended[key], r.Cluster); len(rows) > 0 {
		state = stateIn(rows[0])
	}
	if hasLostItsName := t.createdAt(r.Workload) > r.created; hasLostItsName {
		return state, 0
	}
	isResubmitted := state == Ended && submitted > r.scheduledAt
	if r.scheduledAt != 0 && state != Completed && (isResubmitted || t.awaitsNewPod(r)) {
		return Requeued, 0
	}
	return state, 0
}

// awaitsNewPod reports whether a run's controller has created a pod since the run's last start, and that pod has yet to
// start.
func (t *Tracker) awaitsNewPod(r *run) bool {
	if r.IsJob() {
		return false
	}
	isNew := func(submission *source.Row) bool { return submission.Value > r.scheduledAt }
	return slices.ContainsFunc(t.step.InCluster(t.waitingPods()[r.WorkloadKey], r.Cluster), isNew)
}

// waitingPods returns the submissions of the pods that have neither started nor ended, by their workload.
func (t *Tracker) waitingPods() map[source.WorkloadKey][]*source.Row {
	if t.waiting != nil {
		return t.waiting
	}
	t.waiting = map[source.WorkloadKey][]*source.Row{}
	isBeyondSubmission := func(r *source.Row) bool { return r.Field != source.FieldSubmitTime }
	for pod, times := range t.step.Times {
		if slices.ContainsFunc(times, isBeyondSubmission) || len(t.step.Ended[pod]) > 0 {
			continue
		}
		name := t.step.WorkloadName(t.step.Workloads[pod]...)
		key := source.WorkloadKey{Namespace: pod.Namespace, Name: cmp.Or(name, times[0].Claims().Stem().Name)}
		t.waiting[key] = append(t.waiting[key], times...)
	}
	return t.waiting
}

// stateIn returns the state in a row that says that a pod or job has ended.
func stateIn(r *source.Row) string {
	switch state := strings.ToLower(r.First(r.Labels.State)); state {
	case "succeeded":
		return Completed
	case "", Running:
		return Ended
	default:
		return state
	}
}
