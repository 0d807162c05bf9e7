package gpu

import (
	"slices"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/progress"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

const (
	metricSettings = source.ModelPrefix + "model_settings_hash"
	metricDigest   = source.ModelPrefix + "model_checkpoint_hash"
)

// trackedMetrics returns the sorted names of all series that the pipeline records.
func trackedMetrics() []string {
	names := slices.Concat(
		[]string{metricSettings, metricDigest, output.MetricCompletion, output.MetricCheckpoint},
		source.RecordedMetrics(), inventory.Metrics(), allocation.Metrics(), activity.Metrics(), signal.Metrics(),
		failure.Metrics(), ledger.Metrics(), run.Metrics(),
	)
	return slices.Sorted(slices.Values(names))
}

// pipeline holds the stages of a tenant's model. It performs no I/O, and its results depend only on its state and its
// input.
type pipeline struct {
	step       *source.Step
	inventory  *inventory.Tracker
	allocation *allocation.Tracker
	signals    *signal.Tracker
	progress   *progress.Tracker
	activity   *activity.Tracker
	failures   *failure.Tracker
	runs       *run.Tracker
	findings   *finding.Log

	onlyFinds bool // The stages after the last one that makes findings do not run.

	// The first step that the pipeline has recorded, and the findings that it has applied; see Recorder.OutdatedSince.
	first       int64
	firstStamps map[string]finding.Stamp

	settings float64        // See Spec.
	digests  output.Digests // The digests of the last checkpoint.
}

func newPipeline(spec *Spec) *pipeline {
	step := source.NewStep(spec.cfg, spec.readers)
	findings := finding.NewLog(step)
	p := &pipeline{
		step: step, inventory: inventory.New(step), allocation: allocation.New(step), signals: signal.New(step),
		progress: progress.New(step), failures: failure.New(step, findings), runs: run.New(step), findings: findings,
		settings: spec.settings,
	}
	p.activity = activity.New(step, p.progress, findings)
	return p
}

// isEmpty reports whether neither an exporter nor a scheduler knows of a GPU.
func (p *pipeline) isEmpty() bool { return len(p.inventory.Devices) == 0 && !p.step.CountsGPUs() }

// decisions holds what operators have told the model.
type decisions struct {
	actions  promql.Matrix
	verdicts []failure.Verdict
}

// runStep adds the model's series at the next step of an input to out.
func (p *pipeline) runStep(at int64, in *source.Input, decided decisions, out *output.Writer) {
	wasEmpty := p.isEmpty()
	p.inventory.Observe(at, in)
	p.inventory.Update()
	if wasEmpty && p.isEmpty() {
		p.digests = nil
		return
	}

	// The step at which the pipeline becomes empty is recorded too, so that a restore finds it empty.
	out.Time = at
	p.findings.Advance()
	p.applyNames()
	p.inventory.Prune(decided.actions, p.failures.AwaitsRepair)
	p.inventory.Record(out)
	p.allocation.Run(p.inventory.Devices, p.failures.HasFailed, out)
	p.inventory.RecordHealth(out)
	p.signals.Run(in.Signals, p.allocation.GPUs, out)
	p.progress.Run(p.signals.Reports, p.allocation.GPUs, out)
	p.activity.Observe(p.inventory.Devices)
	p.activity.Run(p.allocation.GPUs, out)
	p.failures.Run(failure.Input{
		Departed: p.inventory.Departed, Allocation: p.allocation, Activity: p.activity, Signals: p.signals.Faults,
		Verdicts: decided.verdicts,
	}, out)
	p.activity.FindHangs(p.allocation.GPUs, p.failures.IsBlocked, out)
	if p.onlyFinds {
		return
	}
	holdings := ledger.Run(p.allocation, p.activity, p.failures, p.signals.Reports, out)
	p.runs.Run(run.Input{Holdings: holdings, Hosts: p.allocation.Hosts, Progress: p.progress, Failures: p.failures}, out)

	for _, r := range p.step.FailedReads {
		out.AddTotal(signal.MetricFailedReads, 1, "source", r.Name, "error", r.Get("error"))
	}
	if stamps := p.findings.Record(out); p.first == 0 {
		p.first, p.firstStamps = at, stamps
	}
	for id, heard := range p.step.Silences {
		out.SaveOfFleet(recordSilence, source.Seconds(heard), "id", id)
	}
	if len(p.inventory.Devices) == 0 && !p.isEmpty() { // See checkpoint.isEmpty.
		out.Digest("", "scheduled")
	}
	addDigests(out, digestBefore, p.digests)
	p.digests = out.TakeDigests()
	addDigests(out, digestAfter, p.digests)
	out.AddTotal(metricSettings, p.settings)
	out.AddCompletionMarker()
}

// applyNames lets the stages go on under the names that clusters have got at the current step.
func (p *pipeline) applyNames() {
	if len(p.inventory.Named) == 0 {
		return
	}
	naming := p.allocation.Name(p.inventory.Named)
	p.signals.Name(naming)
	p.progress.Name(naming)
	p.activity.Name()
	p.failures.Name(naming)
	p.runs.Name(naming)
}

// recordSilence is the kind of a record that points to the last samples of a silent source; see source.Step.Silences.
const recordSilence = "silence"

// checkpoint is the state after a step. The zero value is the state before the first step.
type checkpoint struct {
	time      int64
	inventory []output.Record
	records   output.Records
	digests   output.Digests // Empty if another version has written it.
}

// isEmpty reports whether there is nothing to restore. A tenant whose GPUs only a scheduler knows has just digests.
func (c *checkpoint) isEmpty() bool { return len(c.inventory) == 0 && len(c.digests) == 0 }

// A new pipeline gets the state of a checkpoint from load, loadHistory and restore, in this order.

// load applies the stored inventory.
func (p *pipeline) load(c *checkpoint) {
	p.step.Time = c.time
	p.digests = c.digests
	p.inventory.Load(c.inventory, c.records)
}

// loadHistory adds what the samples of the steps up to the checkpoint show.
func (p *pipeline) loadHistory(in *source.Input) {
	step := source.NewStep(p.step.Config, nil)
	past := inventory.New(step)
	for at := in.Steps.Start; at <= in.Steps.End; at += in.Steps.Interval {
		past.Observe(at, in)
		past.Update()
		p.activity.Observe(past.Devices)
	}
	p.step.LoadHistory(step)
	p.inventory.LoadHistory(past, in.Steps.Start)
}

// restore gives the stages their records, and the input of the checkpoint's step for everything that the records omit.
func (p *pipeline) restore(c *checkpoint, in *source.Input) {
	discard := output.New()
	discard.Discards = true
	discard.Steps = in.Steps
	discard.Time = c.time
	p.inventory.Reobserve(in)
	p.inventory.Record(discard)
	p.allocation.Restore(p.inventory.Devices, c.records, discard)
	p.activity.Restore(p.allocation.GPUs, c.records, discard)
	p.signals.Restore(c.records)
	p.progress.Restore(c.records)
	// In a checkpoint of another version, a lack of records does not show a healthy fleet. The nodes then count as new.
	if len(c.digests) > 0 || failure.HasRecords(c.records) {
		p.failures.Restore(p.allocation, c.records)
	}
	p.runs.Restore(c.records)
}

// Values of metricDigest's label "of".
const (
	digestBefore = "before"
	digestAfter  = "after"
)

func addDigests(out *output.Writer, of string, all output.Digests) {
	for cluster, digest := range all {
		out.AddTotal(metricDigest, float64(digest), "version", output.CheckpointVersion, "of", of, "cluster", cluster)
	}
}

// link holds the digests that a complete step has stored.
type link struct{ before, after output.Digests }

// differ reports whether the digests that a step has left and those that the next one has started from disagree in a
// cluster that matters.
func differ(left, assumed output.Digests, matters func(cluster string) bool) bool {
	for cluster, digest := range left {
		if digest != assumed[cluster] && matters(cluster) {
			return true
		}
	}
	for cluster, digest := range assumed {
		if digest != left[cluster] && matters(cluster) {
			return true
		}
	}
	return false
}

// firstReplaced returns the first of the steps that has been computed again with another outcome, or 0.
func (p *pipeline) firstReplaced(links map[int64]link, steps rules.Steps) int64 {
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		next, hasNext := links[at+steps.Interval]
		if at == p.step.Time { // The next step will start from the state in memory.
			next.before = p.digests
			hasNext = true
		}
		left := links[at].after
		// Without the cluster's digest, the step has been deleted, and the state in memory is the better one.
		isStored := func(cluster string) bool {
			_, ok := left[cluster]
			return ok
		}
		if hasNext && differ(left, next.before, isStored) {
			return at
		}
	}
	return 0
}
