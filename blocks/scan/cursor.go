package scan

import (
	"context"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
)

// Cursor reads rows from a Fragment. It is not safe for concurrent use. Time bounds are inclusive Unix milliseconds.
// "Unmasked" rows are those that no tombstone has deleted. Each rr argument locates the rows of one series.
type Cursor struct {
	ctx      context.Context
	frag     *Fragment
	columns  *encoding.Cursor
	times    []int64
	firstRow int64 // The last readTimes call selected rows [firstRow, firstRow+numRows).
	numRows  int
}

// Cursor returns a new cursor over the fragment.
func (f *Fragment) Cursor(ctx context.Context) *Cursor {
	columns, ok := f.reader.cursors.Get().(*encoding.Cursor)
	if !ok {
		columns = &encoding.Cursor{}
	}
	columns.Reset(f.File, f.readerAt)
	return &Cursor{ctx: ctx, frag: f, columns: columns}
}

// Close releases the cursor's buffers for reuse. Calling it is optional.
func (c *Cursor) Close() {
	c.columns.Reset(c.frag.File, nil)
	c.frag.reader.cursors.Put(c.columns)
	c.columns = nil
}

// HasHistograms reports whether the rows hold native histograms instead of numbers.
func (c *Cursor) HasHistograms() bool { return c.frag.Scale == encoding.ChunkScale }

// read appends a column's values in rows [first, first+n) to dst, retrying once on corruption.
func (c *Cursor) read(column encoding.Column, dst []int64, first int64, n int) ([]int64, error) {
	values, err := c.columns.Read(column, dst, first, int64(n))
	if err == nil {
		return values, nil
	}
	f := c.frag
	if bucket.Classify(err) == bucket.Corrupt { // As in retryCorrupt, whose closure would cost too much here.
		f.reader.objects.Evict(f.object, f.desc.Bytes)
		c.columns.Reset(f.File, f.reader.objects.At(c.ctx, f.object, f.desc.Bytes)) // Discards page locations too.
		values, err = c.columns.Read(column, dst, first, int64(n))
	}
	return values, f.readError(c.ctx, err)
}

// Samples appends the timestamps and encoded values of rr in [mint, maxt]; see encoding.Float. It does not apply
// tombstones.
func (c *Cursor) Samples(rr source.Ref, mint, maxt int64, times, values []int64) (_, _ []int64, err error) {
	if times, err = c.readTimes(rr, mint, maxt, times); err != nil {
		return times, values, err
	}
	values, err = c.read(encoding.Value, values, c.firstRow, c.numRows)
	return times, values, err
}

// SamplesIn is like Samples, but decodes and appends only the values at the needed timestamps.
func (c *Cursor) SamplesIn(
	needed samples.Spans, rr source.Ref, mint, maxt int64, times, values []int64,
) (_, _ []int64, err error) {
	if times, err = c.readTimes(rr, mint, maxt, times); err != nil {
		return times, values, err
	}
	times, err = c.keepNeeded(needed, times, func(first int64, n int) (err error) {
		values, err = c.read(encoding.Value, values, first, n)
		return err
	})
	return times, values, err
}

// keepNeeded removes the timestamps that are not needed from those that readTimes has just appended to times. It calls
// read for each run of n rows that remain.
func (c *Cursor) keepNeeded(needed samples.Spans, times []int64, read func(first int64, n int) error) ([]int64, error) {
	if c.numRows == 0 {
		return times, nil
	}
	start := len(times) - c.numRows
	all := samples.Floats{Times: times}
	next := start
	times = times[:start] // Filter in place: the timestamps that remain only move toward the front.
	for first, last := range needed.Within(all.Times[start], all.Times[all.Len()-1]) {
		i, j := all.Between(next, all.Len(), first, last)
		if err := read(c.firstRow+int64(i-start), j-i); err != nil {
			return times, err
		}
		times = append(times, all.Times[i:j]...)
		next = j
	}
	return times, nil
}

// readTimes appends the timestamps of rr in [mint, maxt] and records their rows in c.firstRow and c.numRows.
func (c *Cursor) readTimes(rr source.Ref, mint, maxt int64, times []int64) (_ []int64, err error) {
	start := len(times)
	c.numRows = 0
	if times, err = c.read(encoding.Time, times, rr.First, int(rr.N)); err != nil {
		return times[:start], err
	}
	selected := times[start:]
	from := 0
	// Inside means that all rows of the series are known to be in the time range.
	if !rr.Inside {
		mint, maxt = c.frag.Bounds(mint, maxt)
		from, _ = slices.BinarySearch(selected, mint)
		end, _ := slices.BinarySearch(selected, maxt+1)
		n := copy(selected, selected[from:max(from, end)])
		selected = selected[:n]
	}
	c.firstRow = rr.First + int64(from)
	c.numRows = len(selected)
	return times[:start+len(selected)], nil
}

// Aggregates appends the unmasked aggregates of rr that overlap [mint, maxt] to dst. It reads only Range.Columns.
func (c *Cursor) Aggregates(rr source.Ref, mint, maxt int64, dst *downsample.Aggregates) error {
	return c.AggregatesIn(samples.Spans{}, rr, mint, maxt, dst)
}

// AggregatesIn is like Aggregates, but may omit those whose intervals have none of the needed timestamps.
func (c *Cursor) AggregatesIn(
	needed samples.Spans, rr source.Ref, mint, maxt int64, dst *downsample.Aggregates,
) (err error) {
	start := dst.Len()
	width := c.frag.width()
	if dst.Columns[encoding.Time], err = c.readTimes(rr, mint, maxt, dst.Columns[encoding.Time]); err != nil {
		return err
	}
	// A row is stamped with the end of its interval, which is up to width-1 ms after a needed timestamp.
	needed.Length += width - 1
	needed = needed.IfApartBy(minSkippedRows * width)
	needsAll := needed.Period == 0 // See samples.Spans.
	if needsAll {
		err = c.appendAggregates(dst, c.firstRow, c.numRows)
	} else {
		dst.Columns[encoding.Time], err = c.keepNeeded(needed, dst.Columns[encoding.Time], func(first int64, n int) error {
			return c.appendAggregates(dst, first, n)
		})
	}
	if err != nil {
		return err
	}

	if c.frag.Masked() {
		c.frag.dropMasked(rr.Row, start, dst.Columns[:])
	}
	scale := c.frag.Scale
	if c.frag.Alias.Factor != 0 {
		scale = c.convert(dst, start)
	}
	dst.UnifyScale(start, scale)
	return nil
}

// convert converts the aggregates from start on to another unit, which can change their scale. It returns that scale.
func (c *Cursor) convert(dst *downsample.Aggregates, start int) int {
	var kinds []encoding.Column
	var scaled [][]int64
	for _, column := range c.frag.scanRange.Columns {
		if column.IsScaled() {
			kinds, scaled = append(kinds, column), append(scaled, dst.Columns[column][start:])
		}
	}
	return downsample.ConvertAlias(scaled, c.frag.Scale, c.frag.Alias, func(column, row int) float64 {
		if kinds[column] == encoding.Sum || kinds[column] == encoding.ResetCorrection {
			return float64(dst.Columns[encoding.Count][start+row])
		}
		return 1
	})
}

// minSkippedRows is the shortest run of aggregates that is skipped, because each run that remains takes a read.
const minSkippedRows = 4

// appendAggregates appends rows [first, first+n) of Range.Columns to dst.
func (c *Cursor) appendAggregates(dst *downsample.Aggregates, first int64, n int) (err error) {
	for _, column := range c.frag.scanRange.Columns {
		switch physical := c.frag.PhysicalColumn(column); {
		case physical < 0: // The file omits the column, because it is always zero.
			dst.Columns[column] = append(dst.Columns[column], make([]int64, n)...)
		// A file of monotonic values omits Min and Max, because they equal First and Last.
		case physical != column && slices.Contains(c.frag.scanRange.Columns, physical):
			// Copy instead of rewinding to decode the column again. It has been read already, because Range.Columns
			// is sorted, and First and Last sort before Min and Max.
			read := dst.Columns[physical]
			dst.Columns[column] = append(dst.Columns[column], read[len(read)-n:]...)
		default:
			if dst.Columns[column], err = c.read(physical, dst.Columns[column], first, n); err != nil {
				return err
			}
		}
	}
	return nil
}

// Distribution replaces dst with the unmasked value distributions of rr that overlap [mint, maxt]. It reads the minutes
// and the sample counts only if requested, and leaves them empty otherwise.
func (c *Cursor) Distribution(
	rr source.Ref, mint, maxt int64, minutes, counts bool, dst *downsample.Distribution,
) (err error) {
	cols := dst.Columns()
	if cols[0], err = c.readTimes(rr, mint, maxt, cols[0][:0]); err != nil {
		return err
	}
	fileColumns := c.frag.Columns() // In the same order as cols.
	for i := 1; i < len(fileColumns); i++ {
		cols[i] = cols[i][:0]
		var wanted bool
		switch fileColumns[i] {
		case encoding.Count:
			wanted = counts
		case encoding.Value:
			wanted = true
		default: // Minutes and Carry.
			wanted = minutes
		}
		if !wanted {
			continue
		}
		if cols[i], err = c.read(fileColumns[i], cols[i], c.firstRow, c.numRows); err != nil {
			return err
		}
	}

	c.frag.dropMasked(rr.Row, 0, cols)
	dst.Scale = c.frag.ApplyFactor(cols[1])
	dst.Ends = cols[0]
	dst.Values = cols[1]
	dst.Counts = cols[2]
	dst.Minutes = cols[3]
	dst.Carry = cols[4]
	return nil
}

// Histograms appends the unmasked downsampled histograms of rr within the scan range to dst.
func (c *Cursor) Histograms(rr source.Ref, dst []downsample.Point) ([]downsample.Point, error) {
	f := c.frag
	start := len(dst)
	err := f.reader.retryCorrupt(f.object, f.desc.Bytes, func() error {
		dst = dst[:start]
		return f.EachChunk(f.readerAt, rr.First, int64(rr.N), func(b []byte) (err error) {
			dst, err = downsample.DecodePoints(dst, b)
			return err
		})
	})

	masked := f.MaskedRanges(rr.Row)
	kept := slices.DeleteFunc(dst[start:], func(p downsample.Point) bool {
		if p.T < f.scanRange.TimeRange.From || p.T >= f.scanRange.TimeRange.To {
			return true
		}
		interval := f.rowInterval(downsample.IntervalEnd(p.T, f.width()))
		return slices.ContainsFunc(masked, interval.Overlaps)
	})
	return dst[:start+len(kept)], f.readError(c.ctx, err)
}

// Values appends all encoded values of rr to dst without reading timestamps or applying tombstones.
func (c *Cursor) Values(rr source.Ref, dst []int64) ([]int64, error) {
	return c.read(encoding.Value, dst, rr.First, int(rr.N))
}

// floats appends the samples of rr in [mint, maxt] to dst. It does not apply tombstones.
func (c *Cursor) floats(rr source.Ref, mint, maxt int64, dst *samples.Floats) error {
	start := dst.Len()
	if err := c.appendFloats(rr, mint, maxt, dst); err != nil {
		dst.Truncate(start)
		return err
	}
	return nil
}

// appendFloats is like floats, but may leave dst with columns of different lengths if it fails.
func (c *Cursor) appendFloats(rr source.Ref, mint, maxt int64, dst *samples.Floats) (err error) {
	start := dst.Len()
	if dst.Times, err = c.readTimes(rr, mint, maxt, dst.Times); err != nil {
		return err
	}
	if c.numRows > 0 {
		if err := c.readFloats(dst, start); err != nil {
			return err
		}
	}
	if !c.frag.HasStarts {
		return nil
	}
	// The samples that dst already had may lack start timestamps.
	dst.PadStarts(start)
	dst.Starts, err = c.read(encoding.Start, dst.Starts, c.firstRow, c.numRows)
	return err
}

// readFloats appends the values for the last call to readTimes, whose timestamps are in dst from index start on.
// Values that are not needed are left zero, except in a file that may have stale markers, which must be seen.
func (c *Cursor) readFloats(dst *samples.Floats, start int) (err error) {
	needed := dst.NeededValues
	// INVARIANT: A file of decimals has no stale markers, because they are NaNs, which encoding.ToDecimal rejects.
	if c.frag.Scale == encoding.FloatScale {
		needed = samples.Spans{}
	}
	dst.Incomplete = dst.Incomplete || needed != samples.Spans{}
	padTo := func(n int) { dst.Values = append(dst.Values, make([]int64, n-len(dst.Values))...) }
	for first, last := range needed.Within(dst.Times[start], dst.Times[dst.Len()-1]) {
		i, j := dst.Between(len(dst.Values), dst.Len(), first, last)
		padTo(i)
		if dst.Values, err = c.read(encoding.Value, dst.Values, c.firstRow+int64(i-start), j-i); err != nil {
			return err
		}
		downsample.ToFloats(dst.Values[i:], c.frag.Scale)
	}
	padTo(dst.Len())
	return nil
}

// Rows appends the unmasked rows of a series to dst, which has one slice per column of the file.
func (c *Cursor) Rows(rr source.Ref, dst [][]int64) (err error) {
	start := len(dst[0])
	if dst[0], err = c.readTimes(rr, math.MinInt64, MaxTime, dst[0]); err != nil {
		return err
	}
	columns := c.frag.Columns()
	for i := 1; i < len(columns); i++ {
		if dst[i], err = c.read(columns[i], dst[i], c.firstRow, c.numRows); err != nil {
			return err
		}
	}
	c.frag.dropMasked(rr.Row, start, dst)
	return nil
}

// MemorySize returns the size of the cursor's buffers in bytes.
func (c *Cursor) MemorySize() int64 { return c.columns.MemorySize() + 8*int64(cap(c.times)) }
