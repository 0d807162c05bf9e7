package compactor

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
)

// planJobs returns the tenant's jobs in order of priority. The jobs are valid even if there is an error.
//
// Each job writes one block, and the tenant is then planned again. A day thus goes through these steps one at a time,
// and starts over from whichever part is no longer current; see catalog.Period.
func (c *Compactor) planJobs(ctx context.Context, t *tenantView) (jobs []job, err error) {
	// Merge and deduplicate the received blocks. A merge is held back if it adds samples to a series whose raw samples
	// have expired, because the series' aggregates would then be rebuilt from those few alone.
	merges, mergeErr := c.holdBackLateSamples(ctx, t, planMerges(t.days, c.cfg, t.now))
	merges = slices.DeleteFunc(merges, func(j mergeJob) bool {
		// Such a day has corrupt aggregates that are the only copy of some series, and that only a restore can repair.
		awaitsOperator := len(j.period.Unrecoverable) > 0
		// A merge also waits if it would change what a tombstone masks, or make new replica labels irreversible.
		return awaitsOperator || t.awaitsUndoWindow(j)
	})
	for _, j := range merges {
		jobs = append(jobs, j)
	}

	// Write the disposable copies that speed up queries of days that are still open.
	jobs = append(jobs, planCopies(t, merges, c.cfg)...)

	// Write the 1h aggregates and the projection, and the other aggregates where that lets raw samples expire.
	downsamplings, downsampleErr := c.planDownsampling(ctx, t)
	jobs = append(jobs, downsamplings...)

	// Remove what has been deleted or has expired.
	purges, purgeErr := c.planPurges(ctx, t)
	rewrites := slices.Concat(purges, c.planRetention(t))
	for _, j := range rewrites {
		if !j.IsPartOfMonth() { // The others are rewritten together by a monthJob.
			jobs = append(jobs, j)
		}
	}

	// Combine the coarsest aggregates into months.
	jobs = append(jobs, planMonths(t, rewrites)...)
	return jobs, errors.Join(mergeErr, downsampleErr, purgeErr)
}

// mergeJob merges the raw blocks in a time range.
type mergeJob struct {
	block.TimeRange
	period *catalog.Period   // The day that has the range.
	inputs []*block.Manifest // Its received blocks, or those with exactly that range.
}

// mergeAll returns the job that takes a period one step closer to a deduplicated block.
func mergeAll(p *catalog.Period) mergeJob {
	return mergeJob{TimeRange: p.TimeRange, period: p, inputs: p.Received}
}

// key depends only on the time range, so that ownership is stable as inputs are added.
func (j mergeJob) key() string { return fmt.Sprintf("%d/%d", j.To-j.From, j.From) }

func (j mergeJob) describe() string {
	from := time.UnixMilli(j.From).UTC().Format(time.RFC3339)
	return fmt.Sprintf("merge %d blocks starting at %s", len(j.inputs), from)
}

// planMerges returns the merge jobs that are due, newest first. While a day is open (still expecting uploads), only
// blocks with identical ranges are merged. After that, all its blocks are merged into a daily block and deduplicated.
func planMerges(days []*catalog.Period, cfg Config, now time.Time) (jobs []mergeJob) {
	for _, day := range slices.Backward(days) {
		if day.TimeRange != cfg.blockRanges.Day(day.From) {
			continue // Its block was written with a longer block duration.
		}
		if isOpen(day, cfg, now) {
			jobs = append(jobs, planOpenDay(day, cfg, now)...)
			continue
		}
		// waitElapsed looks only at the day's own blocks. quietFor also covers those of the next hour (Period.Next).
		if day.NeedsCompaction() && waitElapsed(day.Received, cfg, now) && quietFor(day, now) >= cfg.WaitPeriod {
			jobs = append(jobs, mergeAll(day))
		}
	}
	return jobs
}

// isOpen reports whether uploads for a day are still expected. Those include the first block of the next day, because
// deduplication reads past midnight.
func isOpen(day *catalog.Period, cfg Config, now time.Time) bool {
	nextDayFirstRange := cfg.blockRanges.Base(day.To)
	closesAt := time.UnixMilli(nextDayFirstRange.To).Add(cfg.uploadGracePeriod)
	return now.Before(closesAt)
}

// planOpenDay returns a job for each range that has several blocks, newest first.
func planOpenDay(day *catalog.Period, cfg Config, now time.Time) (jobs []mergeJob) {
	for same := range source.Runs(day.Received, (*block.Manifest).TimeRange) {
		if len(same) > 1 && waitElapsed(same, cfg, now) && keepsOrder(same, day.Received) {
			jobs = append(jobs, mergeJob{TimeRange: same[0].TimeRange(), period: day, inputs: same})
		}
	}
	slices.Reverse(jobs)
	return jobs
}

// keepsOrder reports whether merging blocks of one range would leave the first value of each sample the first. The
// result counts as stored when its oldest input was, so no other block of that time may have come between the inputs.
func keepsOrder(inputs, all []*block.Manifest) bool {
	oldest, newest := int64(math.MaxInt64), int64(0)
	for _, m := range inputs {
		oldest, newest = min(oldest, m.OldestTime()), max(newest, m.OldestTime())
	}
	merged := inputs[0].TimeRange()
	return !slices.ContainsFunc(all, func(m *block.Manifest) bool {
		isOther := m.TimeRange() != merged && m.TimeRange().Overlaps(merged)
		return isOther && oldest < m.OldestTime() && m.OldestTime() < newest
	})
}

// waitElapsed reports whether the newest block was created long enough ago to merge. A sample backfill of under 10% of
// the largest block waits longer, so that more can be batched with it, because each merge rewrites the whole range.
func waitElapsed(blocks []*block.Manifest, cfg Config, now time.Time) bool {
	var total, largest, newest int64
	hasAllRawSamples := true
	for _, m := range blocks {
		hasAllRawSamples = hasAllRawSamples && m.FullyRetained()
		total += m.Samples
		largest = max(largest, m.Samples)
		// Sources are the ULIDs of the original uploads, so merging blocks does not restart the wait.
		newest = max(newest, block.NewestTime(m.Sources, latestPlausible(now)))
	}
	wait := cfg.WaitPeriod
	isSmallMerge := len(blocks) > 1 && total-largest < largest/10
	// Queries can combine raw blocks by themselves. But without all raw samples, they read outdated aggregates.
	if isSmallMerge && hasAllRawSamples {
		wait = max(wait, cfg.smallMergeWaitPeriod)
	}
	return now.Sub(time.UnixMilli(newest)) >= wait
}

// quietFor returns how long the inputs of a period have gained no data.
func quietFor(p *catalog.Period, now time.Time) time.Duration {
	return now.Sub(time.UnixMilli(p.LastArrival(latestPlausible(now))))
}

// maxClockSkew is how far the clock of a healthy writer can be ahead of the compactor's.
const maxClockSkew = 10 * time.Minute

// latestPlausible returns the latest creation time that is believed in a source ID, in Unix milliseconds. A later one
// is from a clock that was ahead, and would postpone a merge by as much.
func latestPlausible(now time.Time) int64 { return now.Add(maxClockSkew).UnixMilli() }
