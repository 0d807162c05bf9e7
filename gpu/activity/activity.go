// Package activity is the stage of the GPU model that knows which GPUs and jobs work, idle or hang, and since when.
package activity

import (
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/progress"
	"github.com/varvedb/varve/gpu/source"
)

const (
	metricActivity  = source.ModelPrefix + "activity_timestamp_seconds"
	metricIdlePower = source.ModelPrefix + "model_idle_power_watts"
	metricHang      = source.ReservedPrefix + "workload_hang_timestamp_seconds"
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string { return []string{metricActivity, metricIdlePower, metricHang} }

// Kinds of records in the model checkpoint.
const (
	recordWorked    = "worked"     // Of a task that is not working: when it last did.
	recordHang      = "hang"       // Of a task: since when it hangs.
	recordIdlePower = "idle_power" // Of a model, in watts.
)

// State says what a GPU does for a job.
type State string

// The states of a task.
const (
	Working  State = "working"
	Idle     State = "idle"
	Suspect  State = "suspect"  // Its last sample looks hung.
	Spinning State = "spinning" // It has looked hung for a while, at constant power.
	Unseen   State = "unseen"   // The GPU is silent or disabled, or has no utilization.
)

// idleMemory is how long an idle task remembers when it last worked. No failure is found after a longer time.
const idleMemory = 90 * time.Minute

// Task is the part that a GPU has in a job.
type Task struct {
	Job    allocation.Job
	State  State
	Worked int64 // The last step at which it was working, or 0 if that is unknown.
}

// LooksHung reports whether the task is suspect or spinning.
func (k Task) LooksHung() bool { return k.State == Suspect || k.State == Spinning }

// Tracker holds the state of the stage.
type Tracker struct {
	step      *source.Step
	progress  *progress.Tracker
	findings  *finding.Log
	tasks     map[*allocation.GPU][]Task
	hangs     map[taskKey]hang
	suspects  map[string]suspicion // By GPU.
	idlePower map[string]float64   // By model, in watts.

	// These are valid for one step.
	working   map[allocation.Job]bool
	jobWorked map[allocation.Job]int64 // The last step at which any of a job's stopped tasks worked.
}

// New returns the state before the first step.
func New(step *source.Step, p *progress.Tracker, findings *finding.Log) *Tracker {
	return &Tracker{
		step: step, progress: p, findings: findings, tasks: map[*allocation.GPU][]Task{}, idlePower: map[string]float64{},
	}
}

// TasksOf returns the tasks of a GPU.
func (t *Tracker) TasksOf(d *allocation.GPU) []Task { return t.tasks[d] }

// Works reports whether any GPU of a named job is working, or the job itself says so.
func (t *Tracker) Works(j allocation.Job) bool {
	return t.working[j] || t.progress.Of(j.Workload()).Advanced()
}

// JobWorked returns the last step at which any of the stopped tasks of a named job worked, or 0.
func (t *Tracker) JobWorked(j allocation.Job) int64 { return t.jobWorked[j] }

// StoppedSince returns the time from which a task has not worked, or the current step if that is unknown.
func (t *Tracker) StoppedSince(d *allocation.GPU, k Task) int64 {
	switch {
	case k.Worked != 0:
		return k.Worked + 1
	case k.LooksHung():
		return t.suspects[d.ID].since
	}
	return t.step.Time
}

// LooksHung reports whether a GPU looks hung, however briefly, while no other GPU of its job works.
func (t *Tracker) LooksHung(d *allocation.GPU, j allocation.Job) bool {
	looksHung := func(k Task) bool { return k.LooksHung() && k.Job == j }
	return slices.ContainsFunc(t.tasks[d], looksHung) && !t.working[j]
}

// Run decides what each GPU does at the current step, and adds the stage's series and its part of the model checkpoint
// to out. Observe must have been called for the step.
func (t *Tracker) Run(gpus []*allocation.GPU, out *output.Writer) {
	t.updateIdlePower(gpus, out)
	t.updateTasks(gpus, out)
}

func (t *Tracker) updateTasks(gpus []*allocation.GPU, out *output.Writer) {
	t.jobWorked = map[allocation.Job]int64{}
	t.working = make(map[allocation.Job]bool, len(t.working))
	maps.DeleteFunc(t.tasks, func(d *allocation.GPU, _ []Task) bool { return d.Removed })
	var current []Task
	for _, d := range gpus {
		previous := t.tasks[d]
		current = t.appendTasks(current[:0], d)
		for i, k := range current {
			current[i].Worked = t.lastWorked(d, k, previous)
			if k.State != Working {
				current[i].record(out, d)
			}
			switch {
			case k.Job.Name == "": // Nothing says that GPUs without a known workload work together.
			case k.State == Working:
				t.working[k.Job] = true
			case k.State != Unseen:
				t.jobWorked[k.Job] = max(t.jobWorked[k.Job], current[i].Worked)
			}
		}
		t.tasks[d] = append(previous[:0], current...)
	}
}

// appendTasks appends a task with its state for each job of a GPU.
func (t *Tracker) appendTasks(tasks []Task, d *allocation.GPU) []Task {
	add := func(j allocation.Job, state State) {
		i := slices.IndexFunc(tasks, func(k Task) bool { return k.Job == j })
		if i < 0 {
			tasks = append(tasks, Task{Job: j, State: state})
		} else if state != Idle && state != Unseen { // Several pods of a job can share a GPU.
			tasks[i].State = state
		}
	}
	if !d.Reporting(t.step.Time) || d.IsDisabled() {
		for _, l := range d.Leases {
			add(d.JobOf(l.Owner), Unseen)
		}
		return tasks
	}
	for _, u := range d.Usages {
		switch {
		case u.Active > 0:
			add(d.JobOf(u.Owner), t.busyState(d))
		case u.Unknown > 0:
			add(d.JobOf(u.Owner), Unseen)
		default:
			add(d.JobOf(u.Owner), Idle)
		}
	}
	if len(d.Holders) == 0 && d.Utilization >= inventory.BusyThreshold {
		add(allocation.Job{Cluster: d.Cluster}, t.busyState(d))
	}
	return tasks
}

// busyState returns the state of a task that utilizes its GPU.
func (t *Tracker) busyState(d *allocation.GPU) State {
	samples := t.suspects[d.ID]
	switch {
	case samples.last().time != d.SampleTime:
		return Working
	case d.Power >= t.spinPower(d), samples.hasUsedMore(t.spinPower(d)), d.MediaActivity() >= inventory.BusyThreshold:
		return Working
	case samples.isSteadyFor(spinWindow):
		return Spinning
	}
	return Suspect
}

func (t *Tracker) lastWorked(d *allocation.GPU, k Task, previous []Task) int64 {
	if k.State == Working {
		return t.step.Time
	}
	i := slices.IndexFunc(previous, func(old Task) bool { return old.Job == k.Job })
	isOutOfSight := d.IsDisabled() || (d.Overdue(t.step.Time) && !d.Host.Ready)
	if i < 0 || isOutOfSight {
		return 0
	}
	if !k.LooksHung() && t.step.Since(previous[i].Worked) > idleMemory {
		return 0
	}
	return previous[i].Worked
}

func (k Task) record(out *output.Writer, d *allocation.GPU) {
	out.Begin(d.Location())
	if k.LooksHung() || (k.State == Idle && k.Worked != 0) {
		out.Add(metricActivity, source.Seconds(k.Worked), k.Job.Labels("activity", string(k.State))...)
	}
	if k.Worked != 0 {
		out.Save(recordWorked, source.Seconds(k.Worked), k.Job.Labels()...)
	}
}

// updateIdlePower records the median power of each model's empty GPUs, which keeps its value while there are none.
func (t *Tracker) updateIdlePower(gpus []*allocation.GPU, out *output.Writer) {
	ofEmpty := map[string][]float64{}
	for _, d := range gpus {
		values := ofEmpty[d.Model]
		if isEmpty(d) {
			values = append(values, d.Power)
		}
		ofEmpty[d.Model] = values
	}
	previous := t.idlePower
	t.idlePower = map[string]float64{}
	for name, values := range ofEmpty {
		if watts := source.Known(math.Round(inventory.UpperMedian(values)), previous[name]); watts > 0 {
			t.idlePower[name] = watts
			out.AddTotal(metricIdlePower, watts, "model", name)
			out.SaveOfFleet(recordIdlePower, watts, "model", name)
		}
	}
}

// isEmpty reports whether a GPU shows the power that its model needs to do nothing.
func isEmpty(d *allocation.GPU) bool {
	if len(d.Holders) > 0 || d.IsFaulty() {
		return false
	}
	hasProcess := source.Known(d.Memory(source.FieldMemoryUsed), 0) > maxEmptyBytes
	return !hasProcess && d.Reading(source.FieldUtilization) == 0 && d.Power > 0
}

// Restore gives a new tracker the state after the current step. The tracker must have observed the recent steps.
func (t *Tracker) Restore(gpus []*allocation.GPU, records output.Records, discard *output.Writer) {
	for _, r := range records[recordIdlePower] {
		t.idlePower[r.Get("model")] = r.Value
	}
	saved := map[string][]Task{}
	for _, r := range records[recordWorked] {
		saved[r.Get("uuid")] = append(saved[r.Get("uuid")], Task{Job: allocation.JobIn(r), Worked: r.Time()})
	}
	for _, d := range gpus {
		t.tasks[d] = saved[d.ID]
	}
	t.updateIdlePower(gpus, discard)
	t.updateTasks(gpus, discard) // The tasks that are working have no record.
	t.hangs = hangsIn(records[recordHang])
}
