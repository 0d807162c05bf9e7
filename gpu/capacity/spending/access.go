package spending

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// visibility returns a function that reports whether the credential of ctx may see a team's account. It may only if it
// reads all of the team's time: a budget beside a part of the spend would mislead, and is not the credential's own.
func (r *records) visibility(ctx context.Context, query rules.QueryFunc) (func(team string) bool, error) {
	matchers := tenant.RestrictionFromContext(ctx).Matchers
	if !slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return m.Name != "team" }) {
		return func(team string) bool { return rules.Selector(matchers).Matches(labels.FromStrings("team", team)) }, nil
	}
	// The sums by team cannot tell whether they include, for example, the time of a user who is ruled out.
	if slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return tally.IsFinerThanTeam(m.Name) }) {
		return func(string) bool { return false }, nil
	}

	owed, err := r.book.ReadOwed(tenant.Unrestrict(ctx), query, true)
	if err != nil {
		return nil, err
	}
	whole, _ := debtsOf(owed.All)
	return func(team string) bool {
		// A team without any time has no series that would show it to be the credential's.
		own, all := r.teams[team].volume(), whole[team].volume()
		return own > 0 && math.Abs(all-own) <= billing.Tolerance
	}, nil
}

// volume returns the GPU-seconds of all debts. Refunds count as positive, so that they cannot cancel out other time.
func (ds debts) volume() (seconds float64) {
	for _, d := range ds {
		seconds += 3600 * math.Abs(d.hours)
	}
	return seconds
}
