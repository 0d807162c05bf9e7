package compactor

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
)

// mergeJob merges the raw blocks in a time range.
type mergeJob struct {
	block.TimeRange
	// inputs are all blocks in the range that are not superseded.
	inputs []*block.Manifest
}

// key depends only on the time range, so that ownership is stable as inputs are added.
func (j mergeJob) key() string { return fmt.Sprintf("%d/%d", j.To-j.From, j.From) }

func (j mergeJob) describe() string {
	from := time.UnixMilli(j.From).UTC().Format(time.RFC3339)
	return fmt.Sprintf("merge %d blocks starting at %s", len(j.inputs), from)
}

// planMerges returns the merge jobs that are due, newest first. While a day is open (still expecting uploads), only
// blocks with identical ranges are merged. After that, all its blocks are merged into a daily block and deduplicated.
func planMerges(raw catalog.LiveSet, replicaLabels []string, cfg Config, now time.Time) (jobs []mergeJob) {
	for _, day := range groupByDay(raw.Live, cfg.blockRanges) {
		// Wait for the first block of the next day as well, because deduplication reads past midnight.
		closesAt := time.UnixMilli(cfg.blockRanges.Base(day.To).To).Add(cfg.uploadGracePeriod)
		if now.Before(closesAt) {
			jobs = append(jobs, planOpenDay(day.inputs, cfg, now)...)
		} else if waitElapsed(day.inputs, cfg, now) && !isCompacted(day, raw.Intact, replicaLabels) {
			jobs = append(jobs, day)
		}
	}
	return jobs
}

// groupByDay returns for each day the job that would merge all of its blocks, newest first.
func groupByDay(live []*block.Manifest, ranges block.Ranges) (days []mergeJob) {
	byDay := map[int64][]*block.Manifest{}
	for _, m := range live {
		if day := ranges.Day(m.From); m.To <= day.To {
			byDay[day.From] = append(byDay[day.From], m)
		}
	}
	for _, from := range slices.Backward(slices.Sorted(maps.Keys(byDay))) {
		days = append(days, mergeJob{ranges.Day(from), byDay[from]})
	}
	return days
}

// planOpenDay returns a job for each range that has several blocks, newest first. blocks must be sorted by time.
func planOpenDay(blocks []*block.Manifest, cfg Config, now time.Time) (jobs []mergeJob) {
	for same := range source.Runs(blocks, (*block.Manifest).TimeRange) {
		if len(same) > 1 && waitElapsed(same, cfg, now) {
			jobs = append(jobs, mergeJob{same[0].TimeRange(), same})
		}
	}
	slices.Reverse(jobs)
	return jobs
}

// waitElapsed reports whether the newest block was created long enough ago to merge. A backfill of under 10% of the
// largest block waits longer, so that more can be batched with it, because each merge rewrites the whole range.
func waitElapsed(blocks []*block.Manifest, cfg Config, now time.Time) bool {
	var total, largest int64
	for _, m := range blocks {
		total += m.Samples
		largest = max(largest, m.Samples)
	}
	wait := cfg.WaitPeriod
	if len(blocks) > 1 && total-largest < largest/10 {
		wait = max(wait, cfg.backfillWaitPeriod)
	}
	return now.Sub(time.UnixMilli(newestArrival(blocks, now))) >= wait
}

// maxClockSkew is how far the clock of a healthy writer can be ahead of the compactor's.
const maxClockSkew = 10 * time.Minute

// newestArrival estimates when the blocks last gained data, in Unix milliseconds, from the times in their source IDs.
// It ignores times in the future. They are from a clock that was ahead, and would postpone a merge by as much.
func newestArrival(blocks []*block.Manifest, now time.Time) (newest int64) {
	latestPlausible := now.Add(maxClockSkew).UnixMilli()
	for _, m := range blocks {
		for _, id := range m.Sources {
			if created := int64(id.Time()); created <= latestPlausible {
				newest = max(newest, created)
			}
		}
	}
	return newest
}

// isCompacted reports whether a day consists of a single daily block and, if deduplication is needed, its deduplicated
// version. intact must be sorted by time.
func isCompacted(day mergeJob, intact []*block.Manifest, replicaLabels []string) bool {
	isDay := func(m *block.Manifest) bool { return m.TimeRange() == day.TimeRange }
	if len(day.inputs) > 1 || !isDay(day.inputs[0]) {
		return false
	}
	return !day.inputs[0].NeedsDeduplication(replicaLabels) ||
		slices.ContainsFunc(catalog.FullyCompacted(intact, day.inputs, replicaLabels), isDay)
}
