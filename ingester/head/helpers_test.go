package head_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

const chunkRange = 1000 // All times are in ms.

func testOptions() head.Options {
	return head.Options{ChunkRange: chunkRange, SegmentSize: 64 << 10}
}

func openHead(t *testing.T, dir string) *head.Head {
	h, err := head.Open(t.Context(), dir, testOptions())
	require.NoError(t, err)
	return h
}

// cutBefore returns options that move the samples before a time to blocks, and drop the series that have no later ones.
func cutBefore(before int64) head.CutOptions {
	return head.CutOptions{Before: before, KeepSince: before, BlockWidth: func(int64) int64 { return 8 * chunkRange }}
}

func pick[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

func oneIn(rng *rand.Rand, n int) bool { return rng.IntN(n) == 0 }

// seriesName holds series.LabelBytes.
type seriesName string

// named takes sorted label names and their values.
func named(pairs ...string) seriesName { return seriesName(series.FromStrings(pairs...)) }

func nameOfSeries(s *head.Series) seriesName { return seriesName(s.Name().AppendLabelBytes(nil)) }

func nameOfLabels(ls labels.Labels) seriesName {
	var pairs []string
	ls.Range(func(l labels.Label) { pairs = append(pairs, l.Name, l.Value) })
	return named(pairs...)
}

// point identifies a sample.
type point struct {
	name seriesName
	t    int64
}

func (p point) String() string { return fmt.Sprintf("%.80s at %d", series.LabelBytes(p.name), p.t) }

// content is the rest of a sample, in a form that is equal for equivalent ones.
type content struct {
	start     int64
	bits      uint64
	histogram string
}

func contentOf(s head.Sample) content {
	switch {
	case s.IsStale():
		return content{bits: value.StaleNaN}
	case s.H != nil:
		return content{start: s.ST, histogram: "integer " + s.H.String()}
	case s.FH != nil:
		return content{start: s.ST, histogram: "float " + s.FH.String()}
	default:
		return content{start: s.ST, bits: math.Float64bits(s.V)}
	}
}

// sample returns the sample that a seed stands for. The metric name decides its type.
func (p point) sample(seed uint64) head.Sample {
	rng := rand.New(rand.NewPCG(seed, uint64(p.t)))
	if oneIn(rng, 15) {
		return head.Sample{T: p.t, V: math.Float64frombits(value.StaleNaN)}
	}
	kind := string(series.LabelBytes(p.name).Get("__name__"))
	if kind == "mixed" {
		kind = pick(rng, "float", "histogram", "float_histogram", "custom_buckets")
	}
	s := head.Sample{ST: pick(rng, 0, p.t-7), T: p.t}
	switch kind {
	case "histogram":
		s.H = tsdbutil.GenerateTestHistogram(rng.Int64N(100))
		s.H.Sum = rng.Float64()
	case "custom_buckets":
		s.H = tsdbutil.GenerateTestCustomBucketsHistogram(rng.Int64N(100))
		s.H.Sum = rng.Float64()
	case "float_histogram":
		s.FH = tsdbutil.GenerateTestGaugeFloatHistogram(rng.Int64N(100))
		s.FH.Sum = rng.Float64()
		s.FH.PositiveSpans[0].Offset = rng.Int32N(3) // Makes the chunk recode its buckets.
	default:
		s.V = rng.Float64()
		if steady := kind == "temp" && p.t/chunkRange%2 == 0; steady {
			s.ST, s.V = 0, float64(seed)
		}
	}
	return s
}

// write commits and syncs the samples that the seed 0 stands for.
func write(h *head.Head, points ...point) error {
	var app head.Appender
	app.Begin(context.Background(), h)
	for _, p := range points {
		if _, err := app.Append(app.GetOrCreate(series.LabelBytes(p.name)), new(p.sample(0))); err != nil {
			_ = app.Commit()
			return err
		}
	}
	if err := app.Commit(); err != nil {
		return err
	}
	return h.Sync()
}

// samples is the result of a read.
type samples map[point]content

var errTwoValues = errors.New("two values")

// include returns an error unless all has every sample of want.
func (all samples) include(want samples) error {
	for p, c := range want {
		if all[p] != c {
			return fmt.Errorf("%v is %v, want %v", p, all[p], c)
		}
	}
	return nil
}

func (all samples) addIterator(name seriesName, it chunkenc.Iterator) error {
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		s := head.Sample{ST: it.AtST()}
		switch typ {
		case chunkenc.ValHistogram:
			s.T, s.H = it.AtHistogram(nil)
		case chunkenc.ValFloatHistogram:
			s.T, s.FH = it.AtFloatHistogram(nil)
		default:
			s.T, s.V = it.At()
		}
		p := point{name, s.T}
		got := contentOf(s)
		if other, ok := all[p]; ok && other != got {
			return fmt.Errorf("%v has %w: %v and %v", p, errTwoValues, other, got)
		}
		all[p] = got
	}
	return it.Err()
}

func (all samples) addSeriesSet(set storage.SeriesSet) error {
	for set.Next() {
		if err := all.addIterator(nameOfLabels(set.At().Labels()), set.At().Iterator(nil)); err != nil {
			return err
		}
	}
	return set.Err()
}

func (all samples) addBlock(b *tsdb.Block) error {
	q, err := tsdb.NewBlockQuerier(b, math.MinInt64, math.MaxInt64)
	if err != nil {
		return err
	}
	defer q.Close()
	everything := labels.MustNewMatcher(labels.MatchEqual, "", "")
	return all.addSeriesSet(q.Select(context.Background(), false, nil, everything))
}

// selectSeries returns the matching series. shards has a bit for each shard key to include.
func selectSeries(v *head.View, shards uint64, matchers ...*labels.Matcher) ([]*head.Series, error) {
	var found []*head.Series
	err := v.Select(context.Background(), matchers, shards, func(s *head.Series) bool {
		found = append(found, s)
		return true
	})
	return found, err
}

// readAndClose returns all samples in the chunks and blocks of a view.
func readAndClose(v *head.View) (samples, error) {
	defer v.Close()
	found, err := selectSeries(v, head.AllShards)
	if err != nil {
		return nil, err
	}
	all := samples{}
	for _, s := range found {
		chunks, err := v.AppendChunks(nil, s, math.MinInt64, math.MaxInt64)
		if err != nil {
			return nil, err
		}
		name := nameOfSeries(s)
		for _, c := range chunks {
			if err := all.addIterator(name, c.Samples.Iterator(nil)); err != nil {
				return nil, err
			}
		}
	}
	for _, b := range v.Blocks() {
		if err := all.addBlock(b); err != nil {
			return nil, err
		}
	}
	return all, nil
}

func contains(r head.Range, t int64) bool { return r.Min <= t && t <= r.Max }
