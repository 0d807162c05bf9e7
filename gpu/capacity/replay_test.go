package capacity

import (
	"cmp"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// loggedFault is an entry of a real fault log.
type loggedFault struct {
	tally.Span
	cause string
}

// faultLog holds the faults of each node, in order.
type faultLog map[string][]loggedFault

func readFaultLog(t *testing.T) (faultLog, tally.Span) {
	all, err := realdata.Faults()
	require.NoError(t, err)
	log := faultLog{}
	for _, raw := range all {
		node := raw.Labels.Get("node")
		// The samples alternate between the start and the end of a fault.
		for times := range slices.Chunk(raw.Times, 2) {
			during := tally.Span{Start: time.UnixMilli(times[0]).UTC(), End: time.UnixMilli(times[1]).UTC()}
			log[node] = append(log[node], loggedFault{during, raw.Labels.Get("class") + ": " + raw.Labels.Get("description")})
		}
		slices.SortFunc(log[node], func(a, b loggedFault) int { return a.Start.Compare(b.Start) })
	}
	first, last, _ := realdata.Bounds(all)
	return log, tally.Span{Start: time.UnixMilli(first).UTC(), End: time.UnixMilli(last).UTC()}
}

// union returns the disjoint spans that sorted faults cover, after widening each by a margin.
func union(faults []loggedFault, margin time.Duration) (spans []tally.Span) {
	for _, f := range faults {
		s := tally.Span{Start: f.Start.Add(-margin), End: f.End.Add(margin)}
		last := len(spans) - 1
		if last < 0 || spans[last].End.Before(s.Start) {
			spans = append(spans, s)
		} else if s.End.After(spans[last].End) {
			spans[last].End = s.End
		}
	}
	return spans
}

// exposeFaults gives half of the nodes Slurm drain reasons, and the others Kubernetes conditions and cordons. It
// rewrites the causes of the latter in log, to make them valid condition names.
// To save time, a node exists only within two hours of its faults.
func (s *store) exposeFaults(log faultLog) {
	notInCondition := regexp.MustCompile(`\W`)
	for n, node := range slices.Sorted(maps.Keys(log)) {
		faults := log[node]
		for _, present := range union(faults, 2*time.Hour) {
			s.expose(present, 0, freeGPU, node)
			s.expose(present, 1, `kube_node_info{node=%q}`, node)
		}
		if n%2 == 0 {
			for _, f := range faults {
				s.expose(f.Span, 1, drainReason, node, f.cause)
			}
			continue
		}
		for i, f := range faults {
			faults[i].cause = notInCondition.ReplaceAllString(f.cause, "")
			s.expose(f.Span, 1, condition, node, faults[i].cause)
		}
		for _, down := range union(faults, 0) {
			s.expose(down, 1, cordon, node)
		}
	}
}

// TestReplayOfRealFaults measures the figures in benchmarks/results/operations.md.
func TestReplayOfRealFaults(t *testing.T) {
	if testing.Short() {
		t.Skip("computes the model of a year")
	}
	t.Parallel()
	log, bounds := readFaultLog(t)
	all := tally.Span{Start: bounds.Start.Add(-3 * time.Hour), End: bounds.End.Add(3 * time.Hour)}.WholeHours()
	s := newStore(t)
	s.expose(all, 1, `kube_node_info{node="control-plane"}`)
	s.exposeFaults(log)
	s.record(all.Start, all.End, testStep)

	t.Run("report", func(t *testing.T) { checkListedFaults(t, s.report("range=1y", all.End), log) })
	t.Run("suspects", func(t *testing.T) { backtestSuspects(t, s, log, bounds) })
}

// checkListedFaults checks that each fault of at least two steps is in exactly one row of the report, and that the log
// explains every row. The model sees the fleet only once per step, hence the margins of one step.
func checkListedFaults(t *testing.T, report *Report, log faultLog) {
	listed := faultLog{}
	for _, row := range report.records("failures") {
		from, err := time.Parse(time.RFC3339, row.Text("from"))
		require.NoError(t, err)
		to, err := time.Parse(time.RFC3339, row.Text("to"))
		require.NoError(t, err)
		node := row.Text("node")
		listed[node] = append(listed[node], loggedFault{tally.Span{Start: from, End: to}, row.Text("reasons")})
	}
	var long int
	var downtime time.Duration
	for node, faults := range log {
		for _, down := range union(faults, 0) {
			downtime += down.Length()
		}
		for _, f := range faults {
			if f.Length() < 2*testStep {
				continue
			}
			long++
			isOther := func(l loggedFault) bool { return l.Overlap(f.Span) <= testStep }
			if rows := slices.DeleteFunc(slices.Clone(listed[node]), isOther); assert.Len(t, rows, 1, "%s: %v", node, f) {
				assert.Contains(t, rows[0].cause, f.cause, node)
			}
		}
		for _, l := range listed[node] {
			covers := func(s tally.Span) bool { return s.Contains(l.Span) }
			assert.True(t, slices.ContainsFunc(union(faults, testStep), covers), "%s: %v has merged too much", node, l)
			for reason := range strings.SplitSeq(l.cause, ", ") {
				explains := func(f loggedFault) bool { return f.cause == reason && f.Overlaps(l.Span) }
				assert.True(t, slices.ContainsFunc(faults, explains), "%s: %v has another fault's reason", node, l)
			}
		}
	}
	t.Logf("%d faults last two steps, and %v failures are listed; downtime %.1f h and %.1f GPU-hours, in the log %.1f h",
		long, report.figure("nodeFailures"), report.figure("downtime"), report.figure("lost"), downtime.Hours())
	// The log itself has 507; see TestIncidentsOfRealFaults. Here, starts are rounded to steps, some short faults go
	// unseen, and exposeFaults spells each cause in two ways.
	assert.Equal(t, 519.0, report.figure("incidents"))
	// The model rounds both ends of a fault to steps. These errors mostly cancel out; the bound of 0.1% is empirical.
	assert.InEpsilon(t, downtime.Hours(), report.figure("downtime"), 0.001)
	// Each node has one GPU, so the lost GPU-hours equal the hours of downtime.
	assert.InEpsilon(t, downtime.Hours(), report.figure("lost"), 0.001)
	assert.Empty(t, report.records("unexplained"))
	assert.Empty(t, report.records("maintenance"))
}

const predictionHorizon = 30 * 24 * time.Hour

// byRecentFaults ranks the nodes that have failed before a time. A fault's weight has a half-life of 30 days.
func (log faultLog) byRecentFaults(at time.Time) []string {
	weights := map[string]float64{}
	for node, faults := range log {
		for _, f := range faults {
			if f.Start.Before(at) {
				weights[node] += math.Exp2(-at.Sub(f.Start).Hours() / (30 * 24))
			}
		}
	}
	return slices.SortedFunc(maps.Keys(weights), func(a, b string) int {
		return cmp.Or(cmp.Compare(weights[b], weights[a]), cmp.Compare(a, b))
	})
}

// backtestSuspects ranks the nodes each day, and counts how many of the first five and twenty fail in the
// next 30 days.
func backtestSuspects(t *testing.T, s *store, log faultLog, bounds tally.Span) {
	// The size of the fleet that the log is from. The log itself names only the nodes that have failed.
	const fleetSize = 400
	named := map[string]int{}
	failed := map[string]int{}
	first := tally.HourStart(bounds.Start).Add(predictionHorizon)
	for at := first; at.Add(predictionHorizon).Before(bounds.End); at = at.AddDate(0, 0, 1) {
		isAhead := func(f loggedFault) bool { return tally.Span{Start: at, End: at.Add(predictionHorizon)}.Has(f.Start) }
		count := func(ranking string, nodes []string, limit int) {
			for _, node := range nodes[:min(limit, len(nodes))] {
				named[ranking]++
				if slices.ContainsFunc(log[node], isAhead) {
					failed[ranking]++
				}
			}
		}
		suspects, err := s.suspects(at)
		require.NoError(t, err)
		ranked := func(order func(a, b Suspect) int) (nodes []string) {
			for _, n := range slices.SortedFunc(slices.Values(suspects.Nodes), order) {
				nodes = append(nodes, n.Node)
			}
			return nodes
		}
		for name, nodes := range map[string][]string{
			"Varve": ranked(func(a, b Suspect) int { return a.Rank - b.Rank }),
			"number": ranked(func(a, b Suspect) int {
				return cmp.Or(len(b.Episodes)-len(a.Episodes), cmp.Compare(a.Node, b.Node))
			}),
			"latest": ranked(func(a, b Suspect) int {
				return cmp.Or(lastFailure(b).Compare(lastFailure(a)), cmp.Compare(a.Node, b.Node))
			}),
			"half-life": log.byRecentFaults(at),
		} {
			count(name+" 5", nodes, 5)
			count(name+" 20", nodes, 20)
		}
		count("all", slices.Collect(maps.Keys(log)), fleetSize)
		named["all"] += fleetSize - len(log) // Those that never fail.
	}
	percent := map[string]float64{}
	for ranking, n := range named {
		percent[ranking] = 100 * float64(failed[ranking]) / float64(n)
	}
	t.Logf("%d days: %v", named["all"]/fleetSize, percent)
	// These percentages are measured, not derived. "all" is the base rate, which a random ranking would reach.
	want := map[string]float64{
		"Varve 20": 25.4, "half-life 20": 24.4, "latest 20": 25.6, "number 20": 21.8, "all": 9.4,
		"Varve 5": 33.4, "half-life 5": 28.4, "latest 5": 31.7, "number 5": 27.2,
	}
	assert.InDeltaMapValues(t, want, percent, 0.05)
}

func lastFailure(s Suspect) (start time.Time) {
	for _, e := range s.Episodes {
		start = e.Start
	}
	return start
}
