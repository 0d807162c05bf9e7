package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

const (
	// recentDays is how many days are checked for samples that are not in the bucket yet.
	recentDays = 3
	// A source that was created this long after the end of its day comes from an import or a late sender.
	lateSourceAge = 6 * time.Hour
	// maxPolledTenants is the number of tenants up to which their blocks are listed at every pass, so that an import is
	// noticed within seconds. With more, the store's own listing once a minute has to do.
	maxPolledTenants = 10
)

// maintainModels backfills the GPU model of the tenants that this ruler owns, wherever history has arrived that live
// evaluation did not see.
func (r *Ruler) maintainModels(ctx context.Context) {
	ctx = asModel(ctx)
	histories := map[string]*history{}
	for pass := 0; ctx.Err() == nil; pass++ {
		if pass%6 == 0 || len(r.knownTenants()) == 0 {
			r.fail(ctx, "backfill", "failed to list tenants", r.addStoredTenants(ctx))
		}
		for _, name := range r.knownTenants() {
			if !r.opts.Owns(groupID(name, gpu.File, gpu.GroupName)) {
				delete(histories, name)
				continue
			}
			if histories[name] == nil {
				histories[name] = &history{days: map[int64]dayState{}, backoff: r.cfg.PollInterval}
			}
			h := histories[name]
			if time.Now().Before(h.retryAt) {
				continue
			}
			err := r.maintainModel(tenant.NewContext(ctx, name), name, h, len(histories) <= maxPolledTenants)
			r.fail(ctx, "backfill", "failed to backfill GPU model", err, "tenant", name)
			if h.backoff = min(2*h.backoff, time.Hour); err == nil {
				h.backoff = r.cfg.PollInterval
			} else {
				h.retryAt = time.Now().Add(h.backoff)
			}
		}
		sleep(ctx, r.cfg.PollInterval)
	}
}

// history remembers what maintainModel has seen of a tenant, to avoid repeating work that found nothing to do.
type history struct {
	version   uint64             // Of the block list at the last pass.
	days      map[int64]dayState // By start time.
	checkedAt time.Time
	// gaps describes those of the last fill, which have been the same since gapsSince.
	gaps                string
	gapsSince, filledAt time.Time

	backoff time.Duration
	retryAt time.Time
}

type dayState struct {
	inputs  string // The hash of storedDay.inputs.
	done    bool   // The day is settled and has been dealt with for those inputs.
	skipped time.Time
}

// update forgets the state of the days whose inputs have changed, and reports whether there are any.
func (h *history) update(b *backfill, live []*block.Manifest, version uint64) (changed bool) {
	if version == h.version && len(h.days) > 0 {
		return false
	}
	h.version, h.checkedAt = version, time.Time{}
	for _, day := range b.daysToCheck(live) {
		state, inputs := h.days[day.From], hashSources(b.storedDay(day, live, nil).inputs)
		if state.inputs != inputs {
			h.days[day.From] = dayState{inputs: inputs}
			h.gaps = ""
			changed = true
		}
	}
	return changed
}

// maintainModel makes one pass over a tenant's days. It goes forward, because each day starts with the inventory of the
// previous one. A day that fails does not hold up the others.
func (r *Ruler) maintainModel(ctx context.Context, name string, h *history, sync bool) (errs error) {
	if sync {
		if err := r.opts.Blocks.Sync(ctx, name); err != nil {
			return err
		}
	}
	version, _, versionErr := r.opts.Blocks.ListVersion(ctx, name)
	stored, visible, err := r.opts.Blocks.Stored(ctx, name)
	if err = cmp.Or(err, versionErr); err != nil {
		return err
	}
	live := slices.DeleteFunc(slices.Clone(stored), func(m *block.Manifest) bool { return m.Resolution != 0 })
	groups, _ := r.groups(name)
	b := &backfill{Ruler: r, tenant: name, groups: []*rules.Group{groups[len(groups)-1].Recording()}}
	// An import goes backward, so wait for a pass without new blocks.
	if first := len(h.days) == 0; h.update(b, live, version) && !first || time.Since(h.checkedAt) < 3*r.cfg.PollInterval {
		return nil
	}
	h.checkedAt = time.Now()
	var recent []block.TimeRange
	for _, day := range r.daysToCheck(live) {
		state := h.days[day.From]
		switch {
		case ctx.Err() != nil || !r.opts.Owns(groupID(name, gpu.File, gpu.GroupName)):
			return errs
		case state.done || time.Since(state.skipped) < 60*r.cfg.PollInterval || b.checkRetention(visible, day) != "":
		case len(recent) > 0 || !r.settled(ctx, name, day):
			recent = append(recent, day)
		case len(block.Overlapping(live, day.From, day.To)) > 0: // Otherwise its history may yet reach the ingesters.
			if state.done, err = b.maintainSettled(ctx, day, live); err != nil {
				err = fmt.Errorf("%s: %w", cliutil.Day(day.From), err)
			} else if !state.done {
				state.skipped = time.Now()
			}
			if h.days[day.From], errs = state, errors.Join(errs, err); rules.Retryable(err) {
				return errs
			}
		}
	}
	return errors.Join(errs, b.maintainRecent(ctx, recent, h))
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

// maintainSettled computes a day again, unless live evaluation or an earlier backfill has seen all of its samples. done
// is false if the day has to wait.
func (b *backfill) maintainSettled(
	ctx context.Context, day block.TimeRange, live []*block.Manifest,
) (done bool, err error) {
	tombstones, err := catalog.ListAllTombstones(ctx, b.opts.Bucket, b.tenant)
	if err != nil {
		return false, err
	}
	d := b.storedDay(day, live, tombstones)
	hash := hashSources(d.inputs)
	if slices.ContainsFunc(d.backfills, func(r block.Backfill) bool { return r.Model && r.Inputs == hash }) {
		return true, nil
	}
	if found, err := b.hasGPUs(ctx, day); !found || err != nil {
		return err == nil, err
	}
	// Live evaluation has not seen samples that arrived late, and the results of a backfill of the model.
	late := func(id ulid.ULID) bool {
		return int64(id.Time()) > day.To+lateSourceAge.Milliseconds() && slices.Contains(d.inputs, id)
	}
	backfilled := slices.ContainsFunc(d.backfills, func(r block.Backfill) bool { return r.Model })
	if !backfilled && !slices.ContainsFunc(d.sources, late) {
		gaps, err := b.modelGaps(ctx, day)
		outdated, g := len(gaps) > 0, b.groups[0]
		if err == nil && !outdated {
			outdated, err = g.Rules[0].Custom.Outdated(ctx, b.query, rules.StepsIn(day.From, day.To-1, g.Interval))
		}
		if !outdated || err != nil {
			return err == nil, err
		}
	}
	if err := b.checkOwnership(); err != nil {
		return false, err
	}
	res, err := b.replace(ctx, day)
	b.logResult(res, err)
	return err == nil && (res.Outcome != Skipped || res.refused), err
}

// maintainRecent fills the gaps of the days that are still in the ingesters.
func (b *backfill) maintainRecent(ctx context.Context, days []block.TimeRange, h *history) error {
	now := b.opts.Now()
	end := now.Add(-b.cfg.Offset).UnixMilli()
	var gaps []block.TimeRange
	for _, day := range days {
		found, err := b.modelGaps(ctx, block.TimeRange{From: day.From, To: min(day.To, end)})
		if gaps = append(gaps, found...); err != nil {
			return err
		}
	}
	// A gap that reaches the present may be an outage whose backlog is still arriving. Revisit it once an hour.
	if n := len(gaps); n > 0 && gaps[n-1].To == end {
		if gaps[n-1].To = min(end, now.Add(-time.Hour).Truncate(time.Hour).UnixMilli()); gaps[n-1].To <= gaps[n-1].From {
			gaps = gaps[:n-1]
		}
	}
	// Samples can arrive in a gap without any sign, so try again at growing intervals.
	if key := fmt.Sprint(gaps); key != h.gaps {
		h.gaps, h.gapsSince = key, time.Now()
	} else if time.Since(h.filledAt) < h.filledAt.Sub(h.gapsSince) {
		return nil
	}
	for _, tr := range gaps {
		found, err := b.hasGPUs(ctx, tr)
		if found {
			var res DayResult
			res, err = b.fill(ctx, tr)
			b.logResult(res, err)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", cliutil.Day(tr.From), err)
		}
	}
	h.filledAt = time.Now()
	return nil
}

// hasGPUs reports whether any GPU has samples in tr or shortly before. It spares other tenants the cost of a backfill.
func (b *backfill) hasGPUs(ctx context.Context, tr block.TimeRange) (bool, error) {
	for _, selector := range b.groups[0].Rules[0].Custom.Essential {
		for _, s := range selector.ByMetric() {
			expr := fmt.Sprintf("count(last_over_time(%s[%dms]))", s, tr.To-tr.From+time.Hour.Milliseconds())
			m, err := b.query(ctx, rules.Query{Expr: expr, Steps: rules.At(tr.To), Internal: true})
			if len(m) > 0 || err != nil {
				return err == nil, err
			}
		}
	}
	return false, nil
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
	log := b.opts.Logger.With("tenant", b.tenant, "day", res.Day.Format(time.DateOnly))
	switch {
	case err != nil || res.Outcome == Unchanged:
	case res.Outcome == Skipped:
		log.Info("skipped backfill of GPU model", "reason", res.Reason)
	default:
		log.Info("backfilled GPU model", "outcome", res.Outcome, "samples", res.Samples)
	}
}
