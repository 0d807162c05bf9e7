package capacity

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
)

// usageMetrics names the series that say how much teams or workloads use of their GPUs.
// active is GPU-seconds times a reading, such as utilization, and measured is the GPU-seconds in which that reading was
// known. Their ratio is its mean.
type usageMetrics struct{ active, measured, memory string }

var (
	teamUsage     = usageMetrics{ledger.TeamActiveSeconds, ledger.TeamMeasuredSeconds, ledger.TeamMemoryBytes}
	workloadUsage = usageMetrics{ledger.WorkloadActiveSeconds, ledger.WorkloadMeasuredSeconds, ledger.WorkloadMemoryBytes}
)

// usage holds the totals of usageMetrics over the report's range, and the peak of the memory.
type usage struct{ active, measured, memory tally.Amounts }

func (r *Request) readUsage(rd *tally.Reader, dst *usage, m usageMetrics, by []string, matchers ...string) error {
	byReading := append(slices.Clip(by), "reading")
	if err := rd.Instant(&dst.active, r.Total(m.active, byReading, matchers...), r.End); err != nil {
		return err
	}
	if err := rd.Instant(&dst.measured, r.Total(m.measured, byReading, matchers...), r.End); err != nil {
		return err
	}
	return rd.Instant(&dst.memory, r.Peak(m.memory, by, matchers...), r.End)
}

// efficiency returns the mean of each reading, and the peak memory.
func (r *Request) efficiency(u usage, m usageMetrics, by ...string) []measure {
	mean := func(id, title, reading string) measure {
		total := func(metric string, seconds tally.Amounts) measure {
			groups := seconds.Where("reading", reading).Groups(by...)
			query := r.Total(metric, by, `reading="`+reading+`"`)
			return sumOf(Column{Query: query}, groups, 1)
		}
		return ratio(id, title, total(m.active, u.active), total(m.measured, u.measured))
	}
	memory := u.memory.Groups(by...)
	return []measure{
		mean("utilization", "Utilization", ledger.ReadingUtilization),
		mean("smActivity", "SM activity", ledger.ReadingSM),
		mean("tensorActivity", "Tensor activity", ledger.ReadingTensor),
		{
			Column{ID: "peakMemory", Title: "Peak memory", Unit: unitMemory, Query: r.Peak(m.memory, by) + " / 2^30"},
			func(key string) float64 { return memory[key].Peak() / (1 << 30) },
		},
	}
}

// candidates holds the evidence on the workloads that were oversized for a while.
// A workload is oversized while it has the MIG profile (a size of GPU partition) in the label "held", but would fit the
// smaller one in "fits". A whole GPU counts as the largest profile.
type candidates struct {
	usage
	// steps has an amount for each candidate. The other fields may include workloads of the same name elsewhere.
	steps           tally.Amounts
	oversized, busy tally.Amounts
	isTruncated     bool // There were too many to read all.
}

var byCandidate = []string{"cluster", "team", "workload", "model"}

const (
	oversizedTable = "oversized"
	// minOversized is the number of steps at which a workload must have been oversized. Any workload can look oversized at
	// startup.
	minOversized = 30
	// maxCramped is the fraction of its busy time in which a workload may need more compute than a profile has.
	maxCramped = 0.05
	// namesPerQuery limits the length of a matcher.
	namesPerQuery = 1000
)

// readCandidates finds the candidates' names before it reads their details, because few workloads qualify.
func (r *Request) readCandidates(rd *tally.Reader, c *candidates) error {
	samples := fmt.Sprintf("count_over_time(%s[%s])",
		r.Selector(ledger.WorkloadOversizedSeconds), model.Duration(r.Span().Length()))
	// Each sample is one step. "fits" changes with the load, so the steps are added up over that label. The other
	// labels take the maximum, so that series which exist side by side do not count a step twice.
	expr := fmt.Sprintf("max%s(sum without (fits) (%s)) >= %d", tally.Grouping(byCandidate), samples, minOversized)
	// limit is the most rows in a table, or 0 for all.
	if r.limit > 0 {
		expr = fmt.Sprintf("topk(%d, %s)", maxUnranked, expr)
	}
	if err := rd.Instant(&c.steps, expr, r.End); err != nil {
		return err
	}
	c.isTruncated = r.limit > 0 && len(c.steps) == maxUnranked

	byProfile := append(slices.Clip(byCandidate), "held", "fits")
	for names := range slices.Chunk(keys(c.steps.Groups("workload")), namesPerQuery) {
		named := tally.IsOneOf("workload", names)
		if err := r.ReadPriced(rd, &c.oversized, ledger.WorkloadOversizedSeconds, byProfile, named); err != nil {
			return err
		}
		if err := r.readUsage(rd, &c.usage, workloadUsage, byCandidate, named); err != nil {
			return err
		}
		busy := r.Total(ledger.WorkloadSeconds, byCandidate, named, tally.InState(ledger.Busy))
		if err := rd.Instant(&c.busy, busy, r.End); err != nil {
			return err
		}
	}
	return nil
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
func (b builder) oversized() *Table {
	c := b.candidates
	active := c.active.Where("reading", ledger.ReadingUtilization).Groups(byCandidate...)
	measured := c.measured.Where("reading", ledger.ReadingUtilization).Groups(byCandidate...)
	memory := c.memory.Groups(byCandidate...)
	busy := c.busy.Groups(byCandidate...)
	fitting := map[string]tally.Amounts{}
	saved := map[string]tally.Amounts{}
	workloadOf := map[string]string{}
	oversized := c.oversized.Groups(byCandidate...)
	for workload := range c.steps.Groups(byCandidate...) {
		// The allowance, maxCramped, is a part of the busy time. As a part of all time, it could cover all the work of a
		// workload that is mostly idle.
		needed := measured[workload].Sum() - maxCramped*busy[workload].Sum()
		f, ok := smallestFit(oversized[workload], memory[workload].Peak(), needed)
		if ok && active[workload].Sum() > 0 { // A workload that has never computed has not shown what it needs.
			row := strings.Join([]string{workload, f.fitting.List("held"), f.profile.String()}, tally.KeySeparator)
			fitting[row] = f.fitting
			saved[row] = f.saved
			workloadOf[row] = workload
		}
	}

	measures := append(b.ifPriced(costOf("saving", "Saving", saved)), hoursOf("freed", "Freed", saved), measure{
		Column{ID: "fitRatio", Title: "Time that fits", Unit: unitRatio},
		func(row string) float64 { return fitting[row].Sum() / measured[workloadOf[row]].Sum() },
	})
	for _, m := range b.efficiency(c.usage, workloadUsage, byCandidate...) {
		measures = append(measures, measure{m.Column, func(row string) float64 { return m.value(workloadOf[row]) }})
	}
	by := append(slices.Clip(byCandidate), "held", "fits")
	t := table(oversizedTable, "Workloads that fit a smaller MIG profile", by, keys(saved), measures, measures[0])
	t.Note = "Their peak memory, and their load in 95% of their busy time, stay within 80% of that profile. Test their " +
		"latency before you move them."
	if c.isTruncated {
		t.Note += fmt.Sprintf(" Only the %d longest-running workloads were examined; the CSV covers all.", maxUnranked)
	}
	return b.otherJobNames.addColumn(t)
}
