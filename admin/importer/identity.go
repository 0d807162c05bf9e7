package importer

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
)

// One TSDB block can yield different data, depending on how it is imported, so imported blocks do not list its sources
// as they are. They list derived IDs instead. The timestamp of such an ID is the time of the import, because that is
// when the samples reach the bucket. The rest is a hash of the original ID and a fingerprint, and identifies the work:
// an import is a repeat if and only if the tenant already has the same hashes; see catalog.IsImported.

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
	var expired []string
	for _, m := range im.periods.At(day).Received {
		for _, f := range slices.Concat(m.Expired, m.PartiallyExpired) {
			expired = append(expired, fmt.Sprint(f))
		}
	}
	slices.Sort(expired)
	return fmt.Sprintf("labels=%s tombstones=%x deletions=%s expired=%s keep-out-of-range=%t",
		labels.New(externalLabels(b.Meta, im.Labels)...), b.tombstones, deletions, expired, im.KeepOutOfRange)
}

// touchedBy reports whether the time range of a deletion overlaps the part of b that lies within day.
func (b *sourceBlock) touchedBy(t block.StoredTombstone, day block.TimeRange) bool {
	return t.TimeRange().Overlaps(day) && t.TimeRange().Overlaps(block.TSDBRange(b.BlockMeta))
}

// deriveSources returns the IDs under which sources are imported at the given time.
func deriveSources(sources []ulid.ULID, fingerprint string, now time.Time) []ulid.ULID {
	ids := make([]ulid.ULID, len(sources))
	for i, source := range sources {
		hash := sha256.Sum256(append(source[:], fingerprint...))
		_ = ids[i].SetTime(ulid.Timestamp(now)) // Fails only after the year 10889.
		_ = ids[i].SetEntropy(hash[:entropyBytes])
	}
	return ids
}

// untimed returns ids without their timestamps.
func untimed(ids []ulid.ULID) []ulid.ULID {
	ids = slices.Clone(ids)
	for i := range ids {
		_ = ids[i].SetTime(0)
	}
	return ids
}

// entropyBytes is the size of a ULID without its 6-byte timestamp.
const entropyBytes = 10
