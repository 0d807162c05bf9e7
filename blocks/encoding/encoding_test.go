package encoding

import (
	"bytes"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"
)

func TestDecimalRoundTrip(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	check := func(v float64) {
		for scale := 0; scale <= MaxScale; scale++ {
			if d, ok := ToDecimal(v, scale); ok && math.Float64bits(FromDecimal(d, scale)) != math.Float64bits(v) {
				t.Fatalf("%v round-tripped to %v at scale %d", v, FromDecimal(d, scale), scale)
			}
		}
	}
	for _, v := range []float64{
		0, math.Copysign(0, -1), 1, -1, 0.1, 123.456, 1e17, 1e18, 1e19, math.MaxFloat64, math.SmallestNonzeroFloat64,
		math.Inf(1), math.Inf(-1), math.NaN(), 1 << 53, 1<<53 + 2, 9007199254740993,
	} {
		check(v)
	}
	for range 100_000 {
		check(math.Float64frombits(rng.Uint64()))
		check(float64(rng.Int64N(1e12)) / 1000)
	}
	if d, ok := ToDecimal(123.456, 3); !ok || d != 123456 {
		t.Errorf("ToDecimal(123.456, 3) = %d, %t", d, ok)
	}
	if _, ok := ToDecimal(math.Copysign(0, -1), 0); ok {
		t.Error("negative zero must not convert to a decimal")
	}
}

func TestTypeNamesSortByPrecision(t *testing.T) {
	names := []string{Kind{Scale: FloatScale}.TypeName()}
	for scale := MaxScale; scale >= 0; scale-- {
		names = append(names, Kind{Scale: scale}.TypeName())
	}
	require.IsIncreasing(t, names)
}

// The scale is the number of decimal places that represents nearly all decimal values, or FloatScale if they are few.
func TestDetectScale(t *testing.T) {
	mostly := func(v float64, other ...float64) []float64 {
		return append(slices.Repeat([]float64{v}, 1000), other...)
	}
	const inexact = 0.30000000000000004
	for _, c := range []struct {
		name   string
		values []float64
		want   int
	}{
		{"no values", nil, 0},
		{"integers", mostly(71), 0},
		{"one decimal place", mostly(71.5), 1},
		// 0.125 is within the 1% that need not fit. NaN and Inf are ignored, and 1<<63 fits no scale.
		{"a few outliers", mostly(71, 0.125, math.NaN(), math.Inf(1), 1<<63), 0},
		{"nearly all inexact", mostly(inexact, 1), FloatScale},
		{"too many decimal places", mostly(math.Pi), FloatScale},
		{"under a third inexact", mostly(0.7, slices.Repeat([]float64{inexact}, 400)...), 1},
		{"over a third inexact", mostly(0.7, slices.Repeat([]float64{inexact}, 600)...), FloatScale},
		// A decimal has at most 18 digits, the precision of Parquet's 64-bit DECIMAL.
		{"18 digits", mostly(1e17), 0},
		{"too many digits", mostly(1e19), FloatScale},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, DetectScale(c.values))
		})
	}
}

func TestHasherID(t *testing.T) {
	h := Hasher{Without: []string{"replica"}}
	hash := func(pairs ...string) ID { return h.ID(labels.FromStrings(pairs...)) }
	a := hash("__name__", "a", "cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p1")
	if b := hash("__name__", "b", "cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p1", "replica", "x"); a != b {
		t.Errorf("metric name or replica label changed the ID: %x != %x", a, b)
	}
	if b := hash("cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p2"); a.Locality != b.Locality || a == b {
		t.Errorf("pods on one GPU must differ only in Hash: %x, %x", a, b)
	}
	b := hash("cluster", "c1", "node", "n1", "UUID", "GPU-2", "pod", "p1")
	if a.Locality>>gpuBits != b.Locality>>gpuBits || a.Locality == b.Locality {
		t.Errorf("GPUs on one node must share only the node prefix: %x, %x", a, b)
	}
	// IDs are part of the storage format and must never change.
	if want := (ID{0xc2d351ce9ddcb03, 0x731f536ef097ad07}); a != want {
		t.Errorf("got ID %x, want %x", a, want)
	}
}

func TestSeriesTableRoundTrip(t *testing.T) {
	var ids []ID
	var labelSets []labels.Labels
	for i := range 10_000 {
		ids = append(ids, ID{uint64(i / 7), uint64(i)})
		ls := labels.FromStrings("__name__", "x", "node", fmt.Sprint("n", i/100), "pod", fmt.Sprint("p", i))
		if i%3 == 0 {
			ls = labels.NewBuilder(ls).Set("k8s.gpu/type", "H100").Del("pod").Labels()
		}
		labelSets = append(labelSets, ls)
	}
	var file bytes.Buffer
	names := []string{"pod", "node", "k8s.gpu/type"}
	rowLabels := func(row int) ([]labels.Label, error) { return labelList(labelSets[row]), nil }
	if err := WriteTable(&file, nil, ids, names, rowLabels); err != nil {
		t.Fatal(err)
	}

	r := bytes.NewReader(file.Bytes())
	table, err := OpenTable(r, int64(file.Len()))
	if err != nil {
		t.Fatal(err)
	}
	require.NoError(t, table.Verify(r, ids))
	require.Error(t, table.Verify(r, ids[1:]))
	if got := fmt.Sprint(table.Names()); got != "[k8s.gpu/type node pod]" {
		t.Errorf("unexpected label names %s", got)
	}
	for _, name := range names {
		column, err := table.ReadLabel(r, name)
		if err != nil {
			t.Fatal(err)
		}
		for row, ls := range labelSets {
			if got, want := column.Value(uint32(row)), ls.Get(name); got != want {
				t.Fatalf("label %s of row %d is %q, want %q", name, row, got, want)
			}
		}
	}
	if column, err := table.ReadLabel(r, "other"); column != nil || err != nil {
		t.Errorf("unknown label: got %v, %v, want nil", column, err)
	}
}

func TestTableWithoutLabels(t *testing.T) {
	var file bytes.Buffer
	ids := []ID{{1, 2}}
	noLabels := func(int) ([]labels.Label, error) { return nil, nil }
	if err := WriteTable(&file, nil, ids, nil, noLabels); err != nil {
		t.Fatal(err)
	}
	table, err := OpenTable(bytes.NewReader(file.Bytes()), int64(file.Len()))
	require.NoError(t, err)
	require.NoError(t, table.Verify(bytes.NewReader(file.Bytes()), ids))
}

type samples struct {
	row           uint32 // Row in the series table.
	times, values []int64
}

func randomSamples(rng *rand.Rand, row uint32, n int) samples {
	s := samples{row: row}
	ts := 1_750_000_000_000 + rng.Int64N(100_000)
	for range n {
		ts += 1 + rng.Int64N(60_000)
		s.times = append(s.times, ts)
		s.values = append(s.values, rng.Int64N(1000))
	}
	return s
}

func TestSamplesRoundTrip(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	for _, scale := range []int{FloatScale, 0, 3} {
		metrics := map[string][]samples{}
		var file bytes.Buffer
		w := NewWriter(&file, Kind{Scale: scale, HasStarts: scale == 3})
		for m := range 5 {
			name := fmt.Sprint("metric_", m)
			if err := w.Begin(name); err != nil {
				t.Fatal(err)
			}
			for row := range 40 {
				// Odd metrics have long series that span pages. Even ones have 0 to 4 samples per series.
				s := randomSamples(rng, uint32(row*row), rng.IntN(20_000)*(m%2)+rng.IntN(5))
				if scale == FloatScale {
					floats := []float64{math.Pi, math.Float64frombits(value.StaleNaN), math.Inf(1), -0.1}
					for i := range s.values {
						s.values[i] = int64(math.Float64bits(floats[i%4]))
					}
				}
				metrics[name] = append(metrics[name], s)
				// The last argument supplies start timestamps. It is ignored unless the file has them.
				if err := w.Write(ID{uint64(row), 1}, s.row, s.times, s.values, s.times); err != nil {
					t.Fatal(err)
				}
			}
		}
		err := w.Close()
		size := int64(file.Len())
		if err != nil || w.Size() != size {
			t.Fatalf("Size() = %d, want %d; err: %v", w.Size(), size, err)
		}

		r := bytes.NewReader(file.Bytes())
		f, err := Open(r, size)
		if err != nil || f.Scale != scale {
			t.Fatalf("got scale %d, %v, want %d", f.Scale, err, scale)
		}
		cursor := f.Cursor(r)
		for _, name := range []string{"metric_3", "metric_0", "metric_1", "metric_4", "metric_2"} {
			sec, err := readSection(f, r, name)
			if err != nil {
				t.Fatal(err)
			}
			first := sec.First
			i := 0
			for _, want := range metrics[name] {
				if len(want.times) == 0 {
					continue // Empty series are not listed in the section.
				}
				run := sec.Series[i]
				i++
				if run.Row != want.row || int(run.N) != len(want.times) {
					t.Fatalf("%s: got run %+v, want row %d with %d samples", name, run, want.row, len(want.times))
				}
				if run.MinTime > want.times[0] || run.MaxTime < want.times[len(want.times)-1] {
					t.Fatalf("%s: got run %+v, want it to cover %d to %d", name, run, want.times[0], want.times[len(want.times)-1])
				}
				if scale == 3 {
					starts, err := cursor.Read(Start, nil, first, int64(run.N))
					if err != nil || !slices.Equal(starts, want.times) {
						t.Fatalf("start timestamps of %s, row %d: %v", name, run.Row, err)
					}
				}
				if rng.IntN(3) == 0 { // Skip some series to exercise seeking.
					first += int64(run.N)
					continue
				}
				times, err := cursor.Read(Time, nil, first, int64(run.N))
				if err != nil || !slices.Equal(times, want.times) {
					t.Fatalf("times of %s, row %d: %v", name, run.Row, err)
				}
				values, err := cursor.Read(Value, nil, first, int64(run.N))
				if err != nil || !slices.Equal(values, want.values) {
					t.Fatalf("values of %s, row %d, scale %d: %v", name, run.Row, scale, err)
				}
				first += int64(run.N)
			}
		}

		if sec, err := readSection(f, r, "other"); sec != nil || err != nil {
			t.Errorf("unknown metric: got %v, %v, want nil", sec, err)
		}
		if err := f.Verify(r); err != nil {
			t.Error(err)
		}
		f.directory.checksum++
		if err := f.Verify(r); err == nil {
			t.Error("Verify accepted a wrong checksum")
		}
	}
}

func TestChunksRoundTrip(t *testing.T) {
	rng := rand.New(rand.NewPCG(9, 10))
	var file bytes.Buffer
	w := NewWriter(&file, Kind{Scale: ChunkScale})
	want := map[string][][]byte{}
	for _, metric := range []string{"a", "b"} {
		if err := w.Begin(metric); err != nil {
			t.Fatal(err)
		}
		for row := range uint32(300) {
			for n := range int64(1 + row%4) {
				chunk := make([]byte, 1+rng.IntN(2000))
				for i := range chunk {
					chunk[i] = byte(rng.Uint32())
				}
				want[metric] = append(want[metric], chunk)
				if err := w.WriteChunk(ID{uint64(row), 1}, row, n*1000, n*1000+999, chunk); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}

	r := bytes.NewReader(file.Bytes())
	f, err := Open(r, int64(file.Len()))
	if err != nil || f.Scale != ChunkScale {
		t.Fatalf("got scale %d, %v, want ChunkScale", f.Scale, err)
	}
	for _, metric := range []string{"b", "a"} {
		sec, err := readSection(f, r, metric)
		if err != nil || len(sec.Series) != 300 {
			t.Fatalf("got %d series, %v, want 300", len(sec.Series), err)
		}
		first := sec.First
		offset := 0
		for _, run := range sec.Series {
			var got [][]byte
			err := f.EachChunk(r, first, int64(run.N), func(chunk []byte) error {
				got = append(got, chunk)
				return nil
			})
			if err != nil || !slices.EqualFunc(got, want[metric][offset:offset+int(run.N)], bytes.Equal) {
				t.Fatalf("chunks of %s, row %d: %v", metric, run.Row, err)
			}
			first += int64(run.N)
			offset += int(run.N)
		}
	}
	if err := f.Verify(r); err != nil {
		t.Error(err)
	}
}

// FuzzOpen checks that no input causes a panic or an unbounded allocation.
func FuzzOpen(f *testing.F) {
	var file bytes.Buffer
	w := NewWriter(&file, Kind{})
	if err := w.Begin("m"); err != nil {
		f.Fatal(err)
	}
	s := randomSamples(rand.New(rand.NewPCG(5, 6)), 1, 50)
	if err := w.Write(ID{1, 1}, 1, s.times, s.values, nil); err != nil {
		f.Fatal(err)
	}
	if err := w.Close(); err != nil {
		f.Fatal(err)
	}
	f.Add(file.Bytes())
	f.Fuzz(func(_ *testing.T, data []byte) {
		r := bytes.NewReader(data)
		if _, err := OpenTable(r, int64(len(data))); err == nil {
			return
		}
		file, err := Open(r, int64(len(data)))
		if err != nil {
			return
		}
		sec, err := readSection(file, r, "m")
		if err != nil || sec == nil {
			return
		}
		cursor := file.Cursor(r)
		for _, run := range sec.Series {
			_, _ = cursor.Read(Time, nil, sec.First, min(int64(run.N), 1000))
			_, _ = cursor.Read(Value, nil, sec.First, min(int64(run.N), 1000))
		}
	})
}

func BenchmarkWrite(b *testing.B) {
	s := randomSamples(rand.New(rand.NewPCG(7, 8)), 0, 1440)
	var file bytes.Buffer
	w := NewWriter(&file, Kind{})
	if err := w.Begin("m"); err != nil {
		b.Fatal(err)
	}
	n := 0
	for b.Loop() {
		if err := w.Write(ID{uint64(n), 1}, uint32(n), s.times, s.values, nil); err != nil {
			b.Fatal(err)
		}
		n++
		if file.Len() > 100<<20 {
			file.Reset()
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n)/1440, "ns/sample")
}

// writeGPUDay returns a file with one day (1,440 samples) of 1,500 GPUs scraped every minute. scale is the number of
// decimal places: 0 gives utilization in percent, and 3 gives the correlated power draw in watts. The 8 GPUs of a
// server share timestamps, and one scrape in 50 is delayed.
func writeGPUDay(b *testing.B, scale int) []byte {
	rng := rand.New(rand.NewPCG(7, 8))
	var file bytes.Buffer
	w := NewWriter(&file, Kind{Scale: scale})
	if err := w.Begin("m"); err != nil {
		b.Fatal(err)
	}
	times, values := make([]int64, 1440), make([]int64, 1440)
	for gpu := range 1500 {
		if gpu%8 == 0 {
			start := 1_750_000_000_000 + rng.Int64N(60_000)
			for i := range times {
				times[i] = start + int64(i)*60_000
				if rng.IntN(50) == 0 {
					times[i] += rng.Int64N(100)
				}
			}
		}
		busy := 0
		for i := range values {
			if rng.IntN(30) == 0 { // Switch to another job phase, or to idle.
				busy = max(0, rng.IntN(160)-60)
			}
			util := min(100, busy+rng.IntN(3)*min(busy, 1))
			values[i] = int64(util)
			if scale == 3 {
				values[i] = 70_000 + int64(util)*6_000 + rng.Int64N(5_000)
			}
		}
		if err := w.Write(ID{uint64(gpu), 1}, uint32(gpu), times, values, nil); err != nil {
			b.Fatal(err)
		}
	}
	if err := w.Close(); err != nil {
		b.Fatal(err)
	}
	return file.Bytes()
}

func BenchmarkRead(b *testing.B) {
	for name, scale := range map[string]int{"utilization": 0, "power": 3} {
		b.Run(name, func(b *testing.B) {
			data := writeGPUDay(b, scale)
			r := bytes.NewReader(data)
			f, err := Open(r, int64(len(data)))
			if err != nil {
				b.Fatal(err)
			}
			n := 0
			var times, values []int64
			for b.Loop() {
				cursor := f.Cursor(r)
				for i := range int64(1500) {
					if times, err = cursor.Read(Time, times[:0], i*1440, 1440); err != nil {
						b.Fatal(err)
					}
					if values, err = cursor.Read(Value, values[:0], i*1440, 1440); err != nil {
						b.Fatal(err)
					}
					n += 1440
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n), "ns/sample")
			b.ReportMetric(float64(len(data))/1440/1500, "B/sample")
		})
	}
}

type section struct {
	First  int64
	Series []Run
}

// readSection returns the runs of all parts, or nil if the file lacks the metric.
// A section holds the rows of one metric, and its index is divided into parts of up to partSeries series. A run
// describes the consecutive rows of one series, and starts where the previous run ends.
func readSection(f *File, r io.ReaderAt, metric string) (*section, error) {
	parts, _ := f.Section(metric)
	if len(parts) == 0 {
		return nil, nil
	}
	sec := &section{First: parts[0].First}
	for _, part := range parts {
		runs, err := f.ReadRuns(r, &part, nil)
		if err != nil {
			return nil, err
		}
		sec.Series = append(sec.Series, runs...)
	}
	return sec, nil
}

// Metrics with the same series share their index, and opening a file reads none of it.
func TestSectionIndexIsReadInParts(t *testing.T) {
	var file bytes.Buffer
	w := NewWriter(&file, Kind{})
	var want []uint32
	for _, metric := range []string{"a", "b", "c"} {
		require.NoError(t, w.Begin(metric))
		rng := rand.New(rand.NewPCG(1, 2))
		row := uint32(0)
		want = nil
		for range 3*partSeries + 1 {
			row += 1 + rng.Uint32N(200)
			want = append(want, row)
			require.NoError(t, w.Write(ID{Hash: uint64(row)}, row, []int64{rng.Int64N(1000)}, []int64{1}, nil))
		}
	}
	require.NoError(t, w.Close())

	r := &countingReader{ReaderAt: bytes.NewReader(file.Bytes())}
	f, err := Open(r, int64(file.Len()))
	require.NoError(t, err)
	require.Less(t, r.bytes, 4<<10)
	// A shared index counts only toward the first metric, and takes more than a byte for each of these random series.
	require.Less(t, f.SectionSize("c"), f.SectionSize("a")-3*partSeries)
	sec, err := readSection(f, r, "c")
	require.NoError(t, err)
	require.True(t, slices.EqualFunc(want, sec.Series, func(row uint32, run Run) bool { return run.Row == row }))
	require.NoError(t, f.Verify(r))

	parts, _ := f.Section("c")
	file.Bytes()[parts[1].runs.offset+parts[1].runs.size/2] ^= 1
	require.ErrorContains(t, f.Verify(r), "checksum")
}
