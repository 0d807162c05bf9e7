package gpu

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// Whether a GPU is stalled or blocked depends on the other GPUs of its workload, which other rulers may record. So each
// step puts what is unusual into its checkpoint, and the next one reads that from all lanes. A single ruler does the
// same from memory, which keeps the results independent of the number of rulers.
//
// That message from one step to the next is the bulletin. For example, GPUs A and B train one job, and A fails at
// 10:00. That step puts the failure into the bulletin. At 10:01, B is idle, and finds a failure of its job close to the
// time at which it last worked. So the classifier changes B's time from idle to blocked, until B works again.
//
// A lane is a group of GPUs that one ruler records (lane.go). An entry is a share of one GPU's time (ledger.go). A GPU
// is spinning if it has looked hung for a while at constant power (spin.go). It is stalled if it spins while no GPU
// of its job works, and blocked if a failure explains why it has stopped working.

// Values of metricActivity's "activity" label. Unless noted, the value is the last step at which the GPU worked.
const (
	activityWorking  = "working" // Recorded only while another GPU of the workload looks hung.
	activityIdle     = "idle"    // Recorded only while a failure can still explain it.
	activitySuspect  = "suspect" // It looks hung, but is not known to be spinning.
	activitySpinning = "spinning"
	activityBlocked  = "blocked" // The value is the time of the failure.
	activityFailed   = "failed"  // The value is the time of the failure.
	activitySilent   = "silent"  // It has failed or only missed scrapes. The value is the time of its last sample.
	activityLost     = "lost"    // Like silent, once its node has been silent for long or has left the scheduler.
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

// job identifies GPUs that work in step. It has no name if their workload is unknown.
type job struct {
	cluster string
	peerGroup
}

// task is the part that a GPU has in a workload.
type task struct {
	peerGroup
	worked    int64 // The last step at which the GPU worked for it, or 0.
	blockedBy failure
	silent    bool // The GPU was silent at the last step.
}

// failure is a fault of a GPU, a port or a node that can explain lost time. The zero value means none. Its uuid is the
// ID of the GPU or the incident, and is empty while a GPU is only silent.
type failure struct {
	time         int64
	node, uuid   string
	workedBefore time.Duration // How long before the failure a GPU may have last worked to be blocked by it.
	lasts        bool          // It still holds, so it also explains a hang that began much later.
}

// precedes reports whether f is an earlier explanation than o, which may be zero.
func (f failure) precedes(o failure) bool {
	if o.time == 0 {
		return true
	}
	return cmp.Or(cmp.Compare(f.time, o.time), cmp.Compare(f.uuid, o.uuid), cmp.Compare(f.node, o.node)) < 0
}

// bulletin is what one step tells the next about the GPUs of all lanes.
type bulletin struct {
	suspect, working, blocked map[job]bool // The jobs in which some GPU has recorded that activity.
	failures                  map[job][]failure
	incidents                 map[nodeKey][]notice
	causes                    map[string]bool // The GPUs and ports whose failure costs time.
	hints                     map[string]hint // By GPU.
	idlePower                 map[modelLane]float64
	// harmless has the stated faults that have caused no outage, and have ended or are only warnings. They explain a
	// hang, but not an idle GPU. Each ruler derives them from the incidents.
	harmless map[string]bool
}

type modelLane struct{ model, lane string }

func newBulletin() *bulletin {
	return &bulletin{
		suspect: map[job]bool{}, working: map[job]bool{}, blocked: map[job]bool{}, failures: map[job][]failure{},
		incidents: map[nodeKey][]notice{}, causes: map[string]bool{}, hints: map[string]hint{},
		idlePower: map[modelLane]float64{}, harmless: map[string]bool{},
	}
}

// add notes an activity. f describes the GPU and holds the value.
func (b *bulletin) add(j job, activity string, f failure) {
	if j.name == "" { // Nothing says that such GPUs work together.
		return
	}
	switch activity {
	case activityWorking:
		b.working[j] = true
	case activitySuspect, activitySpinning:
		b.suspect[j] = true
	case activityBlocked:
		b.blocked[j] = true
	case activityFailed:
		f.workedBefore = workedBefore
		b.failures[j] = append(b.failures[j], f)
	case activitySilent:
		f.uuid = ""
		fallthrough
	case activityLost:
		f.workedBefore = workedBeforeSilence
		b.failures[j] = append(b.failures[j], f)
	}
}

func workloadOf(get func(label string) string) workloadKey {
	return workloadKey{get("namespace"), get("workload")}
}

// cause returns the first failure that explains why a task has stopped working. state is Idle, Stalled, or Busy if it
// only looks hung.
func (b *bulletin) cause(j job, k *task, state string) (first failure) {
	for _, f := range b.failures[j] {
		if state == Idle && b.harmless[f.uuid] {
			continue
		}
		coincides := k.worked >= f.time-f.workedBefore.Milliseconds() && k.worked <= f.time+workedAfter.Milliseconds()
		// The failure came first if the GPU has worked since, or is not known to have worked. For example, a port fails
		// at 10:00 and stays down, and the job stalls at 12:00: too late to coincide, but the port still explains it.
		cameFirst := k.worked == 0 || k.worked >= f.time
		explainsLaterHang := f.lasts && state == Stalled && cameFirst
		if (coincides || explainsLaterHang) && f.precedes(first) {
			first = f
		}
	}
	return first
}

// task returns the GPU's task in a workload, which it adds if necessary.
func (d *device) task(peers peerGroup) *task {
	i := slices.IndexFunc(d.tasks, func(k task) bool { return k.peerGroup == peers })
	if i < 0 {
		i = len(d.tasks)
		d.tasks = append(d.tasks, task{peerGroup: peers})
	}
	return &d.tasks[i]
}

// classifier finds the stalled and blocked time of one step.
type classifier struct {
	out            *output
	previous, next *bulletin
	maxSpinPower   map[string]float64 // By model, if it is known.
	emptyPower     map[modelLane][]float64
}

func newClassifier(out *output, previous *bulletin) *classifier {
	c := &classifier{
		out:          out,
		previous:     previous,
		next:         newBulletin(),
		maxSpinPower: map[string]float64{},
		emptyPower:   map[modelLane][]float64{},
	}
	byModel := map[string][]float64{}
	for key, watts := range previous.idlePower {
		byModel[key.model] = append(byModel[key.model], watts)
	}
	for model, values := range byModel {
		c.maxSpinPower[model] = maxSpinPower(upperMedian(values))
	}
	return c
}

// classify changes those busy and idle entries of the selected GPU that are stalled or blocked.
func (c *classifier) classify(d *device, entries []entry) {
	// Drop the tasks of workloads that have left the GPU, unless a failure explains why: a workload may restart its
	// pods after a failure, and then go on waiting.
	d.tasks = slices.DeleteFunc(d.tasks, func(k task) bool {
		if slices.ContainsFunc(entries, k.has) {
			return false
		}
		cause := c.previous.cause(job{d.cluster, k.peerGroup}, &k, Idle)
		return cause.time == 0
	})
	for _, e := range entries {
		if e.isHeld() {
			d.task(e.peers())
		}
	}
	for i := range d.tasks {
		k := &d.tasks[i]
		busy := slices.ContainsFunc(entries, func(e entry) bool { return e.state == Busy && k.has(e) })
		state := c.advance(d, k, busy)
		for n, e := range entries {
			stalls := state == Stalled && e.state == Busy
			blocks := state == Blocked && e.state != Unknown
			if (stalls || blocks) && k.has(e) {
				entries[n].state = state
				entries[n].cause = k.blockedBy
			}
		}
	}
}

// has reports whether the task's workload holds an entry.
func (k task) has(e entry) bool { return e.isHeld() && e.peers() == k.peerGroup }

// classifyMissing tells the workloads of a GPU that does not report what its silence means.
// disabledSince is the time at which a fault disabled the GPU, or 0.
func (c *classifier) classifyMissing(d *device, disabledSince int64) {
	switch {
	case disabledSince != 0:
		c.announce(d, activityFailed, disabledSince)
	case d.host.ready: // The node still responds to its scheduler.
		c.assumeWork(d)
	case d.overdue(c.out.time):
		c.announce(d, activityLost, d.sampleTime)
	default: // It may only have missed scrapes.
		c.announce(d, activitySilent, d.sampleTime)
	}
}

// assumeWork carries the tasks of a GPU through an outage of its exporter.
// The GPU's leases, which remember its owners (lease.go), say which workloads it still has.
func (c *classifier) assumeWork(d *device) {
	d.tasks = slices.DeleteFunc(d.tasks, func(k task) bool {
		return !slices.ContainsFunc(d.leases, func(l lease) bool { return l.peers == k.peerGroup })
	})
	for _, l := range d.leases {
		d.task(l.peers)
	}
	for i := range d.tasks {
		k := &d.tasks[i]
		k.silent = false
		c.record(d, k, activityIdle, k.worked)
		if k.blockedBy.time != 0 {
			c.record(d, k, activityBlocked, k.blockedBy.time)
		}
	}
}

// announce tells the workloads that a GPU had when it failed or fell silent. Its exporter may no longer name them.
func (c *classifier) announce(d *device, activity string, since int64) {
	if c.out.time-since > failureMemory.Milliseconds() {
		d.tasks = nil
	}
	for i := range d.tasks {
		k := &d.tasks[i]
		k.silent = activity == activitySilent
		if k.silent {
			// This only keeps k.worked in the checkpoint, as in assumeWork. bulletin.add ignores activityIdle.
			c.record(d, k, activityIdle, k.worked)
		} else {
			k.worked = 0 // GPUs that have all been out of sight do not block each other.
		}
		if k.silent || k.name != "" {
			c.record(d, k, activity, since)
		}
		if k.blockedBy.time != 0 {
			c.record(d, k, activityBlocked, k.blockedBy.time)
		}
	}
}

// advance records what a task does, and returns Stalled, Blocked or "".
func (c *classifier) advance(d *device, k *task, busy bool) (state string) {
	j := job{d.cluster, k.peerGroup}
	now := c.out.time
	suspect := d.looksHung() && d.last.power < cmp.Or(c.maxSpinPower[d.model], d.assumedSpinPower())
	wasSilent := k.silent
	k.silent = d.late(now) && !d.host.ready
	if k.silent { // Without stale markers, it keeps its state for some minutes.
		c.record(d, k, activitySilent, d.sampleTime)
	}
	if busy && !suspect {
		k.worked = now
		k.blockedBy = failure{}
		if c.previous.suspect[j] {
			c.record(d, k, activityWorking, now)
		}
		return ""
	}

	// The GPU is idle or looks hung. Look for a failure that explains it.
	isStalled := busy && d.spinning() && !c.previous.working[j]
	observed := Idle
	if isStalled {
		observed = Stalled
	} else if busy {
		observed = Busy
	}
	if !busy && c.previous.harmless[k.blockedBy.uuid] {
		k.blockedBy = failure{}
	}
	// A cause with a uuid stays. One without is only a silent GPU, which may return, so it is looked up at each step.
	// A GPU that was silent itself skips the lookup, which would find its own silence.
	if k.blockedBy.uuid == "" && !wasSilent {
		k.blockedBy = c.previous.cause(j, k, observed)
	}

	switch {
	case busy && d.spinning():
		c.record(d, k, activitySpinning, k.worked)
		if isStalled {
			state = Stalled
		}
	case busy:
		c.record(d, k, activitySuspect, k.worked)
	case now-k.worked <= (workedBefore + failureMemory).Milliseconds():
		// A failure may come up to workedBefore after k.worked, and announce repeats it for failureMemory.
		c.record(d, k, activityIdle, k.worked)
	}
	if k.blockedBy.time != 0 {
		c.record(d, k, activityBlocked, k.blockedBy.time)
		return Blocked
	}
	return state
}

// record writes an activity to its metric, to the checkpoint for other rulers, and to this ruler's next bulletin.
func (c *classifier) record(d *device, k *task, activity string, at int64) {
	pairs := []string{"activity", activity, "namespace", k.namespace, "workload", k.name, "peers", k.replica}
	if activity == activityBlocked {
		pairs = append(pairs, "failed_node", k.blockedBy.node, "failed_uuid", k.blockedBy.uuid)
		c.next.causes[k.blockedBy.uuid] = true
	}
	c.out.add(metricActivity, seconds(at), pairs...)
	c.out.save(recordActivity, seconds(at), pairs...)
	c.next.add(job{d.cluster, k.peerGroup}, activity, failure{time: at, node: d.node, uuid: d.id})
}

// note adds what the next step needs of any GPU to the bulletin.
func (c *classifier) note(d *device, entries []entry) {
	c.addEmptyPower(d, d.reporting(c.out.time) && !d.failed && d.isEmpty())
	// A closure is a period in which the scheduler does not offer the GPU.
	if id := d.closure.cause.uuid; id != "" {
		c.next.causes[id] = true
	}
	if !d.host.wantsHints() {
		return
	}
	h := hintUnused
	switch {
	case d.failed:
		h = hintFailed
	case d.xid.code != 0 && d.host.withdrawn > 0:
		h = hintXID
	case slices.ContainsFunc(entries, func(e entry) bool { return e.state == Busy && e.share > 0 }):
		h = hintBusy
	}
	c.next.hints[d.id] = h
	c.out.save(recordHint, float64(h))
}

// addEmptyPower collects the power of an empty GPU. Any other GPU only adds the key of its model and lane, so that
// finish carries their last idle power forward.
func (c *classifier) addEmptyPower(d *device, isEmpty bool) {
	key := modelLane{d.model, laneDigits[d.lane : d.lane+1]}
	values := c.emptyPower[key]
	if isEmpty {
		values = append(values, d.last.power)
	}
	c.emptyPower[key] = values
}

// finish records the idle power of each model and lane, which keeps its value while none of those GPUs is empty.
func (c *classifier) finish() *bulletin {
	for key, values := range c.emptyPower {
		// The median of no values is NaN, for which known returns its second argument.
		watts := known(math.Round(upperMedian(values)), c.previous.idlePower[key])
		if watts > 0 {
			c.out.addTotal(metricIdlePower, watts, "model", key.model, "lane", key.lane)
			c.next.idlePower[key] = watts
		}
	}
	return c.next
}
