package inventory

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Expiry describes the data that has expired under one retention rule at one resolution.
type Expiry struct {
	Tenant     string    `json:"tenant" column:"TENANT"`
	Rule       string    `json:"rule" column:"RULE"`
	Resolution string    `json:"resolution" column:"RESOLUTION"`
	From       time.Time `json:"from" column:"FROM"`
	To         time.Time `json:"to" column:"TO"`
	// FirstDeletion is when the oldest of this data may be deleted.
	FirstDeletion time.Time `json:"first_deletion" column:"FIRST DELETION"`
	LastDeletion  time.Time `json:"last_deletion" column:"LAST DELETION"`
	Bytes         int64     `json:"bytes" column:"BYTES"` // Estimated.
}

// add extends e by a block. Blocks must come in order of their start, and bytes must be positive.
func (e *Expiry) add(m *block.Manifest, deleteAt time.Time, bytes int64) {
	if e.Bytes == 0 {
		e.From = utcTime(m.From)
		e.To = utcTime(m.To)
		e.FirstDeletion = deleteAt.UTC()
		e.LastDeletion = deleteAt.UTC()
	}
	if to := utcTime(m.To); to.After(e.To) {
		e.To = to
	}
	if deleteAt.After(e.LastDeletion) {
		e.LastDeletion = deleteAt.UTC()
	}
	e.Bytes += bytes
}

// LiveBlocks returns the readable live blocks of all resolutions, with monthly blocks split into days.
func (inv *Inventory) LiveBlocks() []*block.Manifest {
	return slices.DeleteFunc(slices.Clone(inv.allBlocks), func(m *block.Manifest) bool { return m.Err() != nil })
}

// Expired returns the data that has expired under rules, and reads block metadata from the bucket to size it. window is
// the undo window, for which expired data is kept before it is deleted.
// keptDays counts the days with raw samples that stay past their period in place of larger aggregates.
func (inv *Inventory) Expired(
	ctx context.Context, r *scan.Reader, rules retention.Rules, replicaLabels []string,
	window time.Duration, now time.Time,
) (rows []Expiry, keptDays int, err error) {
	periods := inv.listing.Periods(catalog.PeriodOptions{ReplicaLabels: replicaLabels})
	resolutions := []string{Raw, "5m", "1h"}
	for _, rule := range rules {
		for _, resolution := range resolutions {
			rows = append(rows, Expiry{Tenant: inv.tenant, Rule: rule.Text, Resolution: resolution})
		}
	}

	cache := map[string]int64{}
	kept := map[string]bool{}
	for _, m := range inv.LiveBlocks() {
		expected, possible, err := inv.futureSubstitutes(ctx, r, rules, periods.Of(m), now, cache)
		if err != nil {
			return nil, 0, err
		}
		resolution := slices.Index(resolutions, resolutionName(m))
		// ExpiredByRule returns one filter per rule, so i indexes both rules and due.
		due := rules.ExpiredByRule(m, possible, now)
		for i, filter := range rules.ExpiredByRule(m, expected, now) {
			bytes, err := inv.reclaimableBytes(ctx, r, m, filter, cache)
			if err != nil {
				return nil, 0, err
			}
			// If more would expire with all aggregates, these raw samples stay in place of their aggregates.
			if m.IsRaw() && !due[i].Equal(filter) {
				dueBytes, err := inv.reclaimableBytes(ctx, r, m, due[i], cache)
				if err != nil {
					return nil, 0, err
				}
				if dueBytes > bytes {
					kept[cliutil.Day(m.From)] = true
				}
			}
			if bytes > 0 && resolution >= 0 {
				row := &rows[i*len(resolutions)+resolution]
				row.add(m, inv.deletionTime(&rules[i], rules, m, window, now), bytes)
			}
		}
	}
	return slices.DeleteFunc(rows, func(e Expiry) bool { return e.Bytes == 0 }), len(kept), nil
}

// futureSubstitutes returns the substitutes that a period will have once the compactor has caught up with the rules,
// and those that it would have if the size of aggregates did not matter. See [catalog.Period.RawSubstitutes].
func (inv *Inventory) futureSubstitutes(
	ctx context.Context, r *scan.Reader, rules retention.Rules, p *catalog.Period, now time.Time, cache map[string]int64,
) (expected, possible []*block.Manifest, err error) {
	completed, err := rules.FullDownsampling(p, now, func(f block.Filter) (int64, error) {
		return inv.reclaimableBytes(ctx, r, p.Compacted(), f, cache)
	})
	if err != nil {
		return nil, nil, err
	}
	expected = slices.Concat(p.RawSubstitutes(), completed)
	possible = p.RawSubstitutes()
	for _, a := range p.Aggregates {
		if !p.HasAggregates(a) {
			possible = append(possible, p.Planned(a))
		}
	}
	if p.Compacted() == nil { // The size of the aggregates is unknown yet, so assume that they will be written.
		return possible, possible, nil
	}
	return expected, possible, nil
}

// deletionTime returns the earliest end of the undo window for the series of m that expire under r, one of rules.
func (inv *Inventory) deletionTime(
	r *retention.Rule, rules retention.Rules, m *block.Manifest, window time.Duration, now time.Time,
) time.Time {
	// A day of a monthly block is deleted only once the whole month has expired.
	if from := r.DeletableFrom(m); from.After(now) {
		return from.Add(window)
	}
	// If the compactor has already started to expire m under the same rules, that undo window is running.
	v := inv.listing.Version
	_, recorded := rules.AsRecorded(v.Retention())
	isBlock := func(t catalog.Target) bool { return t.Ref == catalog.RefOf(m) }
	for _, op := range v.Active(catalog.KindRetention) {
		if recorded && slices.ContainsFunc(op.Targets, isBlock) {
			return op.UndoableUntil()
		}
	}
	return now.Add(window)
}

// reclaimableBytes estimates the size of the data in m that filter hides, memoizing results in cache. It assumes that
// all days of a monthly block have the same size.
func (inv *Inventory) reclaimableBytes(
	ctx context.Context, r *scan.Reader, m *block.Manifest, filter block.Filter, cache map[string]int64,
) (bytes int64, err error) {
	// The days of a monthly block share its name and files, so measure the whole block and divide by its days.
	key := fmt.Sprint(m.Name(), m.Expired, filter)
	stored := *m.WholeBlock()
	if _, ok := cache[key]; !ok {
		stored.Expired = m.Expired
		cache[key], err = r.ReclaimableBytes(ctx, inv.tenant, &stored, filter)
	}
	n := int64(max(1, len(stored.Days)))
	return (cache[key] + n - 1) / n, err
}
