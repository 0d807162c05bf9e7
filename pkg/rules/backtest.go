package rules

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
)

// Firing is a period in which an alert would have fired.
type Firing struct {
	Labels labels.Labels `json:"labels"`
	Start  time.Time     `json:"start"`
	End    time.Time     `json:"end"`
	// Ongoing is set if the alert was still firing at End, the end of the backtest.
	Ongoing bool `json:"ongoing,omitempty"`
}

// maxFirings bounds the memory of a backtest. A firing with large labels or annotations counts as several; see Weight.
const maxFirings = 200_000

// Backtest returns the firings of the replay's alerting rules, sorted by start time. All alerts start out inactive.
func Backtest(ctx context.Context, r Replay) (firings []Firing, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	weight := 0
	add := func(a Alert, end int64) {
		weight += Weight(a.Labels, a.Annotations)
		if weight > maxFirings {
			cancel()
			return
		}
		firings = append(firings, Firing{
			Labels:  a.Labels,
			Start:   time.UnixMilli(a.FiredAt).UTC(),
			End:     time.UnixMilli(end).UTC(),
			Ongoing: a.ResolvedAt == 0,
		})
	}
	r.OnResolve = func(_ *Rule, a Alert) { add(a, a.ResolvedAt) }
	evaluators, err := r.Run(ctx)

	// OnResolve has not seen the alerts that still fire at the end.
	for _, e := range evaluators {
		for _, s := range e.States {
			for _, a := range s.Alerts {
				if a.State() == "firing" {
					add(*a, r.MaxTime)
				}
			}
		}
	}
	if weight > maxFirings {
		return nil, fmt.Errorf("the alerts fire more than %d times, counting large ones as several; shorten the time range",
			maxFirings)
	}
	slices.SortFunc(firings, func(a, b Firing) int {
		return cmp.Or(a.Start.Compare(b.Start), labels.Compare(a.Labels, b.Labels))
	})
	return firings, err
}

// CheckInputs returns a warning for each selector of a tenant's rules that has no samples in the time range, as a
// misspelled one has. It skips the series that the replay computes itself.
func (r Replay) CheckInputs(ctx context.Context) (warnings []string) {
	var all []*Rule
	for _, g := range r.Groups {
		all = append(all, g.Rules...)
	}
	computed := newOverlay(all, r.Feed, r.MinTime, r.MaxTime).outputs
	seen := map[string]bool{}
	for _, rule := range all {
		for _, selector := range rule.Inputs {
			if rule.BuiltIn || seen[selector.String()] || slices.ContainsFunc(computed, selector.Overlaps) {
				continue
			}
			seen[selector.String()] = true
			if found, err := r.hasSamples(ctx, selector); err != nil {
				warnings = append(warnings, fmt.Sprintf("cannot tell whether %s has data: %v", selector, err))
			} else if !found {
				warnings = append(warnings, fmt.Sprintf("%s has no data in this time range (rule %s)", selector, rule.Name))
			}
		}
	}
	return warnings
}

// hasSamples looks at the end of the time range first, which spares it from reading the whole range for most metrics.
func (r Replay) hasSamples(ctx context.Context, s Selector) (bool, error) {
	for _, expr := range []string{
		fmt.Sprintf("count(%s)", s),
		fmt.Sprintf("count(last_over_time(%s[%dms]))", s, max(1, r.MaxTime-r.MinTime)),
	} {
		if m, err := r.Query(ctx, Query{Expr: expr, Steps: At(r.MaxTime), Instant: true}); err != nil || len(m) > 0 {
			return err == nil, err
		}
	}
	return false, nil
}
