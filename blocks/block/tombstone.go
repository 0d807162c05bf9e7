package block

import (
	"cmp"
	"math"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/series"
)

// Tombstone is a delete request. While it is active, it masks (hides from queries) the matching samples in all
// ingesters and in every block that does not list its ID as a source, and distributors reject the samples that it would
// mask. A block that is rewritten without the masked samples lists the ID, so it supersedes the original and is
// downsampled again. See docs/design/deletion.md.
type Tombstone struct {
	ID     ulid.ULID  // Encodes the creation time.
	From   int64      // Unix milliseconds, inclusive.
	To     int64      // Unix milliseconds, exclusive. Never after the creation time.
	Series []Selector // A series is deleted if any selector matches its stored labels.
	// Metrics names the metrics that had matching series when the tombstone was created, and possibly more. It is nil if
	// they are unknown, and empty if there were none. It does not affect what is masked.
	Metrics []string

	State TombstoneState
	// Replacement is set if the tombstone is not a user's deletion, but hides the old results that a rule backfill has
	// replaced. A listing presents such a tombstone as final.
	Replacement *Replacement
}

// StoredTombstone is a Tombstone as the catalog holds it, with its selectors in PromQL syntax.
type StoredTombstone struct {
	ID      ulid.ULID `json:"id"`
	From    int64     `json:"from"`
	To      int64     `json:"to"`
	Series  []string  `json:"series"`
	Metrics []string  `json:"metrics,omitzero"`
}

// Stored returns the stored form of t.
func (t *Tombstone) Stored() StoredTombstone {
	stored := StoredTombstone{ID: t.ID, From: t.From, To: t.To, Metrics: t.Metrics}
	for _, s := range t.Series {
		stored.Series = append(stored.Series, s.String())
	}
	return stored
}

// ParseSeries compiles the selectors.
func (t StoredTombstone) ParseSeries() ([]Selector, error) {
	selectors := make([]Selector, len(t.Series))
	for i, text := range t.Series {
		if err := selectors[i].UnmarshalText([]byte(text)); err != nil {
			return nil, err
		}
	}
	return selectors, nil
}

// TimeRange returns the deleted time range.
func (t StoredTombstone) TimeRange() TimeRange { return TimeRange{t.From, t.To} }

// Selector describes the deleted series for users.
func (t StoredTombstone) Selector() string { return strings.Join(t.Series, " or ") }

// TombstoneState is a stage in the life of a tombstone: pending, and then either canceled, or final and eventually
// completed.
type TombstoneState string

// Tombstone states.
const (
	TombstonePending   TombstoneState = "pending"   // Masks samples, but they must not be removed.
	TombstoneCanceled  TombstoneState = "canceled"  // Has no effect.
	TombstoneFinal     TombstoneState = "committed" // Can no longer be canceled, so its samples may be removed.
	TombstoneCompleted TombstoneState = "completed" // No masked samples exist anymore, so it has no further effect.
)

// Active reports whether a tombstone in this state masks samples.
func (s TombstoneState) Active() bool { return s == TombstonePending || s == TombstoneFinal }

// Status names the state in the deletions API: pending, purging (for final), completed or canceled.
func (s TombstoneState) Status() string {
	if s == TombstoneFinal {
		return "purging"
	}
	return string(s)
}

// NewTombstone returns a pending tombstone for [mint, maxt], in Unix milliseconds, truncated to end before now. It
// returns a series.Invalid error if the range is empty or all matchers of a selector match the empty string.
func NewTombstone(mint, maxt int64, now time.Time, selectors ...Selector) (*Tombstone, error) {
	to := min(Inclusive(mint, maxt).To, now.UnixMilli())
	t := &Tombstone{From: mint, To: to, Series: selectors, State: TombstonePending}

	requiresLabel := func(m *labels.Matcher) bool { return !m.Matches("") }
	for _, s := range selectors {
		if !slices.ContainsFunc(s, requiresLabel) {
			return nil, series.Errorf(series.Invalid,
				"delete series: %s needs a non-empty matcher; use {__name__=~\".+\"} to delete all series", s)
		}
	}
	if t.From >= t.To {
		return nil, series.Errorf(series.Invalid, "delete series: time range %s to %s is empty or in the future",
			time.UnixMilli(mint).UTC().Format(time.RFC3339), time.UnixMilli(maxt).UTC().Format(time.RFC3339))
	}

	t.ID = NewTombstoneID(now)
	return t, nil
}

// TimeRange returns the deleted time range.
func (t *Tombstone) TimeRange() TimeRange { return TimeRange{t.From, t.To} }

// MaxTime returns the last timestamp that t deletes.
func (t *Tombstone) MaxTime() int64 { return t.TimeRange().MaxTime() }

// Matches reports whether any selector matches a series; see Selector.Matches.
func (t *Tombstone) Matches(value func(name string) string) bool {
	return slices.ContainsFunc(t.Series, func(s Selector) bool { return s.Matches(value) })
}

// UsesLabel reports whether any selector has a matcher on the label.
func (t *Tombstone) UsesLabel(name string) bool {
	return slices.ContainsFunc(slices.Concat(t.Series...), func(m *labels.Matcher) bool { return m.Name == name })
}

// SelectorsFor returns the selectors that may select some of the matching series.
func (t *Tombstone) SelectorsFor(matchers []*labels.Matcher) []Selector {
	return slices.DeleteFunc(slices.Clone(t.Series), func(s Selector) bool { return series.Disjoint(s, matchers) })
}

// MayHaveRemoved reports whether the tombstone may have removed some of the matching series. Unlike SelectorsFor, it
// goes by what was stored: {job="web"} could select a series of any metric, but has removed only those of t.Metrics.
func (t *Tombstone) MayHaveRemoved(matchers []*labels.Matcher) bool {
	isSelected := func(metric string) bool {
		rejects := func(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel && !m.Matches(metric) }
		return !slices.ContainsFunc(matchers, rejects)
	}
	return len(t.SelectorsFor(matchers)) > 0 && (t.Metrics == nil || slices.ContainsFunc(t.Metrics, isSelected))
}

// AttachTombstones returns the blocks, each with the overlapping tombstones that have not yet been applied to it, in
// place of any attached before. It does not modify the given manifests.
func AttachTombstones(blocks []*Manifest, tombstones []*Tombstone) []*Manifest {
	// A tenant can have hundreds of replacements for each day, so a tombstone is tested only against nearby blocks.
	masking := make([][]*Tombstone, len(blocks))
	index := newTimeIndex(blocks)
	for _, t := range tombstones {
		for _, i := range index.candidates(t.TimeRange()) {
			if t.Masks(blocks[i]) {
				masking[i] = append(masking[i], t)
			}
		}
	}

	out := slices.Clone(blocks)
	for i, m := range blocks {
		if len(masking[i]) > 0 || len(m.tombstones) > 0 {
			clone := *m
			clone.tombstones = masking[i]
			out[i] = &clone
		}
	}
	return out
}

// timeIndex finds the blocks around a time range.
type timeIndex struct {
	positions []int   // Of the blocks in the indexed list, ordered by start time.
	starts    []int64 // For each of positions, the block's start.
	reaches   []int64 // For each of positions, the latest end of the blocks up to and including that one.
}

func newTimeIndex(blocks []*Manifest) (x timeIndex) {
	for i := range blocks {
		x.positions = append(x.positions, i)
	}
	slices.SortFunc(x.positions, func(a, b int) int { return cmp.Compare(blocks[a].From, blocks[b].From) })
	reach := int64(math.MinInt64)
	for _, i := range x.positions {
		reach = max(reach, blocks[i].To)
		x.starts = append(x.starts, blocks[i].From)
		x.reaches = append(x.reaches, reach)
	}
	return x
}

// candidates returns the positions of all blocks that overlap tr, and of some that are nested in those.
func (x timeIndex) candidates(tr TimeRange) []int {
	first := sort.Search(len(x.reaches), func(i int) bool { return x.reaches[i] > tr.From })
	end, _ := slices.BinarySearch(x.starts, tr.To)
	return x.positions[first:max(first, end)]
}

// Masks reports whether the tombstone overlaps the block and has not been applied to it.
func (t *Tombstone) Masks(m *Manifest) bool {
	return t.TimeRange().Overlaps(m.TimeRange()) && !m.IsExemptFrom(t.ID)
}

// Splits reports whether the tombstone starts or ends within a day. The day's aggregates must then be computed again
// from raw samples. A bound at day.From+1 does not count: it separates only the sample at midnight, which has an
// aggregate of its own (see downsample.MidnightOffset).
func (t *Tombstone) Splits(day TimeRange) (starts, ends bool) {
	within := func(ts int64) bool { return ts > day.From+1 && ts < day.To }
	return within(t.From), within(t.To)
}

// SplitBy reports whether any of the tombstones masks only part of the time range of the block, which is a day.
func (m *Manifest) SplitBy(tombstones []*Tombstone) bool {
	return slices.ContainsFunc(tombstones, func(t *Tombstone) bool {
		starts, ends := t.Splits(m.TimeRange())
		return t.Masks(m) && (starts || ends)
	})
}

// Tombstones returns the tombstones that overlap the block and have not been applied to it; see AttachTombstones.
func (m *Manifest) Tombstones() []*Tombstone { return m.tombstones }

// MaskingTombstones returns the tombstones that may mask matching series, based on the manifest alone.
func (m *Manifest) MaskingTombstones(matchers []*labels.Matcher) (masking []*Tombstone) {
	mayMask := func(s Selector) bool { return m.mayHaveMetricOfBoth(matchers, s) }
	for _, t := range m.tombstones {
		if slices.ContainsFunc(t.SelectorsFor(matchers), mayMask) {
			masking = append(masking, t)
		}
	}
	return masking
}

// mayHaveMetricOfBoth reports whether the block may have a metric whose name satisfies both matchers and s.
func (m *Manifest) mayHaveMetricOfBoth(matchers []*labels.Matcher, s Selector) bool {
	// A corrupt manifest does not say which metrics the block has.
	if m.err != nil {
		return true
	}
	both := slices.Concat(matchers, s)
	return slices.ContainsFunc(m.filesWithSamples(), func(f File) bool { return f.Metrics.HasMatching(both) })
}

// WithoutTombstones returns a copy of m with no tombstones attached.
func (m *Manifest) WithoutTombstones() *Manifest {
	clone := *m
	clone.tombstones = nil
	return &clone
}
