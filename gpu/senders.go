package gpu

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// Two mistakes of senders make queries wrong without any error: an HA pair whose replica label Varve does not know (see
// doctor_replicas.go), and OTLP senders that claim to be one instance (see doctor_otlp.go). Both show as series that
// are written at the same time, and differ only in a few labels.
//
// Unlike the rest of the doctor, these checks run unasked. Each therefore counts series at a single time, and then
// reads the history of a bounded number of examples.

// Each job has a few examples, because one may prove harmless.
const examplesPerJob, maxSenderExamples = 3, 30

// CheckSenders returns those problems of Diagnose that come from how senders label their series.
func (m *Model) CheckSenders(ctx context.Context, query rules.QueryFunc, at time.Time, p Patient) ([]Problem, error) {
	d := newSenderDoctor(ctx, query, at, &m.cfg)
	d.checkSenders(m.Spec(nil, SplitSources(p.Sources)).readers, p)
	return d.Problems, d.err
}

// newSenderDoctor returns a doctor that is ready only for the checks of senders.
func newSenderDoctor(ctx context.Context, query rules.QueryFunc, at time.Time, cfg *Config) *doctor {
	query = query.AsInternal()
	run := func(q rules.Query) (promql.Matrix, error) { return query(ctx, q) }
	return &doctor{Diagnosis: Diagnosis{Time: at}, cfg: cfg, run: run}
}

func (d *doctor) checkSenders(readers []source.Reader, p Patient) {
	for _, pair := range d.findPairs(readers, p.ReplicaLabels) {
		d.Problems = append(d.Problems, pair.Problem())
	}
	d.checkSharedInstances(p.ResourceLabels)
}

// largestGroups groups the series of a selector by some labels, and counts them. It returns the largest groups of each
// job, the largest first. jobLabels identify a job, and must be among groupLabels.
func (d *doctor) largestGroups(
	selector rules.Selector, lookback time.Duration, jobLabels, groupLabels []string,
) promql.Matrix {
	expr := fmt.Sprintf("topk by (%s) (%d, count by (%s) (%s))",
		quoteAll(jobLabels), examplesPerJob, quoteAll(groupLabels), selector)
	groups := d.query(expr, d.Time, lookback)
	slices.SortFunc(groups, func(a, b promql.Series) int {
		return cmp.Or(cmp.Compare(b.Floats[0].F, a.Floats[0].F), labels.Compare(a.Metric, b.Metric))
	})
	return groups
}

// examplesAmong returns the first few results of largestGroups that have several series.
func examplesAmong(groups promql.Matrix) (examples []labels.Labels) {
	for _, g := range groups {
		if g.Floats[0].F > 1 && len(examples) < maxSenderExamples {
			examples = append(examples, g.Metric)
		}
	}
	return examples
}

func quoteAll(names []string) string {
	var quoted []string
	for _, name := range sortedSet(names) {
		quoted = append(quoted, strconv.Quote(name))
	}
	return strings.Join(quoted, ", ")
}

// sampleTimes returns series whose values are the times of their samples in the last window, in seconds.
func (d *doctor) sampleTimes(selector rules.Selector, window time.Duration) promql.Matrix {
	const stepsPerWindow = 40
	if d.err != nil {
		return nil
	}
	steps := rules.Steps{
		Start: d.Time.Add(-window).UnixMilli(), End: d.Time.UnixMilli(), Interval: window.Milliseconds() / stepsPerWindow,
	}
	times, err := d.run(rules.Query{Expr: fmt.Sprintf("timestamp(%s)", selector), Steps: steps, Lookback: window})
	if err != nil {
		d.err = fmt.Errorf("query the sample times of %s: %w", selector, err)
	}
	return times
}

// lifetime is the time from the first to the last sample of a result of sampleTimes.
type lifetime struct{ first, last float64 }

func lifetimeOf(s promql.Series) lifetime {
	return lifetime{first: s.Floats[0].F, last: s.Floats[len(s.Floats)-1].F}
}

func (a lifetime) seconds() float64 { return a.last - a.first }

// areConcurrent reports whether two results of sampleTimes have both been written for at least half of the time that
// either has. After a restart they do not overlap, and after a rollout only briefly.
func areConcurrent(a, b promql.Series) bool {
	ofA, ofB := lifetimeOf(a), lifetimeOf(b)
	both := lifetime{first: max(ofA.first, ofB.first), last: min(ofA.last, ofB.last)}
	either := lifetime{first: min(ofA.first, ofB.first), last: max(ofA.last, ofB.last)}
	// If a change is reverted, one series spans the other, but has no samples meanwhile.
	isInOverlap := func(p promql.FPoint) bool { return both.first <= p.F && p.F <= both.last }
	interleave := slices.ContainsFunc(a.Floats, isInOverlap) && slices.ContainsFunc(b.Floats, isInOverlap)
	return interleave && both.seconds() >= either.seconds()/2
}

// concurrentDifferences takes some results of sampleTimes, and compares the longest-lived with those that are
// concurrent with it. It returns each distinct list of labels in which they differ, the shortest first.
func concurrentDifferences(times promql.Matrix) (differences [][]string) {
	if len(times) == 0 {
		return nil
	}
	longest := slices.MaxFunc(times, func(a, b promql.Series) int {
		return cmp.Or(cmp.Compare(lifetimeOf(a).seconds(), lifetimeOf(b).seconds()), labels.Compare(b.Metric, a.Metric))
	})
	for _, other := range times {
		if names := differingLabels(longest.Metric, other.Metric); len(names) > 0 && areConcurrent(longest, other) {
			differences = append(differences, names)
		}
	}
	slices.SortFunc(differences, func(a, b []string) int {
		return cmp.Or(cmp.Compare(len(a), len(b)), slices.Compare(a, b))
	})
	return slices.CompactFunc(differences, slices.Equal)
}

func differingLabels(a, b labels.Labels) []string {
	differing := map[string]bool{}
	compare := func(l labels.Label) {
		if a.Get(l.Name) != b.Get(l.Name) {
			differing[l.Name] = true
		}
	}
	a.Range(compare)
	b.Range(compare)
	return slices.Sorted(maps.Keys(differing))
}
