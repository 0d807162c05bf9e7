package reader

import (
	"context"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/querier/plan"
)

// resolveLabelAliases sets rd.renames and rd.mixedLabels. Both are false, and label aliases cost nothing more, if the
// series use one name per label and the query uses the same.
func (rd *Reader) resolveLabelAliases(ctx context.Context) error {
	mayHave := func(name string) bool {
		return slices.ContainsFunc(rd.sources, func(s *scan.Source) bool { return s.Table.Has(name) }) ||
			rd.storeHasLabel(name, alias.IsDCGM)
	}
	has := func(name string) bool { return rd.hasLabel(ctx, name, alias.IsDCGM) }
	if !rd.LabelAliases || len(rd.sources) == 0 { // The regular read path has resolved the aliases of StoreSeries.
		return nil
	}
	rd.renames, rd.mixedLabels = rd.Spellings.Renames(mayHave), rd.Spellings.Merges(mayHave) && rd.Spellings.Merges(has)
	if len(rd.Spellings.Annotations(mayHave)) > 0 {
		rd.annos = rd.Spellings.Annotations(has)
	}
	if !rd.mixedLabels {
		return nil
	}
	// Merging aggregates takes columns, and for distributions files, that the plan may not include. Only a block with
	// both names of a label can have anything to merge.
	ranges, refind := slices.Clone(rd.Ranges), false
	for _, s := range rd.sources {
		if r := s.Range(); r.Resolution > 0 && rd.Spellings.Merges(s.Table.Has) {
			columns := slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.Columns, plan.ExtentColumns))))
			refind = refind || len(r.Columns) == 0
			r.Columns, rangeAt(ranges, r.TimeRange.To).Columns = columns, columns
		}
	}
	if rd.Ranges = ranges; refind {
		return rd.findSources(ctx)
	}
	return nil
}

// normalizes reports whether the ID of a series must ignore which name its renamed labels have.
func (rd *Reader) normalizes(s rowRange) bool { return rd.mixedLabels && alias.IsDCGM(rd.metric(s)) }

// storedID returns the ID of the labels that s is stored under. It differs from s.ID if they include a new label name.
func (rd *Reader) storedID(s rowRange) encoding.ID {
	if s.Source < 0 {
		return rd.StoreSeries[^s.Source].ID()
	}
	return rd.sources[s.Source].Table.IDs[s.Row]
}

// isRenamed reports whether the rows of a series are stored under different label names.
func (rd *Reader) isRenamed(rows []rowRange) bool {
	if !rd.mixedLabels {
		return false
	}
	first := rd.storedID(rows[0])
	return slices.ContainsFunc(rows[1:], func(s rowRange) bool { return rd.storedID(s) != first })
}

// NeedsMergeError lists raw scan ranges in which a series is stored under both names of a renamed label. Merging them
// takes samples from outside the range, so the caller must provide these ranges as StoreSeries.
type NeedsMergeError struct{ Ranges map[block.TimeRange]bool }

func (NeedsMergeError) Error() string { return "raw samples of renamed series must be merged" }

// checkMerges returns a NeedsMergeError if there are such ranges.
func (rd *Reader) checkMerges() error {
	if !rd.mixedLabels || !slices.ContainsFunc(rd.Ranges, func(r scan.Range) bool { return r.Resolution == 0 }) {
		return nil
	}
	mint, maxt := rd.Bounds()
	ranges := map[block.TimeRange]bool{}
	check := func(rows []rowRange) error {
		if rows[0].Source >= 0 && !rd.isDownsampled(rows[0]) {
			// If the query barely enters a range, the other name may be there without having a row.
			r := rd.sources[rows[0].Source].Range().TimeRange
			if from, to := alias.ReadRange(r.To, r.From); mint > from || maxt < to || rd.isRenamed(rows) {
				ranges[r] = true
			}
		}
		return nil
	}
	for merger := rd.merge(IDRange{}); merger.next(); {
		if rd.isRenamed(merger.rows) {
			_ = forEachRange(merger.rows, check) // check never fails
		}
	}
	if len(ranges) == 0 {
		return nil
	}
	return NeedsMergeError{ranges}
}

// labelRow returns the row that supplies the labels of a series. As on the regular read path, the old label names win
// if they have a sample in the query range.
func (w *worker) labelRow(rows []rowRange) (rowRange, error) {
	if !w.reader.isRenamed(rows) {
		return rows[0], nil
	}
	hasNewName := func(s rowRange) int { return boolToInt(s.ID != w.reader.storedID(s)) }
	rows = slices.Clone(rows)
	slices.SortStableFunc(rows, func(a, b rowRange) int { return hasNewName(a) - hasNewName(b) })
	for _, s := range rows[:len(rows)-1] {
		if ok, err := w.hasSample(s); ok || err != nil {
			return s, err
		}
	}
	return rows[len(rows)-1], nil
}

// hasSample reports whether s has a float sample other than a staleness marker in the query range.
func (w *worker) hasSample(s rowRange) (bool, error) {
	if !w.reader.isDownsampled(s) {
		err := w.load([]rowRange{s}, samples.Spans{})
		isSample := func(v int64) bool { return !downsample.IsStale(v, w.samples.Scale) }
		return slices.ContainsFunc(w.samples.Values, isSample), err
	}
	src := *w.reader.sources[s.Source]
	if src.RowType != encoding.AggregateRows { // The other files add no samples, but may be all that the scan reads.
		return len(src.Range().Columns) == 0, nil
	}
	var a downsample.Aggregates
	if err := w.cursor(s).Aggregates(s, w.mint, w.maxt, &a); err != nil {
		return false, err
	}
	for i, n := range a.Columns[encoding.Count] {
		if end := a.Columns[encoding.Time][i]; n > 0 && end-src.Resolution() >= w.mint && end <= w.maxt {
			return true, nil
		}
	}
	// The aggregates at the ends of the range need a closer look.
	a, src.Range().Columns = downsample.Aggregates{}, plan.ExtentColumns
	cursor := src.Cursor(w.ctx)
	defer cursor.Close()
	if err := cursor.Aggregates(s, w.mint, w.maxt, &a); err != nil {
		return false, err
	}
	for i, n := range a.Columns[encoding.Count] {
		if n > 0 && a.Columns[encoding.LastTime][i] >= w.mint && a.Columns[encoding.FirstTime][i] <= w.maxt {
			return true, nil
		}
	}
	return false, nil
}

// idScheme returns the stream.Schema.IDScheme of a single metric's series. IDs hash the labels as they are stored, or
// normalized if rd.mixedLabels is set. Two scans agree on them if they map those labels to results in the same way.
func (rd *Reader) idScheme(ctx context.Context) string {
	scheme := "stored"
	for i, pair := range alias.RenamedLabels {
		spelling := rd.Spellings[i]
		switch named := spelling&(alias.OldName|alias.NewName) != 0; {
		case rd.mixedLabels && spelling == alias.AsStored:
			return "" // The name of the label depends on the series.
		case rd.mixedLabels:
			scheme += fmt.Sprint(" normalized ", spelling)
		case rd.renames && named:
			scheme += fmt.Sprint(" ", i, spelling,
				rd.hasLabel(ctx, pair[0], alias.IsDCGM), rd.hasLabel(ctx, pair[1], alias.IsDCGM))
		}
	}
	return scheme
}
