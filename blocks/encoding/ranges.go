package encoding

import (
	"cmp"
	"io"
	"iter"
	"slices"
	"sort"
)

// ByteRange is the bytes of a file from offset From up to To, exclusive. The functions that return them tell a caller
// what to fetch ahead of a read. Their results may be unordered, empty or overlapping.
type ByteRange struct{ From, To int64 }

// maxCoalesceDistance is the most unwanted bytes that are read instead of starting a new range. A request costs more
// than transferring this many bytes.
const maxCoalesceDistance = 256 << 10

// Coalesce sorts ranges in place, drops the empty ones, and joins those that are close together.
func Coalesce(ranges []ByteRange) (joined []ByteRange) {
	slices.SortFunc(ranges, func(a, b ByteRange) int { return cmp.Compare(a.From, b.From) })
	for _, r := range ranges {
		if r.From >= r.To {
			continue
		}
		last := len(joined) - 1
		if last >= 0 && r.From-joined[last].To <= maxCoalesceDistance {
			joined[last].To = max(joined[last].To, r.To)
		} else {
			joined = append(joined, r)
		}
	}
	return joined
}

func (b blob) byteRange() ByteRange { return ByteRange{From: b.offset, To: b.offset + b.size} }

// LabelRanges returns what ReadLabel reads for the given labels.
func (t *SeriesTable) LabelRanges(names []string) (ranges []ByteRange) {
	for _, name := range names {
		ranges = append(ranges, t.index[name].values.byteRange(), t.index[name].runs.byteRange())
	}
	return ranges
}

// GroupRange returns what ReadIDs and ReadLabelSets read for a row group.
func (t *SeriesTable) GroupRange(group int) ByteRange {
	columns := t.footer.groups[group].columns
	return ByteRange{From: columns[0].start, To: columns[len(columns)-1].end}
}

// IDRanges returns what ReadIDs reads for all row groups.
func (t *SeriesTable) IDRanges() (ranges []ByteRange) {
	for group := range t.footer.groups {
		chunk := t.footer.chunk(group, idColumn)
		ranges = append(ranges, ByteRange{From: chunk.start, To: chunk.end})
	}
	return ranges
}

// IndexRanges returns what File.ReadRuns reads for the parts.
func IndexRanges(parts []Part) (ranges []ByteRange) {
	for _, p := range parts {
		ranges = append(ranges, p.runs.byteRange())
	}
	return ranges
}

// PageRanges returns what a Cursor reads for the given columns of sorted, half-open ranges of rows. Without columns, it
// covers all but the metric name and the series ID. It reads offset indexes from r, and omits the columns for which
// that fails.
func (f *File) PageRanges(r io.ReaderAt, rows iter.Seq2[int64, int64], cols []Column) (ranges []ByteRange) {
	var columns []int
	for column := range f.numColumns {
		isWanted := len(cols) == 0 || slices.ContainsFunc(cols, func(c Column) bool { return f.indexes.numeric[c] == column })
		if isWanted && column != f.indexes.metric && column != f.indexes.series {
			columns = append(columns, column)
		}
	}
	for _, column := range columns {
		covered := int64(0) // The wanted rows before this one already have their pages in ranges.
		for first, end := range rows {
			for row := max(first, covered); row < min(end, f.numRows()); row = covered {
				ranges, covered = f.appendPageRanges(ranges, r, column, row)
			}
		}
	}
	return ranges
}

// appendPageRanges appends the page of a column that holds a row, and its dictionary. It returns the row after that
// page.
func (f *File) appendPageRanges(dst []ByteRange, r io.ReaderAt, column int, row int64) (_ []ByteRange, end int64) {
	group := sort.Search(len(f.groupStarts), func(i int) bool { return f.groupStarts[i] > row }) - 1
	// groupStarts ends with the row count. row counts from the start of the file, but FirstRowIndex from that of the
	// group.
	first, end := f.groupStarts[group], f.groupStarts[group+1]
	pages, _ := f.pageLocations(r, group, column) // The read will report the error.
	next := sort.Search(len(pages), func(i int) bool { return first+pages[i].FirstRowIndex > row })
	// The first page starts at the group's first row, so this means that the offset index is unusable. Skip the group.
	if next == 0 {
		return dst, end
	}
	if next < len(pages) {
		end = first + pages[next].FirstRowIndex
	}
	chunk := f.footer.chunk(group, column)
	page := pages[next-1]
	// A cursor that reads two pages in a row reads ahead.
	pageEnd := min(page.Offset+max(int64(page.CompressedPageSize), readAheadBytes), chunk.end)
	dictionary := ByteRange{From: chunk.start, To: chunk.dataStart}
	return append(dst, dictionary, ByteRange{From: page.Offset, To: pageEnd}), end
}

// ByteRanges returns what ReadRows reads, and ProjectionPage.Read for the given pages.
func (p *ProjectionPart) ByteRanges(pages []int) []ByteRange {
	ranges := []ByteRange{p.rows.byteRange()}
	for _, page := range pages {
		ranges = append(ranges, p.pages[page].presence.byteRange(), p.pages[page].values.byteRange())
	}
	return ranges
}
