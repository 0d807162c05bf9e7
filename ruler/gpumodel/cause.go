package gpumodel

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
	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// This file records why the ledger of a closed month has changed; see billing.MetricChanges.

// causes lists the inputs that may be new to a recomputation.
type causes struct {
	gaps     []late.Gap
	verdicts []verdict.Verdict
}

// of names the causes that can have changed a series of ledger.TeamSeconds. One computation cannot tell them apart.
func (c causes) of(ls labels.Labels) string {
	cluster := ls.Get("cluster")
	party := verdict.PartyOf(ls)
	var names []string
	for _, g := range c.gaps {
		if g.Cluster == "" || g.Cluster == cluster {
			names = append(names, g.Causes...)
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	for _, v := range c.verdicts {
		// If a bystander's time changes, the cause is something else, such as a new release of the model.
		isBystander := !slices.Contains(v.AllParties(), party)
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

// readCauses returns the causes of a recomputation of tr for b.gaps, which has applied the verdicts in log.
// The gaps that are still waiting count too, because the recomputation may already have read their samples.
func (b *modelSubject) readCauses(ctx context.Context, tr block.TimeRange, log verdict.Log) (causes, error) {
	ctx, cancel := host.WithBucketTimeout(ctx)
	defer cancel()
	waiting, err := b.recomputer.ReadGaps(ctx, b.tenant, b.Rules)
	if err != nil {
		return causes{}, err
	}
	notes, err := b.recomputer.Notes.Read(ctx, b.tenant)
	if err != nil {
		return causes{}, err
	}

	c := causes{gaps: slices.Clone(b.gaps)}
	for _, g := range waiting {
		if g.Group == ID(b.tenant) && tr.Overlaps(block.Inclusive(g.MinTime, g.MaxTime)) {
			c.gaps = append(c.gaps, g)
		}
	}
	for _, v := range log {
		isQueued := slices.ContainsFunc(c.gaps, func(g late.Gap) bool { return slices.Contains(g.Verdicts, v.Number) })
		// Of a gap that needs a backfill, only a note is left.
		wasSkipped := slices.ContainsFunc(notes, func(n recompute.Note) bool {
			skipped := block.Inclusive(n.MinTime, n.MaxTime)
			return n.Reason.BackfillHelps() && skipped.Overlaps(tr) && skipped.Overlaps(v.TimeRange())
		})
		hasBegun := v.Start.UnixMilli() < tr.To
		if hasBegun && (isQueued || wasSkipped) {
			c.verdicts = append(c.verdicts, v)
		}
	}
	return c, nil
}

// recordChanges adds to the new results of p how they differ from the stored ledger, if p begins in a closed month.
func (b *modelSubject) recordChanges(
	ctx context.Context, log verdict.Log, p *recompute.Part, made *recompute.Results,
) error {
	closing, err := billing.FindClosing(ctx, b.host.Bucket, b.tenant, time.UnixMilli(p.From), b.host.Now())
	if err != nil && series.KindOf(err) == series.Corrupt {
		return nil // Every report shows that error. The ledger must not wait for the repair.
	}
	if err != nil || closing == nil {
		return err
	}
	diff := ledgerDiff{TimeRange: p.TimeRange, series: map[string]*seriesDiff{}}
	selector := slices.Concat(rules.Named(ledger.TeamSeconds), p.Scope)
	if err := diff.addResults(ctx, made, selector); err != nil {
		return err
	}
	if err := diff.subtractStored(ctx, b.host.QueryInTurn, selector); err != nil {
		return err
	}
	why, err := b.readCauses(ctx, p.TimeRange, log)
	if err != nil {
		return err
	}
	id := ulid.Make()
	changes := diff.matrix()
	for i, s := range changes {
		changes[i].Metric = closing.ChangeOf(s.Metric, id, why.of(s.Metric))
	}
	return made.Append(ctx, changes)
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

func (d ledgerDiff) addResults(ctx context.Context, made *recompute.Results, selector rules.Selector) error {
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
