package spending

import (
	"context"
	"math"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
)

// visibility returns a function that reports whether the credential of ctx may see a team's account.
func (r *records) visibility(ctx context.Context, query rules.QueryFunc) (func(team string) bool, error) {
	return tally.WholeTeams(ctx, volumes(r.teams), func(ctx context.Context) (map[string]float64, error) {
		owed, err := r.book.ReadOwed(ctx, query)
		if err != nil {
			return nil, err
		}
		teams, _ := byAccount(owed.Debts)
		return volumes(teams), nil
	})
}

// volumes returns the GPU-seconds of each team's debts. Refunds count as positive, so that they cannot cancel out other
// time.
func volumes(teams map[string]billing.Debts) map[string]float64 {
	seconds := map[string]float64{}
	for team, ds := range teams {
		for _, d := range ds {
			seconds[team] += 3600 * math.Abs(d.Hours)
		}
	}
	return seconds
}
