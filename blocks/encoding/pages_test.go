package encoding

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/format"
	"github.com/stretchr/testify/require"
)

// parquet-go's decoder and pageDecoder must read every layout of DELTA_BINARY_PACKED at every bit width.
func TestDeltaLayouts(t *testing.T) {
	rng := rand.New(rand.NewPCG(9, 10))
	ascending := 0
	for width := range 65 {
		for _, n := range []int{1, 2, 32, 128, 129, 130, 1000} {
			for _, bias := range []int64{0, -int64(width), 15_000, math.MinInt64} {
				want := make([]int64, n)
				for i := 1; i < n; i++ {
					want[i] = want[i-1] + int64(rng.Uint64()>>(64-width)) + bias
					if i%300 == 0 { // As at the start of another series.
						want[i] = 0
					}
				}
				packed, err := parquet.DeltaBinaryPacked.EncodeInt64(nil, want)
				require.NoError(t, err)
				pages := [][]byte{packed, appendAligned(nil, want)}
				if page, ok := appendAscending(nil, want); ok {
					pages = append(pages, page)
					ascending++
				}
				for _, page := range pages {
					checkDeltaPage(t, page, want, rng.IntN((n-1)/deltaBlockSize+1))
				}
			}
		}
	}
	// appendAscending declines values that often decrease. The bound is not derived: it only ensures that a fair share
	// of the 65*7*4 inputs has tested that layout.
	require.Greater(t, ascending, 500)
}

// checkDeltaPage decodes page with both decoders. pageDecoder yields the first value alone, from the page's header, and
// then batches of deltaBlockSize values, of which the first skip are skipped.
func checkDeltaPage(t *testing.T, page []byte, want []int64, skip int) {
	t.Helper()
	got, err := parquet.DeltaBinaryPacked.DecodeInt64(nil, page)
	require.NoError(t, err)
	require.Equal(t, want, got)

	page = slices.Grow(page, bitpack.PaddingInt64)
	var d pageDecoder
	require.NoError(t, d.reset(format.DeltaBinaryPacked, page, nil, int64(len(want))))
	require.Equal(t, want[:1], d.values)
	require.NoError(t, d.skip(int64(skip)))
	for batch := range slices.Chunk(want[1+skip*deltaBlockSize:], deltaBlockSize) {
		require.NoError(t, d.next())
		require.Equal(t, batch, d.values)
	}
	require.Error(t, d.next())
	require.Error(t, d.reset(format.DeltaBinaryPacked, page, nil, int64(len(want))+1))
}

// writeMixed writes one metric for each of several value patterns, and returns the file and its time and value columns.
func writeMixed(t *testing.T, scale, rowsPerSeries int, groupRows int64) (data []byte, columns [2][]int64) {
	rng := rand.New(rand.NewPCG(1, 2))
	level := int64(0)
	patterns := []func() int64{
		func() int64 { return 1_000_003 * rng.Int64N(20) }, // Few distinct values.
		func() int64 { return 7 },
		func() int64 { // A noisy counter.
			level += rng.Int64N(1 << 20)
			return level
		},
		func() int64 { // A slow gauge.
			level += rng.Int64N(3) * rng.Int64N(3) * (1 - 2*rng.Int64N(2))
			return level
		},
		func() int64 { return 1_000_003 * rng.Int64N(1000) }, // Too many distinct values for one-byte indexes.
		func() int64 { // Fills the dictionary.
			level++
			return 1_000_003 * (level/8 + rng.Int64N(8)) * 1_000
		},
		func() int64 { return int64(rng.Uint64()) },
	}
	var file bytes.Buffer
	w := NewWriter(&file, Kind{Scale: scale})
	w.MaxRowGroupRows = groupRows
	for m, next := range patterns {
		require.NoError(t, w.Begin(fmt.Sprint("metric_", m)))
		for row := range uint32(70) {
			var times, values []int64
			for i := range rowsPerSeries + rng.IntN(5) {
				times = append(times, int64(15_000*i+i*i%5))
				values = append(values, next())
			}
			require.NoError(t, w.Write(ID{Hash: uint64(row)}, row, times, values))
			columns[0] = append(columns[0], times...)
			columns[1] = append(columns[1], values...)
		}
	}
	require.NoError(t, w.Close())
	return file.Bytes(), columns
}

// A column chunk mixes encodings. Cursor must read any range, and an independent reader the same rows.
func TestMixedEncodings(t *testing.T) {
	t.Run("decimals", func(t *testing.T) { testMixedEncodings(t, 0, format.DeltaBinaryPacked) })
	t.Run("floats", func(t *testing.T) { testMixedEncodings(t, FloatScale, format.Plain) })
}

// testMixedEncodings expects a column chunk with both dictionary pages and pages in the other encoding.
func testMixedEncodings(t *testing.T, scale int, other format.Encoding) {
	data, want := writeMixed(t, scale, 1000, 100_000)
	r := bytes.NewReader(data)
	f, err := Open(r, r.Size())
	require.NoError(t, err)
	require.NoError(t, f.Verify(r))
	file, err := parquet.OpenFile(r, r.Size())
	require.NoError(t, err)
	require.True(t, slices.ContainsFunc(file.Metadata().RowGroups, func(g format.RowGroup) bool {
		encodings := g.Columns[f.indexes.numeric[Value]].MetaData.Encoding
		return slices.Contains(encodings, format.RLEDictionary) && slices.Contains(encodings, other)
	}))

	requireDictionaryPagesFirst(t, f, data)

	rng := rand.New(rand.NewPCG(3, 4))
	cursor := f.Cursor(r)
	for range 500 {
		first := rng.Int64N(f.numRows())
		n := min(rng.Int64N(3000), f.numRows()-first)
		for i, column := range []Column{Time, Value} {
			got, err := cursor.Read(column, nil, first, n)
			require.NoError(t, err)
			require.True(t, slices.Equal(want[i][first:first+n], got), "rows %d to %d", first, first+n)
		}
	}

	rows := readRows(t, r)
	require.Len(t, rows, len(want[0]))
	for _, e := range f.directory.entries {
		sec, err := readSection(f, r, e.metric)
		require.NoError(t, err)
		i := sec.First
		for _, run := range sec.Series {
			for range run.N {
				wantRow := plainRow{e.metric, ID{Hash: uint64(run.Row)}.Bytes(), want[0][i], want[1][i]}
				if rows[i] != wantRow {
					t.Fatalf("row %d is %v, want %v", i, rows[i], wantRow)
				}
				i++
			}
		}
	}
}

// requireDictionaryPagesFirst checks that no column chunk switches from another encoding to its dictionary, which Spark
// would misread; see numericWriter.onlyDictionaryPages.
func requireDictionaryPagesFirst(t *testing.T, f *File, data []byte) {
	for group := range f.footer.groups {
		pages, err := f.pageLocations(bytes.NewReader(data), group, f.indexes.numeric[Value])
		require.NoError(t, err)
		allowed := true
		for _, p := range pages {
			var header format.PageHeader
			_, err := decodePage(nil, data[p.Offset:][:p.CompressedPageSize], &header)
			require.NoError(t, err)
			usesDictionary := header.DataPageHeader.V.Encoding == format.RLEDictionary
			require.True(t, allowed || !usesDictionary, "row group %d returns to its dictionary", group)
			allowed = usesDictionary
		}
	}
}

type plainRow struct {
	metric      string
	series      [16]byte
	time, value int64
}

// readRows reads a file of samples with parquet-go.
func readRows(t *testing.T, r io.ReaderAt) (rows []plainRow) {
	reader := parquet.NewReader(r)
	batch := make([]parquet.Row, 1024)
	for {
		n, err := reader.ReadRows(batch)
		for _, v := range batch[:n] {
			rows = append(rows, plainRow{v[0].String(), [16]byte(v[1].ByteArray()), v[2].Int64(), v[3].Int64()})
		}
		if errors.Is(err, io.EOF) {
			return rows
		}
		require.NoError(t, err)
	}
}

// Page headers and offset indexes have no checksums, but corruption in them must not change the values that are read.
func TestCorruptionIsDetected(t *testing.T) {
	data, want := writeMixed(t, 0, 60, 1<<20)
	r := bytes.NewReader(data)
	f, err := Open(r, r.Size())
	require.NoError(t, err)
	chunk := f.footer.chunk(0, f.indexes.numeric[Value])
	require.Less(t, chunk.start, chunk.dataStart, "the chunk has no dictionary page")
	pages, err := f.pageLocations(r, 0, f.indexes.numeric[Value])
	require.NoError(t, err)
	starts := []int64{chunk.start, chunk.offsetIndexStart}
	for _, p := range pages[:3] {
		starts = append(starts, p.Offset)
	}

	detected := 0
	cursor := f.Cursor(r)
	for _, start := range starts {
		for bit := range 8 * min(32, chunk.offsetIndexSize) {
			data[start+bit/8] ^= 1 << (bit % 8)
			// Drop the cached offset index, so that the damaged bytes are read.
			f.offsetIndexes[0][f.indexes.numeric[Value]].Store(nil)
			cursor.Reset(f, r)
			if got, err := cursor.Read(Value, nil, 0, f.numRows()); err != nil {
				detected++
			} else {
				require.True(t, slices.Equal(want[1], got), "bit %d after offset %d", bit, start)
			}
			data[start+bit/8] ^= 1 << (bit % 8)
		}
	}
	// Up to 5*256 bits were flipped. Some flips are harmless, so this is only a loose bound.
	require.Greater(t, detected, 500)
}

// Metrics that share a row group must not be reported as equally large.
func TestSizeByMetric(t *testing.T) {
	data, _ := writeMixed(t, 0, 100, 1<<20)
	f, err := Open(bytes.NewReader(data), int64(len(data)))
	require.NoError(t, err)
	require.Len(t, f.footer.groups, 1)
	// In writeMixed, pattern 1 is always 7, and pattern 6 has eight random bytes per row.
	constant, random := f.directory.entries[1], f.directory.entries[6]
	// Random bytes cannot be compressed, whereas the quarter byte per row and the 2% are empirical margins.
	require.Less(t, f.Size(constant.first, constant.rows), constant.rows/4)
	require.Greater(t, f.Size(random.first, random.rows), 8*random.rows)
	require.InEpsilon(t, len(data), f.Size(0, f.numRows()), 0.02)
}
