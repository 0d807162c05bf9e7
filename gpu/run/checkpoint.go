package run

import (
	"fmt"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Kinds of checkpoint records.
const (
	recordRun   = "run"       // Its labels are what rarely changes. The value is lastPresent.
	recordField = "run_field" // One of its other numbers.
)

func (r *run) fields() map[string]*float64 {
	return map[string]*float64{
		"start": &r.start, "end": &r.end, "created": &r.created, "since": &r.since, "scheduled_at": &r.scheduledAt,
		"deferred_loss": &r.deferredLoss, "revocable_loss": &r.revocableLoss, "iterations": &r.iterations,
		"unsaved": &r.unsaved, "paused_productive": &r.pausedProductive, "paused_idle": &r.pausedIdle,
		"starting": &r.starting, "final_pause": &r.finalPause, "unobserved": &r.unobserved,
		"peak_busy": &r.peakBusy, "peak_at": &r.peakAt, "released": &r.released,
	}
}

func (r *run) save(out *output.Writer) {
	out.SaveOfNode(source.NodeKey{Cluster: r.Cluster}, recordRun, r.lastPresent, r.labels(
		"state", r.state, "title", r.title, "of_queue", r.queue, "holder", r.holder, "of_node", r.node,
		"failure", r.failure, "serves", output.Flag(r.serves), "counts_steps", output.Flag(r.countsIterations),
		"counts_checkpoints", output.Flag(r.countsCheckpoints), "worked", output.Flag(r.hasWorked),
		"iterated", output.Flag(r.hasIterated), "interrupted", output.Flag(r.isInterrupted),
		"late", output.Flag(r.isLate), "own_count", output.Flag(r.hasOwnCount))...)
	out.SaveFields(recordField, r.fields(), r.labels()...)
	if r.countsCheckpoints { // If a recomputation changes this, it changes what a later interruption costs.
		out.Digest(r.Cluster, r.Name, "unsaved", fmt.Sprint(r.unsaved))
	}
}

// Restore gives a new tracker the state of a checkpoint.
func (t *Tracker) Restore(records output.Records) {
	for _, r := range records[recordRun] {
		key := allocation.JobIn(r).Workload()
		t.runs[key] = &run{
			Workload: key, id: r.Get("run"), owner: allocation.OwnerIn(r, t.step.Config.TeamLabels).Labels,
			state: r.Get("state"), title: r.Get("title"), queue: r.Get("of_queue"), holder: r.Get("holder"),
			node: r.Get("of_node"), failure: r.Get("failure"), lastPresent: r.Value, serves: r.Has("serves"),
			countsIterations: r.Has("counts_steps"), countsCheckpoints: r.Has("counts_checkpoints"),
			attempt: attempt{
				hasWorked: r.Has("worked"), hasIterated: r.Has("iterated"), isInterrupted: r.Has("interrupted"),
				isLate: r.Has("late"), hasOwnCount: r.Has("own_count"),
			},
		}
	}
	for _, r := range records[recordField] {
		if found := t.runs[allocation.JobIn(r).Workload()]; found != nil {
			r.LoadField(found.fields())
		}
	}
}
