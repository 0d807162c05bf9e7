package ruler

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// This file records why the ledger of a closed month has changed; see billing.MetricChanges.

// The causes of a recomputation other than verdicts, as bills name them.
const (
	causeLateSamples = "late samples"
	causeMissedSteps = "missed steps"
	causeBackfill    = "a backfill"
)

// causes lists the inputs that may be new to a recomputation.
type causes struct {
	gaps     []late.Gap
	verdicts []Verdict
}

// of names the causes that can have changed a series of ledger.TeamSeconds. One computation cannot tell them apart.
func (c causes) of(ls labels.Labels) string {
	cluster := ls.Get("cluster")
	party := partyOf(ls)
	var names []string
	for _, g := range c.gaps {
		if g.Cluster == "" || g.Cluster == cluster {
			names = union(names, g.Causes)
		}
	}
	for _, v := range c.verdicts {
		// If a bystander's time changes, the cause is something else, such as a new release of the model.
		isBystander := !slices.Contains(v.allParties(), party)
		if v.Cluster != cluster || isBystander {
			continue
		}
		name := v.Signature()
		if v.Reason != "" {
			name += " (" + v.Reason + ")"
		}
		names = append(names, name)
	}
	const maxNames = 5 // The result becomes a label.
	if len(names) > maxNames {
		names = append(names[:maxNames], fmt.Sprintf("%d more", len(names)-maxNames))
	}
	return cmp.Or(strings.Join(names, " or "), billing.UnknownCause)
}

// union returns the distinct elements of both lists in order, and modifies neither.
func union[T cmp.Ordered](a, b []T) []T {
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Compact(all)
}

// readCauses returns the causes of a recomputation of tr for the given gaps, which has applied the verdicts in log.
// The gaps that are still waiting count too, because the recomputation may already have read their samples.
func (r *Ruler) readCauses(
	ctx context.Context, tenant string, tr block.TimeRange, gaps []late.Gap, log verdictLog,
) (causes, error) {
	ctx, cancel := withBucketTimeout(ctx)
	defer cancel()
	waiting, err := r.readGaps(ctx, tenant)
	if err != nil {
		return causes{}, err
	}
	notes, err := r.readNotes(ctx, tenant)
	if err != nil {
		return causes{}, err
	}

	c := causes{gaps: slices.Clone(gaps)}
	for _, g := range waiting {
		if g.Group == modelID(tenant) && tr.Overlaps(block.Inclusive(g.MinTime, g.MaxTime)) {
			c.gaps = append(c.gaps, g.Gap)
		}
	}
	for _, v := range log {
		isQueued := slices.ContainsFunc(c.gaps, func(g late.Gap) bool { return slices.Contains(g.Verdicts, v.Number) })
		// Of a gap that needs a backfill, only a note is left.
		wasSkipped := slices.ContainsFunc(notes, func(n note) bool {
			skipped := block.Inclusive(n.MinTime, n.MaxTime)
			return n.backfillHelps() && skipped.Overlaps(tr) && skipped.Overlaps(v.timeRange())
		})
		hasBegun := v.Start.UnixMilli() < tr.To
		if hasBegun && (isQueued || wasSkipped) {
			c.verdicts = append(c.verdicts, v)
		}
	}
	return c, nil
}

// recordChanges adds to the new results of p how they differ from the stored ledger, if p begins in a closed month.
func (r *Ruler) recordChanges(
	ctx context.Context, tenant string, gaps []late.Gap, log verdictLog, p *part, made *results,
) error {
	closing, err := billing.FindClosing(ctx, r.opts.Bucket, tenant, time.UnixMilli(p.From), r.opts.Now())
	if err != nil && series.KindOf(err) == series.Corrupt {
		return nil // Every report shows that error. The ledger must not wait for the repair.
	}
	if err != nil || closing == nil {
		return err
	}
	diff := ledgerDiff{TimeRange: p.TimeRange, series: map[string]*seriesDiff{}}
	selector := slices.Concat(rules.Named(ledger.TeamSeconds), p.scope)
	if err := diff.addResults(ctx, made, selector); err != nil {
		return err
	}
	if err := diff.subtractStored(ctx, r.query, selector); err != nil {
		return err
	}
	why, err := r.readCauses(ctx, tenant, p.TimeRange, gaps, log)
	if err != nil {
		return err
	}
	id := ulid.Make()
	changes := diff.matrix()
	for i, s := range changes {
		changes[i].Metric = closing.ChangeOf(s.Metric, id, why.of(s.Metric))
	}
	return made.append(ctx, changes)
}

// quarterHour is in milliseconds. In every time zone, a billed day consists of whole quarters of an hour.
const quarterHour = int64(15 * time.Minute / time.Millisecond)

// ledgerDiff is the difference between two versions of some series in a time range, for each quarter of an hour.
type ledgerDiff struct {
	block.TimeRange
	series map[string]*seriesDiff
}

type seriesDiff struct {
	labels  labels.Labels
	seconds map[int64]float64 // By endOfQuarter.
}

// endOfQuarter returns the last time of the range in the same quarter as t. Like a step, a quarter includes its end.
func (d ledgerDiff) endOfQuarter(t int64) int64 {
	return min((t+quarterHour-1)/quarterHour*quarterHour, d.MaxTime())
}

func (d ledgerDiff) of(ls labels.Labels) *seriesDiff {
	ls = labels.NewBuilder(ls).Del(model.MetricNameLabel).Labels()
	key := ls.String()
	if d.series[key] == nil {
		d.series[key] = &seriesDiff{labels: ls, seconds: map[int64]float64{}}
	}
	return d.series[key]
}

func (d ledgerDiff) addResults(ctx context.Context, made *results, selector rules.Selector) error {
	q, err := tsdb.NewBlockQuerier(made, d.From, d.MaxTime())
	if err != nil {
		return err
	}
	defer q.Close()
	set := q.Select(ctx, false, nil, slices.Clone(selector)...) // Select sorts the matchers.
	for set.Next() {
		diff := d.of(set.At().Labels())
		samples := set.At().Iterator(nil)
		for samples.Next() == chunkenc.ValFloat {
			if t, v := samples.At(); !value.IsStaleNaN(v) {
				diff.seconds[d.endOfQuarter(t)] += v
			}
		}
		if err := samples.Err(); err != nil {
			return err
		}
	}
	return set.Err()
}

// subtractStored takes up to three queries: for the whole quarters, and for the partial one at either end.
func (d ledgerDiff) subtractStored(ctx context.Context, query rules.QueryFunc, selector rules.Selector) error {
	for from := d.From; from < d.To; {
		end := d.endOfQuarter(from)
		steps := rules.Steps{Start: end, End: end, Interval: end - from + 1}
		if steps.Interval == quarterHour {
			steps.End = d.MaxTime() / quarterHour * quarterHour
		}
		expr := fmt.Sprintf("sum_over_time(%s[%dms])", selector, steps.Interval)
		m, err := query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
		if err != nil {
			return err
		}
		for _, s := range m {
			diff := d.of(s.Metric)
			for _, p := range s.Floats {
				diff.seconds[p.T] -= p.F
			}
		}
		from = steps.End + 1
	}
	return nil
}

// matrix returns the differences other than zero. The ledger's sums are exact, so they need no tolerance.
func (d ledgerDiff) matrix() (m promql.Matrix) {
	for _, diff := range d.series {
		s := promql.Series{Metric: diff.labels}
		for _, t := range slices.Sorted(maps.Keys(diff.seconds)) {
			if diff.seconds[t] != 0 {
				s.Floats = append(s.Floats, promql.FPoint{T: t, F: diff.seconds[t]})
			}
		}
		if len(s.Floats) > 0 {
			m = append(m, s)
		}
	}
	return m
}
