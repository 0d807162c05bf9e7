package block

import (
	"bytes"
	"crypto/sha256"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
)

// Manifest.Sources is a set of IDs, and a block that is built from others inherits theirs. Two rules read the set: a
// block supersedes another whose range it covers and whose sources it has, and a tombstone does not mask a block that
// lists its ID. A writer adds an ID for one of five reasons, which the manifest does not record:
//
//   - An upload (UploadSources). The block has the samples of that TSDB block, so no other copy need be read.
//   - An applied tombstone (RecordApplied). The masked samples are gone, so the block supersedes its original.
//   - An exemption (WithExemptions). The samples were imported, restored or recomputed after the tombstone began, and
//     must stay visible. Readers cannot tell this from an applied tombstone, and IsExemptFrom covers both.
//   - An import (ImportSources). The ID stands for a TSDB block together with the options that it was imported with.
//   - A token (NewToken, RepeatableToken). The block has samples that no other ID stands for. Without a token, a block
//     that lacks those samples but lists the same tombstones would supersede it.
//
// The IDs have two side effects. The oldest timestamp, apart from those of tombstones, decides between conflicting
// values (OldestTime). The newest counts as the arrival of data (NewestTime), after which the compactor waits for more.

// timestampBytes is the length of the first part of a ULID.
const timestampBytes = 6

// SortSources sorts ids in place, and returns them without duplicates.
func SortSources(ids []ulid.ULID) []ulid.ULID {
	slices.SortFunc(ids, ulid.ULID.Compare)
	return slices.Compact(ids)
}

// UploadSources returns the sources that stand for the samples of a TSDB block.
func UploadSources(b tsdb.BlockMeta) []ulid.ULID { return b.Compaction.Sources }

// AddSources adds to the sources of m. It does not affect the manifest that m may be a copy of.
func (m *Manifest) AddSources(ids ...ulid.ULID) {
	m.Sources = SortSources(slices.Concat(m.Sources, ids))
}

// RecordApplied notes that the samples that the tombstones mask are left out of m.
func (m *Manifest) RecordApplied(tombstones []*Tombstone) {
	var ids []ulid.ULID
	for _, t := range tombstones {
		ids = append(ids, t.ID)
	}
	m.AddSources(ids...)
}

// WithExemptions returns the sources of a block that keeps the samples that the tombstones match.
func WithExemptions(sources []ulid.ULID, tombstones ...ulid.ULID) []ulid.ULID {
	return SortSources(slices.Concat(sources, tombstones))
}

// IsExemptFrom reports whether a tombstone has been applied to the block, or must spare it.
func (m *Manifest) IsExemptFrom(tombstone ulid.ULID) bool { return m.HasSource(tombstone) }

// ImportSources returns the IDs under which sources are imported. The timestamp of each is now, when the samples reach
// the bucket. The rest is a hash of the original ID and of fingerprint, which describes how it is imported.
func ImportSources(sources []ulid.ULID, fingerprint string, now time.Time) []ulid.ULID {
	ids := make([]ulid.ULID, len(sources))
	for i, source := range sources {
		ids[i] = RepeatableToken(append(source[:], fingerprint...))
		_ = ids[i].SetTime(ulid.Timestamp(now)) // Fails only after the year 10889.
	}
	return ids
}

// ImportKeys returns ids without their timestamps. An import is a repeat if and only if its sources have the same keys.
func ImportKeys(ids []ulid.ULID) []ulid.ULID {
	keys := slices.Clone(ids)
	for i := range keys {
		_ = keys[i].SetTime(0)
	}
	return keys
}

// NewToken returns a source that no block has.
func NewToken(now time.Time) ulid.ULID {
	return ulid.MustNew(ulid.Timestamp(now), ulid.DefaultEntropy())
}

// tombstoneMark starts the random part of a tombstone's ID. Those of earlier releases lack it.
const tombstoneMark = "tomb"

// NewTombstoneID returns an ID for a Tombstone or a Replacement, which OldestTime can tell from those of samples.
func NewTombstoneID(now time.Time) ulid.ULID {
	id := NewToken(now)
	copy(id[timestampBytes:], tombstoneMark)
	return id
}

func isTombstoneID(id ulid.ULID) bool {
	return bytes.HasPrefix(id[timestampBytes:], []byte(tombstoneMark))
}

// RepeatableToken returns a source that only the same work yields again. It has no timestamp, so it delays no merge.
func RepeatableToken(work []byte) (id ulid.ULID) {
	hash := sha256.Sum256(work)
	copy(id[timestampBytes:], hash[:])
	return id
}

// HasSource reports whether an ID of any kind is among the block's sources.
func (m *Manifest) HasSource(source ulid.ULID) bool {
	_, ok := slices.BinarySearchFunc(m.Sources, source, ulid.ULID.Compare)
	return ok
}

// HasSourcesOf reports whether m has all sources of o.
func (m *Manifest) HasSourcesOf(o *Manifest) bool {
	if slices.Equal(m.Sources, o.Sources) { // As for a day and its aggregates, which may have hundreds.
		return true
	}
	for _, id := range o.Sources {
		if !m.HasSource(id) {
			return false
		}
	}
	return true
}

// Supersedes reports whether m covers o's time range and has all of its sources.
func (m *Manifest) Supersedes(o *Manifest) bool {
	return m.From <= o.From && m.To >= o.To && m.HasSourcesOf(o)
}

// OldestTime returns when the block's first samples were written to any block, in Unix milliseconds. It is positive. Of
// conflicting values, package replicas keeps the one that was stored first.
func (m *Manifest) OldestTime() int64 {
	for _, id := range m.Sources { // They are sorted by time.
		if id.Time() > 0 && !isTombstoneID(id) { // A RepeatableToken has no time.
			return int64(id.Time())
		}
	}
	return 1
}

// Quorum returns how many blocks like m must have a value to show that it was acknowledged.
func (m *Manifest) Quorum() int {
	// Earlier releases did not store the quorum, and their uploads too may have a value that two other ingesters rejected.
	isUpload := len(m.Sources) == 1 && !m.Disposable && m.TimeRange() != UTCDays.Day(m.From)
	if m.WriteQuorum == 0 && isUpload {
		return 2
	}
	return max(1, m.WriteQuorum)
}

// NewestTime returns the newest timestamp up to limit in the ULIDs of sources, in Unix milliseconds. It approximates
// when that data first reached the bucket.
// The limit lets callers ignore IDs from a clock that was ahead.
func NewestTime(sources []ulid.ULID, limit int64) (newest int64) {
	for _, id := range sources {
		if created := int64(id.Time()); created <= limit {
			newest = max(newest, created)
		}
	}
	return newest
}
