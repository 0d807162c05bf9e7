package report

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

var oversizedTables = []*Definition{{
	ID: "oversized", params: ofList, notes: costNotes,
	build: func(r *reader) *table.Table { return withJobNames(r, r.book.Span(), oversized(r)) },
}}

// candidates holds the evidence on the workloads that were oversized for a while.
// A workload is oversized while it has the MIG profile (a size of GPU partition) in the label "held", but would fit the
// smaller one in "fits". A whole GPU counts as the largest profile.
type candidates struct {
	// steps has an amount for each candidate. The other fields may include workloads of the same name elsewhere.
	steps           tally.Amounts
	usage           usage
	oversized, busy tally.Amounts
	isTruncated     bool // There were too many to read all.
}

var byCandidate = append(slices.Clip(tally.ByWorkload), "model")

const (
	// minOversized is the number of steps at which a workload must have been oversized. Any workload can look oversized at
	// startup.
	minOversized = 30
	// maxCramped is the fraction of its busy time in which a workload may need more compute than a profile has.
	maxCramped = 0.05
)

// readCandidates finds the candidates' names before it reads their details, because few workloads qualify.
func readCandidates(r *reader) candidates {
	samples := fmt.Sprintf("count_over_time(%s[%s])",
		r.book.Selector(ledger.WorkloadOversizedSeconds), model.Duration(r.book.Span().Length()))
	// Each sample is one step. "fits" changes with the load, so the steps are added up over that label. The other
	// labels take the maximum, so that series which exist side by side do not count a step twice.
	expr := fmt.Sprintf("max%s(sum without (fits) (%s)) >= %d", tally.Grouping(byCandidate), samples, minOversized)
	if r.req.Limit > 0 {
		expr = fmt.Sprintf("topk(%d, %s)", maxUnranked, expr)
	}
	c := candidates{steps: r.instant(expr, r.book.End), usage: usage{metrics: workloadUsage}}
	c.isTruncated = r.req.Limit > 0 && len(c.steps) == maxUnranked

	byProfile := append(slices.Clip(byCandidate), "held", "fits")
	for names := range slices.Chunk(keys(c.steps.Groups("workload")), tally.NamesPerQuery) {
		named := tally.IsOneOf("workload", names)
		c.oversized = append(c.oversized, r.priced(ledger.WorkloadOversizedSeconds, byProfile, named)...)
		c.busy = append(c.busy, r.total(ledger.WorkloadSeconds, byCandidate, named, tally.InState(ledger.Busy))...)
		u := readUsage(r, workloadUsage, byCandidate, named)
		c.usage.active = append(c.usage.active, u.active...)
		c.usage.measured = append(c.usage.measured, u.measured...)
		c.usage.memory = append(c.usage.memory, u.memory...)
	}
	return c
}

// downsizing is a smaller profile for a workload.
type downsizing struct {
	profile ledger.Profile
	// The seconds in which the profile would have sufficed, and the part of those seconds that it frees.
	fitting, saved tally.Amounts
}

// smallestFit returns the smallest profile that holds a workload's peak memory, and suffices for the needed seconds.
func smallestFit(oversized tally.Amounts, peakMemory, needed float64) (_ downsizing, ok bool) {
	for _, name := range slices.Sorted(maps.Keys(oversized.Groups("fits"))) { // Names sort by their number of slices.
		p, isValid := ledger.ParseProfile(name)
		if !isValid || !p.Holds(peakMemory) {
			continue
		}
		f := downsizing{profile: p}
		for _, x := range oversized {
			held, _ := ledger.ParseProfile(x.Get("held"))
			// Time that fits a smaller profile also fits p. Comparing names works because a GPU has at most 7 slices,
			// so each starts with one digit: "1g.10gb" <= "2g.20gb".
			suffices := x.Get("fits") <= name
			if suffices && p.Slices < held.Slices {
				f.fitting = append(f.fitting, x)
				// Moving from 7 slices to 2 frees 5/7 of the time.
				x.Value *= 1 - float64(p.Slices)/float64(held.Slices)
				f.saved = append(f.saved, x)
			}
		}
		if f.fitting.Sum() >= needed {
			return f, true
		}
	}
	return downsizing{}, false
}

// oversized lists the workloads that would fit a smaller MIG profile.
var oversized = shared(func(r *reader) *table.Table {
	c := readCandidates(r)
	active := c.usage.active.Where("reading", ledger.ReadingUtilization).Groups(byCandidate...)
	measured := c.usage.measured.Where("reading", ledger.ReadingUtilization).Groups(byCandidate...)
	memory := c.usage.memory.Groups(byCandidate...)
	busy := c.busy.Groups(byCandidate...)
	fitting := map[string]tally.Amounts{}
	saved := map[string]tally.Amounts{}
	workloadOf := map[string]string{}
	tooLarge := c.oversized.Groups(byCandidate...)
	for workload := range c.steps.Groups(byCandidate...) {
		// The allowance, maxCramped, is a part of the busy time. As a part of all time, it could cover all the work of a
		// workload that is mostly idle.
		needed := measured[workload].Sum() - maxCramped*busy[workload].Sum()
		f, ok := smallestFit(tooLarge[workload], memory[workload].Peak(), needed)
		if ok && active[workload].Sum() > 0 { // A workload that has never computed has not shown what it needs.
			row := strings.Join([]string{workload, f.fitting.List("held"), f.profile.String()}, tally.KeySeparator)
			fitting[row] = f.fitting
			saved[row] = f.saved
			workloadOf[row] = workload
		}
	}

	fitRatio := func(row string) float64 { return fitting[row].Sum() / measured[workloadOf[row]].Sum() }
	measures := append(ifPriced(r, costOf("saving", "Saving", saved)), hoursOf("freed", "Freed", saved),
		newMeasure("fitRatio", "Time that fits", table.Ratio, fitRatio))
	for _, m := range c.usage.efficiency(r, byCandidate...) {
		ofWorkload := m.value
		m.value = func(row string) float64 { return ofWorkload(workloadOf[row]) }
		measures = append(measures, m)
	}
	by := append(slices.Clip(byCandidate), "held", "fits")
	t := newTable("Workloads that fit a smaller MIG profile", by, keys(saved), measures, measures[0])
	t.Note = "Their peak memory, and their load in 95% of their busy time, stay within 80% of that profile. Test their " +
		"latency before you move them."
	if c.isTruncated {
		t.Note += fmt.Sprintf(" Only the %d longest-running workloads were examined; the CSV covers all.", maxUnranked)
	}
	return t
})
