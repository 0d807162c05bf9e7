package run

import (
	"fmt"
	"strconv"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Kinds of records in the model checkpoint.
const (
	recordRun   = "run"       // Its labels are what rarely changes. The value is lastPresent.
	recordField = "run_field" // One of a run's other numbers.
)

func (r *run) fields() map[string]*float64 {
	a := &r.account
	return map[string]*float64{
		"start": &r.start, "end": &r.end, "created": &r.created, "released": &r.released, "interrupted": &r.interrupted,
		"since": &r.since, "scheduled_at": &r.scheduledAt, "moved_at": &r.movedAt, "unsaved": &r.unsaved,
		"startup_busy": &a.startup.busy, "startup_idle": &a.startup.idle, "busy": &a.open.busy, "idle": &a.open.idle,
		"step": &a.heldPerStep, "first": &a.first, "count": &a.count, "mark": &a.mark, "pace": &a.pace,
		"clock": &a.clock, "slow_among": &a.slowAmong, "stride": &a.stride, "saving": &a.saving, "slack": &a.slack,
		"doubtful": &a.doubtful, "saved_busy": &a.open.saved, "paced": &a.paced, "origin": &a.origin,
	}
}

type flag struct {
	name  string
	value *bool
}

func (r *run) flags() []flag {
	a := &r.account
	return []flag{
		{"serves", &r.serves}, {"counts_steps", &a.countsIterations}, {"counts_checkpoints", &a.countsCheckpoints},
		{"saved", &a.hasSaved}, {"worked", &r.hasWorked}, {"interrupted", &r.isInterrupted}, {"late", &r.isLate},
		{"slow", &a.open.wasSlow}, {"suspect", &a.open.isSuspect}, {"reset_mark", &a.hasResetMark},
		{"global_step", &a.hasGlobalStep}, {BeganUnnamed, &r.beganUnnamed},
	}
}

func (r *run) save(out *output.Writer) {
	pairs := r.labels("state", r.state, "title", r.title, "of_queue", r.queue, "holder", r.holder, "of_node", r.node,
		"failure", r.failure, "stage", strconv.Itoa(int(r.account.stage)))
	for _, f := range r.flags() {
		if *f.value {
			pairs = append(pairs, f.name, output.Flag(true))
		}
	}
	out.SaveOfNode(source.NodeKey{Cluster: r.Cluster}, recordRun, r.lastPresent, pairs...)
	out.SaveFields(recordField, r.fields(), r.labels()...)
	// If a recomputation changes the values below, the later steps would book something twice, or not at all.
	a := &r.account
	out.Digest(r.Cluster, r.Name, "open", fmt.Sprint(a.unbooked(), a.open.idle, a.mark, r.interrupted, r.upperBound()))
}

// Restore gives a new tracker the state of a model checkpoint.
func (t *Tracker) Restore(records output.Records) {
	for _, r := range records[recordRun] {
		key := allocation.JobIn(r).Workload()
		t.runs[key] = &run{
			Workload: key, id: r.Get("run"), owner: allocation.OwnerIn(r, t.step.Config.TeamLabels).Labels,
			state: r.Get("state"), title: r.Get("title"), queue: r.Get("of_queue"), holder: r.Get("holder"),
			node: r.Get("of_node"), failure: r.Get("failure"), lastPresent: r.Value,
			account: account{stage: stage(r.Int("stage"))},
		}
		for _, f := range t.runs[key].flags() {
			*f.value = r.Has(f.name)
		}
	}
	for _, r := range records[recordField] {
		if found := t.runs[allocation.JobIn(r).Workload()]; found != nil {
			r.LoadField(found.fields())
		}
	}
}
