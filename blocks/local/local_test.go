package local

import (
	"fmt"
	"log/slog"
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

const (
	minute = int64(60_000)
	hour   = 60 * minute
)

// openDB returns a TSDB with two blocks of two hours and a head. Each of 20 GPUs changes its pod every 90 minutes.
func openDB(t *testing.T) *tsdb.DB {
	opts := tsdb.DefaultOptions()
	opts.IsolationDisabled, opts.StripeSize, opts.OutOfOrderTimeWindow = true, 16, 10*hour
	Configure(opts)
	db, err := tsdb.Open(t.TempDir(), slog.New(slog.DiscardHandler), nil, opts, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	db.DisableCompactions()
	appendRange(t, db, 0, 5*hour)
	for from := int64(0); from < 4*hour; from += 2 * hour {
		require.NoError(t, db.CompactHead(tsdb.NewRangeHead(db.Head(), from, from+2*hour-1)))
	}
	return db
}

func appendRange(t *testing.T, db *tsdb.DB, from, to int64) {
	app, b := db.Appender(t.Context()), labels.NewScratchBuilder(3)
	for at := from; at < to; at += minute {
		for i := range 40 {
			b.Reset()
			b.Add("UUID", fmt.Sprint(i/2))
			b.Add("__name__", []string{"power", "temp"}[i%2])
			b.Add("pod", fmt.Sprint(at/(90*minute)))
			_, err := app.Append(0, b.Labels(), at, float64(at+int64(i)))
			require.NoError(t, err)
		}
	}
	require.NoError(t, app.Commit())
}

func unwrapped(b tsdb.BlockReader) tsdb.BlockReader { return b }

func format(t *testing.T, set storage.SeriesSet) (lines []string) {
	for set.Next() {
		line, it := []byte(set.At().Labels().String()), set.At().Iterator(nil)
		for it.Next() != chunkenc.ValNone {
			at, v := it.At()
			line = fmt.Append(line, " ", at, v)
		}
		require.NoError(t, it.Err())
		lines = append(lines, string(line))
	}
	require.NoError(t, set.Err())
	return lines
}

func TestSelectMatchesTSDB(t *testing.T) {
	db := openDB(t)
	// The caches hold everything, only part of it, and nothing.
	caches := []*Cache{NewCache(1 << 20), NewCache(20_000), NewCache(0)}
	compare := func() {
		for _, r := range [][2]int64{{0, math.MaxInt64}, {hour, 3 * hour}, {4*hour + minute, 6 * hour}} {
			for _, selector := range []string{
				`temp`, `{UUID=~"1.*"}`, `temp{pod!="0", UUID!~"1.*", other=""}`, `{UUID=~"1|2", pod=~"1|3|"}`,
				`{__name__=~"temp|power", pod=~".+"}`,
			} {
				m, err := parser.NewParser(parser.Options{}).ParseMetricSelector(selector)
				require.NoError(t, err)
				reference, err := db.Querier(r[0], r[1])
				require.NoError(t, err)
				want := format(t, reference.Select(t.Context(), true, nil, slices.Clone(m)...))
				require.NoError(t, reference.Close())
				require.NotEmpty(t, want)
				for _, cache := range caches {
					q, err := Open(db, cache, unwrapped, r[0], r[1], nil)
					require.NoError(t, err)
					require.Len(t, q.Blocks, len(db.Blocks()))
					require.Equal(t, want, format(t, q.Select(t.Context(), true, nil, m...)))
					require.ElementsMatch(t, want, format(t, q.Select(t.Context(), false, nil, m...)))
					limited := &storage.SelectHints{Start: r[0], End: r[1], Limit: 3}
					require.Equal(t, want[:3], format(t, q.Select(t.Context(), true, limited, m...))[:3])
					requireDisjointChunks(t, q, r, m)
					require.NoError(t, q.Close())
					require.Less(t, cache.Size(), cache.limit+1000)
				}
			}
		}
	}
	compare()
	appendRange(t, db, 5*hour, 6*hour) // Cached head series get new chunks.
	compare()
	appendRange(t, db, 3*hour+1, 5*hour) // Out of order.
	compare()
	require.NoError(t, db.CompactOOOHead(t.Context())) // Overlapping blocks.
	compare()
}

func requireDisjointChunks(t *testing.T, q *Querier, r [2]int64, m []*labels.Matcher) {
	hints := &storage.SelectHints{Start: r[0], End: r[1], DisableTrimming: true}
	set := q.Chunks().Select(t.Context(), true, hints, m...)
	for set.Next() {
		metas, err := storage.ExpandChunks(set.At().Iterator(nil))
		require.NoError(t, err)
		require.NotEmpty(t, metas)
		for i := 1; i < len(metas); i++ {
			require.Greater(t, metas[i].MinTime, metas[i-1].MaxTime)
		}
	}
	require.NoError(t, set.Err())
}

// countingBlock counts the series that are decoded from its index.
type countingBlock struct {
	tsdb.BlockReader
	decoded *int
}

func (b countingBlock) Index() (tsdb.IndexReader, error) {
	r, err := b.BlockReader.Index()
	return countingIndex{r, b.decoded}, err
}

type countingIndex struct {
	tsdb.IndexReader
	decoded *int
}

func (r countingIndex) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	*r.decoded++
	return r.IndexReader.Series(ref, b, metas)
}

func TestIndexEntriesAreDecodedOnce(t *testing.T) {
	db, cache, decoded := openDB(t), NewCache(1<<20), 0
	query := func(name, value string) {
		wrap := func(b tsdb.BlockReader) tsdb.BlockReader { return countingBlock{b, &decoded} }
		q, err := Open(db, cache, wrap, 0, 5*hour, nil)
		require.NoError(t, err)
		m := labels.MustNewMatcher(labels.MatchRegexp, name, value)
		require.NotEmpty(t, format(t, q.Select(t.Context(), false, nil, m)))
		require.NoError(t, q.Close())
	}
	query("__name__", "temp|power")
	require.Equal(t, 2*2*40, decoded, "two pods per series in each block")
	require.Len(t, cache.sets, 4*20, "metrics and blocks share label sets")
	query("pod", "1")
	require.Equal(t, 2*2*40, decoded)
}

// countingHead counts the chunks that are read from the head.
type countingHead struct {
	tsdb.ChunkReader
	reads *int
}

func (r countingHead) ChunkOrIterableWithCopy(m chunks.Meta) (chunkenc.Chunk, chunkenc.Iterable, int64, error) {
	*r.reads++
	return r.ChunkReader.(tsdb.ChunkReaderWithCopy).ChunkOrIterableWithCopy(m)
}

func TestClosedHeadChunksAreReadOnce(t *testing.T) {
	db, cache := openDB(t), NewCache(1<<20)
	app, ls := db.Appender(t.Context()), labels.FromStrings("__name__", "fast")
	next := 5 * hour
	query := func(newSamples int) (reads int) {
		for range newSamples {
			next += 1000
			_, err := app.Append(0, ls, next, float64(next))
			require.NoError(t, err)
		}
		require.NoError(t, app.Commit())
		app = db.Appender(t.Context())
		m := labels.MustNewMatcher(labels.MatchEqual, "__name__", "fast")
		reference, err := db.Querier(0, math.MaxInt64)
		require.NoError(t, err)
		defer reference.Close()
		q, err := Open(db, cache, unwrapped, 0, math.MaxInt64, nil)
		require.NoError(t, err)
		defer q.Close()
		head := q.parts[len(q.parts)-1]
		head.chunks = countingHead{head.chunks, &reads}
		want := format(t, reference.Select(t.Context(), true, nil, m))
		require.Equal(t, want, format(t, q.Select(t.Context(), true, nil, m)))
		return reads
	}
	require.Equal(t, 3, query(300), "a chunk has 120 samples")
	require.Equal(t, 1, query(10))
	require.Equal(t, 2, query(120), "the chunk that was open, and its successor")
	require.Equal(t, 1, query(1))
	require.NoError(t, app.Rollback())
}

func TestPace(t *testing.T) {
	db, cache, ls := openDB(t), NewCache(1<<20), labels.FromStrings("__name__", "paced")
	scrape := func(from, to, interval int64) {
		app := db.Appender(t.Context())
		for at := from; at < to; at += interval {
			_, err := app.Append(0, ls, at, 1)
			require.NoError(t, err)
		}
		require.NoError(t, app.Commit())
	}
	// step returns the shortest step from the hour at from to the one at last, and the chunks read from the head.
	step := func(from, last int64) [2]int64 {
		q, err := Open(db, cache, unwrapped, from, last+hour-1, nil)
		require.NoError(t, err)
		defer q.Close()
		head, reads := q.parts[len(q.parts)-1], 0
		head.chunks = countingHead{head.chunks, &reads}
		set := q.Select(t.Context(), false, nil, labels.MustNewMatcher(labels.MatchEqual, "__name__", "paced"))
		require.True(t, set.Next())
		pace := set.At().(*stored.Series).Loader.(stored.Pacer).Pace(last)
		loaded, err := set.At().(*stored.Series).Load(from)
		require.NoError(t, err)
		require.LessOrEqual(t, pace.Step, dedup.MeasurePace(loaded, last).Step)
		return [2]int64{pace.Step, int64(reads) - 1} // Load has read the open chunk.
	}
	scrape(5*hour, 5*hour+10*minute, minute)
	require.Equal(t, [2]int64{minute, 1}, step(5*hour, 5*hour))
	require.Equal(t, [2]int64{minute, 0}, step(5*hour, 5*hour))
	require.Equal(t, minute, step(5*hour, 6*hour)[0])
	scrape(6*hour, 6*hour+10*minute, minute/2)
	require.Equal(t, minute/2, step(6*hour, 6*hour)[0], "an hour that was empty")
	require.Equal(t, minute/2, step(5*hour, 6*hour)[0])

	require.NoError(t, db.CompactHead(tsdb.NewRangeHead(db.Head(), 4*hour, 6*hour-1)))
	require.Equal(t, minute/2, step(4*hour, 6*hour)[0], "a block and the head")
	scrape(5*hour+1, 5*hour+10*minute, minute)
	require.Zero(t, step(5*hour, 6*hour)[0], "out-of-order samples")
	require.NoError(t, db.CompactOOOHead(t.Context()))
	require.Zero(t, step(5*hour, 6*hour)[0], "overlapping blocks")
}
