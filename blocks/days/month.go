package days

import (
	"slices"
	"time"
)

// When a month is over, its days of the coarsest level are put into one set of files: a question about a year then
// reads twelve tables of label sets instead of 365. They stay days for all decisions. Lists have one manifest for each
// day, with the files of the month. So one day can expire, or get late samples, while the others are read as before.

// MonthOf returns the month (UTC) in which a time (Unix ms) lies.
func MonthOf(t int64) Span {
	year, month, _ := time.UnixMilli(t).UTC().Date()
	first := time.Date(year, month, 1, 0, 0, 0, 0, time.UTC)
	return Span{first.UnixMilli(), first.AddDate(0, 1, 0).UnixMilli()}
}

// monthMark stands in the name of a month's manifest, so that the time of a damaged one is known.
const monthMark = "-month"

// Stored returns the manifest as it is in the bucket: for a day of a month, that of the month.
func (m *Manifest) Stored() *Manifest {
	if m.month != nil {
		return m.month
	}
	return m
}

// InMonth tells whether the files of a day are those of its month.
func (m *Manifest) InMonth() bool { return m.month != nil }

// EachDay returns a manifest for each day of a month. For any other manifest it returns that one.
func (m *Manifest) EachDay() (all []*Manifest) {
	if len(m.Days) == 0 {
		return []*Manifest{m}
	}
	for _, own := range m.Days {
		d := *own
		d.Version, d.Window, d.Revision, d.Labels, d.Series = m.Version, m.Window, m.Revision, m.Labels, m.Series
		d.Table, d.Data, d.object, d.damage, d.month = m.Table, m.Data, m.object, m.damage, m
		all = append(all, &d)
	}
	return all
}

// Join returns a manifest by which two days can be read at once. It returns nil unless they follow each other in the
// same files, and hide the same. Apart from its time, all that it says is about the first day.
func (m *Manifest) Join(next *Manifest) *Manifest {
	if m.month == nil || m.month != next.month || m.To != next.From ||
		!slices.EqualFunc(m.Expired, next.Expired, Filter.equal) || !slices.EqualFunc(m.Lacks, next.Lacks, Filter.equal) {
		return nil
	}
	both := *m
	both.To = next.To
	if erased := m.Erased(nil); !slices.Equal(erased, next.Erased(nil)) || !slices.Equal(erased, both.Erased(nil)) {
		return nil
	}
	return &both
}

// joinAll joins the days that can be read at once. They are sorted by time.
func joinAll(all []*Manifest) (joined []*Manifest) {
	for _, m := range all {
		if n := len(joined); n > 0 {
			if both := joined[n-1].Join(m); both != nil {
				joined[n-1] = both
				continue
			}
		}
		joined = append(joined, m)
	}
	return joined
}
