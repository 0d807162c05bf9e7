package compactor

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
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
// samples of those would otherwise stay in its files.
func (j monthJob) isSplit() bool {
	return slices.ContainsFunc(j.days, func(d *block.Manifest) bool {
		return d.Name() != j.days[0].Name() || len(d.WholeBlock().Days) > len(j.days)
	})
}

// monthWaitPeriod is how long to wait for backfill after a month ends. Later backfill rewrites the whole block.
const monthWaitPeriod = 48 * time.Hour

// planMonths returns jobs at the coarsest resolution, newest first, for two kinds of month: one that has ended but is
// still split across several blocks, and one whose monthly block has a day in rewrites, the pending purge and retention
// jobs. live lists the raw blocks and usable the downsampled ones, both sorted by time. include selects the days that
// may share a block.
func planMonths(
	live, usable []*block.Manifest, include func(*block.Manifest) bool, rewrites []rewriteJob, now time.Time,
) (jobs []job) {
	byMonth := map[int64][]*block.Manifest{}
	for _, d := range usable {
		month := block.MonthRange(d.From)
		if d.Resolution == downsample.Coarsest().Width && d.To-d.From == 24*time.Hour.Milliseconds() {
			byMonth[month.From] = append(byMonth[month.From], d)
		}
	}
	for _, from := range slices.Backward(slices.Sorted(maps.Keys(byMonth))) {
		j, dropsData := monthJob{TimeRange: block.MonthRange(from)}, false
		// If a day has two versions, use the first, as queriers do.
		for _, d := range slices.CompactFunc(byMonth[from], func(a, b *block.Manifest) bool { return a.From == b.From }) {
			if !include(d) {
				continue
			}
			// Ignore tombstones unless a rewrite is planned. Applying one here drops every aggregate that it overlaps,
			// whereas purging the raw block and downsampling it again removes only the deleted samples.
			input := d.WithoutTombstones()
			if i := slices.IndexFunc(rewrites, func(r rewriteJob) bool { return r.original == d }); i >= 0 {
				input, dropsData = rewrites[i].Manifest, dropsData || d.IsPartOfMonth()
			}
			j.days = append(j.days, input)
		}
		ended := now.Sub(time.UnixMilli(j.To)) >= monthWaitPeriod
		if dropsData || (ended && j.isSplit() && !j.awaitsDownsampling(live, byMonth[from])) {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// awaitedRaw returns the live raw blocks that a month waits for. It omits the days that are held back because of late
// samples. They may never be downsampled, and a monthly block keeps the deleted data of other days until it is
// rewritten.
func (t *tenantView) awaitedRaw() []*block.Manifest {
	return slices.DeleteFunc(slices.Clone(t.raw.Live), t.isHeldBack)
}

// lastingDownsampled returns the retained downsampled blocks, except those that are about to be rebuilt with the
// current replica labels.
func (t *tenantView) lastingDownsampled() []*block.Manifest {
	return slices.DeleteFunc(retainedDownsampled(t.downsampled), func(m *block.Manifest) bool {
		return !t.isQueryable(m) && !slices.ContainsFunc(block.Overlapping(t.raw.Live, m.From, m.To), t.lacksFormerLabel)
	})
}

// awaitsDownsampling reports whether any raw block in the month has yet to be downsampled.
func (j monthJob) awaitsDownsampling(live, downsampled []*block.Manifest) bool {
	return slices.ContainsFunc(live, func(raw *block.Manifest) bool {
		return j.Overlaps(raw.TimeRange()) &&
			!slices.ContainsFunc(downsampled, func(d *block.Manifest) bool { return d.Supersedes(raw) })
	})
}
