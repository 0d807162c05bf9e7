package report

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/pkg/cliutil"
)

var moveTables = []*Definition{{ID: "moves", params: ofList, build: moves, notes: quotaNotes}}

// The rule by which quota is moved. docs/guides/budgets.md states these numbers.
const (
	// minTermHours is how long a team must have had its quota. Use under an earlier quota says little about its needs.
	minTermHours = 5 * 24
	// Shares of the hours since then.
	rarely = 0.01
	often  = 0.1
	// fullShare is the share of its quota from which a team is at that quota. Large jobs seldom fill one exactly.
	fullShare = 0.9
	minWait   = 15 * time.Minute
	// waitersRaise is the share by which a waiting team's quota grows. Waits do not say how many GPUs are lacking.
	waitersRaise = 0.25
)

// quotaTerm describes a team's use since its quota last changed.
type quotaTerm struct {
	quota            float64
	hours, fullHours float64
	hoursByGPUs      map[int]float64 // By the hour's mean use, rounded up.
}

func newQuotaTerm(quota float64) *quotaTerm {
	return &quotaTerm{quota: quota, hoursByGPUs: map[int]float64{}}
}

func (t *quotaTerm) add(hours, gpus float64) {
	t.hours += hours
	t.hoursByGPUs[int(math.Ceil(gpus-quotaSlack))] += hours
	if gpus+quotaSlack >= fullShare*t.quota {
		t.fullHours += hours
	}
}

// need returns the least number of GPUs that the team exceeded in at most a share of the hours.
func (t *quotaTerm) need(share float64) float64 {
	exceeded := 0.0
	for _, gpus := range slices.Backward(slices.Sorted(maps.Keys(t.hoursByGPUs))) {
		exceeded += t.hoursByGPUs[gpus]
		if exceeded > share*t.hours {
			return float64(gpus)
		}
	}
	return 0
}

// quotaChange is the number of whole GPUs that a team can give or should get.
type quotaChange struct {
	team, reason string
	gpus         float64
}

// shortfall returns what a team should get, which may be nothing. wait is its jobs' mean in hours, or NaN.
func (t *quotaTerm) shortfall(team string, wait float64) quotaChange {
	if excess := t.need(often) - math.Ceil(t.quota-quotaSlack); excess > 0 {
		return quotaChange{team: team, reason: "runs above its quota", gpus: excess}
	}
	if t.fullHours > often*t.hours && wait >= minWait.Hours() {
		return quotaChange{team: team, reason: "waits at its quota", gpus: max(1, math.Round(waitersRaise*t.quota))}
	}
	return quotaChange{}
}

type quotaMove struct {
	from, to, reason string
	gpus             float64
}

// planMoves gives the largest spare quotas to the largest shortfalls. A team that is short only because of its waste
// neither gets nor gives.
func planMoves(teams map[string]*quotaUse, waitOf func(team string) float64) (moves []quotaMove) {
	var givers, takers []quotaChange
	for team, use := range teams {
		held := use.latest
		if !use.isCurrent || held.hours < minTermHours {
			continue
		}
		hasEnough := held.shortfall(team, waitOf(team)).gpus == 0
		spare := math.Floor(held.quota + quotaSlack - held.need(rarely))
		if short := use.withoutWaste.shortfall(team, waitOf(team)); short.gpus > 0 {
			takers = append(takers, short)
		} else if hasEnough && spare > 0 {
			givers = append(givers, quotaChange{team: team, gpus: spare})
		}
	}
	largestFirst := func(a, b quotaChange) int { return cmp.Or(cmp.Compare(b.gpus, a.gpus), cmp.Compare(a.team, b.team)) }
	slices.SortFunc(givers, largestFirst)
	slices.SortFunc(takers, largestFirst)

	for len(givers) > 0 && len(takers) > 0 {
		giver, taker := &givers[0], &takers[0]
		gpus := min(giver.gpus, taker.gpus)
		moves = append(moves, quotaMove{from: giver.team, to: taker.team, reason: taker.reason, gpus: gpus})
		giver.gpus -= gpus
		taker.gpus -= gpus
		if giver.gpus == 0 {
			givers = givers[1:]
		}
		if taker.gpus == 0 {
			takers = takers[1:]
		}
	}
	return moves
}

var moves = shared(func(r *reader) *table.Table {
	t := &table.Table{
		Title: "Quota to move",
		Columns: []table.Column{
			{ID: "from", Title: "From"}, {ID: "to", Title: "To"}, {ID: "gpus", Title: "GPUs", Unit: table.Count},
			{ID: "reason", Title: "Reason"},
		},
		Note: fmt.Sprintf("Each giver would have been above its new quota in at most %g%% of the hours since its quota "+
			"last changed. No team gets quota for idle or stalled GPUs. Moves ignore GPU models and clusters, so check that "+
			"the receiver can use those GPUs.", 100*rarely),
	}
	if r.book.SeesSubset() || len(quotasOf(r).teams) == 0 {
		return t
	}
	for _, m := range planMoves(quotasOf(r).teams, meanWait(r, "team").value) {
		t.Rows = append(t.Rows, []any{m.from, m.to, m.gpus, m.to + " " + m.reason})
	}
	return t
})

func firstMove(r *reader) Finding {
	moves := moves(r).Records()
	if len(moves) == 0 {
		return Finding{}
	}
	m := moves[0]
	answer := fmt.Sprintf("%s from %s to %s", cliutil.Plural(int(m.Number("gpus")), "GPU"), m["from"], m["to"])
	detail := fmt.Sprintf("%s, and %s rarely uses that part of its own.", m["reason"], m["from"])
	if len(moves) > 1 {
		detail += fmt.Sprintf(" This is the first of %d moves.", len(moves))
	}
	return Finding{ID: "quota", Title: "Quota to move", Answer: answer, Detail: detail}
}
