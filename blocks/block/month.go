package block

import (
	"slices"
	"time"
)

// After a month ends, its daily 1h-resolution blocks are combined into a monthly block, so that a one-year query reads
// 12 series tables instead of 365. In memory, the block is still represented by one manifest per day, each pointing at
// the shared files, so that days can expire or be superseded independently.

// MonthRange returns the UTC month that contains t, in Unix milliseconds.
func MonthRange(t int64) TimeRange {
	year, month, _ := time.UnixMilli(t).UTC().Date()
	first := time.Date(year, month, 1, 0, 0, 0, 0, time.UTC)
	return TimeRange{first.UnixMilli(), first.AddDate(0, 1, 0).UnixMilli()}
}

// monthTag appears in the name of a monthly manifest, so that its time range is known even if it is corrupt.
const monthTag = "-month"

// WholeBlock returns the manifest as stored in the bucket: the monthly manifest if m is one of its days, otherwise m.
func (m *Manifest) WholeBlock() *Manifest {
	if m.month != nil {
		return m.month
	}
	return m
}

// IsPartOfMonth reports whether m is a day of a monthly block.
func (m *Manifest) IsPartOfMonth() bool { return m.month != nil }

// SplitDays returns one manifest per day of a monthly block. For other blocks it returns only m.
func (m *Manifest) SplitDays() (days []*Manifest) {
	if len(m.Days) == 0 {
		return []*Manifest{m}
	}
	for _, day := range m.Days {
		d := *day // A day has its own sources, kinds and filters, and shares the rest.
		d.Version = m.Version
		d.Resolution = m.Resolution
		d.Series = m.Series
		d.LabelSets = m.LabelSets
		d.SingleReplicaLabels = m.SingleReplicaLabels
		d.Labels = m.Labels
		d.SeriesTable = m.SeriesTable
		d.Shards = m.Shards
		d.Data = m.Data
		d.name = m.name
		d.month = m
		days = append(days, &d)
	}
	return days
}

// Join returns a copy of m extended to the end of next, so that both can be read in one scan. It returns nil unless
// they are adjacent in the same monthly block and have the same retention filters and tombstones. Apart from its time
// range, the result describes only the first day.
func (m *Manifest) Join(next *Manifest) *Manifest {
	adjacentInMonth := m.month != nil && m.month == next.month && m.To == next.From
	if !adjacentInMonth {
		return nil
	}
	sameFilters := slices.EqualFunc(m.Expired, next.Expired, Filter.Equal) &&
		slices.EqualFunc(m.PartiallyExpired, next.PartiallyExpired, Filter.Equal) &&
		slices.EqualFunc(m.Estimated, next.Estimated, Filter.Equal)
	if !sameFilters {
		return nil
	}

	combined := *m
	combined.To = next.To
	// combined keeps only the tombstones attached to m, so a deletion that masks only next would go unnoticed.
	masking := m.MaskingTombstones(nil)
	if !slices.Equal(masking, next.MaskingTombstones(nil)) || !slices.Equal(masking, combined.MaskingTombstones(nil)) {
		return nil
	}
	return &combined
}

// JoinAll applies Join to consecutive blocks wherever possible, except that a block that overlaps the next one starts a
// new run. A run has only the Sources of its first day, and merging overlapping blocks needs those of both. blocks must
// be sorted by start time.
func JoinAll(blocks []*Manifest) (joined []*Manifest) {
	for i, m := range blocks {
		overlapsNext := i+1 < len(blocks) && blocks[i+1].From < m.To
		if n := len(joined); n > 0 && !overlapsNext {
			if combined := joined[n-1].Join(m); combined != nil {
				joined[n-1] = combined
				continue
			}
		}
		joined = append(joined, m)
	}
	return joined
}
