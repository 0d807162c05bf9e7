package recompute

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
)

// NewRequest returns the backfills of a request: one for the model, unless that is nil, and then one for the recording
// rules of the groups, which may read it. One undo covers them all. isLoaded says that the groups come from
// Rules.Recording.
func (r *Recomputer) NewRequest(
	tenant string, mode Mode, m *Model, groups []*rules.Group, isLoaded bool,
) ([]*Backfill, error) {
	if mode == Replacing && !r.cfg.EnableAdminAPI {
		return nil, fmt.Errorf("%w: replacing deletes series, so it needs --web.enable-admin-api", host.ErrForbidden)
	}
	var list []*Backfill
	if m != nil {
		list = append(list, r.ofModel(tenant, mode, m, []late.Gap{{Causes: []string{causeBackfill}}}))
	}
	if b := r.ofRules(tenant, mode, groups); len(b.groups) > 0 {
		b.isLoaded = isLoaded
		list = append(list, b)
	}
	if len(list) == 0 {
		return nil, host.Invalid("the file has no recording rules")
	}
	operation := new(int64)
	for _, b := range list {
		b.operation = operation
	}
	return list, nil
}

// Days returns the whole days that overlap a range.
func (r *Recomputer) Days(tr block.TimeRange) []block.TimeRange { return r.cfg.BlockRanges.Days(tr) }

// Range returns the range to compute for the one in a request. A file's rules get whole days. Loaded rules get exactly
// that range, because the rest of a day may have the results of their earlier versions.
func (b *Backfill) Range(asked block.TimeRange) block.TimeRange {
	if b.isLoaded {
		return asked
	}
	return block.TimeRange{From: b.cfg.BlockRanges.Day(asked.From).From, To: b.cfg.BlockRanges.Day(asked.MaxTime()).To}
}

// maxListedSeries is how many stored series of each rule a backfill lists before it replaces them.
const maxListedSeries = 100

// ListSeries returns the time range and the selectors of the rules, each followed by the stored series that it would
// replace. The stored series of the GPU model are not listed, because no client can have written them.
func (b *Backfill) ListSeries(ctx context.Context, tr block.TimeRange) (lines []string, _ error) {
	tr = block.Inclusive(tr.From, min(tr.MaxTime(), b.host.Now().UnixMilli()))
	lines = []string{fmt.Sprintf("from %s to %s UTC:", cliutil.Time(tr.From), cliutil.Time(tr.To))}
	for _, f := range b.flows {
		if b.mode != Replacing || b.isExclusive() {
			for _, s := range f.output.ByMetric() {
				lines = append(lines, s.String())
			}
			continue
		}
		m, err := LastSamples(ctx, b.host.QueryInTurn, f.output, tr)
		if err != nil {
			return nil, fmt.Errorf("list the stored series of %s: %w", f.output, err)
		}
		lines = append(lines, fmt.Sprintf("%s: %d stored series", f.output, len(m)))
		for _, s := range m[:min(len(m), maxListedSeries)] {
			lines = append(lines, "  "+s.Metric.String())
		}
		if len(m) > maxListedSeries {
			lines = append(lines, fmt.Sprintf("  and %d more", len(m)-maxListedSeries))
		}
	}
	return lines, nil
}

// DayResult reports the backfill of one day.
type DayResult struct {
	Day     time.Time `json:"day"`
	Outcome Outcome   `json:"outcome"`
	Reasons []string  `json:"reasons,omitempty"`
	Samples int64     `json:"samples"`
	// Failed counts the evaluations of a rule at a step that have failed.
	Failed int `json:"failed,omitempty"`
	// Operation is the ID for "varve bucket undo", once series have been replaced.
	Operation int64 `json:"operation,omitempty"`
}

// Outcome says what a backfill did to a day.
type Outcome string

// Outcomes.
const (
	Added     Outcome = "added"     // Steps that had no results have got some.
	Replaced  Outcome = "replaced"  // The rules' series were computed again.
	Unchanged Outcome = "unchanged" // There was nothing to do.
	Skipped   Outcome = "skipped"   // The day cannot be computed.
)

func (d *DayResult) add(p Part, m Mode) {
	switch {
	case p.published && m == Replacing:
		d.Outcome = Replaced
	case p.published:
		d.Outcome = Added
	case !p.Skipped.IsZero() && d.Outcome == Unchanged:
		d.Outcome = Skipped
	}
	d.Samples += p.samples
	d.Failed += p.failures.count
	if !p.Skipped.IsZero() {
		d.Reasons = append(d.Reasons, p.Skipped.String())
	}
	if f := p.failures; f.count > 0 {
		d.Reasons = append(d.Reasons, fmt.Sprintf("from %s to %s, %s", cliutil.Time(f.mint), cliutil.Time(f.maxt), f.first))
	}
	for _, name := range p.empty {
		d.Reasons = append(d.Reasons, fmt.Sprintf("rule %s has no results, so it replaces nothing", name))
	}
}

// Day backfills a range within one day, up to the newest step that live evaluation has reached. It adds the outcome to
// res.
func (b *Backfill) Day(ctx context.Context, day block.TimeRange, res *DayResult) error {
	reachesLive := false
	for _, g := range b.groups {
		if live := b.host.Now().Add(-g.Offset).UnixMilli(); live < day.To {
			day.To = live
			reachesLive = true
		}
	}
	for day.From < day.To {
		p, err := b.run(ctx, day)
		if err != nil {
			return err
		}
		if err := b.clearNotes(ctx, p, p.To == day.To && reachesLive); err != nil {
			return err
		}
		res.add(p, b.mode)
		day.From = p.To
	}
	res.Operation = *b.operation
	return nil
}

// clearNotes removes a part from the notes that its replacement has settled.
func (b *Backfill) clearNotes(ctx context.Context, p Part, reachesLive bool) error {
	switch {
	case b.mode != Replacing:
		return nil
	case b.model != nil && p.published:
		return b.notes.clear(ctx, b.tenant, p.TimeRange, func(n Note) bool { return n.Group == b.notes.modelID(b.tenant) })
	case b.model != nil || p.Skipped.Kind == PendingDeletion:
		return nil
	}
	// The backfill has told its user about any other reason to skip the part, and no later one can do more.
	if reachesLive {
		p.To = math.MaxInt64 // Later steps read the new results.
	}
	return b.notes.clear(ctx, b.tenant, p.TimeRange, func(n Note) bool {
		isComputed := slices.ContainsFunc(b.flows, func(f flow) bool { return f.rule.Name == n.Rule })
		return isComputed && !slices.Contains(p.empty, n.Rule)
	})
}
