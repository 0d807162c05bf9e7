package ruler

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// A gap is a late.Range with a group: its steps were missed, or evaluated before their inputs had arrived.

const (
	// maxLookback is how long a sample can affect the steps after it, apart from the ranges in a rule. It is longest in
	// the GPU model.
	maxLookback = 30 * time.Minute
	// maxGapAge limits what is recomputed for a tenant's own groups. varve rules backfill can compute the rest.
	maxGapAge = 7 * 24 * time.Hour
	// maxDepth limits the chains of groups that are recomputed because of each other, which may be cycles.
	maxDepth = 8
	// maxPostponements is the number of delays, each for a sender that is still catching up, after which a gap is due.
	maxPostponements = 5
)

// findGaps returns the gaps that the entries of a tenant's queue make in its groups, which are indexed by ID.
func findGaps(groups map[string]*rules.Group, queue []late.Range, now time.Time) (gaps []late.Range) {
	for id, g := range groups {
		var own, written []late.Range
		for _, r := range queue {
			if r.Group == id {
				own = append(own, r)
			}
			if r.Group != "" {
				continue
			}
			var metric rules.Selector
			if r.Metric != "" {
				metric = rules.Named(r.Metric)
			}
			own = append(own, readers(id, g, metric, r)...)
			if slices.ContainsFunc(g.Rules, func(rule *rules.Rule) bool { return rule.Output.Overlaps(metric) }) {
				written = append(written, r)
			}
		}
		for _, gap := range late.Merge(own) {
			overlaps := func(r late.Range) bool { return r.From <= gap.To && r.To >= gap.From }
			if gap.Shared = gap.Shared || slices.ContainsFunc(written, overlaps); !isModel(g) {
				gap.From = max(gap.From, now.Add(-maxGapAge).UnixMilli())
			}
			if rules.StepsIn(gap.From, gap.To, g.Interval).Len() > 0 {
				gaps = append(gaps, gap)
			}
		}
	}
	return gaps
}

// readers returns a gap for each rule of a group that has been evaluated without a change of the selected series.
func readers(id string, g *rules.Group, changed rules.Selector, r late.Range) (gaps []late.Range) {
	for _, rule := range g.Rules {
		to := min(r.To+(rule.Reach()+maxLookback).Milliseconds(), r.Seen-g.Offset.Milliseconds())
		if to >= r.From && slices.ContainsFunc(rule.Inputs, changed.Overlaps) {
			gaps = append(gaps, late.Range{Group: id, From: r.From, To: to, Seen: r.Seen, Depth: r.Depth})
		}
	}
	return gaps
}

// followUps returns the gaps that remain after a part of one has been computed, or that its results make.
func followUps(
	groups map[string]*rules.Group, gap late.Range, done block.TimeRange, res DayResult, now int64,
) (gaps []late.Range) {
	g, rest := groups[gap.Group], gap
	rest.From = done.To
	if res.diverged { // Go on, in growing steps, until the state is the recorded one or live evaluation has taken it over.
		rest.To = max(rest.To, min(done.To+2*(done.To-done.From), now))
		rest.Seen = max(rest.Seen, rest.To+g.Offset.Milliseconds())
	}
	gaps = append(gaps, rest)
	if res.Outcome != Replaced || gap.Depth >= maxDepth {
		return gaps
	}
	change := late.Range{From: done.From, To: done.To - 1, Seen: now, Depth: gap.Depth + 1}
	var reach time.Duration // The sum covers any chain of rules within the group.
	for _, rule := range g.Rules {
		for id, other := range groups {
			if id != gap.Group {
				gaps = append(gaps, readers(id, other, rule.Output, change)...)
			}
		}
		if !rule.BuiltIn && slices.ContainsFunc(g.Rules, rule.Reads) {
			reach += rule.Reach()
		}
	}
	// Within the group, the results have been read from memory, but not by the steps after them.
	if to := min(change.To+reach.Milliseconds(), now-g.Offset.Milliseconds()); !gap.Tail && to >= done.To {
		gaps = append(gaps, late.Range{Group: gap.Group, From: done.To, To: to, Seen: now, Depth: gap.Depth, Tail: true})
	}
	return gaps
}

// recordingGroups returns the tenant's groups that have recording rules, without their alerts, by ID.
func (r *Ruler) recordingGroups(tenant string) map[string]*rules.Group {
	byID := map[string]*rules.Group{}
	groups, _ := r.groups(tenant)
	for _, g := range groups {
		if g = g.Recording(); len(g.Rules) > 0 {
			byID[groupID(tenant, g.File, g.Name)] = g
		}
	}
	return byID
}

// readQueue returns the entries of the given objects.
func (r *Ruler) readQueue(ctx context.Context, names []string) ([]late.Range, error) {
	var queue []late.Range
	for _, name := range names {
		readCtx, cancel := context.WithTimeout(ctx, bucketTimeout)
		ranges, err := late.Read(readCtx, r.opts.Bucket, name)
		if cancel(); err != nil && !errors.Is(err, late.ErrCorrupt) {
			return nil, err
		}
		r.fail(ctx, "recompute", "ignoring late samples", err)
		queue = append(queue, withAliases(ranges, r.cfg.Aliases)...)
	}
	return late.Merge(queue), nil
}

// withAliases adds an entry for each other name under which rules read the late samples.
func withAliases(queue []late.Range, aliases *alias.Table) []late.Range {
	for _, r := range queue {
		for _, name := range alias.Names(aliases.Aliases(r.Metric)) {
			r.Metric = name
			queue = append(queue, r)
		}
	}
	return queue
}

func (r *Ruler) listQueues(ctx context.Context) (map[string][]string, error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	return late.List(ctx, r.opts.Bucket)
}

// gaps returns the gaps of a tenant's groups.
func (r *Ruler) gaps(ctx context.Context, tenant string) ([]late.Range, error) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second) // The rules API must answer while the bucket hangs.
	defer cancel()
	names, err := r.listQueues(ctx)
	if err != nil || len(names[tenant]) == 0 {
		return nil, err
	}
	if !r.cfg.Evaluates {
		err = r.source.sync(ctx, tenant)
	}
	queue, readErr := r.readQueue(ctx, names[tenant])
	return findGaps(r.recordingGroups(tenant), queue, r.opts.Now()), cmp.Or(err, readErr)
}

// ModelGaps returns the time ranges in which a tenant's GPU model and ledger have yet to be recomputed.
func (r *Ruler) ModelGaps(ctx context.Context, tenant string) (ranges []block.TimeRange, _ error) {
	gaps, err := r.gaps(ctx, tenant)
	for _, gap := range gaps {
		if gap.Group == modelID(tenant) {
			ranges = append(ranges, block.TimeRange{From: gap.From, To: gap.To + 1})
		}
	}
	return ranges, err
}

func modelID(tenant string) string { return groupID(tenant, gpu.File, gpu.GroupName) }

// queueState is what followInputs remembers of a tenant.
type queueState struct {
	busy  atomic.Bool
	gaps  atomic.Int64
	waits map[string]wait // By waitKey. It belongs to whoever has set busy.
}

// waitKey identifies a gap while it grows, so that one that keeps failing does not hold up the others of its group.
func waitKey(gap late.Range) string {
	return fmt.Sprint(gap.Group, " ", gap.From/late.MaxDistance.Milliseconds())
}

// wait delays a gap.
type wait struct {
	since   time.Time // When it was first found waiting for a sender, or zero.
	retryAt time.Time
	backoff time.Duration
}

// followInputs fills the gaps of the tenants whose GPU model this ruler owns, whether they have GPUs or not. It
// evaluates no alerts, so episodes that have ended page no one, and live evaluation does not wait for it.
func (r *Ruler) followInputs(ctx context.Context) {
	var wg sync.WaitGroup
	defer wg.Wait()
	states := map[string]*queueState{}
	for sleep(ctx, r.cfg.PollInterval) {
		total := int64(0)
		for name, state := range states {
			if total += state.gaps.Load(); !state.busy.Load() && (state.gaps.Load() == 0 || !r.followsInputs(name)) {
				delete(states, name)
			}
		}
		r.metrics.gaps.Set(float64(total))
		queues, err := r.listQueues(ctx)
		r.fail(ctx, "recompute", "failed to list late samples", err)
		for name := range queues {
			if !r.followsInputs(name) {
				continue
			}
			r.addTenants([]string{name})
			state := cmp.Or(states[name], &queueState{waits: map[string]wait{}})
			if states[name] = state; state.busy.Swap(true) {
				continue
			}
			wg.Go(func() {
				defer state.busy.Store(false)
				for more := true; more && r.followsInputs(name) && ctx.Err() == nil; {
					var err error
					more, err = r.workOff(tenant.NewContext(ctx, name), name, state)
					r.fail(ctx, "recompute", "failed to recompute recording rules", err, "tenant", name)
				}
			})
		}
	}
}

// followsInputs reports whether this ruler fills a tenant's gaps. It must know all groups, or it would drop some.
func (r *Ruler) followsInputs(name string) bool {
	rank, _ := r.opts.Rank(modelID(name))
	return rank == 0 && r.source.listed.Load() && tenant.Validate(name) == nil
}

// workOff computes up to a day of one of a tenant's gaps, and then replaces the objects of its queue with what is left.
func (r *Ruler) workOff(ctx context.Context, name string, state *queueState) (more bool, _ error) {
	queues, err := r.listQueues(ctx)
	if err != nil {
		return false, err
	}
	objects := queues[name]
	queue, err := r.readQueue(ctx, objects)
	if err != nil {
		return false, err
	}
	r.reportHidden(ctx, name, queue)
	groups := r.recordingGroups(name)
	gaps := findGaps(groups, queue, r.opts.Now())
	state.gaps.Store(int64(len(gaps)))
	var failure error
	i, tr := r.chooseGap(gaps, groups, state.waits)
	if i >= 0 {
		gap := gaps[i]
		if res, err := r.recompute(ctx, name, gap, groups[gap.Group], tr); err != nil {
			backoff := min(max(2*state.waits[waitKey(gap)].backoff, r.cfg.PollInterval), time.Hour)
			state.waits[waitKey(gap)] = wait{retryAt: time.Now().Add(backoff), backoff: backoff}
			failure = fmt.Errorf("group %q from %s: %w", groups[gap.Group].Name, cliutil.Time(tr.From), err)
		} else {
			delete(state.waits, waitKey(gap))
			gaps = slices.Replace(gaps, i, i+1, followUps(groups, gap, tr, res, r.opts.Now().UnixMilli())...)
			gaps = findGaps(groups, slices.DeleteFunc(gaps, func(g late.Range) bool { return g.From > g.To }), r.opts.Now())
		}
	} else if len(gaps) > 0 && len(objects) == 1 { // More than one would pile up behind a gap that keeps failing.
		return false, nil
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if err := late.Add(ctx, r.opts.Bucket, name, gaps...); err != nil {
		return false, cmp.Or(failure, err)
	}
	state.gaps.Store(int64(len(gaps)))
	err = bucket.Delete(ctx, r.opts.Bucket, objects...)
	return i >= 0 && len(gaps) > 0 && err == nil, cmp.Or(failure, err)
}

// reportHidden warns of late samples that results with their name have replaced before they arrived.
func (r *Ruler) reportHidden(ctx context.Context, name string, queue []late.Range) {
	for _, e := range queue {
		replaces := func(t *block.Tombstone) bool {
			return t.Replacement != nil && len(t.SelectorsFor(rules.Named(e.Metric))) > 0
		}
		if e.Metric != "" && slices.ContainsFunc(r.opts.Blocks.Tombstones(name, e.From, e.To), replaces) {
			r.fail(ctx, "recompute", "late samples may be lost", errors.New("a rule with their name has been recomputed"),
				"tenant", name, "metric", e.Metric, "from", cliutil.Time(e.From), "to", cliutil.Time(e.To))
		}
	}
}

// chooseGap returns the index of the newest gap that is due, or -1, and the part of it to compute first. A gap is due
// once it has not grown for a while, so that a backlog is not computed again with each of its requests. By then, live
// evaluation has passed it.
func (r *Ruler) chooseGap(
	gaps []late.Range, groups map[string]*rules.Group, waits map[string]wait,
) (int, block.TimeRange) {
	slices.SortFunc(gaps, func(a, b late.Range) int {
		return cmp.Or(cmp.Compare(b.To, a.To), cmp.Compare(a.Group, b.Group))
	})
	delay := min(r.cfg.Interval, time.Minute)
	now := r.opts.Now()
	for i, gap := range gaps {
		w := waits[waitKey(gap)]
		if now.Sub(time.UnixMilli(gap.Seen)) < delay {
			if w.since.IsZero() {
				w.since = now
				waits[waitKey(gap)] = w
			}
			if now.Sub(w.since) < maxPostponements*delay {
				continue
			}
		}
		evaluated := now.Add(-groups[gap.Group].Offset - delay).UnixMilli()
		to := min(gap.To+1, evaluated+1, r.cfg.BlockRanges.Day(gap.From).To)
		if to > gap.From && !time.Now().Before(w.retryAt) {
			return i, block.TimeRange{From: gap.From, To: to}
		}
	}
	return -1, block.TimeRange{}
}

// recompute replaces the results of a group in a part of a gap.
func (r *Ruler) recompute(
	ctx context.Context, name string, gap late.Range, g *rules.Group, tr block.TimeRange,
) (res DayResult, err error) {
	r.mu.Lock()
	d, ok := r.desired[gap.Group]
	r.mu.Unlock()
	if !ok {
		return res, errors.New("group is not loaded yet")
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() { // The rules may have been changed because they are slow.
		for sleep(ctx, r.cfg.PollInterval) {
			r.mu.Lock()
			if r.desired[gap.Group].fingerprint != d.fingerprint {
				cancel()
			}
			r.mu.Unlock()
		}
	}()
	version := d.version
	if isModel(g) {
		ctx, version = asModel(ctx), "" // Its recording rules are never quarantined.
	} else if record, err := r.readRecord(ctx, gap.Group); err != nil || record.Version == version {
		return res, cmp.Or(err, errors.New("group is quarantined"))
	}
	b := &backfill{Ruler: r, tenant: name, groups: []*rules.Group{g}, automatic: true, shared: gap.Shared}
	panicked := r.guard(ctx, gap.Group, version, func(ctx context.Context) { res, err = b.replace(ctx, tr) })
	log := r.opts.Logger.With("tenant", name, "group", g.Name, "from", cliutil.Time(tr.From), "to", cliutil.Time(tr.To))
	switch err = cmp.Or(panicked, err); {
	case err != nil:
	case res.Reason == reasonDeletion:
		err = errors.New(res.Reason)
	case res.Outcome == Skipped:
		log.Warn("cannot recompute recording rules", "reason", res.Reason)
	case res.Outcome == Replaced:
		log.Info("recomputed recording rules", "samples", res.Samples)
	}
	return res, err
}
