package compactor

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
)

// monthJob combines a month's daily blocks of the coarsest resolution into one block.
type monthJob struct {
	block.TimeRange
	days []*block.Manifest // Sorted by time. Data that is due for removal is masked.
}

func (j monthJob) key() string { return fmt.Sprintf("month/%d", j.From) }

func (j monthJob) describe() string {
	return "write monthly block " + time.UnixMilli(j.From).UTC().Format("2006-01")
}

func (j monthJob) plan(_ *Compactor, _ *tenantView, w *workspace) output {
	return output{Plan: build.PlanMonth(w.open(j.days...))}
}

// isSplit reports whether the days are stored in more than one block, or in one that has other days too. Deleted
// samples of those other days would otherwise stay in its files.
// The days of one monthly block all have that block's name.
func (j monthJob) isSplit() bool {
	return slices.ContainsFunc(j.days, func(d *block.Manifest) bool {
		return d.Name() != j.days[0].Name() || len(d.WholeBlock().Days) > len(j.days)
	})
}

// monthWaitPeriod is how long to wait for sample backfills after a month ends. A later one rewrites the whole block.
const monthWaitPeriod = 48 * time.Hour

// planMonths returns jobs at the coarsest resolution, newest first, for two kinds of month: one that has ended but is
// still split across several blocks, and one whose monthly block has a day in rewrites, the pending purge and retention
// jobs.
func planMonths(t *tenantView, rewrites []rewriteJob) (jobs []job) {
	// A day that is held back because of late samples may never be downsampled. Its month must not wait for it, because a
	// monthly block keeps the deleted data of other days until it is rewritten.
	awaitsDownsampling := func(day *catalog.Period) bool {
		return len(day.Received) > 0 && !day.IsDownsampled(day.Coarsest()) && !t.isHeldByLateSamples(day)
	}
	monthOf := func(day *catalog.Period) block.TimeRange { return block.MonthRange(day.From) }
	for days := range source.Runs(t.days, monthOf) {
		hasEnded := t.now.Sub(time.UnixMilli(monthOf(days[0]).To)) >= monthWaitPeriod
		isFinal := hasEnded && !slices.ContainsFunc(days, awaitsDownsampling)
		// Days that still have the series of both HA replicas get a separate monthly block, because they would otherwise
		// add replica labels to the block of the deduplicated days.
		for _, deduplicated := range []bool{false, true} {
			include := func(m *block.Manifest) bool { return m.IsDeduplicatedBy(t.replicaLabels) == deduplicated }
			j, dropsData := newMonthJob(days, include, rewrites)
			if dropsData || (isFinal && j.isSplit()) {
				jobs = append(jobs, j)
			}
		}
	}
	slices.Reverse(jobs)
	return jobs
}

// newMonthJob returns the job for those days of a month whose blocks satisfy include. dropsData is set if it removes
// data from an existing monthly block.
func newMonthJob(
	days []*catalog.Period, include func(*block.Manifest) bool, rewrites []rewriteJob,
) (j monthJob, dropsData bool) {
	j.TimeRange = block.MonthRange(days[0].From)
	for _, day := range days {
		// Lasting omits the blocks that are about to be rebuilt with other replica labels.
		versions := day.Lasting(day.Coarsest())
		if len(versions) == 0 || day.TimeRange != block.UTCDays.Day(day.From) || !include(versions[0]) {
			continue
		}
		// Ignore tombstones unless a rewrite is planned. Applying one here drops every aggregate that it overlaps,
		// whereas purging the raw block and downsampling it again removes only the deleted samples.
		m := versions[0]
		input := m.WithoutTombstones()
		if i := slices.IndexFunc(rewrites, func(r rewriteJob) bool { return r.original == m }); i >= 0 {
			input = rewrites[i].Manifest
			dropsData = dropsData || m.IsPartOfMonth()
		}
		j.days = append(j.days, input)
	}
	return j, dropsData
}
