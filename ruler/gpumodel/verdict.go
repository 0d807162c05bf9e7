package gpumodel

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// maxTraced limits the failures and the parties of a verdict, which must fit its object.
const maxTraced = 1000

// Verdicts lists all of a tenant's verdicts.
func (m *Model) Verdicts(ctx context.Context, tenant string) ([]verdict.Listed, error) {
	log, err := m.verdicts.Read(ctx, tenant)
	if err != nil {
		return nil, err
	}
	if err := log.MarkPending(ctx, m.host.Catalog, tenant); err != nil {
		return nil, err
	}
	return log.List(), nil
}

// GiveVerdict stores the verdict of a request, and queues its range for recomputation. A request can be repeated.
func (m *Model) GiveVerdict(
	ctx context.Context, tenant string, params url.Values,
) (v verdict.Verdict, warnings []string, err error) {
	v, err = verdict.Parse(params, m.host.Now())
	if err != nil {
		return v, nil, err
	}
	if !m.Enabled() {
		return v, nil, errDisabled
	}
	if err := m.groups.Sync(ctx, tenant); err != nil {
		return v, nil, err
	}
	past := m.Past(tenant, m.Files(tenant).spec(m.recorded))
	if v.Skipped, warnings, err = m.checkRecomputable(ctx, tenant, past, v); err != nil {
		return v, nil, err
	}
	log, err := m.verdicts.Read(ctx, tenant)
	if err != nil {
		return v, nil, err
	}
	if v.Target, err = m.resolveTarget(ctx, log, v, params); err != nil {
		return v, nil, err
	}
	if err := log.CheckReplacement(v); err != nil {
		return v, nil, err
	}
	v.Number = log.NextNumber()
	v.Author = cmp.Or(auth.FromContext(ctx).Name, "anonymous")
	if v.Failures, v.Parties, err = m.trace(ctx, log, v); err != nil {
		return v, nil, err
	}
	last, err := m.lastAffected(ctx, past, v)
	if err != nil {
		return v, nil, err
	}
	gap := late.Gap{Group: ID(tenant), Cluster: v.Cluster, MinTime: v.Start.UnixMilli(), MaxTime: last}
	gap.Verdicts = []int{v.Number}
	if err := m.storeAndQueue(ctx, tenant, v, gap); err != nil {
		return v, nil, err
	}
	v.Pending = v.NeededBackfill(tenant, nil)
	return v, warnings, nil
}

// storeAndQueue stores a verdict, and queues its gap both before and after that. The first entry applies the verdict
// if this process crashes, and is harmless without it. The second does so if a worker has started on the first too
// early. That is rare, because a new gap waits for a minute by default, in which the two are merged.
func (m *Model) storeAndQueue(ctx context.Context, tenant string, v verdict.Verdict, gap late.Gap) error {
	// A client that disconnects must not interrupt these writes.
	ctx, cancel := host.WithBucketTimeout(context.WithoutCancel(ctx))
	defer cancel()
	entries := late.Entries{Gaps: []late.Gap{gap}}
	if _, err := late.Add(ctx, m.host.Bucket, tenant, entries); err != nil {
		return series.Errorf(series.Unavailable, "queue the recomputation; nothing has changed, so try again: %w", err)
	}
	if err := m.verdicts.Append(ctx, tenant, v); err != nil {
		return series.Errorf(series.Unavailable, "store the verdict; try again: %w", err)
	}
	if _, err := late.Add(ctx, m.host.Bucket, tenant, entries); err != nil {
		return series.Errorf(series.Unavailable, "the change is stored, but may not take effect; try again: %w", err)
	}
	return nil
}

// resolveTarget returns the only target that fits a request, which may omit the cluster and the namespace.
func (m *Model) resolveTarget(
	ctx context.Context, log verdict.Log, v verdict.Verdict, params url.Values,
) (verdict.Target, error) {
	found, err := m.candidates(ctx, log, v)
	if err != nil {
		return verdict.Target{}, err
	}
	found = slices.DeleteFunc(found, func(t verdict.Target) bool {
		otherCluster := params.Has("cluster") && t.Cluster != v.Cluster
		otherNamespace := params.Has("namespace") && t.Namespace != v.Namespace
		return otherCluster || otherNamespace
	})
	name := v.Node + v.Workload
	switch {
	case len(found) == 0 && v.Kind == verdict.Withdrawn:
		return verdict.Target{}, host.Invalid("no verdict of %q lies within that range; see varve gpu verdicts", name)
	case len(found) == 0:
		return verdict.Target{}, host.Invalid("the ledger has no %q from %s to %s; check its name, cluster and namespace",
			name, v.Start.Format(time.RFC3339), v.End.Format(time.RFC3339))
	case len(found) > 1:
		return verdict.Target{}, host.Invalid("%q has %d matches; choose one, such as %s or %s",
			name, len(found), found[0], found[1])
	}
	return found[0], nil
}

// candidates returns the targets with v's name in v's range: those of verdicts for a withdrawal, or else the ledger's.
func (m *Model) candidates(ctx context.Context, log verdict.Log, v verdict.Verdict) (found []verdict.Target, _ error) {
	if v.Kind == verdict.Withdrawn {
		for _, o := range log { // Even withdrawn ones, so that a request that has failed can be repeated.
			if o.Node == v.Node && o.Workload == v.Workload && v.Spans(o) && !slices.Contains(found, o.Target) {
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
	length := v.TimeRange().To - v.TimeRange().From
	expr := fmt.Sprintf("group by (cluster, %s) (count_over_time(%s[%dms]))", by, selector, length)
	result, err := m.queryAt(ctx, expr, v.TimeRange().MaxTime())
	for _, s := range result {
		found = append(found, verdict.TargetOf(s.Metric.Get))
	}
	return found, err
}

func (m *Model) queryAt(ctx context.Context, expr string, t int64) (promql.Matrix, error) {
	return m.host.QueryInTurn(ctx, rules.Query{Expr: expr, Steps: rules.At(t), Internal: true})
}

// trace returns the Failures and the Parties of a new verdict.
func (m *Model) trace(
	ctx context.Context, log verdict.Log, v verdict.Verdict,
) (failures []string, parties []verdict.Party, _ error) {
	addParty := func(p verdict.Party) {
		if p != (verdict.Party{}) && !slices.Contains(parties, p) {
			parties = append(parties, p)
		}
	}
	// The ledger no longer shows what the verdicts that v replaces have removed.
	for _, o := range log {
		if !v.Replaces(o) {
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
			by, metric, v.Cluster, matchers, v.TimeRange().To-v.TimeRange().From)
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
	result, err := m.queryAt(ctx, expr, v.TimeRange().MaxTime())
	if err != nil {
		return nil, nil, fmt.Errorf("find the failures and teams that the verdict concerns: %w", err)
	}
	for _, s := range result {
		if id := s.Metric.Get("failure"); id != "" {
			failures = append(failures, id)
		}
		addParty(verdict.PartyOf(s.Metric))
	}
	slices.Sort(failures)
	failures = slices.Compact(failures)
	return failures[:min(len(failures), maxTraced)], parties[:min(len(parties), maxTraced)], nil
}

// checkRecomputable plans the recomputation of v's range as the worker will. It returns the parts that need a
// backfill, and warnings that say why. It returns an error if not even a backfill would help.
func (m *Model) checkRecomputable(
	ctx context.Context, tenant string, past *recompute.Model, v verdict.Verdict,
) (skipped []verdict.SkippedPart, warnings []string, _ error) {
	var notes []recompute.Note
	steps := rules.StepsIn(v.Start.UnixMilli(), v.TimeRange().MaxTime(), past.Group.Interval)
	for steps.Len() > 0 {
		p, err := m.recomputer.Preview(ctx, tenant, past, block.Inclusive(steps.Start, steps.End))
		if err != nil {
			return nil, nil, err
		}
		switch n := (recompute.Note{MinTime: p.From, MaxTime: p.MaxTime(), Reason: p.Skipped}); {
		case n.Reason.BackfillHelps():
			notes = recompute.WithNote(notes, n)
			skipped = append(skipped, verdict.SkippedPart(p.TimeRange))
		case n.Reason.Kind == recompute.PendingDeletion:
			return nil, nil, host.Invalid("%s cannot be recomputed while %s; undo it, or wait until it is final",
				cliutil.Day(n.MinTime), n.Reason)
		case !n.Reason.IsZero():
			return nil, nil, host.Invalid("%s cannot be recomputed, because %s; start later, and settle that time outside Varve",
				cliutil.Day(n.MinTime), n.Reason)
		}
		steps = rules.StepsIn(p.To, steps.End, past.Group.Interval)
	}
	for _, n := range slices.Backward(notes) {
		if n.Reason.Kind == recompute.OtherSettings && !m.host.Evaluates {
			n.Reason.Detail += " (unless this querier merely lacks the rulers' flags or files: then do not backfill)"
		}
		warnings = append(warnings, fmt.Sprintf("The steps from %s to %s UTC are not recomputed, because %s. %s",
			cliutil.Time(n.MinTime), cliutil.Time(n.MaxTime), n.Reason, backfillAdvice(tenant, n)))
	}
	return skipped, warnings, nil
}

// lastAffected returns the end of v's gap. The worker extends that for as long as the model's state differs.
func (m *Model) lastAffected(ctx context.Context, past *recompute.Model, v verdict.Verdict) (int64, error) {
	now := v.Decided.UnixMilli()
	last := min(v.End.UnixMilli()+past.Reach(now), now)
	if last > now-(past.Group.Offset+gpu.FollowWindow).Milliseconds() {
		return last, nil // Live evaluation may be about to record these steps, without the verdict.
	}
	// History that ends in the past, as an import does, must not grow. A marker's value is its time.
	expr := fmt.Sprintf("max(max_over_time(%s[%dms]))", output.MetricCompletion, last-v.Start.UnixMilli()+1)
	result, err := m.queryAt(ctx, expr, last)
	if err != nil || len(result) == 0 {
		return last, err
	}
	return min(last, int64(math.Round(result[0].Floats[0].F*1000))), nil
}
