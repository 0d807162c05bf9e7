package run

import (
	"cmp"
	"strings"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// schedule is what the scheduler says about the current attempt of a run. Times are in Unix seconds, or 0.
type schedule struct {
	title, queue          string
	created               float64 // Of its Kubernetes Job.
	submitted             float64 // Of the holder that started first.
	firstStart, lastStart float64
}

func (t *Tracker) scheduleOf(w allocation.Workload, holders map[source.WorkloadKey]bool) (s schedule) {
	s.created, _ = t.latest(w.Cluster, w.WorkloadKey, source.FieldCreateTime)
	for _, r := range t.step.InCluster(t.step.Workloads[w.WorkloadKey], w.Cluster) {
		s.title = cmp.Or(s.title, r.First(r.Labels.Title))
		s.queue = cmp.Or(s.queue, r.First(r.Labels.Queue))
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

// latest returns the latest time that a field has for a pod or job, and its row. Without one, it returns 0 and nil.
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
	if rows := t.step.InCluster(t.step.Ended[key], r.Cluster); len(rows) > 0 {
		return stateIn(rows[0]), 0
	}
	if r.scheduledAt != 0 && submitted > r.scheduledAt {
		return Requeued, 0
	}
	return Ended, 0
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
