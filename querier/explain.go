package querier

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// Explanation describes how a query is evaluated.
type Explanation struct {
	// Plan is nil if the query failed before it was planned.
	Plan *plan.Explanation `json:"plan"`
	// Total is nil unless the query was analyzed.
	Total *Total `json:"total,omitempty"`

	analyze bool
}

// Total describes the execution of a whole query. Its fields correspond to those of plan.Stats.
type Total struct {
	SamplesRead int64   `json:"samplesRead"`
	BytesRead   int64   `json:"bytesRead"`
	PeakBytes   int64   `json:"peakBytes"`
	Seconds     float64 `json:"seconds"` // elapsed
}

const legend = `
time includes a node's inputs and lookup_time. It adds up concurrent goroutines, so it can exceed elapsed.
bytes is the memory of the node itself, and at the root includes the result. peak_bytes is the most held at one time.
`

// String formats the plan as a tree, followed by the total.
func (e *Explanation) String() string {
	text := e.Plan.String()
	if t := e.Total; t != nil {
		text += fmt.Sprintf("total: elapsed=%s peak_bytes=%d samples_read=%d bytes_read=%d\n%s",
			plan.FormatSeconds(t.Seconds), t.PeakBytes, t.SamplesRead, t.BytesRead, legend)
	}
	return text
}

// WithExplanation returns a context in which executing a query fills in the returned Explanation, bypassing the results
// cache. The query's result is empty, apart from annotations. With analyze, the query is evaluated, and is explained
// even if it fails. Otherwise, only the blocks to read are chosen.
func WithExplanation(ctx context.Context, analyze bool) (context.Context, *Explanation) {
	opts := requestOptions(ctx)
	opts.explanation = &Explanation{analyze: analyze}
	opts.NoCache = true
	return WithRequestOptions(ctx, opts), opts.explanation
}

func (q *query) explain(ctx context.Context, e *Explanation) (result *promql.Result) {
	if e.analyze {
		start := time.Now()
		read := querystats.FromContext(ctx)
		result, e.Plan = q.evaluate(ctx, true)
		e.Total = &Total{
			SamplesRead: read.Samples.Load(),
			BytesRead:   read.Bytes(),
			PeakBytes:   budget.FromContext(ctx).Peak(),
			Seconds:     time.Since(start).Seconds(),
		}
		if e.Plan == nil { // The query was rejected before it started.
			_, e.Plan = q.planScans(ctx)
		}
	} else {
		result, e.Plan = q.planScans(ctx)
	}
	result.Value = promql.Vector{}
	return result
}

// planScans explains the query without reading its samples. It still asks the ingesters, whose answer decides which
// blocks the query would read.
func (q *query) planScans(ctx context.Context) (*promql.Result, *plan.Explanation) {
	q.tasks, q.splitReason = q.e.splitter.split(ctx, q)
	root := q.plan(ctx)
	firstAttempt := &retryHints{} // No earlier attempt has failed.
	scans := q.newScanOpener(ctx, firstAttempt, false /* analyze */)
	defer scans.close()
	scans.planOnly = true
	// If the query is split among queriers by series, its tasks refer to nodes by numbers that vectorizing would
	// change.
	if !q.isCutBySeries() {
		root = scans.vectorize(scans.ctx, root)
	}

	var parts []tenantScan
	for _, n := range root.Nodes() {
		if n.Op == plan.OpScan && q.stores != nil {
			parts = append(parts, scans.byTenant(n.Scan)...)
		}
	}
	result := &promql.Result{}
	for _, s := range parts {
		annos, err := scans.chooseBlocks(s.ctx, s.Scan)
		if err != nil {
			result.Err = asAPIError(ctx, err)
			break
		}
		result.Warnings.Merge(annos)
	}
	return result, plan.Explain(root, scans.describe, q.describeSplit(root, false))
}

// chooseBlocks plans a scan for its explanation, and returns the annotations that follow from the choice of blocks.
func (o *scanOpener) chooseBlocks(ctx context.Context, sc *plan.Scan) (annotations.Annotations, error) {
	r, err := o.newRead(ctx, sc)
	if err != nil {
		return nil, err
	}
	l := &leaf{scan: sc, selected: o.q.stores.newSelected(ctx, r, merge.Needs{})}
	err = l.selected.scanRecentAndPlan()
	o.register(l)
	return l.annos.Merge(l.selected.outage.report(r.tenant, r.start, r.end)), err
}

// describe adds what a node reads to its explanation.
func (o *scanOpener) describe(n *plan.Node, e *plan.Explanation) {
	if o.q.stores == nil {
		return
	}
	switch n.Op {
	case plan.OpScan:
		for _, s := range o.byTenant(n.Scan) {
			o.describeScan(s, e)
		}
	case plan.OpFallback:
		e.Details = append(e.Details, o.describeFallback(n)...)
	}
}

// describeScan adds the selector, blocks and statistics of one tenant's scan to e, unless it was never opened.
func (o *scanOpener) describeScan(s tenantScan, e *plan.Explanation) {
	l := o.leaves[s.Scan]
	if l == nil {
		return
	}
	req := l.selected.plan
	req.Notes = append(l.selected.uncompactedDays(), req.Notes...) // Later notes take precedence.

	mint, maxt := s.Bounds()
	lines := o.q.stores.describeSelector(s, mint, maxt)
	if recent := l.selected.recent(); recent.Matched+recent.Refetched > 0 {
		lines = append(lines, fmt.Sprintf("digests: %d series matched, %d refetched", recent.Matched, recent.Refetched))
	}
	lines = append(lines, req.Describe()...)
	e.Details = append(e.Details, s.label(lines)...)
	if l.stats != nil {
		e.Stats.BytesRead += l.stats.Bytes()
		e.Stats.Bytes += l.memory.ScopePeak()
	}
}

// label prefixes lines with the tenant, if the request has several.
func (s tenantScan) label(lines []string) []string {
	if s.tenant == "" {
		return lines
	}
	for i := range lines {
		lines[i] = "tenant " + s.tenant + ": " + lines[i]
	}
	return lines
}

// uncompactedDays returns, for each daily block, the reason to show if the day is merged rather than read from a single
// block. It does not check whether that happens: for the other days, the planner's notes override these.
func (sel *selected) uncompactedDays() (notes []plan.Note) {
	if sel.view == nil || sel.keepsReplicas() {
		return nil
	}
	for _, p := range sel.periods().All() {
		isReceivedDay := p.To-p.From == plan.DayMillis && len(p.Received) > 0
		if !isReceivedDay || sel.stores.ingestersCover(p.From) {
			continue
		}
		note := plan.Note{TimeRange: p.TimeRange, Reason: "the daily block "}
		switch {
		case p.Merged() == nil:
			note.Reason += "has not been merged with later blocks yet"
		case p.Compacted() == nil:
			note.Reason += "has not been deduplicated yet"
		default:
			note.Reason += "was compacted with other replica labels"
		}
		notes = append(notes, note)
	}
	return notes
}

// describeFallback describes the selectors that Prometheus' engine reads by itself.
func (o *scanOpener) describeFallback(n *plan.Node) (lines []string) {
	selectors := n.FallbackSelectors()
	if len(selectors) == 0 {
		return nil
	}
	mint, maxt := n.FallbackBounds(o.q.statement.LookbackDelta)
	for _, matchers := range selectors {
		sc := plan.Select(matchers, o.usages.Of(matchers), o.q.stores.replicaLabels(o.ctx))
		sc.UsedLabels.All = true
		lines = append(lines, "selector: "+sc.Selector())
		details := sc.Details()
		for _, s := range o.byTenant(sc) {
			details = append(details, s.label(o.q.stores.describeSelector(s, mint, maxt))...)
		}
		for _, line := range details {
			lines = append(lines, "  "+line)
		}
	}
	return append(lines, plan.DescribeRead(mint, maxt, plan.MergedSamples))
}

// slotDescriber is an optional interface for Ingesters that read only the slots that selectors can match.
type slotDescriber interface {
	DescribeSlots(tenant string, selectors [][]*labels.Matcher) string
}

// describeSelector lists the metric aliases, tombstones and ingesters of a selector in [mint, maxt] (Unix ms).
func (s *stores) describeSelector(sc tenantScan, mint, maxt int64) (lines []string) {
	tenantID, _ := tenant.FromContext(sc.ctx) // Without a tenant, there is nothing to find.
	req := plan.Request{Scan: sc.Scan, Aliases: s.metricAliases(sc.ctx, sc.Matchers)}
	if len(req.Aliases) > 0 {
		lines = append(lines, "metric aliases: "+strings.Join(alias.Names(req.Aliases), ", "))
	}

	selectors := req.Selectors()
	view, _ := s.view(sc.ctx, tenantID, mint, maxt) // The read itself reports an outage.
	tombstones := s.tombstones(view, tenantID, mint, maxt)
	if !auth.FromContext(sc.ctx).HasScope(auth.Admin) {
		tombstones = nil // Their selectors name the very data that was deleted.
	}
	for _, t := range tombstones {
		var deleted []string
		for _, matchers := range selectors {
			for _, selector := range t.SelectorsFor(matchers) {
				deleted = append(deleted, selector.String())
			}
		}
		slices.Sort(deleted)
		if len(deleted) > 0 {
			// A PromQL range excludes its start, so mint-1 is the round time that the user would expect.
			lines = append(lines, fmt.Sprintf("tombstone: %s masks %s from %s to %s", t.ID,
				strings.Join(slices.Compact(deleted), " or "),
				plan.FormatTime(max(t.From, mint-1)), plan.FormatTime(min(t.MaxTime(), maxt))))
		}
	}

	if ingesters, ok := s.ingesters.(slotDescriber); ok {
		lines = append(lines, "ingesters: "+ingesters.DescribeSlots(tenantID, selectors))
	}
	return lines
}
