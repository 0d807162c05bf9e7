package ruler

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// gap is a time range in which a group's recording rules were not evaluated. Times are inclusive Unix milliseconds.
type gap struct {
	From int64 `json:"from"`
	To   int64 `json:"to"`
}

func (g gap) String() string {
	return fmt.Sprintf("%s to %s", cliutil.Time(g.From), cliutil.Time(g.To))
}

// gapList holds gaps in order of time. It is safe for concurrent use.
type gapList struct {
	mu   sync.Mutex
	gaps []gap
}

// maxGaps bounds the list of a group that can never keep up. Further gaps extend the last one.
const maxGaps = 16

// add appends a gap, or merges it into the last one. Covering too much is safe, because a catch-up can repeat steps.
func (l *gapList) add(g gap) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if g.From > g.To {
		return
	}
	if n := len(l.gaps); n > 0 && (n >= maxGaps || g.From <= l.gaps[n-1].To+1) {
		l.gaps[n-1] = gap{min(l.gaps[n-1].From, g.From), max(l.gaps[n-1].To, g.To)}
	} else {
		l.gaps = append(l.gaps, g)
	}
}

// remove takes a range that has been caught up off the gap that starts with it.
func (l *gapList) remove(done gap) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range l.gaps {
		if l.gaps[i].From == done.From {
			l.gaps[i].From = done.To + 1
		}
	}
	l.gaps = slices.DeleteFunc(l.gaps, func(g gap) bool { return g.From > g.To })
}

func (l *gapList) list() []gap {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.gaps)
}

// maxGapAge limits the catch-up of a group that returns after a long time. varve rules backfill can compute the rest.
const maxGapAge = 7 * 24 * time.Hour

// catchUp fills the group's gaps in the background, newest first, so that live alerts do not wait for it. It evaluates
// no alerts, so episodes that have ended page no one.
func (r *runner) catchUp(ctx context.Context) {
	reported, idleAt := 0, time.Now()
	defer func() { r.metrics.gaps.Sub(float64(reported)) }()
	for backoff := time.Second; sleep(ctx, backoff); {
		gaps, d := r.gaps.list(), r.wanted.Load()
		r.metrics.gaps.Add(float64(len(gaps) - reported))
		if reported = len(gaps); d == nil {
			return
		}
		if len(gaps) == 0 {
			idleAt = time.Now()
			continue
		}
		version := d.version
		if d.fallback != nil {
			version = "" // The model's recording rules are never quarantined.
		}
		if _, found := r.crashes.against(version); found {
			continue
		}
		if time.Since(idleAt) < maxInputWait && r.inputsHaveGaps(ctx, d.group) {
			backoff = min(2*backoff, 30*time.Second)
			continue
		}
		var failure error
		for _, g := range slices.Backward(gaps) {
			panicked := r.guard(d.ctx, version, func(ctx context.Context) { failure = r.fillGap(ctx, d.group.Recording(), g) })
			if failure = errors.Join(failure, panicked); failure != nil {
				r.fail(d.ctx, "catch_up", "failed to catch up recording rules", failure,
					"tenant", r.tenant, "group", d.group.Name, "gap", g.String())
				break
			}
		}
		if backoff = min(2*backoff, 5*time.Minute); failure == nil {
			backoff = time.Second
		}
	}
}

// maxInputWait bounds the wait for other groups, which may fail permanently or wait for this one.
const maxInputWait = 15 * time.Minute

// inputsHaveGaps reports whether a group that records series for this one has yet to catch up. Results that were
// computed without those series could not be corrected.
func (r *runner) inputsHaveGaps(ctx context.Context, group *rules.Group) bool {
	inputs, _ := r.groups(r.tenant)
	inputs = slices.DeleteFunc(inputs, func(g *rules.Group) bool {
		reads := func(rule *rules.Rule) bool { return !rule.Alerting && slices.ContainsFunc(g.Rules, rule.Reads) }
		return g.File == group.File && g.Name == group.Name || !slices.ContainsFunc(group.Rules, reads)
	})
	if len(inputs) == 0 {
		return false
	}
	status, _ := r.mergedStatus(ctx, r.tenant)
	return slices.ContainsFunc(status.Groups, func(s *groupStatus) bool {
		isInput := func(g *rules.Group) bool { return g.File == s.File && g.Name == s.Name }
		failing := func(rule *ruleStatus) bool { return rule.Type == "recording" && rule.Health != "ok" }
		return slices.ContainsFunc(inputs, isInput) && (len(s.Gaps) > 0 || slices.ContainsFunc(s.Rules, failing))
	})
}

// fillGap writes the recent part of a gap to the ingesters, and the rest to the bucket.
func (r *runner) fillGap(ctx context.Context, group *rules.Group, g gap) error {
	now := r.opts.Now()
	old := gap{max(g.From, now.Add(-maxGapAge).UnixMilli()), min(g.To, now.Add(-r.cfg.CatchUpWindow).UnixMilli())}
	if old.From > g.From {
		r.log.Warn("gap is too old to be caught up, use varve rules backfill", "gap", gap{g.From, old.From}.String())
	}
	b := &backfill{Ruler: r.Ruler, tenant: r.tenant, groups: []*rules.Group{group}, lenient: true}
	if from := max(g.From, old.To+1); from <= g.To && len(group.Rules) > 0 {
		filter, err := b.skipRecorded(ctx, group, gap{from, g.To})
		if err != nil {
			return err
		}
		_, err = rules.Replay{
			Groups: b.groups, From: from, To: g.To, Query: r.query, Linger: linger, Lenient: true, Filter: filter,
			MaxBytes: r.maxResultBytes(),
			Append: func(ctx context.Context, m promql.Matrix) error {
				if err := r.write(ctx, m); rules.Retryable(err) || errors.Is(err, errTooOld) {
					return err
				}
				return nil // Live evaluation reports such rejections.
			},
		}.Run(ctx)
		if errors.Is(err, errTooOld) {
			old.To = g.To
		} else if err != nil {
			return err
		}
	}
	for from := old.From; from <= old.To && len(group.Rules) > 0; from = r.cfg.BlockRanges.Day(from).To {
		if _, err := b.fill(ctx, block.TimeRange{From: from, To: min(old.To+1, r.cfg.BlockRanges.Day(from).To)}); err != nil {
			return err
		}
	}
	r.gaps.remove(g)
	r.log.Debug("caught up recording rules", "gap", g.String())
	return nil
}

// skipRecorded returns a rules.Replay.Filter that leaves only staleness markers at the steps that a custom rule has
// already recorded. Late samples can move a GPU's time to another series of the ledger, which would count it twice.
func (b *backfill) skipRecorded(
	ctx context.Context, group *rules.Group, g gap,
) (_ func(*rules.Rule, promql.Matrix) promql.Matrix, err error) {
	covered := map[*rules.Rule]map[int64]bool{}
	for _, r := range group.Rules {
		if r.Custom != nil && err == nil {
			covered[r], err = b.coverage(ctx, r, rules.StepsIn(g.From, g.To, group.Interval))
		}
	}
	return func(r *rules.Rule, m promql.Matrix) promql.Matrix {
		return rules.Filter(m, func(p promql.FPoint) bool { return !covered[r][p.T] || value.IsStaleNaN(p.F) })
	}, err
}
