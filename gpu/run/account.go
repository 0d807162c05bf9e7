package run

import (
	"cmp"
	"math"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/progress"
)

// Values of the label "phase". Goodput is the productive share of all but Serving.
const (
	Starting      = "starting"
	Productive    = "productive"
	Checkpointing = "checkpointing"
	Redone        = "redone"     // Iterations that the run had done before.
	Slowed        = "slowed"     // What iterations took beyond the pace while a GPU's clock was low.
	Unfinished    = "unfinished" // From the last iteration or save to an interruption, or to an end without success.
	Idle          = "idle"
	Stalled       = "stalled"
	Blocked       = "blocked"
	Serving       = "serving" // All time of a service.
)

// Phases returns the phases of a job, in their usual order.
func Phases() []string {
	return []string{Starting, Productive, Checkpointing, Redone, Slowed, Unfinished, Idle, Stalled, Blocked}
}

// account divides a run's time into phases. Whether time was useful is known only later: a pause can be an
// evaluation, a training checkpoint or a hang. So time collects in an open interval, and is booked once, when the run's
// count of iterations moves or its attempt ends. All amounts are GPU-seconds.
//
// An attempt goes through the stages below. Its first count may only have been loaded from a training checkpoint, and
// its first rise may include compiling, so it takes a second rise to tell the startup from the first iterations. In the
// table, rows are stages, columns are methods, and a cell says how the method books the open time.
//
//	Stage      advance                          cutOff                    presume
//	uncounted  stays open; to counted           starting                  productive if busy
//	counted    stays open; to risen             starting                  productive if busy
//	risen      endStartup, bookRise; to steady  endStartup, given phase   endStartup, productive if busy
//	steady     bookRise                         given phase               productive if busy
type account struct {
	stage       stage
	startup     interval // The open time of the attempt up to the last move of its count, until it is steady.
	open        interval // The time since then.
	heldPerStep float64  // The GPU-seconds that the run held in the model's latest step.

	first, count float64 // The attempt's first count above zero, and its latest.
	origin       float64 // The count from which the run's work began.
	mark         float64 // The highest count whose work has been booked. Work below the mark is redone.
	stride       float64 // By how much the count rises at once, at most.
	pace         float64 // The recent GPU-seconds for each iteration.
	paced        float64 // The recent iterations over which the pace is the average.
	clock        float64 // The recent clock of the slowest GPU at that pace, in hertz.
	// slowAmong is the number of loaded GPUs when a slow clock was seen, or 0. The slowdown ends only when that many
	// GPUs report a usual clock.
	slowAmong float64

	saving float64 // The time that the training checkpoints of the open interval have taken, by the trainer's own account.
	slack  float64 // The work beyond the pace in the previous interval, in which a training checkpoint may have begun.

	// These fields make the run's goodput an upper bound.
	doubtful     float64 // Productive time that may have been something else.
	hasResetMark bool

	countsIterations, countsCheckpoints, hasSaved bool // Whether the run has ever reported each of these.
	hasGlobalStep                                 bool // Its latest count resumes from a training checkpoint.

	bookings []booking // The tracker takes them at each step.
}

type stage int

const (
	uncounted stage = iota // The attempt has had no count above zero.
	counted
	risen
	steady
)

type booking struct {
	phase   string
	seconds float64
}

// interval is time that has yet to be booked.
type interval struct {
	busy, idle float64
	saved      float64 // The busy time that came before its latest training checkpoint.
	wasSlow    bool    // A GPU had a low clock.
	isSuspect  bool    // A pause in the interval may be worse than an evaluation; see Tracker.book.
}

func (i interval) total() float64 { return i.busy + i.idle }

// take removes up to some seconds, the idle seconds first, and returns how many it has removed. It rounds, like every
// division of an interval, so that the phases add up exactly.
func (i *interval) take(seconds float64) float64 {
	seconds = min(max(0, math.Round(seconds)), i.total())
	fromIdle := min(seconds, i.idle)
	i.idle -= fromIdle
	i.busy -= seconds - fromIdle
	return seconds
}

func (a *account) unbooked() float64 { return a.startup.total() + a.open.total() }

func (a *account) book(phase string, seconds float64) {
	if seconds > 0 {
		a.bookings = append(a.bookings, booking{phase, seconds})
	}
}

// observe notes what a trainer reports, apart from its count, at a step in which the run holds some GPU-seconds.
func (a *account) observe(p progress.Status, held, stepSeconds float64) {
	a.heldPerStep = held
	a.saving += p.Saving * held / stepSeconds
	a.countsCheckpoints = a.countsCheckpoints || p.CountsCheckpoints
	a.hasSaved = a.hasSaved || p.Saved
	if p.CountsIterations {
		a.countsIterations = true
		a.hasGlobalStep = p.IsGlobal
		a.stride = p.Stride
	}
}

// slowClock is the fraction of the usual clock below which a clock is low, as for the alert GPUNodeSlow.
const slowClock = 0.8

// collect adds a step. What the ledger has already found to be lost is booked at once.
func (a *account) collect(h *ledger.Holding) {
	a.open.busy += h.Busy
	a.open.idle += h.Idle
	a.book(Stalled, h.Stalled)
	a.book(Blocked, h.Blocked)

	// A slow GPU that is scraped at a quiet moment, or not at all, has not recovered.
	if h.Clocks.IsBelow(slowClock * a.clock) {
		a.slowAmong = max(a.slowAmong, h.Clocks.GPUs)
	} else if h.Clocks.GPUs >= a.slowAmong {
		a.slowAmong = 0
	}
	if a.slowAmong > 0 {
		a.open.wasSlow = true
	} else if a.stage == steady && h.Clocks.IsBelow(slowClock*h.Clocks.Highest) {
		a.doubtful += h.Busy // A GPU has always been slower than its peers, so no pace shows what the slowness costs.
	}
}

// extendStartup moves the open interval to the startup.
func (a *account) extendStartup() {
	a.startup.busy += a.open.busy
	a.startup.idle += a.open.idle
	a.open = interval{}
}

// advance takes in a count that is higher than the attempt's previous count. clock is the clock of the slowest GPU, or
// 0.
func (a *account) advance(count, clock float64) {
	iterations := count - a.count
	if a.stage < risen {
		a.bookEarlySaving()
	}
	// A job may leave some of its GPUs unused. If all look idle, nothing says which of them do the work.
	pace := cmp.Or(a.open.busy, a.open.idle, a.heldPerStep) / iterations
	if hasSpedUp := a.clock < slowClock*clock && pace < slowClock*a.pace; hasSpedUp { // The run was slow from the start.
		a.doubt(a.mark * (a.pace - pace))
	}
	switch a.stage {
	case uncounted:
		a.first = count
		a.extendStartup()
		a.stage = counted
	case counted:
		if !a.open.wasSlow { // An attempt on a slow node is compared with the previous attempt.
			a.pace = pace
			a.clock = clock
		}
		a.extendStartup()
		a.stage = risen
	case risen:
		a.pace = min(a.pace, pace)
		a.paced = iterations
		a.endStartup(max(iterations, a.count-a.first))
		a.bookRise(count, clock)
	case steady:
		a.bookRise(count, clock)
	}
	a.count = count
}

// bookEarlySaving books the training checkpoints of an attempt that has no pace yet, as far as idle GPUs show a wait.
// Busy GPUs may have gone on with their work. If they have not, the pace includes the save, and will hide the later
// saves too.
func (a *account) bookEarlySaving() {
	waited := a.open.take(min(a.saving, a.open.idle))
	a.book(Checkpointing, waited)
	if a.stage == counted && a.saving-waited > negligible*a.open.busy {
		a.doubt(a.open.busy)
	}
	a.saving = 0
}

// negligible is the share of some time that does not change a goodput noticeably.
const negligible = 0.02

// bookStatedSaving books the time that the trainer states for its training checkpoints, where no pace can show whether
// they have held the job up. Training checkpoints that took much longer than the open interval were written in the
// background.
func (a *account) bookStatedSaving() {
	if a.saving <= a.open.total()+a.heldPerStep {
		a.book(Checkpointing, a.open.take(a.saving))
	}
	a.saving = 0
}

// endStartup books the attempt's iterations so far at the pace, and the rest of its time as starting. stride is by how
// much the count usually rises at once.
func (a *account) endStartup(stride float64) {
	// With a stride of 100, a first count of 80 has begun at zero, and a first count of 5,080 at about 4,980. A run's very
	// first count may also be high because Prometheus was slow to find the trainer.
	hadTimeForAll := (a.count-stride/2)*a.pace <= a.startup.total()
	beganAtZero := !a.hasGlobalStep || (hadTimeForAll && (a.first <= 3*stride || a.mark == 0))
	from := max(0, a.first-stride)
	if beganAtZero {
		from = 0
	}
	// Both a sweep and a crash loop begin again, at zero or at the count of a base model. But a sweep would have saved.
	isCrashLoop := a.hasGlobalStep && a.countsCheckpoints && !a.hasSaved
	if a.mark == 0 {
		a.origin = from
	}
	beginsAgain := from == 0 || math.Abs(from-a.origin) <= stride
	if beginsAgain && a.mark > 0 && !isCrashLoop {
		a.resetMark()
	}

	work := a.startup.take((a.count - from) * a.pace)
	if mayOnlyHaveLoaded := a.hasGlobalStep && a.first > max(a.mark, 3*stride); mayOnlyHaveLoaded {
		a.doubt(work - (a.count-a.first)*a.pace)
	}
	a.bookWork(a.count-work/a.pace, a.count, work)
	a.book(Starting, a.startup.total())
	a.startup = interval{}
	a.stage = steady
}

func (a *account) resetMark() {
	a.mark = 0
	a.hasResetMark = true
}

// doubt notes that some productive time may have been something else. Scrapes blur any boundary by a step.
func (a *account) doubt(seconds float64) {
	if seconds > a.heldPerStep {
		a.doubtful += seconds
	}
}

// bookRise books the open interval, in which the count has risen. Only the time that the new iterations do not need
// can be anything but work. So a scrape that hits a quiet moment costs nothing, nor does a save in the background.
func (a *account) bookRise(count, clock float64) {
	iterations := count - a.count
	excess := func() float64 { return max(0, a.open.total()-iterations*a.pace) }

	heldUp := min(a.saving, excess()+a.slack)
	checkpointing := a.open.take(heldUp)
	a.book(Checkpointing, checkpointing)
	a.book(Idle, a.open.take(min(a.open.idle, excess())))
	if a.open.wasSlow {
		a.book(Slowed, a.open.take(excess()))
	}
	if a.open.isSuspect {
		a.doubt(excess())
	}
	a.bookWork(a.count, count, a.open.total())

	// A training checkpoint is reported when it ends, so its start may already be booked as work. What this interval
	// cannot make up for is carried into the next.
	a.saving = math.Round(heldUp) - checkpointing
	a.slack = a.saving + excess()
	if !a.open.wasSlow {
		a.followPace(a.open.busy, iterations)
		a.clock = follow(a.clock, clock)
	}
	a.open = interval{}
}

// followPace adds the busy time of some iterations to the pace. The pace divides sums, because scrapes see only whole
// iterations: if each takes 45 seconds, three minutes have one, one and two iterations. A pause counts only in part.
func (a *account) followPace(seconds, iterations float64) {
	if seconds == 0 {
		return
	}
	expected := iterations * a.pace
	tolerance := expected/4 + min(a.pace, a.heldPerStep)
	deviation := min(max(seconds-expected, -tolerance), tolerance)
	a.paced = a.paced*7/8 + iterations
	a.pace += deviation / a.paced
}

// follow returns a moving average of about eight values, which an outlier such as a pause moves by at most 3%.
// Zero means unknown.
func follow(average, value float64) float64 {
	if average == 0 || value == 0 {
		return cmp.Or(average, value)
	}
	value = min(max(value, 0.75*average), 1.25*average)
	return average + (value-average)/8
}

// bookWork books the time of the iterations between two counts.
func (a *account) bookWork(from, to, seconds float64) {
	work := interval{busy: seconds}
	if from < min(a.mark, to) {
		a.book(Redone, work.take(seconds*(a.mark-from)/(to-from)))
	}
	a.book(Productive, work.total())
	a.mark = max(a.mark, to)
}

// bookCounted books what the counts have shown so far, when no further rise is to be waited for.
func (a *account) bookCounted() {
	if a.stage == risen {
		a.doubt((a.count - a.first) * a.pace)
		a.endStartup(a.count - a.first)
	}
	a.bookStatedSaving()
}

// cutOff books open time that has led to no iteration. Without a count, nothing says that any time was lost.
func (a *account) cutOff(phase string) {
	if !a.countsIterations {
		a.doubt(a.presume())
		return
	}
	a.bookCounted()
	if a.stage != steady {
		a.bookAll(Starting)
		return
	}
	// A training checkpoint keeps the work that no count has reported yet.
	if saved := min(a.open.saved, a.open.busy); saved > a.heldPerStep {
		a.open.busy -= saved
		a.book(Productive, saved)
		a.doubt(saved)
	}
	a.bookAll(phase)
}

// suspend is like cutOff, but leaves open the work that the next count may yet report, up to some iterations. For
// example, a job that reports every 20 minutes has already worked for another 20 minutes by the time that its count is
// seen to fall.
func (a *account) suspend(phase string, iterations float64) {
	unreported := min(a.open.busy, math.Round(iterations*a.pace)-a.heldPerStep)
	if unreported <= a.heldPerStep {
		unreported = 0
	}
	a.open.busy -= unreported
	a.cutOff(phase)
	a.open = interval{busy: unreported, isSuspect: unreported > 0}
}

func (a *account) bookAll(phase string) {
	a.book(phase, a.unbooked())
	a.startup = interval{}
	a.open = interval{}
}

// presume books open time that no count will explain, by what the GPUs have shown. It returns the productive part.
func (a *account) presume() float64 {
	a.bookCounted()
	a.book(Starting, a.startup.take(a.startup.idle))
	a.book(Idle, a.open.take(a.open.idle))
	busy := a.startup.busy + a.open.busy
	a.bookAll(Productive)
	return busy
}

// restart begins a new attempt, to which any open time belongs.
func (a *account) restart() {
	a.stage = uncounted
	a.count = 0
	a.slowAmong = 0
}
