package tally

import (
	"context"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// WholeTeams returns a function that reports whether the credential of ctx reads all of a team's time. Only then may it
// see the team's budget or quota, which would mislead beside a part of the time, and is not the credential's own.
//
// read returns the GPU-seconds of each team that a context sees, and own is its result for ctx.
func WholeTeams(
	ctx context.Context, own map[string]float64, read func(context.Context) (map[string]float64, error),
) (func(team string) bool, error) {
	matchers := tenant.RestrictionFromContext(ctx).Matchers
	if !slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return m.Name != "team" }) {
		return func(team string) bool { return rules.Selector(matchers).Matches(labels.FromStrings("team", team)) }, nil
	}
	// Budgets and quotas are compared with the sums by team, which a credential for a user or a node cannot see.
	if slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return sumLacks(ledger.TeamSeconds, m.Name) }) {
		return func(string) bool { return false }, nil
	}

	all, err := read(tenant.Unrestrict(ctx))
	if err != nil {
		return nil, err
	}
	const roundingSeconds = 0.5
	return func(team string) bool {
		// A team without any time has no series that would show it to be the credential's.
		return own[team] > 0 && math.Abs(all[team]-own[team]) <= roundingSeconds
	}, nil
}
