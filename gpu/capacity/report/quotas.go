package report

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

var quotaTables = []*Definition{{ID: "quotas", params: ofList, build: quotas, notes: quotaNotes}}

// quotaSlack is the difference in GPUs that is due to rounding.
const quotaSlack = 1e-6

// quotaData compares the use of each team with its quota, hour by hour.
type quotaData struct {
	teams map[string]*quotaUse // Empty if no team has a quota.
	hours float64              // The time that the ledger has recorded.
}

// quotaUse has the sums of one team.
type quotaUse struct {
	gpuHours, peak float64
	// These cover the hours in which the team had a quota. All but timeAbove are GPU-hours.
	granted, above, unused, timeAbove float64
	latest                            *quotaTerm // Nil if the team never had a quota.
	withoutWaste                      *quotaTerm // Like latest, but leaves out idle and stalled GPUs.
	isCurrent                         bool       // The team had a quota in the last recorded hour.
}

// add accounts for the mean numbers of GPUs that a team held and wasted in the recorded part of an hour. quota may be
// NaN.
func (u *quotaUse) add(hours, gpus, wasted, quota float64) {
	u.gpuHours += hours * gpus
	u.peak = max(u.peak, gpus)
	u.isCurrent = !math.IsNaN(quota)
	if !u.isCurrent {
		return
	}
	u.granted += hours * quota
	u.unused += hours * max(0, quota-gpus)
	if gpus > quota+quotaSlack {
		u.above += hours * (gpus - quota)
		u.timeAbove += hours
	}
	if u.latest == nil || math.Abs(quota-u.latest.quota) > quotaSlack {
		u.latest, u.withoutWaste = newQuotaTerm(quota), newQuotaTerm(quota)
	}
	u.latest.add(hours, gpus)
	u.withoutWaste.add(hours, gpus-wasted)
}

// quotaSources says where each team's quota comes from, between two dates of the organization file.
type quotaSources struct {
	file   map[string]org.Team
	claims map[string][]string // The teams for which the file names each queue.
}

func quotaSourcesAt(file *org.Chart, at time.Time) quotaSources {
	s := quotaSources{file: map[string]org.Team{}, claims: map[string][]string{}}
	for _, t := range file.Teams(at) {
		s.file[t.Name] = t
		s.claims[t.Queue] = append(s.claims[t.Queue], t.Name)
	}
	return s
}

// quotaOf returns a team's quota or NaN, given those of the queues. The file's quotas are for all clusters together.
func (s quotaSources) quotaOf(team string, queues map[string]float64, isOneCluster bool) float64 {
	entry := s.file[team]
	queue := cmp.Or(entry.Queue, team)
	quota, isExported := queues[queue]
	isShared := slices.ContainsFunc(s.claims[queue], func(other string) bool { return other != team })
	switch {
	case entry.HasQuota && !isOneCluster:
		return entry.Quota
	case !entry.HasQuota && isExported && !isShared:
		return quota
	}
	return math.NaN()
}

var quotasOf = shared(func(r *reader) quotaData {
	q, err := readQuotas(r.ctx, r.query, r.book)
	r.check(err)
	return q
})

// readQuotas reads the hours of the teams that the request may see, unless there is no quota at all.
func readQuotas(ctx context.Context, query rules.QueryFunc, book *billing.Book) (none quotaData, _ error) {
	// Quotas and the recorded time belong to no team, so they would be hidden from a team. Only teams that the
	// credential reads in full are looked up in the results.
	everything := tenant.Unrestrict(ctx)
	fleet := tally.Scope{Start: book.Start, End: book.End, Cluster: book.Cluster}

	var exported tally.Amounts
	rd := tally.NewReader(everything, query)
	if err := rd.Instant(&exported, fleet.Peak(allocation.QuotaGPUs, nil), book.End); err != nil {
		return none, err
	}
	hasQuota := func(t org.Team) bool { return t.HasQuota }
	setsQuota := func(at time.Time) bool {
		return at.Before(book.End) && slices.ContainsFunc(book.Organization.Teams(at), hasQuota)
	}
	if len(exported) == 0 && !slices.ContainsFunc(book.Organization.Changes(), setsQuota) {
		return none, nil
	}

	teams, err := quotaTeams(ctx, query, book)
	if err != nil {
		return none, err
	}
	q := quotaData{teams: map[string]*quotaUse{}}
	for _, team := range teams {
		q.teams[team] = &quotaUse{}
	}
	// A month at a time bounds the memory.
	for _, month := range book.Span().Split(book.Span().Starts("month")) {
		ofMonth, release := budget.Scope(everything)
		err := readQuotaHours(tally.NewReader(ofMonth, query), book, fleet, month, &q)
		release(0)
		if err != nil {
			return none, err
		}
	}
	for _, use := range q.teams {
		if use.latest != nil {
			return q, nil
		}
	}
	return none, nil
}

// quotaTeams returns the teams of the ledger and of the organization file that the request sees in full.
func quotaTeams(ctx context.Context, query rules.QueryFunc, book *billing.Book) ([]string, error) {
	read := func(ctx context.Context) (map[string]float64, error) {
		var seconds tally.Amounts
		total := book.Total(ledger.TeamSeconds, []string{"team"}, tally.InState(tally.AllocatedStates...))
		err := tally.NewReader(ctx, query).Instant(&seconds, total, book.End)
		return valuesBy(seconds, "team"), err
	}
	own, err := read(ctx)
	if err != nil {
		return nil, err
	}
	isWhole, err := tally.WholeTeams(ctx, own, read)
	if err != nil {
		return nil, err
	}
	teams := slices.Collect(maps.Keys(own))
	for _, t := range book.Organization.Teams(book.End.Add(-time.Nanosecond)) {
		teams = append(teams, t.Name)
	}
	return slices.DeleteFunc(teams, func(team string) bool {
		isChosen := book.Team == "" || team == book.Team
		return team == "" || !isChosen || !isWhole(team)
	}), nil
}

// valuesBy returns the result of a query that sums by one label.
func valuesBy(sums tally.Amounts, label string) map[string]float64 {
	values := make(map[string]float64, len(sums))
	for _, x := range sums {
		values[x.Get(label)] = x.Value
	}
	return values
}

// readQuotaHours adds the hours of a span to dst.
func readQuotaHours(rd *tally.Reader, book *billing.Book, fleet tally.Scope, span tally.Span, dst *quotaData) error {
	held, wasted, recorded, exported := tally.Timeline{}, tally.Timeline{}, tally.Timeline{}, tally.Timeline{}
	steps := span.EveryHour()
	inStates := func(states []string) string {
		return book.SumOver(ledger.TeamSeconds, time.Hour, []string{"team"}, tally.InState(states...))
	}
	rd.StartTimeline(held, inStates(tally.AllocatedStates), steps)
	rd.StartTimeline(wasted, inStates(wastedStates), steps)
	rd.StartTimeline(recorded, fleet.SumOver(ledger.RecordedSeconds, time.Hour, nil), steps)
	// A mean does not fall when Kueue misses some scrapes.
	means := fmt.Sprintf("sum by (queue) (avg_over_time(%s[1h]))", fleet.Selector(allocation.QuotaGPUs))
	rd.StartTimeline(exported, means, steps)
	if _, err := rd.Wait(); err != nil { // The report's other queries have the same warnings.
		return err
	}

	for _, part := range span.Split(book.Organization.Changes()) {
		sources := quotaSourcesAt(book.Organization, part.Start)
		for hour := tally.HourEnd(part.Start); hour.Before(part.End); hour = hour.Add(time.Hour) {
			length := recorded[hour.Unix()].Sum()
			if length == 0 {
				continue
			}
			dst.hours += length / 3600
			seconds, queues := valuesBy(held[hour.Unix()], "team"), valuesBy(exported[hour.Unix()], "queue")
			waste := valuesBy(wasted[hour.Unix()], "team")
			for team, use := range dst.teams {
				quota := sources.quotaOf(team, queues, book.Cluster != "")
				use.add(length/3600, seconds[team]/length, waste[team]/length, quota)
			}
		}
	}
	return nil
}

func quotas(r *reader) *table.Table {
	by := []string{"team"}
	q := quotasOf(r)
	ofQuota := func(id, title, unit string, value func(*quotaUse) float64) measure {
		return newMeasure(id, title, unit, func(team string) float64 {
			if q.teams[team].latest == nil {
				return math.NaN()
			}
			return value(q.teams[team])
		})
	}
	query := fmt.Sprintf("%s / scalar(%s)",
		r.book.Total(ledger.TeamSeconds, by, isAllocated), r.book.Total(ledger.RecordedSeconds, nil))
	use := newMeasure("use", "Mean use", unitGPUs, func(team string) float64 { return q.teams[team].gpuHours / q.hours })
	peak := newMeasure("peak", "Peak use", unitGPUs, func(team string) float64 { return q.teams[team].peak })
	t := newTable("Quotas", by, keys(q.teams), []measure{
		ofQuota("quota", "Quota", unitGPUs, func(u *quotaUse) float64 { return u.latest.quota }), use.withQuery(query), peak,
		ofQuota("timeAbove", "Time above quota", unitDuration, func(u *quotaUse) float64 { return u.timeAbove }),
		ofQuota("above", "Use above quota", unitHours, func(u *quotaUse) float64 { return u.above }),
		ofQuota("unused", "Unused quota", unitHours, func(u *quotaUse) float64 { return u.unused }),
		ofQuota("unusedRatio", "Unused share", table.Ratio, func(u *quotaUse) float64 { return u.unused / u.granted }),
		meanWait(r, by...),
	}, use)
	t.Note = "The quota shown is the team's latest. Use is the GPUs that the team holds, busy or not. Each hour's mean " +
		"use is compared with that hour's quota, so shorter peaks do not show."
	if r.book.Cluster != "" {
		t.Note += " The quotas of the organization file are left out, because they are for all clusters together."
	}
	return t
}

// quotaNotes explain an empty table to whoever has asked for it.
func quotaNotes(r *reader) []string {
	notes := rangeNotes(r)
	if len(quotasOf(r).teams) > 0 || r.req.Table == nil {
		return notes
	}
	if r.book.Cluster != "" {
		return append(notes, "This cluster has no quotas of Kueue, and those of the organization file cover all clusters.")
	}
	return append(notes, "No team of this report has a quota in the hours that the ledger has recorded. Quotas come from "+
		"Kueue or the organization file. See docs/guides/budgets.md.")
}
