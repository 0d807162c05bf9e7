package gpu

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// Whether a GPU is stalled or blocked depends on the other GPUs of its workload, which other rulers may record. So each
// step puts what is unusual into its checkpoint, and the next one reads that from all shards. A single ruler does the
// same from memory, which keeps the results independent of the number of rulers.

// Values of metricActivity's "activity" label. Unless noted, the value is the last step at which the GPU worked.
const (
	activityWorking  = "working" // Recorded only while another GPU of the workload looks hung.
	activityIdle     = "idle"    // Recorded only while a failure can still explain it.
	activitySuspect  = "suspect" // It looks hung, but is not known to be spinning.
	activitySpinning = "spinning"
	activityBlocked  = "blocked" // The value is the time of the failure.
	activityFailed   = "failed"  // Likewise.
	activitySilent   = "silent"  // It has failed or only missed scrapes. The value is the time of its last sample.
)

const (
	// A failure blocks the GPUs that last worked between workedBefore before it and workedAfter after it. A job can take
	// a while to notice, but one that goes on for longer does not need the failed GPU.
	workedBefore = 30 * time.Minute
	workedAfter  = 15 * time.Minute
	// workedBeforeSilence replaces workedBefore while the failure is in doubt: the others must have stopped with it.
	workedBeforeSilence = time.Minute
	// failureMemory is how long a failure can begin to block others. It allows for the longest scrape interval.
	failureMemory = time.Hour
)

// job identifies a workload. It has no name if that is unknown.
type job struct {
	cluster string
	workloadKey
}

// task is the part that a GPU has in a workload.
type task struct {
	workloadKey
	worked    int64 // The last step at which the GPU worked for it, or 0.
	blockedBy failure
	silent    bool // The GPU was silent at the last step.
}

// failure is that of a GPU. The zero value means none. It has no uuid while the GPU is only silent.
type failure struct {
	time       int64
	node, uuid string
}

// bulletin is what one step tells the next about the GPUs of all shards.
type bulletin struct {
	suspect, working map[job]bool
	failures         map[job][]failure
	idlePower        map[modelShard]float64
}

type modelShard struct{ model, shard string }

func newBulletin() *bulletin {
	return &bulletin{map[job]bool{}, map[job]bool{}, map[job][]failure{}, map[modelShard]float64{}}
}

// add notes an activity. f describes the GPU and holds the value.
func (b *bulletin) add(j job, activity string, f failure) {
	switch {
	case j.name == "": // Nothing says that such GPUs work together.
	case activity == activityWorking:
		b.working[j] = true
	case activity == activitySuspect || activity == activitySpinning:
		b.suspect[j] = true
	case activity == activityFailed:
		b.failures[j] = append(b.failures[j], f)
	case activity == activitySilent:
		b.failures[j] = append(b.failures[j], failure{time: f.time, node: f.node})
	}
}

func workloadOf(get func(label string) string) workloadKey {
	return workloadKey{get("namespace"), get("workload")}
}

// cause returns the first failure that explains why a task has stopped working.
func (b *bulletin) cause(j job, k *task) (first failure) {
	for _, f := range b.failures[j] {
		before := workedBefore
		if f.uuid == "" {
			before = workedBeforeSilence
		}
		explains := k.worked >= f.time-before.Milliseconds() && k.worked <= f.time+workedAfter.Milliseconds()
		order := cmp.Or(cmp.Compare(f.time, first.time), cmp.Compare(f.uuid, first.uuid), cmp.Compare(f.node, first.node))
		if explains && (first.time == 0 || order < 0) {
			first = f
		}
	}
	return first
}

// task returns the GPU's task in a workload, which it adds if necessary.
func (d *device) task(workload workloadKey) *task {
	i := slices.IndexFunc(d.tasks, func(k task) bool { return k.workloadKey == workload })
	if i < 0 {
		i = len(d.tasks)
		d.tasks = append(d.tasks, task{workloadKey: workload})
	}
	return &d.tasks[i]
}

// classifier finds the stalled and blocked time of one step.
type classifier struct {
	out            *output
	previous, next *bulletin
	maxSpinPower   map[string]float64 // By model, if it is known.
	emptyPower     map[modelShard][]float64
}

func newClassifier(out *output, previous *bulletin) *classifier {
	c := &classifier{out, previous, newBulletin(), map[string]float64{}, map[modelShard][]float64{}}
	byModel := map[string][]float64{}
	for key, watts := range previous.idlePower {
		byModel[key.model] = append(byModel[key.model], watts)
	}
	for model, values := range byModel {
		c.maxSpinPower[model] = maxSpinPowerRatio * median(values)
	}
	return c
}

// classify changes those busy and idle entries of the selected GPU that are stalled or blocked.
func (c *classifier) classify(d *device, nodeReports bool, entries []entry) {
	failedSince := d.failedSince(c.out.time)
	c.addEmptyPower(d, failedSince == 0 && d.isEmpty())
	if failedSince != 0 {
		// A node that is silent for some minutes may only have missed scrapes.
		c.fail(d, failedSince, d.failed || nodeReports || d.overdue(c.out.time))
		return
	}
	// A workload may restart its pods after a failure, and then go on waiting.
	d.tasks = slices.DeleteFunc(d.tasks, func(k task) bool {
		return !slices.ContainsFunc(entries, k.has) && c.previous.cause(job{d.cluster, k.workloadKey}, &k).time == 0
	})
	for _, e := range entries {
		if e.isHeld() {
			d.task(e.workload())
		}
	}
	for i := range d.tasks {
		k := &d.tasks[i]
		state := c.advance(d, k, slices.ContainsFunc(entries, func(e entry) bool { return e.state == Busy && k.has(e) }))
		for n, e := range entries {
			if k.has(e) && (state == Stalled && e.state == Busy || state == Blocked && e.state != Unknown) {
				entries[n].state, entries[n].cause = state, k.blockedBy
			}
		}
	}
}

func (k task) has(e entry) bool { return e.isHeld() && e.workload() == k.workloadKey }

// fail tells the workloads that a GPU had when it failed, once that is certain. Its exporter may no longer name them.
func (c *classifier) fail(d *device, since int64, certain bool) {
	if c.out.time-since > failureMemory.Milliseconds() {
		d.tasks = nil
	}
	for i := range d.tasks {
		k := &d.tasks[i]
		k.silent = !certain
		if k.silent {
			c.record(d, k, activityIdle, k.worked)
			c.record(d, k, activitySilent, since)
		} else {
			k.worked = 0 // GPUs that have all been out of sight do not block each other.
			if k.name != "" {
				c.record(d, k, activityFailed, since)
			}
		}
		if k.blockedBy.time != 0 {
			c.record(d, k, activityBlocked, k.blockedBy.time)
		}
	}
}

// advance records what a task does, and returns Stalled, Blocked or "".
func (c *classifier) advance(d *device, k *task, busy bool) (state string) {
	j, now := job{d.cluster, k.workloadKey}, c.out.time
	limit, isLimited := c.maxSpinPower[d.model]
	suspect := len(d.suspect) > 0 && (!isLimited || d.last.power < limit)
	wasSilent := k.silent
	k.silent = d.late(now)
	if k.silent { // Without staleness markers, it keeps its state for some minutes.
		c.record(d, k, activitySilent, d.sampleTime)
	}
	if busy && !suspect {
		k.worked, k.blockedBy = now, failure{}
		if c.previous.suspect[j] {
			c.record(d, k, activityWorking, now)
		}
		return ""
	}
	if k.blockedBy.uuid == "" && !wasSilent { // Silence blocks only while it lasts, and only others.
		k.blockedBy = c.previous.cause(j, k)
	}
	switch {
	case busy && d.spinning():
		c.record(d, k, activitySpinning, k.worked)
		if !c.previous.working[j] {
			state = Stalled
		}
	case busy:
		c.record(d, k, activitySuspect, k.worked)
	case now-k.worked <= (workedBefore + failureMemory).Milliseconds():
		c.record(d, k, activityIdle, k.worked)
	}
	if k.blockedBy.time != 0 {
		c.record(d, k, activityBlocked, k.blockedBy.time)
		return Blocked
	}
	return state
}

func (c *classifier) record(d *device, k *task, activity string, at int64) {
	pairs := []string{"activity", activity, "namespace", k.namespace, "workload", k.name}
	if activity == activityBlocked {
		pairs = append(pairs, "failed_node", k.blockedBy.node, "failed_uuid", k.blockedBy.uuid)
	}
	c.out.add(metricActivity, seconds(at), pairs...)
	c.out.save(recordActivity, seconds(at), pairs...)
	c.next.add(job{d.cluster, k.workloadKey}, activity, failure{at, d.node, d.id})
}

func (c *classifier) addEmptyPower(d *device, isEmpty bool) {
	key := modelShard{d.model, shardDigits[d.shard : d.shard+1]}
	values := c.emptyPower[key]
	if isEmpty {
		values = append(values, d.last.power)
	}
	c.emptyPower[key] = values
}

// finish records the idle power of each model and shard, which keeps its value while none of those GPUs is empty.
func (c *classifier) finish() *bulletin {
	for key, values := range c.emptyPower {
		if watts := known(math.Round(median(values)), c.previous.idlePower[key]); watts > 0 {
			c.out.addTotal(metricIdlePower, watts, "model", key.model, "shard", key.shard)
			c.next.idlePower[key] = watts
		}
	}
	return c.next
}

// failedSince returns the time of a GPU's latest fault, or 0 if it is healthy at time t.
func (d *device) failedSince(t int64) int64 {
	since := max(d.fault.time, d.reportedSince)
	switch {
	case !d.reporting(t):
		return d.sampleTime
	case d.frozen():
		return max(since, d.unchangedSince)
	}
	return since
}
