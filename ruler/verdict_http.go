package ruler

import (
	"context"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

const (
	maxDecisionDays = 92  // Keeps a mistyped year from recomputing the whole ledger.
	maxReasonBytes  = 200 // The reason becomes a label.
)

func (r *Ruler) serveCorrections(w http.ResponseWriter, req *http.Request, tenant string) error {
	log, err := r.readDecisions(req.Context(), tenant)
	if err != nil {
		return err
	}
	return respond(w, log.inForce(), nil)
}

// serveCorrect stores a Decision, and queues its range for recomputation. A request can be repeated.
func (r *Ruler) serveCorrect(w http.ResponseWriter, req *http.Request, tenant string) error {
	ctx := req.Context()
	params := req.URL.Query()
	d, err := parseDecision(params, r.opts.Now())
	if err != nil {
		return err
	}
	if r.model == nil {
		return invalid("the GPU model is disabled by --no-gpu.model")
	}
	if err := r.source.sync(ctx, tenant); err != nil {
		return err
	}
	groups, _ := r.source.groups(tenant) // The model, too, runs without the groups that fail to load.
	_, overrides := splitOverrides(groups)
	spec := r.model.Spec(overrides, r.source.exporters(tenant)).Recording()
	warnings, err := r.checkRecomputable(ctx, tenant, spec, d)
	if err != nil {
		return err
	}
	log, err := r.readDecisions(ctx, tenant)
	if err != nil {
		return err
	}
	if d.Target, err = r.resolveTarget(ctx, log, d, params); err != nil {
		return err
	}
	if err := log.checkReplacement(d); err != nil {
		return err
	}
	last, err := r.lastAffected(ctx, spec, d)
	if err != nil {
		return err
	}
	gap := late.Gap{Group: modelID(tenant), Cluster: d.Cluster, MinTime: d.Start.UnixMilli(), MaxTime: last}
	if err := r.storeAndQueue(ctx, tenant, log, d, gap); err != nil {
		return err
	}
	return respond(w, d, warnings)
}

// storeAndQueue stores a decision, and queues its gap both before and after that. The first entry applies the decision
// if this process crashes, and is harmless without it. The second does so if a worker has started on the first too
// early. That is rare, because a new gap waits for a minute by default, in which the two are merged.
func (r *Ruler) storeAndQueue(ctx context.Context, tenant string, log decisionLog, d Decision, gap late.Gap) error {
	// A client that disconnects must not interrupt these writes.
	ctx, cancel := withBucketTimeout(context.WithoutCancel(ctx))
	defer cancel()
	entries := late.Entries{Gaps: []late.Gap{gap}}
	if _, err := late.Add(ctx, r.opts.Bucket, tenant, entries); err != nil {
		return fmt.Errorf("queue the recomputation; nothing has changed, so try again: %w", err)
	}
	if err := r.appendDecision(ctx, tenant, log, d); err != nil {
		return fmt.Errorf("store the correction; try again: %w", err)
	}
	if _, err := late.Add(ctx, r.opts.Bucket, tenant, entries); err != nil {
		return fmt.Errorf("the change is stored, but may not take effect; try again: %w", err)
	}
	return nil
}

func parseDecision(params url.Values, now time.Time) (d Decision, _ error) {
	start, err := cliutil.ParseTime(params.Get("start"), now, 0)
	if err != nil {
		return d, invalid("start: %w", err)
	}
	end, err := cliutil.ParseTime(params.Get("end"), now, 0)
	if err != nil {
		return d, invalid("end: %w", err)
	}
	d = Decision{
		Target:  targetOf(params.Get),
		Start:   time.Unix(start/1000, 0).UTC(), // Whole seconds, as they are listed.
		End:     time.Unix(end/1000, 0).UTC(),
		Verdict: Verdict(params.Get("verdict")),
		Reason:  strings.TrimSpace(params.Get("reason")),
		Decided: now.UTC(),
	}
	isPlainText := utf8.ValidString(d.Reason) && !strings.ContainsFunc(d.Reason, unicode.IsControl)
	switch {
	case (d.Node == "") == (d.Workload == ""):
		return d, invalid("expected either a node or a workload")
	case d.Node != "" && d.Namespace != "":
		return d, invalid("a node has no namespace")
	case start < minTime || !d.Start.Before(d.End):
		return d, invalid("start must be after the year 2000, and before end")
	case d.End.After(now):
		return d, invalid("end is in the future, but only the past can be corrected; try --end=now")
	case d.End.After(d.Start.AddDate(0, 0, maxDecisionDays)):
		return d, invalid("the range is longer than %d days; correct it in parts", maxDecisionDays)
	case !slices.Contains([]Verdict{Failure, NoFailure, Withdrawn}, d.Verdict):
		return d, invalid("verdict must be %s, %s or %s, got %q", Failure, NoFailure, Withdrawn, d.Verdict)
	case d.Reason == "" && d.Verdict != Withdrawn:
		return d, invalid("a correction needs a reason")
	case len(d.Reason) > maxReasonBytes || !isPlainText:
		return d, invalid("reason must be one line of at most %d bytes", maxReasonBytes)
	}
	return d, nil
}

func targetOf(get func(name string) string) Target {
	return Target{Cluster: get("cluster"), Node: get("node"), Namespace: get("namespace"), Workload: get("workload")}
}

// resolveTarget returns the only target that fits a request, which may omit the cluster and the namespace.
func (r *Ruler) resolveTarget(ctx context.Context, log decisionLog, d Decision, params url.Values) (Target, error) {
	found, err := r.candidates(ctx, log, d)
	if err != nil {
		return Target{}, err
	}
	found = slices.DeleteFunc(found, func(t Target) bool {
		otherCluster := params.Has("cluster") && t.Cluster != d.Cluster
		otherNamespace := params.Has("namespace") && t.Namespace != d.Namespace
		return otherCluster || otherNamespace
	})
	name := d.Node + d.Workload
	switch {
	case len(found) == 0 && d.Verdict == Withdrawn:
		return Target{}, invalid("no correction of %q lies within that range; see varve gpu corrections", name)
	case len(found) == 0:
		return Target{}, invalid("the ledger has no %q from %s to %s; check its name, cluster and namespace",
			name, d.Start.Format(time.RFC3339), d.End.Format(time.RFC3339))
	case len(found) > 1:
		return Target{}, invalid("%q has %d matches; choose one, such as %s or %s", name, len(found), found[0], found[1])
	}
	return found[0], nil
}

// candidates returns the targets with d's name in d's range: those of decisions for a withdrawal, or else the ledger's.
func (r *Ruler) candidates(ctx context.Context, log decisionLog, d Decision) (found []Target, _ error) {
	if d.Verdict == Withdrawn {
		for _, o := range log.decisions { // Even withdrawn ones, so that a request that has failed can be repeated.
			if o.Node == d.Node && o.Workload == d.Workload && d.spans(o) && !slices.Contains(found, o.Target) {
				found = append(found, o.Target)
			}
		}
		return found, nil
	}
	by := "node"
	selector := fmt.Sprintf("%s{node=%q}", ledger.GPUSeconds, d.Node)
	if d.Workload != "" {
		by = "namespace, workload"
		selector = fmt.Sprintf("%s{workload=%q}", ledger.WorkloadSeconds, d.Workload)
	}
	length := d.End.Sub(d.Start).Milliseconds()
	expr := fmt.Sprintf("group by (cluster, %s) (count_over_time(%s[%dms]))", by, selector, length)
	m, err := r.query(ctx, rules.Query{Expr: expr, Steps: rules.At(d.timeRange().MaxTime()), Internal: true})
	for _, s := range m {
		found = append(found, targetOf(s.Metric.Get))
	}
	return found, err
}

// checkRecomputable plans the recomputation of d's range as the worker will. It returns a warning for each part that
// needs a backfill, and an error if not even that would help.
func (r *Ruler) checkRecomputable(
	ctx context.Context, tenant string, spec *gpu.Spec, d Decision,
) (warnings []string, _ error) {
	b := r.newModelBackfill(tenant, correcting, spec, nil)
	var notes []note
	steps := rules.StepsIn(d.Start.UnixMilli(), d.timeRange().MaxTime(), spec.Group.Interval)
	for steps.Len() > 0 {
		day := r.cfg.BlockRanges.Day(steps.Start)
		p := part{TimeRange: block.Inclusive(steps.Start, steps.End).Intersect(day)}
		if _, _, err := b.prepare(ctx, &p); err != nil {
			return nil, err
		}
		switch n := (note{MinTime: p.From, MaxTime: p.MaxTime(), Reason: p.skipped}); {
		case n.backfillHelps():
			notes = withNote(notes, n)
		case n.Reason == reasonDeletion:
			return nil, invalid("%s cannot be recomputed while %s; undo it, or wait until it is final",
				cliutil.Day(n.MinTime), n.Reason)
		case n.Reason != "":
			return nil, invalid("%s cannot be recomputed, because %s; start later, and settle that time outside Varve",
				cliutil.Day(n.MinTime), n.Reason)
		}
		steps = rules.StepsIn(p.To, steps.End, spec.Group.Interval)
	}
	for _, n := range slices.Backward(notes) {
		if n.Reason == reasonSettings && !r.cfg.Evaluates {
			n.Reason += " (unless this querier merely lacks the rulers' flags or files: then do not backfill)"
		}
		warnings = append(warnings, fmt.Sprintf("The steps from %s to %s UTC are not recomputed, because %s. %s",
			cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason, n.backfillAdvice()))
	}
	return warnings, nil
}

// lastAffected returns the end of d's gap. The worker extends that for as long as the model's state differs.
func (r *Ruler) lastAffected(ctx context.Context, spec *gpu.Spec, d Decision) (int64, error) {
	now := d.Decided.UnixMilli()
	last := min(d.End.UnixMilli()+reach(spec.Group.Rules, now), now)
	if last > now-(spec.Group.Offset+gpu.FollowWindow).Milliseconds() {
		return last, nil // Live evaluation may be about to record these steps, without the decision.
	}
	// History that ends in the past, as an import does, must not grow. A marker's value is its time.
	expr := fmt.Sprintf("max(max_over_time(%s[%dms]))", output.MetricCompletion, last-d.Start.UnixMilli()+1)
	m, err := r.query(ctx, rules.Query{Expr: expr, Steps: rules.At(last), Internal: true})
	if err != nil || len(m) == 0 {
		return last, err
	}
	return min(last, int64(math.Round(m[0].Floats[0].F*1000))), nil
}
