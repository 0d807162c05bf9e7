package compactor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
)

// monthJob combines a month's daily blocks of one resolution into one block.
type monthJob struct {
	block.TimeRange
	days []*block.Manifest // Sorted by time. Data that is due for removal is masked.
}

func (j monthJob) key() string { return fmt.Sprintf("month/%d/%d", j.days[0].Resolution, j.From) }

func (j monthJob) describe() string {
	return "write monthly block " + time.UnixMilli(j.From).UTC().Format("2006-01")
}

func (j monthJob) run(ctx context.Context, _ *Compactor, t *tenantView, w *workspace) error {
	write := build.WriteMonth
	if j.days[0].Resolution == 0 {
		write = build.WriteRawMonth
	}
	_, err := w.upload(ctx, func(out build.Output) (*block.Manifest, error) { return write(ctx, out, w.open(j.days...)) })
	if errors.Is(err, build.ErrReplicaChanged) && !slices.Contains(t.state.closedMonths, j.key()) {
		t.state.closedMonths, err = append(t.state.closedMonths, j.key()), nil
	}
	return err
}

// isSplit reports whether the days are stored in more than one block.
func (j monthJob) isSplit() bool {
	return slices.ContainsFunc(j.days, func(d *block.Manifest) bool { return d.Name() != j.days[0].Name() })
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
		if dropsData || ended && j.isSplit() && !j.awaitsDownsampling(live, byMonth[from]) {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// A raw or 5m day joins a monthly block only if it is small. That bounds the cost of reading one day of the block, and
// of rewriting it whenever a day changes.
const (
	smallDayBytes   = 256 << 10
	smallDaySamples = 500_000
)

// planSmallMonths returns jobs, newest first, that keep the small days of each past month in one block. blocks are the
// retained raw or 5m blocks, sorted by time. A day that changes gets a daily block again, which supersedes its part of
// the monthly block. The monthly block is then rewritten without delay, because that part may hold deleted data.
func planSmallMonths(t *tenantView, blocks []*block.Manifest, wait time.Duration, now time.Time) (jobs []job) {
	byMonth := map[block.TimeRange][]*block.Manifest{}
	for _, m := range blocks {
		byMonth[block.MonthRange(m.From)] = append(byMonth[block.MonthRange(m.From)], m)
	}
	newestFirst := func(a, b block.TimeRange) int { return cmp.Compare(b.From, a.From) }
	for _, month := range slices.SortedFunc(maps.Keys(byMonth), newestFirst) {
		blocks := byMonth[month]
		j := monthJob{month, blocks}
		isRecent := func(m *block.Manifest) bool { return now.Sub(time.UnixMilli(m.NewestSourceTime())) < wait }
		hasReplicas := func(m *block.Manifest) bool { return m.IsPartOfMonth() && !m.Deduplicated(t.replicaLabels) }
		open := now.Sub(time.UnixMilli(j.To)) >= monthWaitPeriod && !slices.Contains(t.state.closedMonths, j.key()) &&
			!slices.ContainsFunc(blocks, isRecent) && !slices.ContainsFunc(blocks, hasReplicas) &&
			!j.awaitsDownsampling(t.awaitedRaw(), block.Overlapping(t.downsampled, j.From, j.To))
		j.days = nil
		for _, m := range blocks {
			small := m.To-m.From == 24*time.Hour.Milliseconds() && m.Bytes() <= smallDayBytes &&
				(m.Samples <= smallDaySamples || m.Resolution > 0)
			alone := len(block.Overlapping(blocks, m.From, m.To)) == 1
			repeated := len(j.days) > 0 && j.days[len(j.days)-1].From == m.From
			if !repeated && (m.IsPartOfMonth() || open && small && alone && m.Deduplicated(t.replicaLabels)) {
				j.days = append(j.days, m.WithoutTombstones())
			}
		}
		if len(j.days) > 0 && (j.isSplit() || len(j.days) < len(j.days[0].WholeBlock().Days)) {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// extractDay copies a day of a monthly raw block to a daily block in the workspace. It returns other blocks unchanged.
func (w *workspace) extractDay(ctx context.Context, b build.Block) (build.Block, error) {
	if !b.IsPartOfMonth() {
		return b, nil
	}
	dir, err := os.MkdirTemp(w.dir, "day-*")
	if err != nil {
		return b, err
	}
	tombstones := b.Tombstones()
	b.Manifest = b.WithoutTombstones()
	m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{
		From: b.From, To: b.To, Blocks: []build.Block{b}, Sources: b.Sources, KeepReplicaLabels: b.SingleReplicaLabels,
	})
	if err != nil {
		return b, err
	}
	b.Manifest = block.AttachTombstones([]*block.Manifest{m}, tombstones)[0]
	b.Reader = scan.NewReader(scan.Dir(dir), tableCacheBytes, nil)
	return b, nil
}

// awaitedRaw returns the live raw blocks that a month waits for. It omits the days that are held back because of late
// samples. They may never be downsampled, and a monthly block keeps the deleted data of other days until it is
// rewritten.
func (t *tenantView) awaitedRaw() []*block.Manifest {
	return slices.DeleteFunc(slices.Clone(t.raw.Live), func(m *block.Manifest) bool {
		return slices.ContainsFunc(t.state.heldDays, m.TimeRange().Overlaps)
	})
}

// awaitsDownsampling reports whether any raw block in the month has yet to be downsampled.
func (j monthJob) awaitsDownsampling(live, downsampled []*block.Manifest) bool {
	return slices.ContainsFunc(live, func(raw *block.Manifest) bool {
		return j.Overlaps(raw.TimeRange()) &&
			!slices.ContainsFunc(downsampled, func(d *block.Manifest) bool { return d.Supersedes(raw) })
	})
}
