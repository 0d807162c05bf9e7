package days

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"

	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/dedup"
)

const (
	from = int64(1_749_945_600_000) // midnight
	hour = int64(3_600_000)
)

// made is a series as it was made.
type made struct {
	labels labels.Labels
	points []promql.FPoint
}

// block writes some series into a block.
func block(t testing.TB, all []made) tsdb.BlockReader {
	t.Helper()
	var series []storage.Series
	for _, s := range all {
		series = append(series, promql.NewStorageSeries(promql.Series{Metric: s.labels, Floats: s.points}))
	}
	return open(t, series)
}

func open(t testing.TB, series []storage.Series) tsdb.BlockReader {
	t.Helper()
	dir, err := tsdb.CreateBlock(series, t.TempDir(), 1000*hour, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return b
}

// write writes a day, and returns it with its folder.
func write(t testing.TB, in Input) (*Manifest, string) {
	t.Helper()
	dir := t.TempDir()
	m, err := Write(t.Context(), dir, in)
	if err != nil {
		t.Fatal(err)
	}
	return m, dir
}

// read returns the samples of a metric in a day's columns, by their series.
func readBack(t testing.TB, m *Manifest, dir, metric string) map[string][]promql.FPoint {
	t.Helper()
	file := func(o Object) *os.File {
		f, err := os.Open(filepath.Join(dir, filepath.Base(o.Name)))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		return f
	}
	tableFile := file(m.Table)
	table, err := columns.OpenTable(tableFile, m.Table.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	names := make([]string, len(table.IDs))
	for _, label := range table.Names() {
		column, err := table.Labels(tableFile, label)
		if err != nil {
			t.Fatal(err)
		}
		for row := range names {
			if v := column.Values[column.Of[row]]; v != "" {
				names[row] += fmt.Sprintf("%s=%q ", label, v)
			}
		}
	}
	found := map[string][]promql.FPoint{}
	for _, o := range m.Data {
		if !slices.Contains(o.Metrics, metric) {
			continue
		}
		r := file(o)
		f, err := columns.Open(r, o.Bytes)
		if err != nil {
			t.Fatal(err)
		}
		part, err := f.Part(metric)
		if err != nil {
			t.Fatal(err)
		}
		cursor, first := f.Cursor(r), part.First
		for _, run := range part.Series {
			times, err := cursor.Read(columns.Time, nil, first, int64(run.N))
			if err != nil {
				t.Fatal(err)
			}
			values, err := cursor.Read(columns.Value, nil, first, int64(run.N))
			if err != nil {
				t.Fatal(err)
			}
			for i, at := range times {
				found[names[run.Row]] = append(found[names[run.Row]], promql.FPoint{T: at, F: columns.Float(values[i], f.Scale)})
			}
			first += int64(run.N)
		}
	}
	for _, points := range found {
		slices.SortFunc(points, func(a, b promql.FPoint) int { return int(a.T - b.T) })
	}
	return found
}

// nameOf is the name under which readBack returns a series.
func nameOf(ls labels.Labels, without ...string) string {
	var b strings.Builder
	ls.Range(func(l labels.Label) {
		if l.Name != labels.MetricName && !slices.Contains(without, l.Name) {
			fmt.Fprintf(&b, "%s=%q ", l.Name, l.Value)
		}
	})
	return b.String()
}

func same(a, b []promql.FPoint) bool {
	return slices.EqualFunc(a, b, func(a, b promql.FPoint) bool { return a.T == b.T && math.Float64bits(a.F) == math.Float64bits(b.F) })
}

func TestADayKeepsEveryBit(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	odd := []float64{math.NaN(), math.Float64frombits(value.StaleNaN), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), 1 << 63, math.Pi, math.SmallestNonzeroFloat64}
	kinds := map[string]func() float64{
		"util":  func() float64 { return float64(random.IntN(101)) },
		"power": func() float64 { return math.Round(random.Float64()*700_000) / 1000 },
		"ratio": random.Float64,
		"mixed": func() float64 {
			return []float64{odd[random.IntN(len(odd))], float64(random.IntN(5))}[min(1, random.IntN(50))]
		},
		"silent": nil,
	}
	var blocks []tsdb.BlockReader
	want := map[string][]made{}
	for part := range int64(2) { // of the day
		var all []made
		for name, next := range kinds {
			for i := range 30 {
				s := made{labels: labels.FromStrings("__name__", name, "cluster", fmt.Sprint("c", i%3), "gpu", fmt.Sprint(i), "k8s.pod/name", fmt.Sprint("pod-", i/2))}
				at := from + part*6*hour
				for next != nil && i%5 != int(part) && len(s.points) < 300 {
					s.points = append(s.points, promql.FPoint{T: at, F: next()})
					at += 1 + random.Int64N(60_000)
				}
				if len(s.points) > 0 {
					all = append(all, s)
					want[name] = append(want[name], s)
				}
			}
		}
		blocks = append(blocks, block(t, all))
	}
	m, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: blocks, ReplicaLabels: []string{"replica"}, Now: from + 48*hour})
	if m.Series != 30 || m.Samples == 0 {
		t.Errorf("%d label sets, %d samples", m.Series, m.Samples)
	}
	for name, all := range want {
		got := readBack(t, m, dir, name)
		points := map[string][]promql.FPoint{}
		for _, s := range all {
			points[nameOf(s.labels)] = append(points[nameOf(s.labels)], s.points...)
		}
		if len(got) != len(points) {
			t.Errorf("%s: %d series, want %d", name, len(got), len(points))
		}
		for series, want := range points {
			if !same(got[series], want) {
				t.Errorf("%s{%s}: got %.300v\nwant %.300v", name, series, got[series], want)
			}
		}
	}
}

func TestOnlyTheDayIsInIt(t *testing.T) {
	s := made{labels: labels.FromStrings("__name__", "up", "job", "x")}
	for at := from - 2*hour; at < from+26*hour; at += hour / 4 {
		s.points = append(s.points, promql.FPoint{T: at, F: 1})
	}
	after := made{labels: labels.FromStrings("__name__", "up", "job", "y"), points: []promql.FPoint{{T: from + 24*hour, F: 1}}}
	m, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{block(t, []made{s, after})}, Now: from + 48*hour})
	got := readBack(t, m, dir, "up")
	if points := got[`job="x" `]; len(got) != 1 || len(points) != 96 || points[0].T != from || points[95].T != from+24*hour-hour/4 {
		t.Errorf("got %v", got)
	}
}

// appended is a block with what the function appends.
func appended(t testing.TB, add func(app storage.AppenderV2)) tsdb.BlockReader {
	t.Helper()
	b, err := tsdb.OpenBlock(nil, blocktest.Write(t, add), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return b
}

// all returns all samples that a querier has, as text.
func all(t testing.TB, q storage.Querier, matchers ...*labels.Matcher) map[string][]string {
	t.Helper()
	if len(matchers) == 0 {
		matchers = append(matchers, labels.MustNewMatcher(labels.MatchRegexp, labels.MetricName, ".+"))
	}
	found := map[string][]string{}
	set := q.Select(t.Context(), true, nil, matchers...)
	for set.Next() {
		s := set.At()
		it := s.Iterator(nil)
		for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
			sample := fmt.Sprint(it.AtT(), " from ", it.AtST(), ": ")
			if kind == chunkenc.ValFloat {
				_, v := it.At()
				sample += fmt.Sprintf("%x", math.Float64bits(v))
			} else {
				_, h := it.AtFloatHistogram(nil)
				sample += h.String()
			}
			found[s.Labels().String()] = append(found[s.Labels().String()], sample)
		}
		if it.Err() != nil {
			t.Fatal(it.Err())
		}
	}
	if set.Err() != nil {
		t.Fatal(set.Err())
	}
	return found
}

// reader reads the files in a folder.
func reader(dir string) *Reader { return NewReader(Folder(dir), 1<<20, nil) }

// Histograms of both kinds, series that change from one to the other, start timestamps, and odd floats come back as TSDB
// itself reads them, also from a day that was made from another one.
func TestADayHasAllThatItsBlocksHave(t *testing.T) {
	random := rand.New(rand.NewPCG(11, 12))
	b := appended(t, func(app storage.AppenderV2) {
		for i := range 20 {
			at, started := from, from-hour
			for n := range 400 {
				at += 1 + random.Int64N(60_000)
				if random.IntN(100) == 0 {
					started = at
				}
				start := started * int64(i%2)
				ls := labels.FromStrings("__name__", fmt.Sprint("metric_", i/5), "gpu", fmt.Sprint(i), "job", "x")
				var err error
				switch kind := (i + n/150) % 4; kind {
				case 0, 1:
					v := float64(random.IntN(100))
					if random.IntN(50) == 0 {
						v = []float64{math.Pi, math.Inf(1), math.Float64frombits(value.StaleNaN)}[random.IntN(3)]
					}
					_, err = app.Append(0, ls, start, at, v, nil, nil, storage.AppendV2Options{})
				case 2:
					_, err = app.Append(0, ls, start, at, 0, tsdbutil.GenerateTestHistogram(int64(n)), nil, storage.AppendV2Options{})
				case 3:
					_, err = app.Append(0, ls, start, at, 0, nil, tsdbutil.GenerateTestFloatHistogram(int64(n)), storage.AppendV2Options{})
				}
				if err != nil {
					t.Fatal(err)
				}
			}
		}
	})
	to := from + 24*hour
	q, err := tsdb.NewBlockQuerier(b, from, to-1)
	if err != nil {
		t.Fatal(err)
	}
	defer q.Close()
	want := all(t, q)
	if len(want) != 20 {
		t.Fatalf("%d series", len(want))
	}
	m, dir := write(t, Input{From: from, To: to, Blocks: []tsdb.BlockReader{b}, ReplicaLabels: []string{"replica"}, Now: to + hour})
	again, dirAgain := write(t, Input{From: from, To: to, Days: []Day{{m, reader(dir), "t"}}, Now: to + hour})
	if again.Samples != m.Samples || m.Samples != 20*400 || again.Table.MetadataSum != m.Table.MetadataSum || !slices.Equal(m.Labels, []string{"gpu", "job"}) {
		t.Errorf("written: %+v\nand from that: %+v", m, again)
	}
	for _, written := range []struct {
		*Manifest
		dir string
	}{{m, dir}, {again, dirAgain}} {
		days := reader(written.dir).Querier("t", []*Manifest{written.Manifest}, from, to-1)
		got := all(t, days)
		for name, samples := range want {
			for i := range samples {
				if i >= len(got[name]) || got[name][i] != samples[i] {
					t.Errorf("%s: sample %d is %q, want %q", name, i, got[name][min(i, len(got[name])-1):], samples[i])
					break
				}
			}
		}
		if len(got) != len(want) {
			t.Errorf("%d series, want %d", len(got), len(want))
		}
		if err := days.Close(); err != nil {
			t.Error(err)
		}
	}
}

// A Prometheus without a twin may have another name from day to day. Its days need not be written twice, and still show
// their own names.
func TestUnpairedDays(t *testing.T) {
	series := func(day int64, replica, gpu string) made {
		ls := labels.FromStrings("__name__", "util", "gpu", gpu, "replica", replica)
		return made{labels: ls, points: []promql.FPoint{{T: from + day*24*hour, F: float64(day)}}}
	}
	dir, replica := t.TempDir(), []string{"other", "replica"}
	var written []*Manifest
	for day, of := range [][]made{
		{series(0, "a", "0"), series(0, "a", "1")}, {series(1, "b", "0")}, {series(2, "a", "0"), series(2, "b", "0")},
	} {
		from := from + int64(day)*24*hour
		m, err := Write(t.Context(), dir, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{block(t, of)}, Apart: replica, Now: from + 48*hour})
		if err != nil {
			t.Fatal(err)
		}
		if m.Merged(replica) != (day < 2) || m.Merged(nil) != (day == 2) {
			t.Errorf("day %d: %+v", day, m)
		}
		m.object = fmt.Sprint(day)
		written = append(written, m)
	}
	got := all(t, reader(dir).Querier("t", written, from, from+72*hour))
	want := map[string]int{
		`{__name__="util", gpu="0", replica="a"}`: 2, `{__name__="util", gpu="0", replica="b"}`: 2, `{__name__="util", gpu="1", replica="a"}`: 1,
	}
	for name, n := range want {
		if len(got[name]) != n || len(got) != len(want) {
			t.Errorf("%s has %d samples, want %d; there are %d series", name, len(got[name]), n, len(got))
		}
	}
}

// What came late is added to a day, and what was there stays.
func TestADayGetsLateSamples(t *testing.T) {
	series := func(v float64, gpu string, hours ...int64) made {
		s := made{labels: labels.FromStrings("__name__", "util", "gpu", gpu)}
		for _, h := range hours {
			s.points = append(s.points, promql.FPoint{T: from + h*hour, F: v})
		}
		return s
	}
	first, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{block(t, []made{series(1, "a", 1, 3, 5)})}, Now: from + 48*hour})
	late := block(t, []made{series(2, "a", 2, 3, 6, 30), series(2, "b", 4)})
	second, dir := write(t, Input{
		From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{late}, Days: []Day{{first, reader(dir), "t"}}, Now: from + 48*hour,
	})
	got := readBack(t, second, dir, "util")
	want := []promql.FPoint{{T: from + hour, F: 1}, {T: from + 2*hour, F: 2}, {T: from + 3*hour, F: 1}, {T: from + 5*hour, F: 1}, {T: from + 6*hour, F: 2}}
	if !same(got[`gpu="a" `], want) || len(got[`gpu="b" `]) != 1 {
		t.Errorf("got %v", got)
	}
}

// Replicas of one series count once, twins are merged as queries merge them.
func TestTwinsAreOneSeries(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	var all []made
	for twin := range 2 {
		for gpu := range 5 {
			s := made{labels: labels.FromStrings("__name__", "util", "gpu", fmt.Sprint(gpu), "replica", fmt.Sprint(twin))}
			for at := from + int64(twin)*7000; at < from+25*hour; at += 15_000 {
				if random.IntN(500) > 0 {
					s.points = append(s.points, promql.FPoint{T: at, F: float64(random.IntN(100))})
				}
			}
			all = append(all, s)
		}
	}
	now := from + 48*hour
	b := block(t, all)
	m, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{b, b}, ReplicaLabels: []string{"replica"}, Now: now})
	if !slices.Equal(m.ReplicaLabels, []string{"replica"}) || !slices.Equal(m.Labels, []string{"gpu"}) {
		t.Errorf("replica labels %v, labels %v", m.ReplicaLabels, m.Labels)
	}
	got := readBack(t, m, dir, "util")
	for gpu := range 5 {
		var twins []dedup.Twin
		for twin := range 2 {
			twins = append(twins, dedup.Twin{ID: fmt.Sprint(twin), Samples: promql.NewStorageSeries(promql.Series{Floats: all[twin*5+gpu].points})})
		}
		var want []promql.FPoint
		for it := dedup.Iterate(nil, dedup.Series{Twins: twins, From: from, To: from + 24*hour - 1, Now: now}); it.Next() != chunkenc.ValNone; {
			at, v := it.At()
			want = append(want, promql.FPoint{T: at, F: v})
		}
		if name := fmt.Sprintf("gpu=%q ", fmt.Sprint(gpu)); len(want) < 5000 || !same(got[name], want) {
			t.Errorf("%s: %d samples, want %d", name, len(got[name]), len(want))
		}
	}
}

// 100 GPUs with 40 metrics, a sample each 15 s: two hours of them, as ingesters write them, and a day.
func BenchmarkWrite(b *testing.B) {
	for name, hours := range map[string]int64{"part": 2, "day": 24} {
		b.Run(name, func(b *testing.B) {
			var all []made
			random := rand.New(rand.NewPCG(5, 6))
			for m := range 480 / hours / 6 {
				for gpu := range 100 {
					s := made{labels: labels.FromStrings("__name__", fmt.Sprint("DCGM_", m), "cluster", "c", "node", fmt.Sprint(gpu/8), "UUID", fmt.Sprint("GPU-", gpu))}
					v := 0.
					for at := from; at < from+hours*hour; at += 15_000 {
						if random.IntN(3) == 0 {
							v = float64(random.IntN(100_000)) / []float64{1, 1000}[m%2]
						}
						s.points = append(s.points, promql.FPoint{T: at, F: v})
					}
					all = append(all, s)
				}
			}
			in := Input{From: from, To: from + hours*hour, Blocks: []tsdb.BlockReader{block(b, all)}, Now: from + 48*hour}
			var m *Manifest
			b.ResetTimer()
			for b.Loop() {
				var err error
				if m, err = Write(context.Background(), b.TempDir(), in); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(m.Samples), "ns/sample")
			b.ReportMetric(float64(m.Bytes())/float64(m.Samples), "B/sample")
		})
	}
}

// One of two HA twins may lack the label that tells them apart. The day says that they were merged all the same.
func TestATwinWithoutALabel(t *testing.T) {
	var blocks []tsdb.BlockReader
	for _, ls := range []labels.Labels{labels.FromStrings("__name__", "up"), labels.FromStrings("__name__", "up", "replica", "b")} {
		blocks = append(blocks, block(t, []made{{ls, []promql.FPoint{{T: from, F: 1}}}}))
	}
	m, _ := write(t, Input{From: from, To: from + 24*hour, Blocks: blocks, ReplicaLabels: []string{"other", "replica"}, Now: from + 48*hour})
	if !slices.Equal(m.ReplicaLabels, []string{"replica"}) || len(m.Labels) > 0 {
		t.Errorf("merged by %q, other labels are %q", m.ReplicaLabels, m.Labels)
	}
}

// A query may ask for all time.
func TestAllTime(t *testing.T) {
	m, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{
		block(t, []made{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}}),
	}})
	q := NewReader(Folder(dir), 1<<20, nil).Querier("t", []*Manifest{m}, math.MinInt64, math.MaxInt64)
	defer q.Close()
	if got := all(t, q); len(got) != 1 {
		t.Errorf("got %v", got)
	}
}

// Blocks of other stores may have series without the name of a metric.
func TestSeriesWithoutAName(t *testing.T) {
	point := []promql.FPoint{{T: from, F: 1}}
	first, dir := write(t, Input{From: from, To: from + 24*hour, Blocks: []tsdb.BlockReader{
		block(t, []made{{labels.FromStrings("job", "x"), point}, {labels.FromStrings("__name__", "up", "job", "x"), point}}),
	}})
	reader := NewReader(Folder(dir), 1<<20, nil)
	again, dir := write(t, Input{From: from, To: from + 24*hour, Days: []Day{{first, reader, "t"}}})
	q := NewReader(Folder(dir), 1<<20, nil).Querier("t", []*Manifest{again}, from, from)
	defer q.Close()
	if got := all(t, q, labels.MustNewMatcher(labels.MatchEqual, "job", "x")); len(got) != 2 {
		t.Errorf("got %v", got)
	}
	if names, _, err := q.LabelValues(t.Context(), labels.MetricName, nil); !slices.Equal(names, []string{"up"}) {
		t.Errorf("metrics are %q, %v", names, err)
	}
}

// What ingesters have of the same series is often the same. Each has files of its own: those of one may be deleted while
// those of another one are uploaded.
func TestManifestsShareNoFiles(t *testing.T) {
	b := block(t, []made{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}})
	names := map[string]bool{}
	for ingester := range byte(2) {
		m, _ := write(t, Input{From: from, To: from + 2*hour, Blocks: []tsdb.BlockReader{b}, Sources: []ulid.ULID{{ingester}}})
		for _, o := range m.files() {
			names[o.Name] = true
		}
	}
	if len(names) != 4 {
		t.Errorf("files are %v", names)
	}
}
