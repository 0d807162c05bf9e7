package importer

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// sourceBlock is a TSDB block in the source.
type sourceBlock struct {
	*bucket.Meta
	files []bucket.File // With their sizes.
	bytes int64         // Total file size.
	skip  skipReason    // Empty if the block is usable.
	err   error         // Set if the block is corrupt.

	tombstones []byte // Content of the tombstones file, or nil if the block has no tombstones.
}

// resolution returns the width of the block's aggregates in milliseconds, or 0 if it has raw samples.
func (b *sourceBlock) resolution() int64 { return b.Thanos.Downsample.Resolution }

func (b *sourceBlock) timeRange() block.TimeRange { return block.TSDBRange(b.BlockMeta) }

// skipReason explains in the report why a TSDB block was not imported.
type skipReason string

const (
	skipIncomplete skipReason = "incomplete upload, no meta.json"
	skipMarked     skipReason = "marked for deletion"
	skipUnselected skipReason = "outside --start, --end or --match"
	skipSuperseded skipReason = "superseded"
	skipCorrupt    skipReason = "corrupt"
)

// dayPlan lists the inputs of one commit: either the raw blocks of a day, or its downsampled ones.
type dayPlan struct {
	from, to    int64 // Half-open, in Unix milliseconds.
	downsampled bool
	blocks      []*sourceBlock
	sources     []ulid.ULID // Derived from the blocks' compaction sources; see block.ImportSources.
	bytes       int64       // Input size, prorated by overlap with the day.
}

// dayKey identifies a dayPlan.
type dayKey struct {
	from        int64
	downsampled bool
}

func (d dayPlan) key() dayKey { return dayKey{from: d.from, downsampled: d.downsampled} }

// plan describes the work of an import.
type plan struct {
	days         []dayPlan      // The raw ones and then the downsampled ones, each newest first.
	usable       []*sourceBlock // The selected blocks that are not skipped, even if they have been imported.
	existingDays int            // Number of days already imported.
	tooRecent    []int64        // Start times of days that may still receive blocks.
	skipped      map[skipReason][]*sourceBlock
}

// planner holds what a plan depends on, besides the source's blocks.
type planner struct {
	within        block.TimeRange  // Whole days.
	selectors     []block.Selector // See Config.Selectors.
	replicaLabels []string
	existing      []*block.Manifest // The tenant's raw blocks.
	estimated     []*block.Manifest // The tenant's blocks with estimated aggregates.
	fingerprint   fingerprintFunc
	now           time.Time
}

const dayMillis = int64(24 * time.Hour / time.Millisecond)

// minDayAge is how long after the end of a day its TSDB blocks are assumed to be complete. Prometheus cuts a block an
// hour after its range ends, and Thanos then has to upload it.
const minDayAge = 3 * time.Hour

// plan assigns TSDB blocks to days, omitting what the tenant's existing blocks already contain. It does no I/O.
func (pl planner) plan(blocks []*sourceBlock) plan {
	p := plan{skipped: map[skipReason][]*sourceBlock{}}
	for _, b := range blocks {
		if reason := pl.reasonToSkip(b, blocks); reason != "" {
			p.skipped[reason] = append(p.skipped[reason], b)
		} else {
			p.usable = append(p.usable, b)
		}
	}
	slices.SortFunc(p.usable, func(a, b *sourceBlock) int {
		return cmp.Or(cmp.Compare(a.MinTime, b.MinTime), a.ULID.Compare(b.ULID))
	})

	var downsampledDays []dayPlan
	for _, day := range pl.days(p.usable) {
		if pl.now.Sub(time.UnixMilli(day.To)) < minDayAge {
			p.tooRecent = append(p.tooRecent, day.From)
			continue
		}
		rawBlocks, downsampledBlocks := pl.chooseBlocks(p.usable, day)
		raw := pl.planRaw(rawBlocks, day)
		downsampled := pl.planDownsampled(downsampledBlocks, day)
		if len(raw.blocks) > 0 {
			p.days = append(p.days, raw)
		}
		if len(downsampled.blocks) > 0 {
			downsampledDays = append(downsampledDays, downsampled)
		}
		if len(raw.blocks)+len(downsampled.blocks) == 0 {
			p.existingDays++
		}
	}
	p.days = append(p.days, downsampledDays...)
	return p
}

// reasonToSkip returns why b should not be imported, or "" if it should.
func (pl planner) reasonToSkip(b *sourceBlock, blocks []*sourceBlock) skipReason {
	hasMeta := b.Version != 0
	switch {
	case hasMeta && !pl.selects(b):
		return skipUnselected
	case b.skip != "":
		return b.skip
	case slices.ContainsFunc(blocks, func(other *sourceBlock) bool { return other.skip == "" && supersedes(other, b) }):
		return skipSuperseded
	}
	return ""
}

// selects reports whether b may have selected samples.
func (pl planner) selects(b *sourceBlock) bool {
	external := equalityMatchers(b.externalLabels())
	mayMatch := func(s block.Selector) bool { return !series.Disjoint(s, external) }
	return b.timeRange().Overlaps(pl.within) && (len(pl.selectors) == 0 || slices.ContainsFunc(pl.selectors, mayMatch))
}

// chooseBlocks returns the raw blocks of a day, and the downsampled blocks of the sites for which those are not enough.
// Of such a site, it returns the finest aggregates of each HA replica, even of one that still has raw samples, because
// only one replica of a series is imported.
func (pl planner) chooseBlocks(blocks []*sourceBlock, day block.TimeRange) (raw, downsampled []*sourceBlock) {
	for _, b := range blocks {
		switch {
		case !b.timeRange().Overlaps(day):
		case b.resolution() == 0:
			raw = append(raw, b)
		default:
			downsampled = append(downsampled, b)
		}
	}
	all := slices.Clone(downsampled)
	downsampled = slices.DeleteFunc(downsampled, func(b *sourceBlock) bool { return hasFinerCopy(b, all, day) })

	lacksRawSamples := map[site]bool{}
	for _, b := range downsampled {
		if !hasFinerCopy(b, raw, day) {
			lacksRawSamples[b.site(pl.replicaLabels)] = true
		}
	}
	return raw, slices.DeleteFunc(downsampled, func(b *sourceBlock) bool {
		return !lacksRawSamples[b.site(pl.replicaLabels)]
	})
}

// hasFinerCopy reports whether the others, which are sorted by start time, have what b has of a day at a finer
// resolution. Thanos keeps the sources of a block when it downsamples it, so they share some.
func hasFinerCopy(b *sourceBlock, others []*sourceBlock, day block.TimeRange) bool {
	remaining := b.timeRange().Intersect(day)
	for _, o := range others {
		isFiner := o.resolution() < b.resolution() && o.MinTime <= remaining.From && o.MaxTime > remaining.From
		if !isFiner || !maps.Equal(o.Thanos.Labels, b.Thanos.Labels) {
			continue
		}
		isShared := func(id ulid.ULID) bool { return slices.Contains(o.Compaction.Sources, id) }
		if slices.ContainsFunc(b.Compaction.Sources, isShared) {
			remaining.From = o.MaxTime
		}
	}
	return remaining.From >= remaining.To
}

// supersedes reports whether a has all of b's sources and covers its time range. On equal sources, the older one wins,
// unless the two differ in their external labels or in how much they hold.
func supersedes(a, b *sourceBlock) bool {
	numA, numB := len(a.Compaction.Sources), len(b.Compaction.Sources)
	coversRange := a.MinTime <= b.MinTime && a.MaxTime >= b.MaxTime
	sameResolution := a.Thanos.Downsample == b.Thanos.Downsample
	if numA < numB || !coversRange || !sameResolution {
		return false
	}
	if numA == numB {
		isOlder := a.ULID.Compare(b.ULID) < 0
		if !isOlder || !maps.Equal(a.Thanos.Labels, b.Thanos.Labels) || a.Stats != b.Stats {
			return false
		}
	}
	// The parts of a split block do not match here, because bucket.ParseMeta gives each part its own source IDs.
	return containsAll(a.Compaction.Sources, b.Compaction.Sources)
}

func containsAll(ids, subset []ulid.ULID) bool {
	set := make(map[ulid.ULID]bool, len(ids))
	for _, id := range ids {
		set[id] = true
	}
	for _, id := range subset {
		if !set[id] {
			return false
		}
	}
	return true
}

// days returns the selected days that the blocks overlap, newest first.
func (pl planner) days(blocks []*sourceBlock) []block.TimeRange {
	days := map[block.TimeRange]bool{}
	for _, b := range blocks {
		for _, day := range block.UTCDays.Days(b.timeRange().Intersect(pl.within)) {
			days[day] = true
		}
	}
	return slices.SortedFunc(maps.Keys(days), func(a, b block.TimeRange) int { return cmp.Compare(b.From, a.From) })
}

// planRaw plans those of a day's raw blocks that have not been imported into it.
func (pl planner) planRaw(blocks []*sourceBlock, day block.TimeRange) dayPlan {
	return pl.newDayPlan(pl.missing(blocks, pl.existing, day), day)
}

// planDownsampled plans all of a day's downsampled blocks, unless all have been imported. Unlike samples, aggregates
// from different imports cannot be merged.
func (pl planner) planDownsampled(blocks []*sourceBlock, day block.TimeRange) dayPlan {
	if len(pl.missing(blocks, pl.estimated, day)) == 0 {
		return dayPlan{}
	}
	d := pl.newDayPlan(blocks, day)
	d.downsampled = true
	return d
}

// missing returns the blocks that have not been imported into a day of the existing blocks.
func (pl planner) missing(blocks []*sourceBlock, existing []*block.Manifest, day block.TimeRange) []*sourceBlock {
	return slices.DeleteFunc(slices.Clone(blocks), func(b *sourceBlock) bool {
		return catalog.IsImported(existing, day, pl.sources(b, day))
	})
}

// sources returns the IDs under which b is imported into a day.
func (pl planner) sources(b *sourceBlock, day block.TimeRange) []ulid.ULID {
	return block.ImportSources(b.sourcesToDerive(), pl.fingerprint(b, day), pl.now)
}

func (pl planner) newDayPlan(blocks []*sourceBlock, day block.TimeRange) dayPlan {
	d := dayPlan{from: day.From, to: day.To, blocks: blocks}
	for _, b := range blocks {
		d.sources = append(d.sources, pl.sources(b, day)...)
		tr := b.timeRange()
		fraction := float64(min(tr.To, d.to)-max(tr.From, d.from)) / float64(tr.To-tr.From)
		d.bytes += int64(fraction * float64(b.bytes))
	}
	d.sources = block.SortSources(d.sources)
	return d
}

// resolutions returns, for each site, the finest resolution at which the day has all blocks of that site.
func (d dayPlan) resolutions(replicaLabels []string) map[site]int64 {
	resolutions := map[site]int64{}
	for _, b := range d.blocks {
		s := b.site(replicaLabels)
		resolutions[s] = max(resolutions[s], b.resolution())
	}
	return resolutions
}

func (d dayPlan) timeRange() block.TimeRange { return block.TimeRange{From: d.from, To: d.to} }

// peakDiskUsage estimates the scratch space in bytes for the days in progress and, if download is set, their inputs.
func (p *plan) peakDiskUsage(download bool, concurrency int) (peak int64) {
	for i := range p.days {
		need := int64(0)
		counted := map[*sourceBlock]bool{}
		for _, d := range p.days[i:min(i+concurrency, len(p.days))] {
			need += d.bytes // Upper bound: Parquet output is smaller.
			for _, b := range d.blocks {
				if download && !counted[b] {
					counted[b] = true
					need += b.bytes
				}
			}
		}
		peak = max(peak, need)
	}
	return peak
}
