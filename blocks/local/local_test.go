package local

import (
	"context"
	"errors"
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
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
)

const (
	minute = int64(60_000)
	hour   = 60 * minute
)

func openEmptyDB(t *testing.T) *tsdb.DB {
	opts := tsdb.DefaultOptions()
	opts.IsolationDisabled, opts.StripeSize, opts.OutOfOrderTimeWindow = true, 16, 10*hour
	Configure(opts)
	db, err := tsdb.Open(t.TempDir(), slog.New(slog.DiscardHandler), nil, opts, nil)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, db.Close()) })
	db.DisableCompactions()
	return db
}

// openDB returns a TSDB with two blocks of two hours and a head. Each of 20 GPUs changes its pod every 90 minutes.
func openDB(t *testing.T) *tsdb.DB {
	db := openEmptyDB(t)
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

// snapshotSource is a source.Source that opens a snapshot for each request.
type snapshotSource struct {
	db     *tsdb.DB
	cache  *Cache
	wrap   func(tsdb.BlockReader) tsdb.BlockReader
	onOpen func(head *part)
}

func (s snapshotSource) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	snapshot, err := DB{DB: s.db, Cache: s.cache, Wrap: s.wrap}.Open(req)
	if err != nil {
		return nil, err
	}
	if s.onOpen != nil {
		s.onOpen(snapshot.parts[len(snapshot.parts)-1])
	}
	return snapshot.Scan(ctx)
}

func (s snapshotSource) Labels(context.Context, source.Request, string) ([]string, annotations.Annotations, error) {
	return nil, nil, errors.ErrUnsupported
}

func read(t *testing.T, src source.Source, req source.Request) []string {
	all, err := scantest.Select(t.Context(), src, req)
	require.NoError(t, err)
	return format(t, all)
}

// readTSDB is like read, but uses TSDB's own querier.
func readTSDB(t *testing.T, db *tsdb.DB, req source.Request) []string {
	q, err := db.Querier(req.Start, req.End)
	require.NoError(t, err)
	defer q.Close()
	var all []storage.Series
	set := q.Select(t.Context(), true, nil, slices.Clone(req.Selectors[0])...)
	for set.Next() {
		all = append(all, set.At())
	}
	require.NoError(t, set.Err())
	return format(t, all)
}

func format(t *testing.T, all []storage.Series) (lines []string) {
	for _, s := range all {
		line, it := []byte(s.Labels().String()), s.Iterator(nil)
		for it.Next() != chunkenc.ValNone {
			at, v := it.At()
			line = fmt.Append(line, " ", at, v)
		}
		require.NoError(t, it.Err())
		lines = append(lines, string(line))
	}
	slices.Sort(lines)
	return lines
}

func TestScanMatchesTSDB(t *testing.T) {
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
				req := scantest.Request("", r[0], r[1], m...)
				want := readTSDB(t, db, req)
				require.NotEmpty(t, want)
				for _, cache := range caches {
					src := snapshotSource{db: db, cache: cache}
					require.Equal(t, want, read(t, src, req))
					requireOneVote(t, src, req)
					limited := req
					limited.Limit = 3
					require.Subset(t, want, read(t, src, limited), "series must be complete")
					limited.LabelsOnly = true
					require.Len(t, read(t, src, limited), 3)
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

func TestLateSamplesBefore1970(t *testing.T) {
	db := openEmptyDB(t)
	appendRange(t, db, -hour, -hour/2)
	appendRange(t, db, -hour+1, -hour+2) // Out of order.
	req := scantest.Request("", -hour, 0, block.MetricSelector("temp")...)
	require.Equal(t, readTSDB(t, db, req), read(t, snapshotSource{db: db, cache: NewCache(0)}, req))
}

// requireOneVote checks that no chunks of a series overlap, which would give the ingester several votes on a sample.
func requireOneVote(t *testing.T, src snapshotSource, req source.Request) {
	sel, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	defer sel.Close()
	require.Len(t, sel.Summary().Blocks, len(src.db.Blocks()))
	for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
		require.Len(t, join.Copies, 1)
		loaded, err := join.Copies[0].Table.AppendChunks(nil, join.Copies[0].Ref, req.Start)
		require.NoError(t, err)
		require.NotEmpty(t, loaded)
		for i := 1; i < len(loaded); i++ {
			require.Greater(t, loaded[i].MinTime, loaded[i-1].MaxTime)
		}
	}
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
		req := scantest.Request("", 0, 5*hour, labels.MustNewMatcher(labels.MatchRegexp, name, value))
		require.NotEmpty(t, read(t, snapshotSource{db: db, cache: cache, wrap: wrap}, req))
	}
	query("__name__", "temp|power")
	require.Equal(t, 2*2*40, decoded, "two pods per series in each block")
	require.Len(t, cache.sets, 4*20, "metrics and blocks share label sets")
	query("pod", "1")
	require.Equal(t, 2*2*40, decoded)
}

// A cache that starts over when it is full, or evicts the oldest entry, would have no hits here.
func TestFullCacheKeepsMostEntries(t *testing.T) {
	db, decoded := openDB(t), 0
	query := func(cache *Cache) int {
		decoded = 0
		wrap := func(b tsdb.BlockReader) tsdb.BlockReader { return countingBlock{b, &decoded} }
		for gpu := range 20 {
			req := scantest.Request("", 0, 4*hour-1, labels.MustNewMatcher(labels.MatchEqual, "UUID", fmt.Sprint(gpu)))
			require.NotEmpty(t, read(t, snapshotSource{db: db, cache: cache, wrap: wrap}, req))
		}
		return decoded
	}
	large := NewCache(1 << 20)
	all, small, misses := query(large), NewCache(large.Size()*19/20), 0
	query(small)
	for range 10 {
		misses += query(small)
	}
	require.Positive(t, misses)
	require.Less(t, misses, 10*all/2)
}

func TestRangesOfIDsPartitionSeries(t *testing.T) {
	db := openDB(t)
	app := db.Appender(t.Context())
	for node := range 200 {
		_, err := app.Append(0, labels.FromStrings("__name__", "up", "node", fmt.Sprint("n", node)), 5*hour, 1)
		require.NoError(t, err)
	}
	require.NoError(t, app.Commit())
	src := snapshotSource{db: db, cache: NewCache(1 << 20)}
	req := scantest.Request("", 0, 5*hour, block.MetricSelector("up")...)
	whole, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	defer whole.Close()
	bound, streamed := whole.Summary().Quantiles[20], 0
	for _, req.Within = range []source.IDRange{{To: &bound}, {From: &bound}} {
		sel, err := src.Scan(t.Context(), req)
		require.NoError(t, err)
		require.Less(t, sel.Summary().Series, 180)
		for join := source.NewJoin(sel.Streams(t.Context(), req.Within)); join.Next(); {
			streamed++
		}
		sel.Close()
	}
	require.Equal(t, 200, streamed)
}

func TestLabelRequestsDecodeFewSeries(t *testing.T) {
	db, decoded := openDB(t), 0
	app, b := db.Appender(t.Context()), labels.NewScratchBuilder(4)
	for i := range 3 * maxExactSeries {
		b.Reset()
		b.Add("__name__", "many")
		b.Add("id", fmt.Sprintf("%05d", i))
		if i == 3*maxExactSeries-1 {
			b.Add("rare", "1")
		}
		_, err := app.Append(0, b.Labels(), 5*hour, 1)
		require.NoError(t, err)
	}
	require.NoError(t, app.Commit())
	require.NoError(t, db.CompactHead(tsdb.NewRangeHead(db.Head(), 4*hour, 6*hour-1)))
	wrap := func(b tsdb.BlockReader) tsdb.BlockReader { return countingBlock{b, &decoded} }
	req := scantest.Request("", 0, 6*hour, block.MetricSelector("many")...)
	snapshot, err := DB{DB: db, Cache: NewCache(0)}.Open(req)
	require.NoError(t, err)
	names, err := snapshot.Labels(t.Context(), "")
	require.NoError(t, err)
	require.Equal(t, []string{"__name__", "id", "rare"}, names)

	req.LabelsOnly, req.Limit = true, 10
	require.Len(t, read(t, snapshotSource{db: db, cache: NewCache(0), wrap: wrap}, req), 10)
	require.Equal(t, 11, decoded)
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
		req := scantest.Request("", 0, math.MaxInt64, block.MetricSelector("fast")...)
		req.LabelsOnly = true // Keeps the scan itself from reading a chunk, to look for histograms.
		count := func(head *part) { head.chunks = countingHead{head.chunks, &reads} }
		require.Equal(t, readTSDB(t, db, req), read(t, snapshotSource{db, cache, nil, count}, req))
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
		reads := 0
		count := func(head *part) { head.chunks = countingHead{head.chunks, &reads} }
		req := scantest.Request("", from, last+hour-1, block.MetricSelector("paced")...)
		sel, err := snapshotSource{db, cache, nil, count}.Scan(t.Context(), req)
		require.NoError(t, err)
		defer sel.Close()
		join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{}))
		require.True(t, join.Next())
		c := join.Copies[0]
		reads = 0
		result := [2]int64{c.Table.Pace(c.Ref, last).Step}
		result[1] = int64(reads)
		loaded, err := c.Table.AppendChunks(nil, c.Ref, from)
		require.NoError(t, err)
		require.LessOrEqual(t, result[0], dedup.MeasurePace(replicas.Merge(loaded, from, req.End), last).Step)
		return result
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
