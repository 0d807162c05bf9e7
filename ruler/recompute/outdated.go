package recompute

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// Results are outdated if their rule ran ahead of its inputs. The ruler cannot tell them from a client's samples, so it
// only keeps a Note until a backfill has replaced them. The note names a metric rather than a group, because that is
// what a backfill replaces.

// own returns the tenant's own groups, by ID.
func (rs Rules) own() map[string]*rules.Group {
	groups := maps.Clone(rs.Groups)
	maps.DeleteFunc(groups, func(_ string, g *rules.Group) bool { return rs.Model != nil && g == rs.Model.Group })
	return groups
}

// Recording returns the tenant's own groups, with only the rules that record one of the metrics.
func (rs Rules) Recording(metrics ...string) (groups []*rules.Group) {
	own := rs.own()
	for _, id := range slices.Sorted(maps.Keys(own)) {
		g := own[id].Recording()
		g.Rules = slices.DeleteFunc(g.Rules, func(r *rules.Rule) bool { return !slices.Contains(metrics, r.Name) })
		if len(g.Rules) > 0 {
			groups = append(groups, g)
		}
	}
	return groups
}

// recorded returns the metrics that the tenant's own groups record.
func (rs Rules) recorded() map[string]bool {
	metrics := map[string]bool{}
	for _, g := range rs.own() {
		for _, r := range g.Recording().Rules {
			metrics[r.Name] = true
		}
	}
	return metrics
}

// outdatedFrom returns the notes for a rule whose results in tr are outdated, and for all rules that build on them.
// Their ranges may end in the future, because a rule goes on reading those results for as long as it reaches back.
func (rs Rules) outdatedFrom(first *rules.Rule, tr block.TimeRange) (notes []Note) {
	own := rs.own()
	ends := map[*rules.Rule]int64{first: tr.MaxTime()}
	visits := map[*rules.Rule]int{}
	// A rule is visited again for a later end. In a cycle there would always be one, so its results stay outdated.
	const maxVisits = 8
	never := time.UnixMilli(tr.To).AddDate(100, 0, 0).UnixMilli()
	for queue := []*rules.Rule{first}; len(queue) > 0; queue = queue[1:] {
		r := queue[0]
		for _, g := range own {
			for _, reader := range g.Rules {
				if reader.Alerting || !reader.Reads(r) {
					continue
				}
				end := min(ends[r]+reader.Reach(ends[r]).Milliseconds(), never)
				if end > ends[reader] && visits[reader] >= maxVisits {
					end = never
				}
				if end > ends[reader] {
					ends[reader] = end
					visits[reader]++
					queue = append(queue, reader)
				}
			}
		}
	}
	for r, end := range ends {
		notes = append(notes, Note{Rule: r.Name, MinTime: tr.From, MaxTime: end})
	}
	return notes
}

// maxOutdatedRanges limits the notes about one metric.
const maxOutdatedRanges = 10

// withOutdated adds a note about a rule. None may be dropped, so beyond the limit, the closest two are joined.
func withOutdated(notes []Note, added Note) []Note {
	isOwn := func(n Note) bool { return n.Rule == added.Rule }
	own := append(slices.DeleteFunc(slices.Clone(notes), func(n Note) bool { return !isOwn(n) }), added)
	slices.SortFunc(own, func(a, b Note) int { return cmp.Compare(a.MinTime, b.MinTime) })
	distance := func(i int) int64 { return own[i].MinTime - own[i-1].MaxTime }
	for len(own) > 1 {
		closest := 1
		for i := 2; i < len(own); i++ {
			if distance(i) < distance(closest) {
				closest = i
			}
		}
		if distance(closest) > maxDistance && len(own) <= maxOutdatedRanges {
			break
		}
		own[closest-1].MaxTime = max(own[closest-1].MaxTime, own[closest].MaxTime)
		own = slices.Delete(own, closest, closest+1)
	}
	return append(slices.DeleteFunc(notes, isOwn), own...)
}

// Outdated names a time range in which recording rules ran ahead of their inputs.
type Outdated struct {
	Rules []string  `json:"rules"` // The metrics that they record.
	Start time.Time `json:"start"`
	End   time.Time `json:"end"` // Inclusive.
	// Summary says so in words, and introduces Command, which replaces the results.
	Summary string `json:"summary"`
	Command string `json:"command"`
}

// ListOutdated converts the notes about the metrics that are still recorded, which are those that have intervals. Notes
// that overlap become one entry, so that its command computes each rule after those that it reads.
func ListOutdated(tenant string, notes []Note, intervals map[string]time.Duration, now time.Time) (list []Outdated) {
	notes = slices.DeleteFunc(slices.Clone(notes), func(n Note) bool { return intervals[n.Rule] == 0 })
	slices.SortFunc(notes, func(a, b Note) int { return cmp.Compare(a.MinTime, b.MinTime) })
	for len(notes) > 0 {
		mint, maxt := notes[0].MinTime, notes[0].MaxTime
		var metrics []string
		var interval time.Duration
		for ; len(notes) > 0 && notes[0].MinTime <= maxt; notes = notes[1:] {
			metrics = append(metrics, notes[0].Rule)
			maxt = max(maxt, notes[0].MaxTime)
			interval = max(interval, intervals[notes[0].Rule])
		}
		// The backfill includes the next step, which has the stale markers of the series that end with the range.
		until := min(maxt+(interval+time.Second).Milliseconds(), block.UTCDays.Day(now.UnixMilli()).To)
		list = append(list, newOutdated(tenant, union(metrics, nil), mint, min(maxt, now.UnixMilli()), until))
	}
	return list
}

func newOutdated(tenant string, metrics []string, mint, maxt, until int64) Outdated {
	words := []string{"varve", "rules", "backfill", "--replace"}
	for _, name := range metrics {
		words = append(words, "--rule="+name)
	}
	format := func(t int64) string { return time.UnixMilli(t).UTC().Format(time.RFC3339) }
	words = append(words, "--start="+format(mint), "--end="+format(until), "--tenant="+tenant)
	return Outdated{
		Rules: metrics, Start: time.UnixMilli(mint).UTC(), End: time.UnixMilli(maxt).UTC(),
		Summary: fmt.Sprintf("From %s to %s UTC, %s ran ahead of some inputs. On a server with --web.enable-admin-api, "+
			"this replaces those results, and the samples of any other series with the same names and static labels:",
			cliutil.Time(mint), cliutil.Time(maxt), strings.Join(metrics, ", ")),
		Command: cliutil.Command(words...),
	}
}
