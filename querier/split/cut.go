package split

import (
	"slices"
	"sort"

	"github.com/cespare/xxhash/v2"

	"github.com/varvedb/varve/querier/plan"
)

// Sum returns the work of some scans in samples, and the part of it that is in ingesters.
func Sum(work []Work) (total, recent float64) {
	for _, w := range work {
		total += w.Total()
		recent += w.Recent
	}
	return total, recent
}

// Count returns the number of pieces for some scans: one per querier, unless each would have less than minSamples.
func Count(work []Work, minSamples int64, queriers int) int {
	total, _ := Sum(work)
	return int(max(1, min(total/float64(minSamples), float64(queriers))))
}

// maxOverlap limits the samples that are read twice, because windows reach across a cut, as a fraction of all samples.
const maxOverlap = 0.15

// ByTime cuts the steps of a query into at most n ranges with similar work. It returns fewer if windows are long.
// work has an element for each scan (selector), whose Loads estimate its samples by time range.
func ByTime(r plan.Steps, work []Work, n int) (ranges []plan.Steps) {
	// Both sides of a cut read the samples in the overlap. For rate(x[1h]) at steps of 1m, that is about 59m.
	overlap := int64(0)
	for _, w := range work {
		mint, maxt := w.Bounds()
		overlap = max(overlap, maxt-mint-(r.End-r.Start)-r.Step)
	}
	if overlap > 0 {
		// Each cut rereads overlap ms, out of the r.End-r.Start+overlap that the whole query reads.
		maxCuts := int(maxOverlap * float64(r.End-r.Start+overlap) / float64(overlap))
		n = min(n, 1+maxCuts)
	}

	// upTo returns the work for the steps up to t.
	upTo := func(t int64) (samples float64) {
		for _, w := range work {
			_, maxt := w.Bounds()
			readTo := t + maxt - r.End // The last timestamp that the step at t reads, given the scan's offset.
			for _, l := range w.Loads {
				covered := min(max(readTo, l.From), l.To) - l.From
				samples += l.Samples * float64(covered) / float64(l.To-l.From)
			}
		}
		return samples
	}

	// Cut i goes where i/n of the work is done, rounded to the nearest step.
	// first is the part of the first step's window that any piece must read to get started, so it is not divided up.
	first, last := upTo(r.Start-r.Step), upTo(r.End)
	from := 0
	for i := 1; i < n; i++ {
		target := first + (last-first)*float64(i)/float64(n)
		to := sort.Search(r.Len(), func(step int) bool { return upTo(r.At(step)-r.Step/2) > target })
		if from < to && to < r.Len() {
			ranges = append(ranges, r.Slice(from, to))
			from = to
		}
	}
	return append(ranges, r.Slice(from, r.Len()))
}

// minRowsPerPoint is how many samples or aggregates must be read for each point that is sent without being aggregated.
// Otherwise, sending the points and their labels adds too much to the cost of computing them.
const minRowsPerPoint = 100

// WorthSharding reports whether to evaluate a node of the plan by shard, given the work of its scans.
func WorthSharding(s plan.Shardable, work []Work, minSamples int64) bool {
	reduces := func(w Work) bool {
		mint, maxt := w.Bounds()
		resolution := int64(defaultInterval)
		if len(w.Ranges) > 0 {
			resolution = max(resolution, w.Ranges[0].Resolution)
		}
		rowsPerSeries := (maxt - mint) / resolution
		return rowsPerSeries/int64(s.Steps.Len()) >= minRowsPerPoint
	}
	total, recent := Sum(work)
	isLarge := total >= float64(minSamples)
	// Fetching the copies of a series from ingesters costs several times as much as passing on its result.
	mostlyRecent := recent > total/2
	return isLarge && (s.PartialAggregation || mostlyRecent || slices.ContainsFunc(work, reduces))
}

// Assign assigns each piece to a different querier. queriers must be sorted by name, and at least as many as pieces.
// The pieces must be of one query. It also sets their Coordinator to the local querier's name.
//
// The choice does not depend on the coordinator, and keeps the pieces in order. Each querier therefore keeps reading,
// and caching, the same part of a dashboard's data. If there are more queriers than pieces, neighbors take turns by
// query: with two pieces and four queriers, some queries use queriers 0 and 2, and the others 1 and 3.
func Assign(pieces []*Piece, queriers []Querier) []Task {
	tasks := make([]Task, len(pieces))
	self := slices.IndexFunc(queriers, Querier.isLocal)
	for i, p := range pieces {
		if self >= 0 {
			p.Coordinator = queriers[self].Name
		}
		turn := int(xxhash.Sum64(p.GetQuery()) % uint64(len(queriers)))
		tasks[i] = Task{Piece: p, Querier: queriers[(i*len(queriers)+turn)/len(pieces)]}
	}
	return tasks
}
