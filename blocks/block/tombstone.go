package block

import (
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// Tombstone is a stored delete request. It masks (hides from queries) matching samples that were ingested before it was
// created, until the compactor purges them by rewriting their blocks. A rewritten block lists the tombstone's ID as a
// source, so it supersedes the original and is downsampled again.
type Tombstone struct {
	ID     ulid.ULID `json:"-"`    // Encodes the creation time.
	From   int64     `json:"from"` // Unix milliseconds, inclusive.
	To     int64     `json:"to"`   // Unix milliseconds, exclusive.
	Series Selector  `json:"series"`
}

// NewTombstone returns a tombstone for [mint, maxt], in Unix milliseconds, truncated to end before now. It returns a
// series.Invalid error if the range is empty or all matchers match the empty string.
func NewTombstone(mint, maxt int64, matchers []*labels.Matcher, now time.Time) (*Tombstone, error) {
	t := &Tombstone{From: mint, To: min(maxt, now.UnixMilli()-1) + 1, Series: matchers}
	if !slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return !m.Matches("") }) {
		return nil, series.Errorf(series.Invalid,
			"delete series: %s needs a non-empty matcher; use {__name__=~\".+\"} to delete all series", t.Series)
	}
	if t.From >= t.To {
		return nil, series.Errorf(series.Invalid, "delete series: time range %s to %s is empty or in the future",
			time.UnixMilli(mint).UTC().Format(time.RFC3339), time.UnixMilli(maxt).UTC().Format(time.RFC3339))
	}
	var err error
	t.ID, err = ulid.New(uint64(now.UnixMilli()), ulid.DefaultEntropy())
	return t, err
}

// A tombstone must mask only samples that were ingested before its creation. Samples have no ingestion time, so it is
// inferred from when their source TSDB block was cut. But samples stay in an ingester's head for hours, or longer after
// downtime, so a TSDB block cut after the tombstone was created may still hold samples ingested before it.
//
// A tombstone therefore also applies to TSDB blocks cut up to maxCutDelay after its creation. The exception is a block
// that ends maxHeadAge or more before the creation: its samples were too old to be in the head, so they are backfill.
const (
	maxHeadAge  = 12 * time.Hour
	maxCutDelay = 24 * time.Hour
)

// appliesTo reports whether m may contain samples ingested before the tombstone was created.
func (t *Tombstone) appliesTo(m *Manifest) bool {
	created := int64(t.ID.Time())
	recent := m.To > created-maxHeadAge.Milliseconds()
	return slices.ContainsFunc(m.Sources, func(id ulid.ULID) bool {
		cut := int64(id.Time())
		return cut <= created || recent && cut <= created+maxCutDelay.Milliseconds()
	})
}

// AttachTombstones returns the blocks, each with the overlapping tombstones that have not yet been applied to it. It
// does not modify the given manifests.
func AttachTombstones(blocks []*Manifest, tombstones []*Tombstone) []*Manifest {
	out := slices.Clone(blocks)
	for i, m := range blocks {
		pending := slices.DeleteFunc(slices.Clone(tombstones), func(t *Tombstone) bool {
			return t.From >= m.To || t.To <= m.From || m.HasSource(t.ID)
		})
		if len(pending) > 0 || len(m.tombstones) > 0 {
			clone := *m
			clone.tombstones = pending
			out[i] = &clone
		}
	}
	return out
}

// Tombstones returns the tombstones that overlap the block and have not been applied to it; see AttachTombstones.
func (m *Manifest) Tombstones() []*Tombstone { return m.tombstones }

// MaskingTombstones returns the tombstones that may mask matching series, based on the manifest alone.
func (m *Manifest) MaskingTombstones(matchers []*labels.Matcher) (masking []*Tombstone) {
	for _, t := range m.tombstones {
		disjoint := slices.ContainsFunc(t.Series, func(a *labels.Matcher) bool {
			return slices.ContainsFunc(matchers, func(b *labels.Matcher) bool { return excludes(a, b) })
		})
		mayMask := func(f File) bool {
			return len(f.MatchingMetrics(t.Series)) > 0 && len(f.MatchingMetrics(matchers)) > 0
		}
		if !disjoint && t.appliesTo(m) && (m.err != nil || slices.ContainsFunc(m.Data, mayMask)) {
			masking = append(masking, t)
		}
	}
	return masking
}

// WithoutTombstones returns a copy of m with no tombstones attached.
func (m *Manifest) WithoutTombstones() *Manifest {
	clone := *m
	clone.tombstones = nil
	return &clone
}

// PostdatesTombstone reports whether all of the block's data was ingested after one of its attached tombstones.
func (m *Manifest) PostdatesTombstone() bool {
	return slices.ContainsFunc(m.tombstones, func(t *Tombstone) bool { return !t.appliesTo(m) })
}
