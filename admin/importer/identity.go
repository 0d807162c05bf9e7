package importer

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
)

// One TSDB block can yield different data, depending on how it is imported, so imported blocks do not list its sources
// as they are. They list block.ImportSources instead, which depend on the fingerprint that this file computes.

// fingerprintFunc describes everything, apart from its sources, that determines what a TSDB block contributes to a day.
type fingerprintFunc func(b *sourceBlock, day block.TimeRange) string

// fingerprint is a fingerprintFunc. Every option that changes the imported data must be part of it.
func (im *importer) fingerprint(b *sourceBlock, day block.TimeRange) string {
	// A deletion or retention may have removed samples of an earlier import, so an import after either is no repeat.
	var deletions []ulid.ULID
	for _, t := range im.tombstones {
		if b.touchedBy(t, day) {
			deletions = append(deletions, t.ID)
		}
	}
	text := fmt.Sprintf("labels=%s tombstones=%x deletions=%s expired=%s keep-out-of-range=%t",
		b.addedLabels(im.Labels), b.tombstones, deletions, im.expiredFilters(b, day), im.KeepOutOfRange)
	if len(im.Selectors) > 0 {
		text += fmt.Sprintf(" series=%s", im.Selectors)
	}
	if b.resolution() > 0 {
		text += fmt.Sprintf(" resolution=%d replica-labels=%s", b.resolution(), im.ReplicaLabels)
	}
	return text
}

// expiredFilters describes what retention has removed from the blocks that b would add to.
func (im *importer) expiredFilters(b *sourceBlock, day block.TimeRange) (expired []string) {
	period := im.periods.At(day)
	blocks := period.Received
	if b.resolution() > 0 {
		blocks = period.Coarsest().Versions
	}
	// Series that were imported as aggregates look like expired ones, but have lost nothing.
	marksEstimates := func(f block.Filter) bool {
		return slices.ContainsFunc(period.Coarsest().Versions, func(m *block.Manifest) bool {
			return slices.ContainsFunc(m.Estimated, f.Equal)
		})
	}
	for _, m := range blocks {
		for _, f := range slices.Concat(m.Expired, slices.DeleteFunc(slices.Clone(m.PartiallyExpired), marksEstimates)) {
			expired = append(expired, fmt.Sprint(f))
		}
	}
	slices.Sort(expired)
	return expired
}

// touchedBy reports whether the time range of a deletion overlaps the part of b that lies within day.
func (b *sourceBlock) touchedBy(t block.StoredTombstone, day block.TimeRange) bool {
	return t.TimeRange().Overlaps(day) && t.TimeRange().Overlaps(block.TSDBRange(b.BlockMeta))
}

// sourcesToDerive returns the IDs that stand for the samples of b. A downsampled block has a single one, because it has
// hundreds of sources, and each of its days would list them all.
func (b *sourceBlock) sourcesToDerive() []ulid.ULID {
	if b.resolution() == 0 {
		return block.UploadSources(b.BlockMeta)
	}
	hash := sha256.Sum256(fmt.Append(nil, b.Compaction.Sources))
	return []ulid.ULID{ulid.ULID(hash[:len(ulid.ULID{})])}
}
