// Package failure is the stage of the GPU model that knows which failures are open.
//
// A fault is only a statement. A [Failure] is a record with an ID, and only a consequence opens one: a GPU is disabled,
// a node dies or is closed (node.go), or a job stops (job.go). The faults, outages and blocked GPUs that belong to a
// failure point to the failure, which is open for as long as any of them lasts.
package failure

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/gpu/activity"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/invariants"
)

// The series of this stage.
const (
	// MetricRecords exists while a failure is open, once for each reason. Its value is the time of the next step in Unix
	// seconds, so its maximum is the end. The label "failure" has the ID, and "since" the start.
	MetricRecords = "varve:ledger_failure_end_timestamp_seconds"
	// MetricDowntime is the length of each step in which a failure's node or one of its GPUs cannot be used.
	MetricDowntime = "varve:ledger_failure_down_seconds"
	// MetricFailedParts is 1 at the step at which a GPU is disabled, or at which a failure opens without a disabled GPU.
	MetricFailedParts = "varve:ledger_gpu_failures"
	// MetricWorkloads is 1 at the step at which a failure opens, for each workload that held a GPU of the failure's node
	// at the failure's start. It has the labels "cluster" and "failure", and those of the workload in the ledger.
	MetricWorkloads = "varve:ledger_failure_workloads"
	// MetricOutages is like MetricRecords for the periods in which a node is out of service. The label "step" has the
	// length of a step in milliseconds.
	MetricOutages = "varve:ledger_outage_end_timestamp_seconds"
	// MetricNodeFaults is 1 for each current fault of a node or its parts, whether or not the node is in service.
	MetricNodeFaults = "varve:node_fault"
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{MetricRecords, MetricDowntime, MetricFailedParts, MetricWorkloads, MetricOutages, MetricNodeFaults}
}

// Values of the label "kind" of MetricOutages. An outage can move up this list as its reasons become known.
const (
	OutageFailure     = "failure"
	OutageMaintenance = "maintenance"
	OutageUnexplained = "unexplained"
)

// Failure is the record of one node, however many parts, sources and jobs it involves. It names no node if only a job
// shows it, and nothing says which node is at fault.
type Failure struct {
	ID string
	source.NodeKey
	rack, model string
	cause       source.Statement // The fault with which it opened.
	since       int64

	hadOutage  bool  // Its node has been out of service for it.
	lastBroken int64 // The last step before its repair. Jobs may wait for longer.
	lastOpen   int64
}

const idTimeLayout = "20060102-150405"

// newID returns an ID such as 20260330-015000-1a2b3c4d. It is the same whenever the same samples are computed.
func newID(since int64, subject ...string) string {
	hash := xxhash.Sum64String(strings.Join(subject, "\xff"))
	return fmt.Sprintf("%s-%08x", time.UnixMilli(since).UTC().Format(idTimeLayout), uint32(hash))
}

// StartOf returns the start of the failure that has an ID.
func StartOf(id string) (time.Time, error) {
	return time.Parse(idTimeLayout, id[:min(len(id), len(idTimeLayout))])
}

// idOf returns the ID of a failure, or "" for nil.
func idOf(f *Failure) string {
	if f == nil {
		return ""
	}
	return f.ID
}

// Verdict is what an operator says about a node or a workload. It overrules the model. An outage or a stall that it
// dismisses stays dismissed to its end.
type Verdict struct {
	// Either Node or Workload is set. All four are matched exactly; but see clusterAmong.
	Cluster, Node       string
	Namespace, Workload string
	From, To            int64 // It covers the steps from From up to, but not including, To.
	IsFailure           bool  // If false, what looked like a failure was none.
	Reason              string
}

// OperatorSource is the source of the statements that verdicts make.
const OperatorSource = "operator"

func (v *Verdict) statement() source.Statement {
	return source.Statement{Reason: cmp.Or(v.Reason, "declared"), Source: OperatorSource}
}

// declares and dismisses may be called on a nil verdict.
func (v *Verdict) declares() bool  { return v != nil && v.IsFailure }
func (v *Verdict) dismisses() bool { return v != nil && !v.IsFailure }

// verdictKey is the subject of a verdict.
type verdictKey struct {
	node     source.NodeKey
	workload source.WorkloadKey
}

// Input holds the results of the earlier stages.
type Input struct {
	Departed   map[source.NodeKey]bool // See inventory.Tracker.Departed.
	Allocation *allocation.Tracker
	Activity   *activity.Tracker
	Signals    map[source.NodeKey][]inventory.Fault
	Verdicts   []Verdict // Later ones take precedence.
}

// Tracker holds the state of the stage.
type Tracker struct {
	step     *source.Step
	findings *finding.Log
	previous int64 // The step before the current one.
	failures map[string]*Failure
	nodes    map[source.NodeKey]*node
	blocks   map[blockKey]block
	victims  map[allocation.Workload]*Failure // See FailureOf.

	// These are valid for one step.
	out         *output.Writer
	verdicts    map[verdictKey]*Verdict
	blockedJobs map[allocation.Job]bool
	foundBlocks map[blockKey]*Failure         // See applyFindings.
	foundLeases map[string][]allocation.Lease // Likewise, by GPU.
}

// New returns the state before the first step.
func New(step *source.Step, findings *finding.Log) *Tracker {
	return &Tracker{
		step: step, failures: map[string]*Failure{}, nodes: map[source.NodeKey]*node{}, blocks: map[blockKey]block{},
		victims: map[allocation.Workload]*Failure{}, findings: findings,
	}
}

// Run opens and ends the failures of the current step, and adds the stage's series and its part of the model checkpoint
// to out.
func (t *Tracker) Run(in Input, out *output.Writer) {
	now := t.step.Time
	t.out = out
	t.verdicts = map[verdictKey]*Verdict{}
	for i, v := range in.Verdicts {
		if v.From <= now && now < v.To {
			node := source.NodeKey{Cluster: v.clusterAmong(in.Allocation), Node: v.Node}
			workload := source.WorkloadKey{Namespace: v.Namespace, Name: v.Workload}
			t.verdicts[verdictKey{node, workload}] = &in.Verdicts[i]
		}
	}

	hosts := watchedHosts(in.Allocation, t.isWatched)
	for key, n := range t.nodes {
		if n.host != nil && hosts[key] == nil {
			t.remove(n, in.Departed[key])
		}
	}
	unmonitored := t.silentClusters(in.Allocation.Hosts)
	for key, h := range hosts {
		isUnmonitored := unmonitored[key.Cluster] && !h.Down // The scheduler is a second witness of a power cut.
		n := t.observe(h, in.Signals[key], isUnmonitored)
		t.judge(n)
	}
	t.updateBlocks(in)
	t.applyFindings(in)
	maps.DeleteFunc(t.victims, func(_ allocation.Workload, f *Failure) bool {
		return t.step.Since(f.since) > faultMemory
	})

	for key, n := range t.nodes {
		t.forgetFaults(n)
		if n.host != nil {
			t.recordNode(n)
		} else if len(n.faults) == 0 {
			delete(t.nodes, key)
		}
	}
	// INVARIANT: nothing points to a failure that has been closed for faultMemory, because ended faults and the blocks
	// of absent jobs are forgotten by then.
	for id, f := range t.failures {
		if f.lastOpen == now {
			t.recordReason(f, f.cause)
		} else if t.step.Since(f.lastOpen) > faultMemory {
			delete(t.failures, id)
		}
	}
	if invariants.Enabled {
		t.checkReferences()
	}
	t.save()
	t.previous = now
}

// checkReferences checks that nothing points to a forgotten failure, which a model checkpoint could not restore.
func (t *Tracker) checkReferences() {
	check := func(holder string, f *Failure) {
		if f != nil && t.failures[f.ID] != f {
			invariants.Failf("%s points to the forgotten failure %s", holder, f.ID)
		}
	}
	for _, n := range t.nodes {
		check("an outage", n.outage.failure)
		check("a withdrawal", n.withdrawal.failure)
		for _, e := range n.faults {
			check("a fault", e.failure)
		}
	}
	for _, b := range t.blocks {
		check("a blocked task", b.failure)
	}
}

// keepOpen notes that a failure has not been repaired at the current step.
func (t *Tracker) keepOpen(f *Failure) {
	f.lastBroken = t.step.Time
	f.lastOpen = t.step.Time
}

func (t *Tracker) nextStep() float64 { return source.Seconds(t.step.Time + t.step.Length()) }

func (t *Tracker) recordReason(f *Failure, s source.Statement, more ...string) {
	pairs := []string{
		"cluster", f.Cluster, "rack", f.rack, "node", f.Node, "model", f.model, "failure", f.ID,
		"since", formatInt(f.since / 1000), "cause", f.cause.Reason, "reason", s.Reason, "source", s.Source,
	}
	t.out.MaxTotal(MetricRecords, t.nextStep(), append(pairs, more...)...)
}

// recordNode records the faults of a node, its outage, and the evidence and the downtime of its failures.
func (t *Tracker) recordNode(n *node) {
	h := n.host
	if len(n.faults) == 0 && n.outage.since == 0 && n.withdrawal.since == 0 && t.findings.IsEmpty() {
		return
	}
	for _, e := range n.faults {
		isMeasured := e.Source == inventory.OwnSource && h.Reporting > 0 && t.isCurrent(e) && !e.isSymptom()
		if isMeasured || slices.Contains(h.Faults, e.Statement) {
			pairs := h.Labels("reason", e.Reason, "source", e.Source, "standing", output.Flag(e.standing))
			t.out.MaxTotal(MetricNodeFaults, 1, pairs...)
		}
		if e.failure == nil || e.failure.lastOpen != t.step.Time || e.isSymptom() {
			continue
		}
		if d := n.gpuOf(e); d != nil {
			t.recordReason(e.failure, e.Statement, "gpu", d.Index, "uuid", d.ID)
		} else {
			t.recordReason(e.failure, e.Statement)
		}
	}
	recordDowntime := func(id string) {
		if id != "" {
			t.out.MaxTotal(MetricDowntime, source.Seconds(t.step.Length()), "cluster", h.Cluster, "node", h.Node, "failure", id)
		}
	}
	for _, d := range h.GPUs {
		impact := t.ImpactOn(d)
		recordDowntime(impact.DownFor)
		recordDowntime(impact.ClosedFor)
	}
	if h.IsOutOfService() && len(h.GPUs) == 0 {
		recordDowntime(idOf(t.failureOfOutage(n)))
	}
	if h.IsOutOfService() {
		t.recordOutage(n)
	}
}

func (t *Tracker) recordOutage(n *node) {
	h, o := n.host, n.outage
	o.failure = t.failureOfOutage(n)
	kind := OutageUnexplained
	reasons := slices.Concat(h.Maintenance, h.ClosedFor)
	if v := t.verdictOf(n); v.dismisses() {
		reasons = append(reasons, v.statement())
	}
	switch {
	case o.failure != nil:
		kind = OutageFailure
		reasons = []source.Statement{o.failure.cause}
	case o.planned:
		kind = OutageMaintenance
	}
	if len(reasons) == 0 {
		reasons = []source.Statement{{Reason: reasonUnready, Source: inventory.OwnSource}}
	}
	add := func(s source.Statement, isHint bool) {
		t.out.MaxTotal(MetricOutages, t.nextStep(), h.Labels(
			"since", formatInt(o.since/1000), "step", formatInt(t.step.Length()), "kind", kind, "failure", idOf(o.failure),
			"reason", s.Reason, "source", s.Source, "standing", output.Flag(isHint))...)
	}
	for _, s := range reasons {
		add(s, false)
	}
	for _, e := range n.faults {
		switch {
		case e.isSymptom():
		case o.failure != nil:
			if e.failure == o.failure {
				add(e.Statement, false)
			}
		case t.isCurrent(e) && (e.standing || e.Kind == inventory.KindStated):
			add(e.Statement, e.standing)
		}
	}
}

func formatInt(n int64) string { return strconv.FormatInt(n, 10) }

// Impact says what the failures of its node mean for a GPU.
type Impact struct {
	Disabled  bool   // A fault of its own keeps it from being used.
	Crashed   bool   // It has died since its last sample, even if that still counts as current.
	Dismissed bool   // An operator says that it has not failed, whatever its faults.
	DownFor   string // The ID of the failure for which it is disabled or missing, if any.
	ClosedFor string // The ID of the failure for which the scheduler does not offer it, if any.
}

// ImpactOn returns the impact on a GPU at the current step.
func (t *Tracker) ImpactOn(d *allocation.GPU) (impact Impact) {
	n := t.nodes[d.Host.NodeKey]
	if t.verdictOf(n).dismisses() {
		// A broken exporter can make a GPU seem frozen or missing, but a fatal XID is beyond doubt.
		isFatal := func(e *evidence) bool { return e.Kind == inventory.KindFatal && e.GPUID == d.ID && t.isCurrent(e) }
		return Impact{Dismissed: true, Disabled: d.IsDisabled() && slices.ContainsFunc(n.faults, isFatal)}
	}
	if d.Host.IsOutOfService() || (n.isUnlisted() && n.outage.failure != nil) { // An outage outlasts a gap.
		impact.ClosedFor = idOf(t.failureOfOutage(n))
	} else if d.Withdrawn {
		impact.ClosedFor = idOf(n.withdrawal.failure)
	}
	if f := t.found(downOf(d)); f != nil {
		down, _ := t.findings.About(downOf(d))
		return Impact{Disabled: true, Crashed: d.SampleTime < down.From, DownFor: f.ID, ClosedFor: impact.ClosedFor}
	}
	impact.Crashed = t.hasCrashed(n)
	impact.Disabled = impact.Crashed
	isMissing := impact.Crashed || !d.Reporting(t.step.Time)
	if isMissing {
		impact.DownFor = impact.ClosedFor
	}
	for _, e := range n.faults {
		if !t.isCurrent(e) {
			continue
		}
		if e.disables() && e.GPUID == d.ID && (isMissing || d.IsDisabled()) {
			impact.Disabled = true
			impact.DownFor = idOf(e.failure)
			return impact
		}
		if isMissing {
			impact.DownFor = cmp.Or(impact.DownFor, t.idOfSilence(n, e))
		}
	}
	return impact
}

// hasCrashed reports whether a node is silent because of a failure, and nothing says that it is up.
func (t *Tracker) hasCrashed(n *node) bool {
	return !n.host.Ready && slices.ContainsFunc(n.faults, func(e *evidence) bool {
		return e.Kind == inventory.KindSilence && e.failure != nil && t.isCurrent(e)
	})
}

// idOfSilence returns the ID under which a fault books the time of a silent node, or "".
func (t *Tracker) idOfSilence(n *node, e *evidence) string {
	if e.failure == nil && t.isUnexplainedSilence(n, e) {
		return idOf(t.ongoing(n, e)) // Silence alone is no failure, but the node may be switched off for a repair.
	}
	if e.Kind == inventory.KindSilence || e.Kind == inventory.KindDeclared {
		return idOf(e.failure)
	}
	return ""
}

// AwaitsRepair reports whether a node was out of service at the last step, for more than just having fallen silent.
func (t *Tracker) AwaitsRepair(key source.NodeKey) bool {
	n := t.nodes[key]
	return n != nil && n.outage.failure != nil && (n.host.Closed || n.outage.failure.cause.Reason != reasonSilent)
}

// HasFailed reports whether a failure disabled a GPU at the last step.
func (t *Tracker) HasFailed(d *allocation.GPU) bool {
	n := t.nodes[d.Host.NodeKey]
	return n != nil && slices.ContainsFunc(n.faults, func(e *evidence) bool {
		return e.GPUID == d.ID && e.disables() && e.failure != nil && e.seen == t.previous
	})
}
