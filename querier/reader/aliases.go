package reader

import (
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// This file merges the aggregates of a metric's aliases: the other names under which the same readings are stored.
// Package merge decides their precedence, and merges raw samples by picking an alias for each one. That cannot work for
// an aggregate of many samples. See docs/design/deduplication.md.

// aliasTolerance is the maximum difference, in ms, at which two aliases are considered to start or end together.
const aliasTolerance = 60_000

// dropDuplicates resolves overlaps between the aggregates in [start, mid), from the preferred name, and those from mid
// on, from another alias. Aggregates cannot be split, so if the samples of two overlap in time, only one is kept. The
// alias wins if its samples end later, or end at the same time and start earlier, all to within aliasTolerance.
func (w *worker) dropDuplicates(start, mid int, preferred, other merge.StoredName) {
	if preferred == other {
		// Two files of one stored series hold different samples.
		return
	}
	cols := &w.aggregates.Columns
	// starts holds the start of each aggregate's interval. firsts and lasts hold the times of its first and last sample.
	starts := w.aggregates.starts
	counts := cols[encoding.Count]
	firsts, lasts := cols[encoding.FirstTime], cols[encoding.LastTime]
	w.aggregates.drop(mid, func(i int) bool {
		k, found := slices.BinarySearch(starts[start:mid], starts[i])
		if !found {
			return false
		}
		k += start // The preferred name's aggregate for the same interval as the alias' aggregate i.
		switch {
		case counts[i] == 0: // the alias has only a stale marker here, and the preferred name continues
			return true
		case counts[k] == 0: // the preferred name has only a stale marker; sort it first, or it would hide the alias
			firsts[k] = starts[k]
			return false
		}
		w.reader.aliasesOverlap.Store(true) // Annotates the result, even if both aggregates are kept.
		disjoint := firsts[i] > lasts[k] || lasts[i] < firsts[k]
		if disjoint {
			return false
		}
		endsLaterBy := lasts[i] - lasts[k]
		startsEarlierBy := firsts[k] - firsts[i]
		aliasWins := endsLaterBy > aliasTolerance || (endsLaterBy >= -aliasTolerance && startsEarlierBy > aliasTolerance)
		if aliasWins { // drop can remove only aggregate i, so empty the other one instead.
			w.countDuplicates(preferred, cols[encoding.Time][k], counts[k])
			counts[k] = 0
			firsts[k] = starts[k]
			return false
		}
		w.countDuplicates(other, cols[encoding.Time][i], counts[i])
		return true
	})
}

// countDuplicates records that n samples of a stored series were dropped in favor of an alias, in the interval that
// ends at end. If the query reads value distributions, the count is kept per day instead.
// The counts are used to discard the same duplicates from boundary samples and distributions.
func (w *worker) countDuplicates(name merge.StoredName, end, n int64) {
	if w.reader.mode == readDistributions {
		end = downsample.IntervalEnd(end, plan.DayMillis)
	}
	if w.duplicates == nil {
		w.duplicates = map[merge.StoredName]map[int64]int64{}
	}
	if w.duplicates[name] == nil {
		w.duplicates[name] = map[int64]int64{}
	}
	w.duplicates[name][end] += n
}
