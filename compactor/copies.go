package compactor

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Nearly every dashboard includes today, which is not compacted until tomorrow morning. Meanwhile, each base range that
// has settled is treated like a small day: it is deduplicated, and then projected. The results are disposable.
//
// A day is open while uploads for it are still expected.

// copyJob writes the next disposable copy of a base range.
type copyJob struct {
	period  *catalog.Period
	project bool // The range is deduplicated already.
}

func (j copyJob) key() string { return fmt.Sprintf("copy/%d/%t", j.period.From, j.project) }

func (j copyJob) describe() string {
	if j.project {
		return "project the range starting at " + cliutil.Time(j.period.From)
	}
	return "deduplicate the range starting at " + cliutil.Time(j.period.From)
}

func (j copyJob) plan(c *Compactor, t *tenantView, w *workspace) output {
	if j.project {
		return output{Plan: build.PlanProjection(w.open(j.period.Deduplicated.Block)[0])}
	}
	in := c.deduplicationInput(t, w, mergeAll(j.period))
	in.Disposable = true
	return output{Plan: build.PlanRaw(in)}
}

// planCopies returns a job for each settled range of an open day that lacks a copy, newest first. It leaves out the
// ranges whose inputs one of the merges is about to replace.
func planCopies(t *tenantView, merges []mergeJob, cfg Config) (jobs []job) {
	// Deduplication works on whole hours, which the shorter ranges of tests do not have.
	if cfg.blockRanges != block.UTCDays {
		return nil
	}
	// A small range is fast enough as it is, and each copy leaves a commit in the catalog for ever.
	isLarge := func(m *block.Manifest) bool {
		return build.IsWorthProjecting(m.TimeRange(), max(m.NumShards(), cfg.MinShards), m.LabelSets)
	}
	for _, day := range t.days {
		// Queries read the copies only while the day needs compaction and still has all its raw samples.
		if !isOpen(day, cfg, t.now) || !day.AcceptsDisposableParts() {
			continue
		}
		for from := day.From; from < day.To; from += int64(cfg.blockRanges) {
			p := t.periods.At(cfg.blockRanges.Base(from))
			awaitsMerge := slices.ContainsFunc(merges, func(j mergeJob) bool { return j.Overlaps(p.Inputs()) })
			// A copy assumes that the received blocks still have every raw sample of every HA replica (CanBeCopied).
			if !p.CanBeCopied() || !isSettled(p, cfg, t.now) || awaitsMerge || t.awaitsUndoWindow(mergeAll(p)) {
				continue
			}
			lacksProjection := p.Aggregates[0].State == catalog.Absent // A projection is stored as a 5m block.
			switch m := p.Deduplicated.Block; {
			case m == nil && slices.ContainsFunc(p.Received, isLarge):
				jobs = append(jobs, copyJob{period: p})
			case m != nil && isLarge(m) && lacksProjection:
				jobs = append(jobs, copyJob{period: p, project: true})
			}
		}
	}
	slices.Reverse(jobs)
	return jobs
}

// isSettled guesses whether all inputs of a base range have been uploaded. A wrong guess only wastes a copy.
//
// For example, the range from 10:00 to 12:00 of an HA pair also needs the block from 12:00 to 14:00. Ingesters cut that
// at 15:00, so with a wait period of 20 minutes, the range settles at 15:20 or later.
func isSettled(p *catalog.Period, cfg Config, now time.Time) bool {
	// With HA replicas, Inputs includes the next hour. As in Prometheus, a block is cut half a range after its end.
	last := cfg.blockRanges.Base(p.Inputs().MaxTime())
	cutAt := time.UnixMilli(last.To + int64(cfg.blockRanges)/2)
	return min(now.Sub(cutAt), quietFor(p, now)) >= cfg.WaitPeriod
}
