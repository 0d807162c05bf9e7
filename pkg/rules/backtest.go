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
