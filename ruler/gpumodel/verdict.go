package ruler

import (
	"cmp"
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
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
)

const (
	maxVerdictDays = 92   // Keeps a mistyped year from recomputing the whole ledger.
	maxReasonBytes = 200  // The reason becomes a label.
	maxTraced      = 1000 // Limits the failures and the parties of a verdict, which must fit maxVerdictBytes.
)

// serveVerdicts lists the verdicts that the credential may see.
func (r *Ruler) serveVerdicts(w http.ResponseWriter, req *http.Request, tenant string) error {
	list, err := r.lookUpVerdicts(req.Context(), tenant)
	if err != nil {
		return err
	}
	if id := req.URL.Query().Get("failure"); id != "" {
		list = slices.DeleteFunc(list, func(v ListedVerdict) bool { return !v.concerns(id) })
	}
	if restriction := auth.FromContext(req.Context()).Matchers; len(restriction) > 0 {
		list = restrictVerdicts(list, restriction)
	}
	return respond(w, list, nil)
}

// lookUpVerdicts lists a tenant's verdicts in its turn. The turn ends before the response, which a client can delay.
func (r *Ruler) lookUpVerdicts(ctx context.Context, tenant string) ([]ListedVerdict, error) {
	slot := r.lookups.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return nil, err
	}
	log, err := r.readVerdicts(ctx, tenant)
	if err != nil {
		return nil, err
	}
	if err := r.markPending(ctx, tenant, log); err != nil {
		return nil, err
	}
	return log.list(), nil
}

// concerns reports whether the verdict has overruled a failure, or had declared it until a withdrawal.
func (v ListedVerdict) concerns(failureID string) bool {
	if v.Kind == NoFailure {
		return slices.Contains(v.Failures, failureID)
	}
	isWithdrawn := v.EndedBy != nil && v.EndedBy.Kind == Withdrawn
	return isWithdrawn && slices.Contains(v.EndedBy.Failures, failureID)
}

// restrictVerdicts keeps the verdicts to which a credential is a party, and hides who else is. It modifies list.
func restrictVerdicts(list []ListedVerdict, restriction rules.Selector) []ListedVerdict {
	list = slices.DeleteFunc(list, func(v ListedVerdict) bool { return !v.isVisibleTo(restriction) })
	for i := range list {
		list[i].Parties = nil
		if end := list[i].EndedBy; end != nil {
			end.Parties = nil
		}
	}
	return list
}

// serveGiveVerdict stores a Verdict, and queues its range for recomputation. A request can be repeated.
func (r *Ruler) serveGiveVerdict(w http.ResponseWriter, req *http.Request, tenant string) error {
	ctx := req.Context()
	params := req.URL.Query()
	v, err := parseVerdict(params, r.opts.Now())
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
	var warnings []string
	if v.Skipped, warnings, err = r.checkRecomputable(ctx, tenant, spec, v); err != nil {
		return err
	}
	log, err := r.readVerdicts(ctx, tenant)
	if err != nil {
		return err
	}
	if v.Target, err = r.resolveTarget(ctx, log, v, params); err != nil {
		return err
	}
	if err := log.checkReplacement(v); err != nil {
		return err
	}
	v.Number = log.nextNumber()
	v.Author = cmp.Or(auth.FromContext(ctx).Name, "anonymous")
	if v.Failures, v.Parties, err = r.trace(ctx, log, v); err != nil {
		return err
	}
	last, err := r.lastAffected(ctx, spec, v)
	if err != nil {
		return err
	}
	gap := late.Gap{Group: modelID(tenant), Cluster: v.Cluster, MinTime: v.Start.UnixMilli(), MaxTime: last}
	gap.Verdicts = []int{v.Number}
	if err := r.storeAndQueue(ctx, tenant, v, gap); err != nil {
		return err
	}
	v.Pending = v.neededBackfill(tenant, nil)
	return respond(w, v, warnings)
}

// storeAndQueue stores a verdict, and queues its gap both before and after that. The first entry applies the verdict
// if this process crashes, and is harmless without it. The second does so if a worker has started on the first too
// early. That is rare, because a new gap waits for a minute by default, in which the two are merged.
func (r *Ruler) storeAndQueue(ctx context.Context, tenant string, v Verdict, gap late.Gap) error {
	// A client that disconnects must not interrupt these writes.
	ctx, cancel := withBucketTimeout(context.WithoutCancel(ctx))
	defer cancel()
	entries := late.Entries{Gaps: []late.Gap{gap}}
	if _, err := late.Add(ctx, r.opts.Bucket, tenant, entries); err != nil {
		return fmt.Errorf("queue the recomputation; nothing has changed, so try again: %w", err)
	}
	if err := r.appendVerdict(ctx, tenant, v); err != nil {
		return fmt.Errorf("store the verdict; try again: %w", err)
	}
	if _, err := late.Add(ctx, r.opts.Bucket, tenant, entries); err != nil {
		return fmt.Errorf("the change is stored, but may not take effect; try again: %w", err)
	}
	return nil
}

func parseVerdict(params url.Values, now time.Time) (v Verdict, _ error) {
	start, err := cliutil.ParseTime(params.Get("start"), now, 0)
	if err != nil {
		return v, invalid("start: %w", err)
	}
	end, err := cliutil.ParseTime(params.Get("end"), now, 0)
	if err != nil {
		return v, invalid("end: %w", err)
	}
	v = Verdict{
		Target:  targetOf(params.Get),
		Start:   time.Unix(start/1000, 0).UTC(), // Whole seconds, as they are listed.
		End:     time.Unix(end/1000, 0).UTC(),
		Kind:    VerdictKind(params.Get("verdict")),
		Reason:  strings.TrimSpace(params.Get("reason")),
		Decided: now.UTC(),
	}
	isPlainText := utf8.ValidString(v.Reason) && !strings.ContainsFunc(v.Reason, unicode.IsControl)
	switch {
	case (v.Node == "") == (v.Workload == ""):
		return v, invalid("expected either a node or a workload")
	case v.Node != "" && v.Namespace != "":
		return v, invalid("a node has no namespace")
	case start < minTime || !v.Start.Before(v.End):
		return v, invalid("start must be after the year 2000, and before end")
	case v.End.After(now):
		return v, invalid("end is in the future, but a verdict can concern only the past; try --end=now")
	case v.End.After(v.Start.AddDate(0, 0, maxVerdictDays)):
		return v, invalid("the range is longer than %d days; give a verdict on each part", maxVerdictDays)
	case !slices.Contains([]VerdictKind{Failure, NoFailure, Withdrawn}, v.Kind):
		return v, invalid("verdict must be %s, %s or %s, got %q", Failure, NoFailure, Withdrawn, v.Kind)
	case v.Reason == "" && v.Kind != Withdrawn:
		return v, invalid("a verdict needs a reason")
	case len(v.Reason) > maxReasonBytes || !isPlainText:
		return v, invalid("reason must be one line of at most %d bytes", maxReasonBytes)
	}
	return v, nil
}

func targetOf(get func(name string) string) Target {
	return Target{Cluster: get("cluster"), Node: get("node"), Namespace: get("namespace"), Workload: get("workload")}
}

// resolveTarget returns the only target that fits a request, which may omit the cluster and the namespace.
func (r *Ruler) resolveTarget(ctx context.Context, log verdictLog, v Verdict, params url.Values) (Target, error) {
	found, err := r.candidates(ctx, log, v)
	if err != nil {
		return Target{}, err
	}
	found = slices.DeleteFunc(found, func(t Target) bool {
		otherCluster := params.Has("cluster") && t.Cluster != v.Cluster
		otherNamespace := params.Has("namespace") && t.Namespace != v.Namespace
		return otherCluster || otherNamespace
	})
	name := v.Node + v.Workload
	switch {
	case len(found) == 0 && v.Kind == Withdrawn:
		return Target{}, invalid("no verdict of %q lies within that range; see varve gpu verdicts", name)
	case len(found) == 0:
		return Target{}, invalid("the ledger has no %q from %s to %s; check its name, cluster and namespace",
			name, v.Start.Format(time.RFC3339), v.End.Format(time.RFC3339))
	case len(found) > 1:
		return Target{}, invalid("%q has %d matches; choose one, such as %s or %s", name, len(found), found[0], found[1])
	}
	return found[0], nil
}

// candidates returns the targets with v's name in v's range: those of verdicts for a withdrawal, or else the ledger's.
func (r *Ruler) candidates(ctx context.Context, log verdictLog, v Verdict) (found []Target, _ error) {
	if v.Kind == Withdrawn {
		for _, o := range log { // Even withdrawn ones, so that a request that has failed can be repeated.
			if o.Node == v.Node && o.Workload == v.Workload && v.spans(o) && !slices.Contains(found, o.Target) {
				found = append(found, o.Target)
			}
		}
		return found, nil
	}
	by := "node"
	selector := fmt.Sprintf("%s{node=%q}", ledger.GPUSeconds, v.Node)
	if v.Workload != "" {
		by = "namespace, workload"
		selector = fmt.Sprintf("%s{workload=%q}", ledger.WorkloadSeconds, v.Workload)
	}
	length := v.End.Sub(v.Start).Milliseconds()
	expr := fmt.Sprintf("group by (cluster, %s) (count_over_time(%s[%dms]))", by, selector, length)
	m, err := r.query(ctx, rules.Query{Expr: expr, Steps: rules.At(v.timeRange().MaxTime()), Internal: true})
	for _, s := range m {
		found = append(found, targetOf(s.Metric.Get))
	}
	return found, err
}

// trace returns the Failures and the Parties of a new verdict.
func (r *Ruler) trace(ctx context.Context, log verdictLog, v Verdict) (failures []string, parties []Party, _ error) {
	addParty := func(p Party) {
		if p != (Party{}) && !slices.Contains(parties, p) {
			parties = append(parties, p)
		}
	}
	// The ledger no longer shows what the verdicts that v replaces have removed.
	for _, o := range log {
		if !v.replaces(o) {
			continue
		}
		for _, p := range o.Parties {
			addParty(p)
		}
		if o.Kind == v.Kind {
			failures = append(failures, o.Failures...)
		}
	}

	group := func(by, metric, matchers string) string {
		return fmt.Sprintf("group by (%s) (count_over_time(%s{cluster=%q, %s}[%dms]))",
			by, metric, v.Cluster, matchers, v.End.Sub(v.Start).Milliseconds())
	}
	workload := fmt.Sprintf("namespace=%q, workload=%q", v.Namespace, v.Workload)
	expr := group("team, namespace, failure", ledger.GPUSeconds, workload)
	if v.Node != "" {
		// The IDs come from the records, because the node's GPUs may be blocked by the failure of another node.
		node := fmt.Sprintf("node=%q", v.Node)
		expr = strings.Join([]string{
			group("failure", failure.MetricRecords, node),
			group("team, namespace", ledger.GPUSeconds, node),
			group("team, namespace", ledger.GPUSeconds, fmt.Sprintf("failed_node=%q", v.Node)),
		}, " or ")
	}
	m, err := r.query(ctx, rules.Query{Expr: expr, Steps: rules.At(v.timeRange().MaxTime()), Internal: true})
	if err != nil {
		return nil, nil, fmt.Errorf("find the failures and teams that the verdict concerns: %w", err)
	}
	for _, s := range m {
		if id := s.Metric.Get("failure"); id != "" {
			failures = append(failures, id)
		}
		addParty(partyOf(s.Metric))
	}
	slices.Sort(failures)
	failures = slices.Compact(failures)
	return failures[:min(len(failures), maxTraced)], parties[:min(len(parties), maxTraced)], nil
}

// checkRecomputable plans the recomputation of v's range as the worker will. It returns the parts that need a
// backfill, and warnings that say why. It returns an error if not even a backfill would help.
func (r *Ruler) checkRecomputable(
	ctx context.Context, tenant string, spec *gpu.Spec, v Verdict,
) (skipped []SkippedPart, warnings []string, _ error) {
	b := r.newModelBackfill(tenant, correcting, spec, nil)
	var notes []note
	steps := rules.StepsIn(v.Start.UnixMilli(), v.timeRange().MaxTime(), spec.Group.Interval)
	for steps.Len() > 0 {
		day := r.cfg.BlockRanges.Day(steps.Start)
		p := part{TimeRange: block.Inclusive(steps.Start, steps.End).Intersect(day)}
		if _, _, err := b.prepare(ctx, &p); err != nil {
			return nil, nil, err
		}
		switch n := (note{MinTime: p.From, MaxTime: p.MaxTime(), Reason: p.skipped}); {
		case n.backfillHelps():
			notes = withNote(notes, n)
			skipped = append(skipped, SkippedPart(p.TimeRange))
		case n.Reason == reasonDeletion:
			return nil, nil, invalid("%s cannot be recomputed while %s; undo it, or wait until it is final",
				cliutil.Day(n.MinTime), n.Reason)
		case n.Reason != "":
			return nil, nil, invalid("%s cannot be recomputed, because %s; start later, and settle that time outside Varve",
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
	return skipped, warnings, nil
}

// lastAffected returns the end of v's gap. The worker extends that for as long as the model's state differs.
func (r *Ruler) lastAffected(ctx context.Context, spec *gpu.Spec, v Verdict) (int64, error) {
	now := v.Decided.UnixMilli()
	last := min(v.End.UnixMilli()+reach(spec.Group.Rules, now), now)
	if last > now-(spec.Group.Offset+gpu.FollowWindow).Milliseconds() {
		return last, nil // Live evaluation may be about to record these steps, without the verdict.
	}
	// History that ends in the past, as an import does, must not grow. A marker's value is its time.
	expr := fmt.Sprintf("max(max_over_time(%s[%dms]))", output.MetricCompletion, last-v.Start.UnixMilli()+1)
	m, err := r.query(ctx, rules.Query{Expr: expr, Steps: rules.At(last), Internal: true})
	if err != nil || len(m) == 0 {
		return last, err
	}
	return min(last, int64(math.Round(m[0].Floats[0].F*1000))), nil
}
