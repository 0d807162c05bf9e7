package main

import (
	"debug/buildinfo"
	"fmt"
	"slices"
	"strings"
	"time"
)

// The goals of the corpus benchmark. Ratios compare CPU times.
const (
	goalTotalRatio   = 0.7  // to the peer, up to 7d
	goalQueryRatio   = 1.5  // to the peer, for each query up to 7d
	goalMonthRatio   = 0.25 // to the peer
	goalRefreshRatio = 0.2  // to the first load
	goalFallbacks    = 0.02 // fraction of queries
	goalYearMedian   = time.Second
	goalYearSlowest  = 5 * time.Second
	goalYearMemory   = 500e6 // bytes

	// maxGoalPoints is the largest result to which the goals for 30 days and a year apply.
	maxGoalPoints = 1e6
)

// corpusReport collects the outcomes of all data sets.
type corpusReport struct {
	flags           corpusFlags
	datasets        []string
	versions        [numStores]string
	outcomes        []outcome
	countsFallbacks bool // Varve exposes the metric
}

func (r *corpusReport) add(d *corpusData, stores [numStores]*instance, outcomes []outcome) {
	r.outcomes = append(r.outcomes, outcomes...)
	r.datasets = append(r.datasets, fmt.Sprintf("%s: %d GPUs scraped every %s for %d days (%d raw) and until %s",
		strings.Join(d.Ranges, ", "), d.gpus(), d.Interval, d.Days, d.RawDays, d.End.Format(time.RFC3339)))
	for role, p := range stores {
		if p == nil {
			continue
		}
		r.versions[role] = p.target.version()
		// A peer built from source does not print its version, and is not the package that its target file asks about.
		if info, err := buildinfo.ReadFile(p.target.Binary); role == peerStore && err == nil && info.Main.Sum != "" {
			r.versions[role] = info.Main.Path + " " + info.Main.Version
		}
	}
}

// group returns the row of the goal table that o counts toward.
func (o *outcome) group() string {
	switch {
	case dashboardRanges[o.rangeName].resolution == 0:
		return o.rangeName
	case o.exact && o.points <= maxGoalPoints:
		return o.rangeName + ", exact"
	}
	return o.rangeName + ", others"
}

// ratio returns Varve's CPU time relative to another store's, or 0 if that did not run.
func (o *outcome) ratio(role int) float64 {
	if !o.costs[role].ran {
		return 0
	}
	return o.costs[varveStore].cpu.Seconds() / o.costs[role].cpu.Seconds()
}

// loses reports whether Varve failed, used more CPU time than the peer, or missed a goal for single queries.
func (o *outcome) loses() bool {
	c := o.costs[varveStore]
	return c.err != nil || o.ratio(peerStore) > 1 ||
		o.rangeName == yearRange && (c.wall >= goalYearSlowest || o.memory >= goalYearMemory)
}

const outcomeHeader = "| Query | Range | CPU, ms | Peer | Baseline | Ratio to peer | Wall, ms | MB | Points | " +
	"Notes |\n| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |\n"

func (o *outcome) row() string {
	cells := []string{o.Name, o.group()}
	for _, c := range o.costs {
		cells = append(cells, formatNonZero("%.1f", ms(c.cpu)))
	}
	notes := o.notes
	if o.fallback {
		notes = append([]string{"fallback"}, notes...)
	}
	cells = append(cells, formatNonZero("%.2f", o.ratio(peerStore)), fmt.Sprintf("%.0f", ms(o.costs[varveStore].wall)),
		formatNonZero("%.0f", float64(o.memory)/1e6), fmt.Sprint(o.points),
		strings.NewReplacer("|", `\|`, "\n", " ").Replace(strings.Join(notes, "; ")))
	return "| " + strings.Join(cells, " | ") + " |"
}

func formatNonZero(format string, v float64) string {
	if v == 0 {
		return ""
	}
	return fmt.Sprintf(format, v)
}

func (r *corpusReport) markdown() string {
	var b strings.Builder
	m := machine()
	fmt.Fprintf(&b, "# Query corpus, %s\n\n%d × %s.\n\n", time.Now().UTC().Format(time.DateOnly), m.CPUs, m.CPU)
	for role, version := range r.versions {
		if version != "" {
			fmt.Fprintf(&b, "- %s: `%s`\n", storeNames[role], version)
		}
	}
	fmt.Fprintf(&b, "- %s\n\n", strings.Join(r.datasets, "\n- "))
	b.WriteString("Ratios compare CPU times. \"Exact\" queries are those that aggregates can answer exactly and that " +
		"return at most a\nmillion points. A query that fails counts with the time that it took, and misses its goal.\n")
	for _, set := range r.flags.Sets {
		outcomes := filter(r.outcomes, func(o *outcome) bool { return o.set == set })
		fmt.Fprintf(&b, "\n## Set: %s\n\n", set)
		r.writeGoals(&b, outcomes)
		writeOutcomes(&b, "Losses", filter(outcomes, (*outcome).loses))
		writeOutcomes(&b, "Other queries with notes", filter(outcomes, func(o *outcome) bool {
			return !o.loses() && (o.fallback || len(o.notes) > 0)
		}))
	}
	return b.String()
}

func filter(outcomes []outcome, keep func(*outcome) bool) []outcome {
	return slices.DeleteFunc(slices.Clone(outcomes), func(o outcome) bool { return !keep(&o) })
}

func writeOutcomes(b *strings.Builder, title string, outcomes []outcome) {
	if len(outcomes) > 0 {
		fmt.Fprintf(b, "\n### %s\n\n%s", title, outcomeHeader)
	}
	for _, o := range outcomes {
		b.WriteString(o.row() + "\n")
	}
}

func (r *corpusReport) writeGoals(b *strings.Builder, outcomes []outcome) {
	b.WriteString("| Range | Queries | CPU, s | Peer | Baseline | Result | Goal | Met |\n" +
		"| --- | ---: | ---: | ---: | ---: | --- | --- | --- |\n")
	var groups []string
	var first, refresh time.Duration
	panels, fallbacks := 0, len(filter(outcomes, func(o *outcome) bool { return o.fallback }))
	for _, o := range outcomes {
		if !slices.Contains(groups, o.group()) {
			groups = append(groups, o.group())
		}
		if o.refresh[0] > 0 {
			panels, first, refresh = panels+1, first+o.refresh[0], refresh+o.refresh[1]
		}
	}
	for _, group := range groups {
		writeGoal(b, group, filter(outcomes, func(o *outcome) bool { return o.group() == group }))
	}
	if panels > 0 {
		ratio := refresh.Seconds() / first.Seconds()
		fmt.Fprintf(b, "| %s, refresh | %d | %.2f | | | %.2f × the first load | %g × | %s |\n",
			refreshRange, panels, refresh.Seconds(), ratio, goalRefreshRatio, verdict(ratio <= goalRefreshRatio))
	}
	share := float64(fallbacks) / float64(len(outcomes))
	got, met := fmt.Sprintf("%d (%.1f%%)", fallbacks, 100*share), verdict(share < goalFallbacks)
	if !r.countsFallbacks {
		got, met = "the metric is not exposed", "unknown"
	}
	fmt.Fprintf(b, "| fallbacks | %d | | | | %s | under %g%% | %s |\n", len(outcomes), got, 100*goalFallbacks, met)
}

// writeGoal writes the row for one group of outcomes.
func writeGoal(b *strings.Builder, group string, outcomes []outcome) {
	var total outcome
	var walls []time.Duration
	worst, slow, failed := 0.0, 0, 0
	for _, o := range outcomes {
		for role, c := range o.costs {
			total.costs[role] = cost{ran: c.ran, cpu: total.costs[role].cpu + c.cpu}
		}
		total.memory, walls = max(total.memory, o.memory), append(walls, o.costs[varveStore].wall)
		if worst = max(worst, o.ratio(peerStore)); o.ratio(peerStore) > goalQueryRatio {
			slow++
		}
		if o.costs[varveStore].err != nil {
			failed++
		}
	}
	var results []string
	ratio := total.ratio(peerStore)
	if ratio > 0 {
		results = append(results, fmt.Sprintf("%.2f ×, worst %.2f ×, %d above %g ×", ratio, worst, slow, goalQueryRatio))
	}
	median, slowest := quantile(walls, 0.5), slices.Max(walls)
	if outcomes[0].rangeName == yearRange {
		results = append(results, fmt.Sprintf("median %.2f s, slowest %.2f s, %d MB",
			median.Seconds(), slowest.Seconds(), total.memory/1e6))
	}
	if failed > 0 {
		results = append(results, fmt.Sprintf("%d failed", failed))
	}
	goal, met := fmt.Sprintf("%g ×, worst %g ×", goalTotalRatio, goalQueryRatio), ratio <= goalTotalRatio && slow == 0
	measured := ratio > 0
	switch {
	case strings.HasSuffix(group, "others"):
		goal, met = "under 1 ×", ratio < 1
	case outcomes[0].rangeName == yearRange:
		goal = fmt.Sprintf("%v, %v, %g MB", goalYearMedian, goalYearSlowest, goalYearMemory/1e6)
		measured, met = true, median < goalYearMedian && slowest < goalYearSlowest && total.memory < goalYearMemory
	case strings.HasSuffix(group, "exact"):
		goal, met = fmt.Sprintf("%g ×", goalMonthRatio), ratio <= goalMonthRatio
	}
	status := verdict(met && failed == 0)
	if !measured && failed == 0 {
		status = "unknown"
	}
	fmt.Fprintf(b, "| %s | %d |", group, len(outcomes))
	for _, c := range total.costs {
		fmt.Fprintf(b, " %s |", formatNonZero("%.2f", c.cpu.Seconds()))
	}
	fmt.Fprintf(b, " %s | %s | %s |\n", strings.Join(results, "; "), goal, status)
}

func verdict(met bool) string {
	if met {
		return "yes"
	}
	return "**no**"
}
