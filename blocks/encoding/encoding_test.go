package columns

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go/encoding/delta"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
)

func TestDecimalsKeepEveryBit(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	check := func(v float64) {
		for scale := 0; scale <= MaxScale; scale++ {
			if d, ok := ToDecimal(v, scale); ok && math.Float64bits(FromDecimal(d, scale)) != math.Float64bits(v) {
				t.Fatalf("%v became %v with scale %d", v, FromDecimal(d, scale), scale)
			}
		}
	}
	for _, v := range []float64{0, math.Copysign(0, -1), 1, -1, 0.1, 123.456, 1e17, 1e18, 1e19, math.MaxFloat64, math.SmallestNonzeroFloat64, math.Inf(1), math.Inf(-1), math.NaN(), 1 << 53, 1<<53 + 2, 9007199254740993} {
		check(v)
	}
	for range 100_000 {
		check(math.Float64frombits(random.Uint64()))
		check(float64(random.Int64N(1e12)) / 1000)
	}
	if d, ok := ToDecimal(123.456, 3); !ok || d != 123456 {
		t.Errorf("123.456 is %d, %t", d, ok)
	}
	if _, ok := ToDecimal(math.Copysign(0, -1), 0); ok {
		t.Error("a negative zero lost its sign")
	}
}

func TestScaleOf(t *testing.T) {
	many := func(v float64, other ...float64) []float64 {
		return append(slices.Repeat([]float64{v}, 1000), other...)
	}
	for _, c := range []struct {
		values []float64
		want   int
	}{
		{nil, 0},
		{many(71), 0},
		{many(71.5), 1},
		{many(71, 0.125, math.NaN(), math.Inf(1), 1<<63), 0},
		{many(0.30000000000000004, 1), Floats},
		{many(math.Pi), Floats},
		{many(1e17), 0},
		{many(1e19), Floats},
	} {
		if got := ScaleOf(c.values); got != c.want {
			t.Errorf("the scale of %v... is %d, want %d", c.values[max(0, len(c.values)-5):], got, c.want)
		}
	}
}

func TestIDs(t *testing.T) {
	h := Hasher{Without: []string{"replica"}}
	of := func(pairs ...string) ID { return h.ID(labels.FromStrings(pairs...)) }
	a := of("__name__", "a", "cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p1")
	if b := of("__name__", "b", "cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p1", "replica", "x"); a != b {
		t.Errorf("the name or the replica label counts: %x and %x", a, b)
	}
	if b := of("cluster", "c1", "node", "n1", "UUID", "GPU-1", "pod", "p2"); a.Place != b.Place || a == b {
		t.Errorf("pods of a GPU have the IDs %x and %x", a, b)
	}
	if b := of("cluster", "c1", "node", "n1", "UUID", "GPU-2", "pod", "p1"); a.Place>>24 != b.Place>>24 || a.Place == b.Place {
		t.Errorf("GPUs of a node have the IDs %x and %x", a, b)
	}
	if b := of("cluster", "c2", "node", "n1"); a.Place>>48 == b.Place>>48 {
		t.Errorf("clusters have the IDs %x and %x", a, b)
	}
	// Part of the format: other IDs would make other series of those in older files.
	if want := (ID{0xb4e51ce9f772c0f, 0x731f536ef097ad07}); a != want {
		t.Errorf("the ID is %x", a)
	}
}

func TestTable(t *testing.T) {
	var ids []ID
	var all []labels.Labels
	for i := range 10_000 {
		ids = append(ids, ID{uint64(i / 7), uint64(i)})
		ls := labels.FromStrings("__name__", "x", "node", fmt.Sprint("n", i/100), "pod", fmt.Sprint("p", i))
		if i%3 == 0 {
			ls = labels.NewBuilder(ls).Set("k8s.gpu/type", "H100").Del("pod").Labels()
		}
		all = append(all, ls)
	}
	var file bytes.Buffer
	names := []string{"pod", "node", "k8s.gpu/type"}
	if err := WriteTable(&file, ids, names, func(row int) (labels.Labels, error) { return all[row], nil }); err != nil {
		t.Fatal(err)
	}
	r := bytes.NewReader(file.Bytes())
	table, err := OpenTable(r, int64(file.Len()))
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(table.IDs, ids) {
		t.Error("the IDs are other ones")
	}
	if got := fmt.Sprint(table.Names()); got != "[k8s.gpu/type node pod]" {
		t.Errorf("labels %s", got)
	}
	for _, name := range names {
		column, err := table.Labels(r, name)
		if err != nil {
			t.Fatal(err)
		}
		for row, ls := range all {
			if got, want := column.Values[column.Of[row]], ls.Get(name); got != want {
				t.Fatalf("label %s of row %d is %q, want %q", name, row, got, want)
			}
		}
	}
	if column, err := table.Labels(r, "other"); column != nil || err != nil {
		t.Errorf("a label that nobody has: %v, %v", column, err)
	}
}

func TestTableWithoutLabels(t *testing.T) {
	var file bytes.Buffer
	ids := []ID{{1, 2}}
	if err := WriteTable(&file, ids, nil, func(int) (labels.Labels, error) { return labels.EmptyLabels(), nil }); err != nil {
		t.Fatal(err)
	}
	table, err := OpenTable(bytes.NewReader(file.Bytes()), int64(file.Len()))
	if err != nil || !slices.Equal(table.IDs, ids) {
		t.Errorf("%v, %v", table, err)
	}
}

// samples are some of one series.
type samples struct {
	row          uint32
	times, value []int64
}

func randomSamples(random *rand.Rand, row uint32, n int) samples {
	s := samples{row: row}
	at := 1_750_000_000_000 + random.Int64N(100_000)
	for range n {
		at += 1 + random.Int64N(60_000)
		s.times, s.value = append(s.times, at), append(s.value, random.Int64N(1000))
	}
	return s
}

func TestSamples(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	for _, scale := range []int{Floats, 0, 3} {
		metrics := map[string][]samples{}
		var file bytes.Buffer
		w := NewWriter(&file, Kind{Scale: scale, Starts: scale == 3})
		for m := range 5 {
			name := fmt.Sprint("metric_", m)
			if err := w.Begin(name); err != nil {
				t.Fatal(err)
			}
			for row := range 40 {
				s := randomSamples(random, uint32(row*row), random.IntN(20_000)*(m%2)+random.IntN(5))
				if scale == Floats {
					for i := range s.value {
						s.value[i] = int64(math.Float64bits([]float64{math.Pi, math.Float64frombits(value.StaleNaN), math.Inf(1), -0.1}[i%4]))
					}
				}
				metrics[name] = append(metrics[name], s)
				if err := w.Write(ID{uint64(row), 1}, s.row, s.times, s.value, s.times); err != nil {
					t.Fatal(err)
				}
			}
		}
		err := w.Close()
		size := int64(file.Len())
		if err != nil || w.Size() != size {
			t.Fatalf("%d bytes of %d, %v", w.Size(), size, err)
		}
		r := bytes.NewReader(file.Bytes())
		f, err := Open(r, size)
		if err != nil || f.Scale != scale {
			t.Fatalf("scale %d, %v", f.Scale, err)
		}
		cursor := f.Cursor(r)
		for _, name := range []string{"metric_3", "metric_0", "metric_1", "metric_4", "metric_2"} {
			part, err := f.Part(name)
			if err != nil {
				t.Fatal(err)
			}
			first, i := part.First, 0
			for _, want := range metrics[name] {
				if len(want.times) == 0 {
					continue // has no run
				}
				run := part.Series[i]
				i++
				if run.Row != want.row || int(run.N) != len(want.times) {
					t.Fatalf("%s has %v, want row %d with %d samples", name, run, want.row, len(want.times))
				}
				if run.From > want.times[0] || run.To < want.times[len(want.times)-1] {
					t.Fatalf("%s has %v, want %d to %d", name, run, want.times[0], want.times[len(want.times)-1])
				}
				if scale == 3 {
					starts, err := cursor.Read(Start, nil, first, int64(run.N))
					if err != nil || !slices.Equal(starts, want.times) {
						t.Fatalf("start timestamps of %s, row %d: %v", name, run.Row, err)
					}
				}
				if random.IntN(3) == 0 { // some are passed over
					first += int64(run.N)
					continue
				}
				times, err := cursor.Read(Time, nil, first, int64(run.N))
				if err != nil || !slices.Equal(times, want.times) {
					t.Fatalf("times of %s, row %d: %v", name, run.Row, err)
				}
				values, err := cursor.Read(Value, nil, first, int64(run.N))
				if err != nil || !slices.Equal(values, want.value) {
					t.Fatalf("values of %s, row %d, scale %d: %v", name, run.Row, scale, err)
				}
				first += int64(run.N)
			}
		}
		if part, err := f.Part("other"); part != nil || err != nil {
			t.Errorf("a metric that was not written: %v, %v", part, err)
		}
		if err := f.Verify(r); err != nil {
			t.Error(err)
		}
		sums := 0
		for i := range f.file.Metadata().KeyValueMetadata {
			pair := &f.file.Metadata().KeyValueMetadata[i]
			part, err := f.Part(strings.TrimPrefix(pair.Key, partKey))
			if err != nil {
				t.Fatal(err)
			}
			part.sum++
			pair.Value = base64.RawStdEncoding.EncodeToString(part.pack())
			sums++
		}
		if err := f.Verify(r); err == nil || sums == 0 {
			t.Errorf("another checksum is not noticed in %d parts: %v", sums, err)
		}
	}
}

// Numbers of all widths are those that parquet-go has encoded.
func TestNumbers(t *testing.T) {
	random := rand.New(rand.NewPCG(9, 10))
	for i := range 2 * 65 {
		width, own := i/2, i%2 == 1
		for _, n := range []int{1, 2, 32, 128, 129, 130, 1000} {
			want := make([]int64, n)
			for i := 1; i < n; i++ {
				want[i] = want[i-1] + int64(random.Uint64()>>(64-width)) - int64(width)
			}
			page, err := new(delta.BinaryPackedEncoding).EncodeInt64(nil, want)
			if err != nil {
				t.Fatal(err)
			}
			if own { // the library must read what levels are written with
				page, _ = new(aligned).EncodeInt64(nil, want)
				if got, err := new(delta.BinaryPackedEncoding).DecodeInt64(nil, page); err != nil || !slices.Equal(got, want) {
					t.Errorf("%d aligned numbers with %d bits: %v", n, width, err)
				}
			}
			page = slices.Grow(page, bitpack.PaddingInt64)
			var d numbers
			err = d.begin(page, int64(n))
			got := slices.Clone(d.now)
			for err == nil && len(got) < n {
				err = d.next()
				got = append(got, d.now...)
			}
			if err != nil || !slices.Equal(got, want) {
				t.Errorf("%d numbers with %d bits: %v", n, width, err)
			}
			if err := d.begin(page, int64(n)+1); err == nil {
				t.Errorf("a page of %d numbers had %d", n, n+1)
			}
		}
	}
}

func TestChunks(t *testing.T) {
	random := rand.New(rand.NewPCG(9, 10))
	var file bytes.Buffer
	w := NewWriter(&file, Kind{Scale: Chunks})
	want := map[string][][]byte{}
	for _, metric := range []string{"a", "b"} {
		if err := w.Begin(metric); err != nil {
			t.Fatal(err)
		}
		for row := range uint32(300) {
			for part := range int64(1 + row%4) {
				chunk := make([]byte, 1+random.IntN(2000))
				for i := range chunk {
					chunk[i] = byte(random.Uint32())
				}
				want[metric] = append(want[metric], chunk)
				if err := w.WriteChunk(ID{uint64(row), 1}, row, part*1000, part*1000+999, chunk); err != nil {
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
	if err != nil || f.Scale != Chunks {
		t.Fatalf("scale %d, %v", f.Scale, err)
	}
	for _, metric := range []string{"b", "a"} {
		part, err := f.Part(metric)
		if err != nil || len(part.Series) != 300 {
			t.Fatalf("%d series, %v", len(part.Series), err)
		}
		first, at := part.First, 0
		for _, run := range part.Series {
			var got [][]byte
			err := f.EachChunk(r, first, int64(run.N), func(chunk []byte) error { got = append(got, chunk); return nil })
			if err != nil || !slices.EqualFunc(got, want[metric][at:at+int(run.N)], bytes.Equal) {
				t.Fatalf("chunks of %s, row %d: %v", metric, run.Row, err)
			}
			first, at = first+int64(run.N), at+int(run.N)
		}
	}
	if err := f.Verify(r); err != nil {
		t.Error(err)
	}
}

// FuzzOpen checks that no file makes the reader panic or take memory without bound.
func FuzzOpen(f *testing.F) {
	var file bytes.Buffer
	w := NewWriter(&file, Kind{})
	if err := w.Begin("m"); err != nil {
		f.Fatal(err)
	}
	s := randomSamples(rand.New(rand.NewPCG(5, 6)), 1, 50)
	if err := w.Write(ID{1, 1}, 1, s.times, s.value, nil); err != nil {
		f.Fatal(err)
	}
	if err := w.Close(); err != nil {
		f.Fatal(err)
	}
	f.Add(file.Bytes())
	f.Fuzz(func(_ *testing.T, document []byte) {
		r := bytes.NewReader(document)
		if _, err := OpenTable(r, int64(len(document))); err == nil {
			return
		}
		file, err := Open(r, int64(len(document)))
		if err != nil {
			return
		}
		part, err := file.Part("m")
		if err != nil || part == nil {
			return
		}
		cursor := file.Cursor(r)
		for _, run := range part.Series {
			_, _ = cursor.Read(Time, nil, part.First, min(int64(run.N), 1000))
			_, _ = cursor.Read(Value, nil, part.First, min(int64(run.N), 1000))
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
		if err := w.Write(ID{uint64(n), 1}, uint32(n), s.times, s.value, nil); err != nil {
			b.Fatal(err)
		}
		if n++; file.Len() > 100<<20 {
			file.Reset()
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n)/1440, "ns/sample")
}

// gpus writes a day of 1,500 GPUs, a sample a minute: how busy they are, or with scale 3 their power, which follows it.
// The 8 GPUs of a node have the same times. One scrape in 50 is late.
func gpus(b *testing.B, scale int) []byte {
	random := rand.New(rand.NewPCG(7, 8))
	var file bytes.Buffer
	w := NewWriter(&file, Kind{Scale: scale})
	if err := w.Begin("m"); err != nil {
		b.Fatal(err)
	}
	times, values := make([]int64, 1440), make([]int64, 1440)
	for gpu := range 1500 {
		if gpu%8 == 0 {
			begin := 1_750_000_000_000 + random.Int64N(60_000)
			for i := range times {
				times[i] = begin + int64(i)*60_000
				if random.IntN(50) == 0 {
					times[i] += random.Int64N(100)
				}
			}
		}
		busy := 0
		for i := range values {
			if random.IntN(30) == 0 { // another phase of a job, or none
				busy = max(0, random.IntN(160)-60)
			}
			util := min(100, busy+random.IntN(3)*min(busy, 1))
			if values[i] = int64(util); scale == 3 {
				values[i] = 70_000 + int64(util)*6_000 + random.Int64N(5_000)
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
	for name, scale := range map[string]int{"utilisation": 0, "power": 3} {
		b.Run(name, func(b *testing.B) {
			document := gpus(b, scale)
			r := bytes.NewReader(document)
			f, err := Open(r, int64(len(document)))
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
			b.ReportMetric(float64(len(document))/1440/1500, "B/sample")
		})
	}
}
