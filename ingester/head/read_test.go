package head_test

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/ingester/head"
)

// Names sort before and after __name__, and both names and values are prefixes of each other.
var (
	labelNames  = []string{"A", "AB", "__name", "__name__", "__name__x", "a", "ab"}
	labelValues = []string{"x", "xy", "xyz", "y"}
	metricNames = []string{"x", "xy", "xyz", "y", "histogram", "float_histogram", "custom_buckets", "mixed"}
)

// randomSeries returns distinct series, with one or more metrics for each of up to n label sets.
func randomSeries(rng *rand.Rand, n int) (all []labels.Labels) {
	for range n {
		set := map[string]string{}
		for _, name := range labelNames {
			if !oneIn(rng, 3) {
				set[name] = pick(rng, labelValues...)
			}
		}
		for range pick(rng, 1, 2, 8) {
			set["__name__"] = pick(rng, metricNames...)
			all = append(all, labels.FromMap(set))
		}
	}
	slices.SortFunc(all, labels.Compare)
	all = slices.CompactFunc(all, labels.Equal)
	shuffle(rng, all)
	return all
}

func shuffle[T any](rng *rand.Rand, s []T) {
	rng.Shuffle(len(s), func(i, j int) { s[i], s[j] = s[j], s[i] })
}

func randomMatchers(rng *rand.Rand, n int) (matchers []*labels.Matcher) {
	for range n {
		name := pick(rng, "__name__", "__name__", "absent", "A", "AB", "__name", "__name__x", "a", "ab")
		typ := pick(rng, labels.MatchEqual, labels.MatchNotEqual, labels.MatchRegexp, labels.MatchNotRegexp)
		value := pick(rng, "", "x", "xy", "y", "absent")
		if typ == labels.MatchRegexp || typ == labels.MatchNotRegexp {
			value = pick(rng, value, "x|y", "x|xy|x", "xy|", "x.*", ".*y", ".+", ".*", "(?i)X")
		}
		matchers = append(matchers, labels.MustNewMatcher(typ, name, value))
	}
	return matchers
}

func openTSDB(t *testing.T, dir string) *tsdb.DB {
	opts := tsdb.DefaultOptions()
	opts.EnableSTStorage = true
	opts.EnableHistogramSTEncoding = true
	opts.FloatChunkEncoding = chunkenc.EncXOR2
	db, err := tsdb.Open(dir, nil, nil, opts, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	return db
}

type tsdbResult struct {
	order         []seriesName
	samples       samples
	names, values []string
}

func queryTSDB(t *testing.T, db *tsdb.DB, times head.Range, label string, matchers []*labels.Matcher) tsdbResult {
	q, err := db.Querier(times.Min, times.Max)
	require.NoError(t, err)
	defer q.Close()
	r := tsdbResult{samples: samples{}}
	set := q.Select(t.Context(), true, nil, slices.Clone(matchers)...)
	for set.Next() {
		name := nameOfLabels(set.At().Labels())
		r.order = append(r.order, name)
		require.NoError(t, r.samples.addIterator(name, set.At().Iterator(nil)))
	}
	require.NoError(t, set.Err())
	names, _, err := q.LabelNames(t.Context(), nil, matchers...)
	require.NoError(t, err)
	r.names = append(r.names, names...) // Makes an empty result nil.
	values, _, err := q.LabelValues(t.Context(), label, nil, matchers...)
	require.NoError(t, err)
	r.values = append(r.values, values...)
	return r
}

func TestPrometheusReadsBlocks(t *testing.T) {
	const end = 12 * chunkRange
	rng := rand.New(rand.NewPCG(1, 0))
	reference := openTSDB(t, t.TempDir())
	var points []point
	for i, ls := range randomSeries(rng, 100) {
		interval := int64(chunkRange)
		if i < 10 {
			interval = 20 // Fills chunks.
		}
		for at := int64(0); at < end; at += interval {
			p := point{nameOfLabels(ls), at}
			points = append(points, p)
			s := p.sample(0)
			app := reference.AppenderV2(t.Context())
			_, err := app.Append(0, ls, s.ST, s.T, s.V, s.H, s.FH, storage.AppendV2Options{})
			require.NoError(t, err)
			require.NoError(t, app.Commit())
		}
	}

	dir := t.TempDir()
	h := openHead(t, dir)
	shuffle(rng, points) // Both chunks and blocks will overlap.
	require.NoError(t, write(h, points[:1000]...))
	require.NoError(t, h.Cut(t.Context(), cutBefore(3*chunkRange)))
	require.NoError(t, write(h, points...))
	require.NoError(t, h.Cut(t.Context(), cutBefore(math.MaxInt64)))
	require.Zero(t, h.NumSeries())
	require.NoError(t, h.Close())

	db := openTSDB(t, dir)
	// Blocks are 8 chunk ranges wide, so the first cut has written one, and the second two.
	require.Len(t, db.Blocks(), 3)
	everything := []*labels.Matcher{labels.MustNewMatcher(labels.MatchNotEqual, "__name__", "")}
	got := queryTSDB(t, db, head.AllTime(), "__name__", everything)
	require.Len(t, got.samples, len(points))
	require.Equal(t, queryTSDB(t, reference, head.AllTime(), "__name__", everything), got)
	for range 40 {
		from := rng.Int64N(end - chunkRange)
		times := head.Range{Min: from, Max: from + 2*chunkRange}
		label := pick(rng, labelNames...)
		matchers := randomMatchers(rng, 1+rng.IntN(2))
		want := queryTSDB(t, reference, times, label, matchers)
		require.Equal(t, want, queryTSDB(t, db, times, label, matchers), "%v in %v", matchers, times)
	}
}

func TestSelectAndLabels(t *testing.T) {
	for _, sets := range []int{20, 2500} { // Patterns are looked up in the postings only beyond 1,024 label sets.
		t.Run(fmt.Sprint(sets, " label sets"), func(t *testing.T) {
			rng := rand.New(rand.NewPCG(1, 0))
			h := openHead(t, t.TempDir())
			defer h.Close()
			// Each series has one sample. Those of the first range are cut, and those of the second go to a file.
			stored := map[point]labels.Labels{}
			for _, ls := range randomSeries(rng, sets) {
				p := point{nameOfLabels(ls), rng.Int64N(4 * chunkRange)}
				require.NoError(t, write(h, p))
				if p.t >= chunkRange {
					stored[p] = ls
				}
			}
			require.NoError(t, h.Checkpoint(t.Context(), 2*chunkRange))
			require.NoError(t, h.Cut(t.Context(), cutBefore(chunkRange)))
			for range 150 {
				checkRandomQuery(t, rng, h, stored)
			}
		})
	}
}

func checkRandomQuery(t *testing.T, rng *rand.Rand, h *head.Head, stored map[point]labels.Labels) {
	from := rng.Int64N(4 * chunkRange)
	times := pick(rng, head.AllTime(), head.Range{Min: from, Max: from + rng.Int64N(chunkRange)})
	matchers := randomMatchers(rng, rng.IntN(4))
	// shards has a bit for each shard key. An empty label asks for the label names.
	shards := pick(rng, head.AllShards, rng.Uint64())
	label := pick(rng, "", "__name__", pick(rng, labelNames...))

	var hasher encoding.Hasher
	var wantSeries []seriesName
	wantLabels := map[string]bool{}
	for p, ls := range stored {
		if !contains(times, p.t) || !labels.Selector(matchers).Matches(ls) {
			continue
		}
		if shards&(1<<hasher.ID(ls).ShardKey()) != 0 {
			wantSeries = append(wantSeries, p.name)
		}
		if label == "" {
			ls.Range(func(l labels.Label) { wantLabels[l.Name] = true })
		} else if ls.Has(label) {
			wantLabels[ls.Get(label)] = true
		}
	}

	v := h.View(times)
	defer v.Close()
	found, err := selectSeries(v, shards, matchers...)
	require.NoError(t, err)
	var gotSeries []seriesName
	for _, s := range found {
		gotSeries = append(gotSeries, nameOfSeries(s))
	}
	slices.Sort(wantSeries)
	slices.Sort(gotSeries)
	require.Equal(t, wantSeries, gotSeries, "%v in %v", matchers, times)
	gotLabels, err := v.Labels(t.Context(), label, matchers)
	require.NoError(t, err)
	require.ElementsMatch(t, slices.Collect(maps.Keys(wantLabels)), gotLabels, "%q of %v in %v", label, matchers, times)
}

func TestChunksDoNotDependOnCheckpoints(t *testing.T) {
	chunksOf := func(checkpointEvery int64) map[point]string {
		h := openHead(t, t.TempDir())
		defer h.Close()
		for at := int64(0); at < 3*chunkRange; at += 5 {
			for _, metric := range metricNames {
				require.NoError(t, write(h, point{named("__name__", metric), at}))
			}
			if at%checkpointEvery == 0 {
				require.NoError(t, h.Checkpoint(t.Context(), head.AlignDown(at, chunkRange)))
			}
		}
		v := h.View(head.AllTime())
		defer v.Close()
		encoded := map[point]string{}
		for s := range h.AllSeries() {
			chunks, err := v.AppendChunks(nil, s, math.MinInt64, math.MaxInt64)
			require.NoError(t, err)
			for _, c := range chunks {
				encoded[point{nameOfSeries(s), c.MinTime}] = string(c.Samples.(chunkenc.Chunk).Bytes())
			}
		}
		return encoded
	}
	// Both intervals are multiples of the 5 ms step, and put checkpoints in the middle of chunks.
	want := chunksOf(1700)
	require.NotEmpty(t, want)
	require.Equal(t, want, chunksOf(335))
}

// TestConcurrentUse has all appenders send the same requests, so that they race for each series and sample.
func TestConcurrentUse(t *testing.T) {
	const requests = 180
	const interval = 20
	request := func(i int64) (points []point) {
		for _, metric := range metricNames[2:6] {
			// The pod changes every 30 requests, so that cuts can remove series. The first returns at request 150.
			name := named("__name__", metric, "pod", strconv.FormatInt(i/30%5, 10))
			// Each series gets a current sample and a late one.
			points = append(points, point{name, i * interval}, point{name, i*interval - chunkRange - 1})
		}
		return points
	}
	dir := t.TempDir()
	// Each request waits for a file operation of a checkpoint or a cut. Otherwise, the appenders would finish before
	// the first cut. Syncs are skipped for speed.
	turns := make(chan struct{}, 10)
	opts := testOptions()
	opts.Intercept = func(op, _ string, do func() error) error {
		if op != "log" && op != "write" {
			select {
			case turns <- struct{}{}:
			default:
			}
		}
		if op == "sync" || op == "sync directory" {
			return nil
		}
		return do()
	}
	h, err := head.Open(t.Context(), dir, opts)
	require.NoError(t, err)
	var committed atomic.Int64 // How many of the requests have been committed at least once.
	read := func() error {
		n := committed.Load()
		got, err := readAndClose(h.View(head.AllTime()))
		if err != nil {
			return err
		}
		want := samples{}
		for i := range n {
			for _, p := range request(i) {
				want[p] = contentOf(p.sample(0))
			}
		}
		return got.include(want)
	}
	checkpoint := func() error { return h.Checkpoint(t.Context(), committed.Load()*interval) }
	cut := func() error {
		return h.Cut(t.Context(), cutBefore(head.AlignDown(committed.Load()*interval, chunkRange)))
	}

	var appenders, others sync.WaitGroup
	var done atomic.Bool
	for range 3 {
		appenders.Go(func() {
			for i := range int64(requests) {
				<-turns
				assert.NoError(t, write(h, request(i)...))
				committed.CompareAndSwap(i, i+1)
			}
		})
	}
	for _, work := range []func() error{read, read, checkpoint, cut} {
		others.Go(func() {
			for !done.Load() {
				assert.NoError(t, work())
				time.Sleep(5 * time.Millisecond) // Readers would spin while a slow disk holds up the others.
			}
		})
	}
	appenders.Wait()
	done.Store(true)
	others.Wait()
	require.NoError(t, h.Close())
	h = openHead(t, dir)
	defer h.Close()
	require.NoError(t, read())
}

// A cut rebuilds the list of a metric's series without holding the index's lock.
func TestSeriesCreatedDuringRemoval(t *testing.T) {
	h := openHead(t, t.TempDir())
	defer h.Close()
	var ended []point
	for i := range 30_000 {
		ended = append(ended, point{named("__name__", "x", "ended", strconv.Itoa(i)), 0})
	}
	require.NoError(t, write(h, ended...))

	var done atomic.Bool
	var writer sync.WaitGroup
	created := 0
	writer.Go(func() {
		for !done.Load() && created < 100_000 {
			assert.NoError(t, write(h, point{named("__name__", "x", "pod", strconv.Itoa(created)), chunkRange}))
			created++
		}
	})
	assert.NoError(t, h.Cut(t.Context(), cutBefore(chunkRange)))
	done.Store(true)
	writer.Wait()

	v := h.View(head.AllTime())
	defer v.Close()
	found, err := selectSeries(v, head.AllShards, labels.MustNewMatcher(labels.MatchEqual, "__name__", "x"))
	require.NoError(t, err)
	require.Zero(t, created-len(found), "series that a query misses")
}
