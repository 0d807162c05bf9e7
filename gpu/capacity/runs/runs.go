// Package runs lists the runs that the GPU model has recorded, each with its phases, goodput and cost over its whole
// life. Package gpu/run writes the series that this package reads. See docs/guides/jobs.md.
package runs

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/progress"
	"github.com/varvedb/varve/gpu/run"
)

// Page is a page of the runs that had GPUs in a time range.
type Page struct {
	Total      int      `json:"total"` // Of all pages.
	Currency   string   `json:"currency"`
	IsEstimate bool     `json:"estimate,omitempty"` // The request has its own prices.
	Notes      []string `json:"notes"`
	Runs       []*Run   `json:"runs"`
}

// RunID identifies a run.
type RunID struct {
	Cluster   string `json:"cluster"`
	Namespace string `json:"namespace"`
	Workload  string `json:"workload"`
	Run       string `json:"run"`
}

// Run describes the whole of a run; see docs/reference/http-api.md. A value of type any is a number, or nil if it is
// unknown.
type Run struct {
	RunID
	Name    string `json:"name"`
	Queue   string `json:"queue"`
	Team    string `json:"team"`
	User    string `json:"user"`
	State   string `json:"state"`
	Service bool   `json:"service"`
	// Condition is "stalled" or "blocked" while all of a running run is in that state.
	Condition string `json:"condition,omitempty"`

	Start            time.Time `json:"start"`
	RecordedFrom     time.Time `json:"recordedFrom,omitzero"` // Set if its beginning is not on record.
	End              time.Time `json:"end"`
	DurationSeconds  float64   `json:"durationSeconds"`
	WaitSeconds      any       `json:"waitSeconds"`
	WaitIsLowerBound bool      `json:"waitIsLowerBound,omitempty"`
	GPUs             float64   `json:"gpus"`
	Interruptions    float64   `json:"interruptions"`
	Failures         []string  `json:"failures"`

	GPUHours            float64        `json:"gpuHours"`
	Phases              map[string]any `json:"phases"`
	Goodput             any            `json:"goodput"`
	GoodputIsUpperBound bool           `json:"goodputIsUpperBound"`
	UpperBoundReason    string         `json:"upperBoundReason,omitempty"`
	UnsavedGPUHours     float64        `json:"unsavedGpuHours,omitempty"`
	CountsSteps         bool           `json:"countsSteps"`
	CountsCheckpoints   bool           `json:"countsCheckpoints"`
	Cost                any            `json:"cost"`
}

// runRecord holds what has been read of a run.
type runRecord struct {
	RunID
	window tally.Span // Whole hours that contain the request's range, and all samples of the run.
	facts  [factCount]tally.Amounts
}

const (
	// maxStartCorrection is how far a scheduler may move a run's start. A larger change means that the model had forgotten
	// the run, which has then resumed.
	maxStartCorrection = 15 * time.Minute
	// maxSilence is how long a run counts as running after its last sample.
	maxSilence = time.Hour
	// usualLag is how far scrapes and the model's steps may be behind the scheduler.
	usualLag = 5 * time.Minute
)

// start returns Unix seconds. Until factLastStart has been read, they may be a step or two early.
func (r *runRecord) start() float64 {
	first := r.facts[factFirstStart].Least()
	if r.facts[factLastStart] == nil {
		return first
	}
	last := r.facts[factLastStart].Peak()
	if isCorrection := last-first <= maxStartCorrection.Seconds(); isCorrection {
		return last
	}
	return first
}

func (r *runRecord) duration() float64      { return r.facts[factEnd].Peak() - r.start() }
func (r *runRecord) gpus() float64          { return r.facts[factGPUs].Peak() }
func (r *runRecord) interruptions() float64 { return r.facts[factInterruptions].Sum() }
func (r *runRecord) cost() float64          { return r.facts[factBilled].Cost() }

func (r *runRecord) wait() float64 {
	if len(r.facts[factWait]) == 0 {
		return math.NaN()
	}
	return r.facts[factWait].Sum()
}

// info returns the latest description of the run.
func (r *runRecord) info() (latest tally.Amount) {
	for _, x := range r.facts[factInfo] {
		if x.Value > latest.Value {
			latest = x
		}
	}
	return latest
}

func (r *runRecord) everHad(flag string) bool {
	return slices.ContainsFunc(r.facts[factInfo], func(x tally.Amount) bool { return x.Has(flag) })
}

func (r *runRecord) hasServed() bool {
	return slices.ContainsFunc(r.facts[factPhases], func(x tally.Amount) bool { return x.Get("phase") == run.Serving })
}

func (r *runRecord) state(now time.Time) string {
	info := r.info()
	isSilent := float64(now.Unix())-info.Value > maxSilence.Seconds()
	if info.Get("state") == run.Running && isSilent { // For example, an import has ended in the middle of the run.
		return run.Ended
	}
	return info.Get("state")
}

func (r *runRecord) condition(now time.Time) string {
	if r.state(now) != run.Running {
		return ""
	}
	return r.info().Get("condition")
}

// Open is the key in Run.Phases of the time that the model has yet to book, and the reason for an upper bound if that
// time is more than maxOpenShare.
const Open = "open"

const maxOpenShare = 0.02

// open returns the GPU-seconds that have no phase yet. The series of an earlier owner keep their last value.
func (r *runRecord) open() tally.Amounts {
	info := r.info()
	if info.Has("service") {
		return nil
	}
	return r.ofLastCluster(factOpen).Where("team", info.Get("team")).Where("user", info.Get("user"))
}

// ofLastCluster leaves out the series that a run had before its cluster got a name.
func (r *runRecord) ofLastCluster(f fact) tally.Amounts {
	return r.facts[f].Where("cluster", r.info().Get("cluster"))
}

func (r *runRecord) held() float64 { return r.facts[factPhases].Sum() + r.open().Sum() }

// goodput takes open time for productive if the GPUs were busy.
func (r *runRecord) goodput() float64 {
	if r.info().Has("service") {
		return math.NaN()
	}
	productive := r.facts[factPhases].Where("phase", run.Productive).Sum()
	return (productive + r.open().Where("state", ledger.Busy).Sum()) / r.held()
}

// upperBound returns why a job's goodput is only an upper bound, or "".
func (r *runRecord) upperBound(now time.Time) string {
	info := r.info()
	// Each record of a job has one of these labels, unless its build found redone work from training checkpoints alone.
	predatesBounds := !info.Has("global_step") && !info.Has("upper_bound")
	switch {
	case predatesBounds && r.everHad("counts_checkpoints"):
		return ""
	case !info.Has("global_step"):
		return run.BoundNoGlobalStep
	case info.Has("upper_bound"):
		return info.Get("upper_bound")
	case r.state(now) == run.Ended:
		return run.BoundNoSuccess
	case r.open().Where("state", ledger.Busy).Sum() > maxOpenShare*r.held():
		return Open
	}
	return ""
}

// beforeRecords returns the time from a run's start to its first record.
func (r *runRecord) beforeRecords() tally.Span {
	start := time.Unix(int64(r.start()), 0).UTC()
	if r.facts[factFirstStep] == nil {
		return tally.Span{Start: start, End: start}
	}
	return tally.Span{Start: start, End: time.Unix(int64(r.facts[factFirstStep].Least()), 0).UTC()}
}

// lacksBeginning reports whether a run may have used GPUs before its first record. A pod that starts at 9:25 and is
// first recorded at 10:02 was pulling its image, unless the model has missed a part of those two hours. recorded has
// the model's seconds in each hour.
func (r *runRecord) lacksBeginning(recorded tally.Timeline, now time.Time) bool {
	delay := r.beforeRecords()
	if delay.Length() <= usualLag {
		return false
	}
	if delay.Length() > progress.MaxStartup {
		return true
	}
	hours := delay.WholeHours()
	var seconds float64
	for hour := hours.Start; hour.Before(hours.End); hour = hour.Add(time.Hour) {
		seconds += recorded[hour.Unix()].Sum()
	}
	if isHiddenByRestriction := seconds == 0; isHiddenByRestriction {
		return false
	}
	elapsed := min(hours.Length(), now.Sub(hours.Start))
	return elapsed.Seconds()-seconds > usualLag.Seconds()
}

// describeRun needs all facts of a run, and the result of readRecorded.
func (r *request) describeRun(rec *runRecord, recorded tally.Timeline) *Run {
	info := rec.info()
	local := func(seconds float64) time.Time { return time.Unix(int64(seconds), 0).In(r.Start.Location()) }
	d := &Run{
		RunID: rec.RunID, Name: info.Get("job_name"), Queue: info.Get("job_queue"),
		Team: info.Get("team"), User: info.Get("user"), State: rec.state(r.Now), Service: info.Has("service"),
		Start: local(rec.start()), End: local(rec.facts[factEnd].Peak()), DurationSeconds: rec.duration(),
		WaitSeconds: table.Cell(rec.wait()), GPUs: rec.gpus(), Interruptions: rec.interruptions(), Failures: []string{},
		Condition: rec.condition(r.Now), GPUHours: rec.held() / 3600, Goodput: table.Cell(rec.goodput()),
		CountsSteps: rec.everHad("counts_steps"), CountsCheckpoints: rec.everHad("counts_checkpoints"),
	}
	d.Cluster = info.Get("cluster")
	if rec.lacksBeginning(recorded, r.Now) {
		d.RecordedFrom = local(rec.facts[factFirstStep].Least())
	}
	for _, x := range slices.Concat(rec.facts[factInfo], rec.facts[factInterruptions]) {
		if x.Has("failure") {
			d.Failures = append(d.Failures, x.Get("failure"))
		}
	}
	slices.Sort(d.Failures)
	d.Failures = slices.Compact(d.Failures)
	isLowerBound := func(x tally.Amount) bool { return x.Has("lower_bound") }
	d.WaitIsLowerBound = slices.ContainsFunc(rec.facts[factWait], isLowerBound)
	if r.IsPriced() {
		d.Cost = table.Cell(rec.cost())
	}
	if d.Service {
		return d
	}

	d.Phases = map[string]any{}
	for _, phase := range run.Phases() {
		d.Phases[phase] = rec.facts[factPhases].Where("phase", phase).Sum() / 3600
	}
	// A job with an inference engine, as in reinforcement learning, looks like a service until its first step.
	d.Phases[run.Starting] = rec.facts[factPhases].Where("phase", run.Starting, run.Serving).Sum() / 3600
	d.Phases[Open] = rec.open().Sum() / 3600
	if !d.CountsCheckpoints {
		d.Phases[run.Checkpointing] = nil
	}
	d.UpperBoundReason = rec.upperBound(r.Now)
	d.GoodputIsUpperBound = d.UpperBoundReason != ""
	mayHaveRedone := d.UpperBoundReason == run.BoundNoGlobalStep || d.UpperBoundReason == run.BoundReset
	if mayHaveRedone && d.Phases[run.Redone] == 0.0 {
		d.Phases[run.Redone] = nil
	}
	if state := info.Get("state"); state != run.Running && state != run.Completed {
		d.UnsavedGPUHours = rec.ofLastCluster(factUnsaved).Sum() / 3600
	}
	return d
}

// runOrder is a figure by which runs can be sorted. It is NaN if it is unknown.
type runOrder struct {
	figure func(*runRecord) float64
	needs  []fact // Besides factFirstStart, which is read of all runs.
}

var runOrders = map[string]runOrder{
	"start":         {(*runRecord).start, nil},
	"duration":      {(*runRecord).duration, []fact{factEnd}},
	"gpus":          {(*runRecord).gpus, []fact{factGPUs}},
	"wait":          {(*runRecord).wait, []fact{factWait}},
	"interruptions": {(*runRecord).interruptions, []fact{factInterruptions}},
	"goodput":       {(*runRecord).goodput, []fact{factPhases, factOpen}},
	"cost":          {(*runRecord).cost, []fact{factBilled}},
}

// Options are the parameters of a list of runs.
type Options struct {
	table.Listing
	matchers []string
	state    string // In lower case.
	order    runOrder
}

// ParseOptions adds the parameters of the HTTP API that only a list of runs has.
func ParseOptions(params url.Values, rows table.Listing) (Options, error) {
	o := Options{Listing: rows}
	for _, label := range []string{"user", "namespace", "workload", "run"} {
		if value := params.Get(label); value != "" {
			o.matchers = append(o.matchers, fmt.Sprintf("%s=%q", label, value))
		}
	}
	o.state = strings.ToLower(params.Get("state"))

	o.order = runOrders[cmp.Or(o.Sort, "start")]
	if o.order.figure == nil {
		names := strings.Join(slices.Sorted(maps.Keys(runOrders)), ", ")
		return o, fmt.Errorf("sort must be one of %s, got %q", names, o.Sort)
	}
	return o, nil
}

// accepts applies the filters that need factInfo.
func (o Options) accepts(r *runRecord, now time.Time) bool {
	if o.state != "" && r.state(now) != o.state && r.condition(now) != o.state {
		return false
	}
	info := r.info()
	return o.Matches(table.Record{
		"cluster": info.Get("cluster"), "workload": r.Workload, "name": info.Get("job_name"),
		"team": cmp.Or(info.Get("team"), "unknown"), "user": cmp.Or(info.Get("user"), "unknown"), // As the UI has them.
	})
}

// sort puts unknown figures last in either direction. No two runs are equal, so pages do not overlap.
func (o Options) sort(runs []*runRecord) {
	type ranked struct {
		*runRecord
		score    float64
		workload string // The name breaks most ties. Reading it from the record would miss the CPU's cache.
	}
	ranking := make([]ranked, len(runs))
	for i, r := range runs {
		ranking[i] = ranked{r, o.order.figure(r), r.Workload}
		if o.IsAscending {
			ranking[i].score *= -1
		}
	}
	slices.SortFunc(ranking, func(a, b ranked) int {
		if c := cmp.Compare(b.score, a.score); c != 0 { // It takes NaN for the lowest score.
			return c
		}
		if c := strings.Compare(a.workload, b.workload); c != 0 {
			return c
		}
		return cmp.Or(strings.Compare(a.Run, b.Run),
			strings.Compare(a.Namespace, b.Namespace), strings.Compare(a.Cluster, b.Cluster))
	})
	for i, r := range ranking {
		runs[i] = r.runRecord
	}
}
