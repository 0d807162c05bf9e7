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

// skipReason explains in the report why a TSDB block was not imported.
type skipReason string

const (
	skipIncomplete  skipReason = "incomplete upload, no meta.json"
	skipMarked      skipReason = "marked for deletion"
	skipDownsampled skipReason = "downsampled"
	skipSuperseded  skipReason = "superseded"
	skipCorrupt     skipReason = "corrupt"
)

// dayPlan lists the inputs of one daily block.
type dayPlan struct {
	from, to int64 // Half-open, in Unix milliseconds.
	blocks   []*sourceBlock
	sources  []ulid.ULID // Derived from the blocks' compaction sources; see deriveSources.
	bytes    int64       // Input size, prorated by overlap with the day.
}

// plan describes the work of an import. Days are ordered newest first.
type plan struct {
	days            []dayPlan
	existingDays    int     // Number of days already imported.
	tooRecent       []int64 // Start times of days that may still receive blocks.
	downsampledOnly []int64 // Start times of days without raw data.
	skipped         map[skipReason][]*sourceBlock
}

const dayMillis = int64(24 * time.Hour / time.Millisecond)

// minDayAge is how long after the end of a day its TSDB blocks are assumed to be complete. Prometheus cuts a block an
// hour after its range ends, and Thanos then has to upload it.
const minDayAge = 3 * time.Hour

// newPlan assigns TSDB blocks to days, omitting what the tenant's existing blocks already contain. It does no I/O.
func newPlan(blocks []*sourceBlock, existing []*block.Manifest, fingerprint fingerprintFunc, now time.Time) plan {
	p := plan{skipped: map[skipReason][]*sourceBlock{}}
	var usable []*sourceBlock
	for _, b := range blocks {
		if reason := reasonToSkip(b, blocks); reason != "" {
			p.skipped[reason] = append(p.skipped[reason], b)
		} else {
			usable = append(usable, b)
		}
	}
	slices.SortFunc(usable, func(a, b *sourceBlock) int {
		return cmp.Or(cmp.Compare(a.MinTime, b.MinTime), a.ULID.Compare(b.ULID))
	})

	rawDays := dayStarts(usable)
	p.downsampledOnly = slices.DeleteFunc(dayStarts(p.skipped[skipDownsampled]), func(from int64) bool {
		return slices.Contains(rawDays, from)
	})
	for _, from := range rawDays {
		d := planDay(usable, existing, from, fingerprint, now)
		switch {
		case now.Sub(time.UnixMilli(d.to)) < minDayAge:
			p.tooRecent = append(p.tooRecent, from)
		case len(d.blocks) == 0:
			p.existingDays++
		default:
			p.days = append(p.days, d)
		}
	}
	return p
}

// reasonToSkip returns why b should not be imported, or "" if it should.
func reasonToSkip(b *sourceBlock, blocks []*sourceBlock) skipReason {
	switch {
	case b.skip != "":
		return b.skip
	case b.Thanos.Downsample.Resolution != 0:
		return skipDownsampled
	case slices.ContainsFunc(blocks, func(other *sourceBlock) bool { return other.skip == "" && supersedes(other, b) }):
		return skipSuperseded
	}
	return ""
}

// supersedes reports whether a has all of b's sources and covers its time range. On equal sources, the older one wins,
// unless the two are copies with different external labels.
func supersedes(a, b *sourceBlock) bool {
	numA, numB := len(a.Compaction.Sources), len(b.Compaction.Sources)
	coversRange := a.MinTime <= b.MinTime && a.MaxTime >= b.MaxTime
	sameResolution := a.Thanos.Downsample == b.Thanos.Downsample
	if numA < numB || !coversRange || !sameResolution {
		return false
	}
	if numA == numB {
		isOlder := a.ULID.Compare(b.ULID) < 0
		if !isOlder || !maps.Equal(a.Thanos.Labels, b.Thanos.Labels) {
			return false
		}
	}
	// Mimir's shards of a block do not match here, because bucket.ParseMeta gives each shard its own source IDs.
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

// dayStarts returns the start of each day that the blocks overlap, newest first.
func dayStarts(blocks []*sourceBlock) []int64 {
	starts := map[int64]bool{}
	for _, b := range blocks {
		for _, day := range block.UTCDays.Days(block.TSDBRange(b.BlockMeta)) {
			starts[day.From] = true
		}
	}
	return slices.SortedFunc(maps.Keys(starts), func(a, b int64) int { return cmp.Compare(b, a) })
}

// planDay selects the blocks that overlap the day and have not been imported into it.
func planDay(
	blocks []*sourceBlock, existing []*block.Manifest, from int64, fingerprint fingerprintFunc, now time.Time,
) dayPlan {
	d := dayPlan{from: from, to: from + dayMillis}
	for _, b := range blocks {
		tr := block.TSDBRange(b.BlockMeta)
		if !tr.Overlaps(d.timeRange()) {
			continue
		}
		// Each derived ID has a hash of the original ID and the fingerprint, which covers the options of the import.
		// IsImported compares only the hashes, so a repeated import is recognized although now differs; see
		// identity.go.
		sources := deriveSources(b.Compaction.Sources, fingerprint(b, d.timeRange()), now)
		if !catalog.IsImported(existing, d.timeRange(), sources) {
			d.blocks = append(d.blocks, b)
			d.sources = append(d.sources, sources...)
			fraction := float64(min(tr.To, d.to)-max(tr.From, d.from)) / float64(tr.To-tr.From)
			d.bytes += int64(fraction * float64(b.bytes))
		}
	}
	slices.SortFunc(d.sources, ulid.ULID.Compare)
	d.sources = slices.Compact(d.sources)
	return d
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
