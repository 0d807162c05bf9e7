package ruler

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

const (
	// recentDays is how many days are checked for samples that are not in the bucket yet.
	recentDays = 3
	// A source that was created this long after the end of its day comes from an import or a late sender.
	lateSourceAge = 6 * time.Hour
	// storedTenantsInterval is how often the bucket is listed for tenants.
	storedTenantsInterval = 5 * time.Minute
)

// maintainModels backfills the GPU model of the tenants that this ruler owns, wherever history has arrived that live
// evaluation did not see.
func (r *Ruler) maintainModels(ctx context.Context) {
	histories := map[string]*history{}
	var listedAt time.Time
	for ctx.Err() == nil {
		if time.Since(listedAt) > min(storedTenantsInterval, 30*r.cfg.PollInterval) {
			r.fail(ctx, "backfill", "failed to list tenants", r.addStoredTenants(ctx))
			listedAt = time.Now()
		}
		for _, name := range r.knownTenants() {
			if !r.opts.Owns(groupID(name, gpu.File, gpu.GroupName)) {
				delete(histories, name)
				continue
			}
			if histories[name] == nil {
				histories[name] = &history{days: map[int64]dayState{}}
			}
			if h := histories[name]; time.Now().After(h.retryAt) {
				if err := r.maintainModel(tenant.NewContext(ctx, name), name, h); err != nil {
					r.fail(ctx, "backfill", "failed to backfill GPU model", err, "tenant", name)
					h.retryAt = time.Now().Add(30 * r.cfg.PollInterval)
				}
			}
		}
		sleep(ctx, 3*r.cfg.PollInterval)
	}
}

// history remembers what maintainModel has seen of a tenant, to avoid repeating work that found nothing to do.
type history struct {
	days    map[int64]dayState // By start time.
	retryAt time.Time
}

type dayState struct {
	seen    [4]byte // The hash of the day's sources at the last pass.
	done    bool    // The day is settled and has been dealt with for those sources.
	skipped time.Time
	gaps    string // Those that were last filled.
}

// maintainModel makes one pass over a tenant's days. It goes forward, because each day starts with the inventory of the
// previous one.
func (r *Ruler) maintainModel(ctx context.Context, name string, h *history) error {
	stored, _, err := r.opts.Blocks.Stored(ctx, name)
	if err != nil {
		return err
	}
	live := catalog.Live(slices.DeleteFunc(slices.Clone(stored), func(m *block.Manifest) bool { return m.Resolution != 0 }))
	groups, _ := r.groups(name)
	b := &backfill{Ruler: r, tenant: name, groups: []*rules.Group{groups[len(groups)-1].Recording()}}
	settled, id := true, groupID(name, gpu.File, gpu.GroupName)
	for _, day := range r.daysToCheck(live) {
		state, sources := h.days[day.From], hashSources(newStoredDay(day, live, nil).inputs)
		if state.seen != sources { // Wait for one more pass, in case more blocks are on their way.
			h.days[day.From] = dayState{seen: sources}
			if day.To < r.opts.Now().UnixMilli() {
				continue
			}
			state = h.days[day.From]
		}
		if state.done || time.Since(state.skipped) < time.Hour || !r.opts.Owns(id) {
			continue
		}
		if settled = settled && r.settled(ctx, name, day); settled {
			err = b.maintainSettled(ctx, day, live, &state)
		} else {
			err = b.maintainRecent(ctx, day, &state)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", time.UnixMilli(day.From).UTC().Format(time.DateOnly), err)
		}
		h.days[day.From] = state
	}
	return nil
}

// daysToCheck returns the days that have blocks and the most recent ones, in order.
func (r *Ruler) daysToCheck(live []*block.Manifest) (days []block.TimeRange) {
	for _, m := range live {
		days = append(days, r.cfg.BlockRanges.Day(m.From))
	}
	day := r.cfg.BlockRanges.Day(r.opts.Now().UnixMilli())
	for range recentDays {
		days, day = append(days, day), r.cfg.BlockRanges.Day(day.From-1)
	}
	slices.SortFunc(days, func(a, b block.TimeRange) int { return int(a.From - b.From) })
	return slices.Compact(days)
}

// maintainSettled computes a day again, unless live evaluation or an earlier backfill has seen all of its samples.
func (b *backfill) maintainSettled(
	ctx context.Context, day block.TimeRange, live []*block.Manifest, state *dayState,
) error {
	tombstones, err := catalog.ListAllTombstones(ctx, b.opts.Bucket, b.tenant)
	if err != nil {
		return err
	}
	d := newStoredDay(day, live, tombstones)
	upToDate := func(id ulid.ULID) bool {
		return kindOf(id) == kindModelReplace && [4]byte(id[9:13]) == hashSources(d.inputs)
	}
	if state.done = len(d.inputs) == 0 || slices.ContainsFunc(d.sources, upToDate); state.done {
		return nil
	}
	late := func(id ulid.ULID) bool { return int64(id.Time()) > day.To+lateSourceAge.Milliseconds() }
	filled := func(id ulid.ULID) bool { return kindOf(id) == kindModelFill }
	if !slices.ContainsFunc(d.inputs, late) && !slices.ContainsFunc(d.sources, filled) {
		gaps, err := b.modelGaps(ctx, day)
		if state.done = len(gaps) == 0; state.done || err != nil {
			return err
		}
	}
	if err := b.checkOwnership(); err != nil {
		return err
	}
	res, err := b.replace(ctx, day)
	if state.done = res.Outcome != Skipped; !state.done {
		state.skipped = time.Now()
	}
	b.logResult(res, err)
	return err
}

// maintainRecent fills the gaps of a day that is still in the ingesters.
func (b *backfill) maintainRecent(ctx context.Context, day block.TimeRange, state *dayState) error {
	now := b.opts.Now()
	day.To = min(day.To, now.Add(-b.cfg.Offset).UnixMilli())
	gaps, err := b.modelGaps(ctx, day)
	if err != nil {
		return err
	}
	// A gap that reaches the present may be an outage whose backlog is still arriving. Revisit it once an hour.
	if n := len(gaps); n > 0 && gaps[n-1].To == day.To {
		if gaps[n-1].To = min(day.To, now.Add(-time.Hour).Truncate(time.Hour).UnixMilli()); gaps[n-1].To <= gaps[n-1].From {
			gaps = gaps[:n-1]
		}
	}
	if fmt.Sprint(gaps) == state.gaps {
		return nil
	}
	for _, tr := range gaps {
		res, err := b.fill(ctx, tr)
		if b.logResult(res, err); err != nil {
			return err
		}
	}
	state.gaps = fmt.Sprint(gaps)
	return nil
}

// modelGaps returns the parts of tr in which the model has not been recorded.
func (b *backfill) modelGaps(ctx context.Context, tr block.TimeRange) (gaps []block.TimeRange, err error) {
	g := b.groups[0]
	steps := rules.StepsIn(tr.From, tr.To-1, g.Interval)
	covered, err := b.coverage(ctx, g.Rules[0], steps)
	for t := steps.Start; t <= steps.End && err == nil; t += steps.Interval {
		end := min(t+steps.Interval, tr.To)
		if n := len(gaps); !covered[t] && n > 0 && gaps[n-1].To == t {
			gaps[n-1].To = end
		} else if !covered[t] {
			gaps = append(gaps, block.TimeRange{From: t, To: end})
		}
	}
	return gaps, err
}

func (b *backfill) logResult(res DayResult, err error) {
	if err == nil && (res.Outcome == Replaced || res.Outcome == Filled) {
		b.opts.Logger.Info("backfilled GPU model", "tenant", b.tenant, "day", res.Day.Format(time.DateOnly),
			"outcome", res.Outcome, "samples", res.Samples)
	}
}
