package build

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
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

const (
	from = int64(1_749_945_600_000) // Midnight UTC.
	hour = int64(3_600_000)
)

type testSeries struct {
	labels labels.Labels
	points []promql.FPoint
}

func createTSDBBlock(t testing.TB, all []testSeries) tsdb.BlockReader {
	t.Helper()
	var series []storage.Series
	for _, s := range all {
		series = append(series, promql.NewStorageSeries(promql.Series{Metric: s.labels, Floats: s.points}))
	}
	return openTSDBBlock(t, series)
}

func openTSDBBlock(t testing.TB, series []storage.Series) tsdb.BlockReader {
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

// dayInput returns the input for the daily block that starts at from.
func dayInput(blocks ...tsdb.BlockReader) Input {
	return Input{From: from, To: from + 24*hour, TSDBBlocks: blocks, Now: from + 48*hour}
}

// deduplicated returns in with HA deduplication by replicaLabels enabled.
func deduplicated(in Input, replicaLabels ...string) Input {
	in.ReplicaLabels = replicaLabels
	return in
}

// mustWrite writes a block and returns its manifest and directory.
func mustWrite(t testing.TB, in Input) (*block.Manifest, string) {
	t.Helper()
	dir := t.TempDir()
	m, err := Write(t.Context(), Output{Dir: dir}, in)
	if err != nil {
		t.Fatal(err)
	}
	return m, dir
}

// readBack decodes a metric's samples directly from the block's files, keyed by seriesName.
func readBack(t testing.TB, m *block.Manifest, dir, metric string) map[string][]promql.FPoint {
	t.Helper()
	file := func(desc block.File) *os.File {
		f, err := os.Open(filepath.Join(dir, filepath.Base(desc.Name)))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { f.Close() })
		return f
	}
	tableFile := file(m.SeriesTable)
	table, err := encoding.OpenTable(tableFile, m.SeriesTable.Bytes)
	if err != nil {
		t.Fatal(err)
	}
	names := make([]string, table.Len())
	for _, label := range table.Names() {
		column, err := table.ReadLabel(tableFile, label)
		if err != nil {
			t.Fatal(err)
		}
		for row := range names {
			if v := column.Value(uint32(row)); v != "" {
				names[row] += fmt.Sprintf("%s=%q ", label, v)
			}
		}
	}
	bySeries := map[string][]promql.FPoint{}
	for _, desc := range m.Data {
		if !desc.Metrics.Has(metric) {
			continue
		}
		r := file(desc)
		f, err := encoding.Open(r, desc.Bytes)
		if err != nil {
			t.Fatal(err)
		}
		// A section holds one metric, and these are small enough to have one part. A run is the consecutive rows of one
		// series, and run.Row is the row of its labels in the series table.
		parts, _ := f.Section(metric)
		require.Len(t, parts, 1)
		runs, err := f.ReadRuns(r, &parts[0], nil)
		if err != nil {
			t.Fatal(err)
		}
		cursor := f.Cursor(r)
		first := parts[0].First
		for _, run := range runs {
			times, err := cursor.Read(encoding.Time, nil, first, int64(run.N))
			if err != nil {
				t.Fatal(err)
			}
			values, err := cursor.Read(encoding.Value, nil, first, int64(run.N))
			if err != nil {
				t.Fatal(err)
			}
			for i, ts := range times {
				name := names[run.Row]
				bySeries[name] = append(bySeries[name], promql.FPoint{T: ts, F: encoding.Float(values[i], f.Scale)})
			}
			first += int64(run.N)
		}
	}
	for _, points := range bySeries {
		slices.SortFunc(points, func(a, b promql.FPoint) int { return int(a.T - b.T) })
	}
	return bySeries
}

func seriesName(ls labels.Labels, without ...string) string {
	var b strings.Builder
	ls.Range(func(l labels.Label) {
		if l.Name != model.MetricNameLabel && !slices.Contains(without, l.Name) {
			fmt.Fprintf(&b, "%s=%q ", l.Name, l.Value)
		}
	})
	return b.String()
}

func equalPoints(a, b []promql.FPoint) bool {
	return slices.EqualFunc(a, b, func(a, b promql.FPoint) bool {
		return a.T == b.T && math.Float64bits(a.F) == math.Float64bits(b.F)
	})
}

func TestWriteLossless(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	special := []float64{
		math.NaN(), math.Float64frombits(value.StaleNaN), math.Inf(1), math.Inf(-1), math.Copysign(0, -1),
		1 << 63, math.Pi, math.SmallestNonzeroFloat64,
	}
	generators := map[string]func() float64{
		"util":  func() float64 { return float64(rng.IntN(101)) },
		"power": func() float64 { return math.Round(rng.Float64()*700_000) / 1000 },
		"ratio": rng.Float64,
		// Small integers, with a special value one time in 50.
		"mixed": func() float64 {
			rare := special[rng.IntN(len(special))]
			usual := float64(rng.IntN(5))
			if rng.IntN(50) == 0 {
				return rare
			}
			return usual
		},
		"empty": nil,
	}
	var blocks []tsdb.BlockReader
	want := map[string][]testSeries{}
	for n := range int64(2) { // Two TSDB blocks within one day.
		var all []testSeries
		for name, next := range generators {
			for i := range 30 {
				s := testSeries{labels: labels.FromStrings("__name__", name, "cluster", fmt.Sprint("c", i%3),
					"gpu", fmt.Sprint(i), "k8s.pod/name", fmt.Sprint("pod-", i/2))}
				ts := from + n*6*hour
				// One series in five is absent from each TSDB block.
				for next != nil && i%5 != int(n) && len(s.points) < 300 {
					s.points = append(s.points, promql.FPoint{T: ts, F: next()})
					ts += 1 + rng.Int64N(60_000)
				}
				if len(s.points) > 0 {
					all = append(all, s)
					want[name] = append(want[name], s)
				}
			}
		}
		blocks = append(blocks, createTSDBBlock(t, all))
	}

	m, dir := mustWrite(t, deduplicated(dayInput(blocks...), "replica"))
	// Label sets exclude the metric name, so all metrics share the same 30.
	if m.LabelSets != 30 || m.Samples == 0 {
		t.Errorf("got %d label sets and %d samples, want 30 label sets and some samples", m.LabelSets, m.Samples)
	}
	for name, all := range want {
		got := readBack(t, m, dir, name)
		points := map[string][]promql.FPoint{}
		for _, s := range all {
			points[seriesName(s.labels)] = append(points[seriesName(s.labels)], s.points...)
		}
		if len(got) != len(points) {
			t.Errorf("%s: got %d series, want %d", name, len(got), len(points))
		}
		for series, want := range points {
			if !equalPoints(got[series], want) {
				t.Errorf("%s{%s}: got %.300v\nwant %.300v", name, series, got[series], want)
			}
		}
	}
}

func TestWriteClipsToTimeRange(t *testing.T) {
	s := testSeries{labels: labels.FromStrings("__name__", "up", "job", "x")}
	for ts := from - 2*hour; ts < from+26*hour; ts += hour / 4 {
		s.points = append(s.points, promql.FPoint{T: ts, F: 1})
	}
	after := testSeries{labels.FromStrings("__name__", "up", "job", "y"), []promql.FPoint{{T: from + 24*hour, F: 1}}}
	m, dir := mustWrite(t, dayInput(createTSDBBlock(t, []testSeries{s, after})))
	got := readBack(t, m, dir, "up")
	points := got[`job="x" `]
	if len(got) != 1 || len(points) != 96 || points[0].T != from || points[95].T != from+24*hour-hour/4 {
		t.Errorf("got %v, want one series with the 96 samples of the day", got)
	}
}

// appendTSDBBlock returns a TSDB block with the samples that add appends.
func appendTSDBBlock(t testing.TB, add func(app storage.AppenderV2)) tsdb.BlockReader {
	t.Helper()
	b, err := tsdb.OpenBlock(nil, blocktest.Write(t, add), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { b.Close() })
	return b
}

// selectSamples returns the matching samples as text, keyed by series.
func selectSamples(t testing.TB, reader *scan.Reader, blocks ...*block.Manifest) map[string][]string {
	t.Helper()
	src := scan.Blocks{Reader: reader, Ranges: scan.FullRanges(blocks)}
	all, err := scantest.Select(t.Context(), src, scantest.Request("t", math.MinInt64, math.MaxInt64))
	require.NoError(t, err)
	return formatSamples(t, all)
}

func formatSamples(t testing.TB, all []storage.Series) map[string][]string {
	t.Helper()
	bySeries := map[string][]string{}
	for _, s := range all {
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
			bySeries[s.Labels().String()] = append(bySeries[s.Labels().String()], sample)
		}
		if it.Err() != nil {
			t.Fatal(it.Err())
		}
	}
	return bySeries
}

// newDirReader reads the files in dir by their base names, so the tenant that a test passes does not matter.
func newDirReader(dir string) *scan.Reader { return scan.NewReader(scan.Dir(dir), 1<<20, nil) }

// Integer and float histograms, type changes within a series, start timestamps and special floats must read back as
// they do from TSDB, even after the block is rewritten.
func TestWriteMatchesTSDB(t *testing.T) {
	rng := rand.New(rand.NewPCG(11, 12))
	b := appendTSDBBlock(t, func(app storage.AppenderV2) {
		for i := range 20 {
			ts := from
			lastStart := from - hour
			for n := range 400 {
				ts += 1 + rng.Int64N(60_000)
				if rng.IntN(100) == 0 {
					lastStart = ts
				}
				var start int64
				if i%2 == 1 { // Only odd series have start timestamps.
					start = lastStart
				}
				ls := labels.FromStrings("__name__", fmt.Sprint("metric_", i/5), "gpu", fmt.Sprint(i), "job", "x")
				var err error
				// Every 150 samples, a series moves to the next case: float, float, integer histogram, float histogram.
				switch kind := (i + n/150) % 4; kind {
				case 0, 1:
					v := float64(rng.IntN(100))
					if rng.IntN(50) == 0 {
						v = []float64{math.Pi, math.Inf(1), math.Float64frombits(value.StaleNaN)}[rng.IntN(3)]
					}
					_, err = app.Append(0, ls, start, ts, v, nil, nil, storage.AppendV2Options{})
				case 2:
					h := tsdbutil.GenerateTestHistogram(int64(n))
					_, err = app.Append(0, ls, start, ts, 0, h, nil, storage.AppendV2Options{})
				case 3:
					fh := tsdbutil.GenerateTestFloatHistogram(int64(n))
					_, err = app.Append(0, ls, start, ts, 0, nil, fh, storage.AppendV2Options{})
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
	var all []storage.Series
	for set := q.Select(t.Context(), true, nil, labels.MustNewMatcher(labels.MatchEqual, "", "")); set.Next(); {
		all = append(all, set.At())
	}
	want := formatSamples(t, all)
	if len(want) != 20 {
		t.Fatalf("got %d series from TSDB, want 20", len(want))
	}

	m, dir := mustWrite(t, deduplicated(dayInput(b), "replica"))
	in := dayInput()
	in.Blocks = []Block{{m, newDirReader(dir), "t"}}
	rewritten, rewrittenDir := mustWrite(t, in)
	require.EqualValues(t, 20*400, m.Samples)
	require.Equal(t, m.Samples, rewritten.Samples)
	require.Equal(t, []string{"gpu", "job"}, m.Labels)
	require.Equal(t, m.SeriesTable.MetadataChecksum, rewritten.SeriesTable.MetadataChecksum)

	for _, written := range []struct {
		*block.Manifest
		dir string
	}{{m, dir}, {rewritten, rewrittenDir}} {
		got := selectSamples(t, newDirReader(written.dir), written.Manifest)
		for name, samples := range want {
			for i := range samples {
				if i >= len(got[name]) || got[name][i] != samples[i] {
					t.Errorf("%s: sample %d is %q, want %q", name, i, got[name][min(i, len(got[name])-1):], samples[i])
					break
				}
			}
		}
		if len(got) != len(want) {
			t.Errorf("got %d series, want %d", len(got), len(want))
		}
	}
}

// A Prometheus without an HA peer may change its replica label between days. Its blocks need no deduplication, but
// queries must still see the label.
func TestWriteSingleReplica(t *testing.T) {
	series := func(day int64, replica, gpu string) testSeries {
		ls := labels.FromStrings("__name__", "util", "gpu", gpu, "replica", replica)
		return testSeries{labels: ls, points: []promql.FPoint{{T: from + day*24*hour, F: float64(day)}}}
	}
	dir := t.TempDir()
	replicaLabels := []string{"other", "replica"}
	var written []*block.Manifest
	for day, input := range [][]testSeries{
		{series(0, "a", "0"), series(0, "a", "1")},
		{series(1, "b", "0")},
		{series(2, "a", "0"), series(2, "b", "0")},
	} {
		from := from + int64(day)*24*hour
		m, err := Write(t.Context(), Output{Dir: dir}, Input{
			From: from, To: from + 24*hour, Now: from + 48*hour,
			TSDBBlocks: []tsdb.BlockReader{createTSDBBlock(t, input)}, KeepReplicaLabels: replicaLabels,
		})
		if err != nil {
			t.Fatal(err)
		}
		// Days 0 and 1 have one HA replica, so they serve deduplicating queries as they are. Their series IDs omit the
		// replica label, so only day 2 can be read directly by a query that passes no replica labels.
		if m.IsDeduplicatedBy(replicaLabels) != (day < 2) || m.IsDeduplicatedBy(nil) != (day == 2) {
			t.Errorf("day %d: only day 2 has two HA replicas and needs deduplication, got manifest %+v", day, m)
		}
		if _, err := m.Encode("t"); err != nil { // Assigns the name.
			t.Fatal(err)
		}
		written = append(written, m)
	}
	got := selectSamples(t, newDirReader(dir), written...)
	want := map[string]int{
		`{__name__="util", gpu="0", replica="a"}`: 2,
		`{__name__="util", gpu="0", replica="b"}`: 2,
		`{__name__="util", gpu="1", replica="a"}`: 1,
	}
	for name, n := range want {
		if len(got[name]) != n || len(got) != len(want) {
			t.Errorf("%s: got %d samples, want %d (%d series in total)", name, len(got[name]), n, len(got))
		}
	}
}

// Backfill adds samples but does not overwrite existing ones.
//
// The existing block was stored first, so it wins a conflict with the TSDB block.
func TestWriteBackfill(t *testing.T) {
	series := func(v float64, gpu string, hours ...int64) testSeries {
		s := testSeries{labels: labels.FromStrings("__name__", "util", "gpu", gpu)}
		for _, h := range hours {
			s.points = append(s.points, promql.FPoint{T: from + h*hour, F: v})
		}
		return s
	}
	// Existing samples have the value 1 and backfilled ones 2. They conflict at hour 3; hour 30 is outside the day.
	first, dir := mustWrite(t, dayInput(createTSDBBlock(t, []testSeries{series(1, "a", 1, 3, 5)})))
	in := dayInput(createTSDBBlock(t, []testSeries{series(2, "a", 2, 3, 6, 30), series(2, "b", 4)}))
	in.Blocks = []Block{{first, newDirReader(dir), "t"}}
	second, dir := mustWrite(t, in)
	got := readBack(t, second, dir, "util")
	want := []promql.FPoint{
		{T: from + hour, F: 1}, {T: from + 2*hour, F: 2}, {T: from + 3*hour, F: 1},
		{T: from + 5*hour, F: 1}, {T: from + 6*hour, F: 2},
	}
	if !equalPoints(got[`gpu="a" `], want) || len(got[`gpu="b" `]) != 1 {
		t.Errorf("got %v, want %v for GPU a and one sample for GPU b", got, want)
	}
}

// The copies of a series from several ingesters collapse into one, and HA replicas are deduplicated as at query time.
func TestWriteDeduplicates(t *testing.T) {
	rng := rand.New(rand.NewPCG(3, 4))
	var all []testSeries
	for haReplica := range 2 {
		for gpu := range 5 {
			ls := labels.FromStrings("__name__", "util", "gpu", fmt.Sprint(gpu), "replica", fmt.Sprint(haReplica))
			s := testSeries{labels: ls}
			for ts := from + int64(haReplica)*7000; ts < from+25*hour; ts += 15_000 {
				if rng.IntN(500) > 0 {
					s.points = append(s.points, promql.FPoint{T: ts, F: float64(rng.IntN(100))})
				}
			}
			all = append(all, s)
		}
	}

	b := createTSDBBlock(t, all)
	in := deduplicated(dayInput(b, b), "replica") // Passing b twice simulates two ingesters.
	m, dir := mustWrite(t, in)
	if !slices.Equal(m.RemovedReplicaLabels, []string{"replica"}) || !slices.Equal(m.Labels, []string{"gpu"}) {
		t.Errorf("got replica labels %v and labels %v, want [replica] and [gpu]", m.RemovedReplicaLabels, m.Labels)
	}
	got := readBack(t, m, dir, "util")
	for gpu := range 5 {
		var haReplicas []dedup.Replica
		for haReplica := range 2 {
			samples := promql.NewStorageSeries(promql.Series{Floats: all[haReplica*5+gpu].points})
			haReplicas = append(haReplicas, dedup.Replica{ID: fmt.Sprint(haReplica), Samples: samples})
		}
		var want []promql.FPoint
		it := dedup.Iterate(nil, dedup.Series{Replicas: haReplicas, MinTime: in.From, MaxTime: in.To - 1, Now: in.Now})
		for it.Next() != chunkenc.ValNone {
			ts, v := it.At()
			want = append(want, promql.FPoint{T: ts, F: v})
		}
		name := fmt.Sprintf("gpu=%q ", fmt.Sprint(gpu))
		require.GreaterOrEqual(t, len(want), 5000, "most of the day's 5760 scrapes must remain")
		if !equalPoints(got[name], want) {
			t.Errorf("%s: got %d samples, want %d", name, len(got[name]), len(want))
		}
	}
}

// BenchmarkWrite writes 2h and daily blocks for 100 GPUs scraped every 15s.
func BenchmarkWrite(b *testing.B) {
	for name, hours := range map[string]int64{"2h": 2, "day": 24} {
		b.Run(name, func(b *testing.B) {
			var all []testSeries
			rng := rand.New(rand.NewPCG(5, 6))
			for m := range 480 / hours / 6 { // 40 metrics for 2h and 3 for a day, so that the sizes are similar.
				for gpu := range 100 {
					s := testSeries{labels: labels.FromStrings("__name__", fmt.Sprint("DCGM_", m),
						"cluster", "c", "node", fmt.Sprint(gpu/8), "UUID", fmt.Sprint("GPU-", gpu))}
					v := 0.
					for ts := from; ts < from+hours*hour; ts += 15_000 {
						if rng.IntN(3) == 0 {
							v = float64(rng.IntN(100_000))
							if m%2 == 1 { // Every other metric has three decimal places.
								v /= 1000
							}
						}
						s.points = append(s.points, promql.FPoint{T: ts, F: v})
					}
					all = append(all, s)
				}
			}
			in := dayInput(createTSDBBlock(b, all))
			in.To = from + hours*hour
			var m *block.Manifest
			b.ResetTimer()
			for b.Loop() {
				var err error
				if m, err = Write(context.Background(), Output{Dir: b.TempDir()}, in); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(m.Samples), "ns/sample")
			b.ReportMetric(float64(m.Bytes())/float64(m.Samples), "B/sample")
		})
	}
}

// The manifest records the replica label even if only one of the HA replicas has it.
func TestWriteMissingReplicaLabel(t *testing.T) {
	var blocks []tsdb.BlockReader
	for _, pairs := range [][]string{{"__name__", "up"}, {"__name__", "up", "replica", "b"}} {
		ls := labels.FromStrings(pairs...)
		blocks = append(blocks, createTSDBBlock(t, []testSeries{{ls, []promql.FPoint{{T: from, F: 1}}}}))
	}
	m, _ := mustWrite(t, deduplicated(dayInput(blocks...), "other", "replica"))
	if !slices.Equal(m.RemovedReplicaLabels, []string{"replica"}) || len(m.Labels) > 0 {
		t.Errorf("got replica labels %q and labels %q, want [replica] and none", m.RemovedReplicaLabels, m.Labels)
	}
}

func TestQueryUnboundedRange(t *testing.T) {
	m, dir := mustWrite(t, Input{From: from, To: from + 24*hour, TSDBBlocks: []tsdb.BlockReader{
		createTSDBBlock(t, []testSeries{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}}),
	}})
	if got := selectSamples(t, newDirReader(dir), m); len(got) != 1 {
		t.Errorf("got %v, want one series", got)
	}
}

// Imported TSDB blocks may contain series without a metric name.
func TestWriteUnnamedSeries(t *testing.T) {
	point := []promql.FPoint{{T: from, F: 1}}
	first, dir := mustWrite(t, Input{From: from, To: from + 24*hour, TSDBBlocks: []tsdb.BlockReader{
		createTSDBBlock(t, []testSeries{
			{labels.FromStrings("job", "x"), point},
			{labels.FromStrings("__name__", "up", "job", "x"), point},
		}),
	}})
	reader := newDirReader(dir)
	rewritten, dir := mustWrite(t, Input{From: from, To: from + 24*hour, Blocks: []Block{{first, reader, "t"}}})
	src := scan.Blocks{Reader: newDirReader(dir), Ranges: scan.FullRanges([]*block.Manifest{rewritten})}
	got, err := scantest.Select(t.Context(), src,
		scantest.Request("t", from, from, labels.MustNewMatcher(labels.MatchEqual, "job", "x")))
	require.NoError(t, err)
	require.Len(t, got, 2)
	names, _, err := src.Labels(t.Context(), scantest.Request("t", from, from), model.MetricNameLabel)
	require.NoError(t, err)
	require.Equal(t, []string{"up"}, names)
}

// Ingesters often write identical data. Their file names must still differ, because otherwise deleting one ingester's
// block could remove a file that another's block needs.
func TestFileNamesUniquePerBlock(t *testing.T) {
	b := createTSDBBlock(t, []testSeries{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}})
	names := map[string]bool{}
	for ingester := range byte(2) {
		in := dayInput(b)
		in.To = from + 2*hour
		in.Sources = []ulid.ULID{{ingester}}
		m, _ := mustWrite(t, in)
		for _, f := range m.Files() {
			names[f.Name] = true
		}
	}
	if len(names) != 4 {
		t.Errorf("got files %v, want 4 distinct names (a series table and a data file per block)", names)
	}
}
