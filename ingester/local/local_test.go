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
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

const (
	minute = int64(60_000)
	hour   = 60 * minute
)

// testDB is a head, and a TSDB with the same samples to compare it with.
type testDB struct {
	*head.Head
	t      *testing.T
	oracle *tsdb.DB
}

func openEmptyDB(t *testing.T) testDB {
	opts := tsdb.DefaultOptions()
	opts.StripeSize = 16
	opts.OutOfOrderTimeWindow = 10 * hour
	opts.WALSegmentSize = -1
	oracle, err := tsdb.Open(t.TempDir(), slog.New(slog.DiscardHandler), nil, opts, nil)
	require.NoError(t, err)
	oracle.DisableCompactions()
	h, err := head.Open(t.Context(), t.TempDir(), head.Options{ChunkRange: 15 * minute, SegmentSize: 1 << 20})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, errors.Join(h.Close(), oracle.Close())) })
	return testDB{Head: h, t: t, oracle: oracle}
}

// openDB returns two blocks of two hours and a head. Each of 20 GPUs changes its pod every 90 minutes.
func openDB(t *testing.T) testDB {
	db := openEmptyDB(t)
	db.appendRange(0, 5*hour)
	db.cut(4 * hour)
	return db
}

// scrape appends a sample to each series. No two have the same value.
func (db testDB) scrape(at int64, all ...series.LabelBytes) {
	var app head.Appender
	app.Begin(db.t.Context(), db.Head)
	oracle := db.oracle.Appender(db.t.Context())
	builder := labels.NewScratchBuilder(0)
	for i, ls := range all {
		v := float64(at + int64(i))
		_, err := app.Append(app.GetOrCreate(ls), &head.Sample{T: at, V: v})
		require.NoError(db.t, err)
		_, err = oracle.Append(0, ls.Labels(&builder), at, v)
		require.NoError(db.t, err)
	}
	require.NoError(db.t, errors.Join(app.Commit(), oracle.Commit()))
}

func (db testDB) appendRange(from, to int64) {
	for at := from; at < to; at += minute {
		var all []series.LabelBytes
		pod := fmt.Sprint(at / (90 * minute))
		for gpu := range 20 {
			for _, name := range []string{"power", "temp"} {
				all = append(all, series.FromStrings("UUID", fmt.Sprint(gpu), "__name__", name, "pod", pod))
			}
		}
		db.scrape(at, all...)
	}
}

func (db testDB) cut(before int64) {
	opts := head.CutOptions{Before: before, KeepSince: before, BlockWidth: func(int64) int64 { return 2 * hour }}
	require.NoError(db.t, db.Cut(db.t.Context(), opts))
}

// testSource makes a DB a source.Source.
type testSource struct{ DB }

func (db testDB) source(cache *Cache) testSource { return testSource{DB{Head: db.Head, Cache: cache}} }

func (s testSource) Labels(context.Context, source.Request, string) ([]string, annotations.Annotations, error) {
	return nil, nil, errors.ErrUnsupported
}

func read(t *testing.T, src source.Source, req source.Request) []string {
	all, err := scantest.Select(t.Context(), src, req)
	require.NoError(t, err)
	return format(t, all)
}

// readTSDB is like read, but uses TSDB's own querier.
func readTSDB(t *testing.T, db testDB, req source.Request) []string {
	q, err := db.oracle.Querier(req.Start, req.End)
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
		line := []byte(s.Labels().String())
		it := s.Iterator(nil)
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
	ranges := []head.Range{
		{Min: 0, Max: math.MaxInt64},
		{Min: hour, Max: 3 * hour},            // Parts of both blocks.
		{Min: 4*hour + minute, Max: 6 * hour}, // Only the head.
	}
	compare := func() {
		for _, r := range ranges {
			for _, selector := range []string{
				`temp`, `{UUID=~"1.*"}`, `temp{pod!="0", UUID!~"1.*", other=""}`, `{UUID=~"1|2", pod=~"1|3|"}`,
				`{__name__=~"temp|power", pod=~".+"}`,
			} {
				m, err := parser.NewParser(parser.Options{}).ParseMetricSelector(selector)
				require.NoError(t, err)
				req := scantest.Request("", r.Min, r.Max, m...)
				want := readTSDB(t, db, req)
				require.NotEmpty(t, want)
				for _, cache := range caches {
					src := db.source(cache)
					require.Equal(t, want, read(t, src, req))
					requireOneVote(t, src, req)
					limited := req
					limited.Limit = 3
					require.Subset(t, want, read(t, src, limited), "series must be complete")
					limited.LabelsOnly = true
					require.Len(t, read(t, src, limited), 3)
					// The cache makes room before it adds an entry, so it may exceed its limit by one entry.
					require.Less(t, cache.Size(), cache.limit+1000)
				}
			}
		}
	}
	compare()
	db.appendRange(5*hour, 6*hour) // Series in the head get new chunks.
	compare()
	db.appendRange(3*hour+1, 5*hour) // Out of order.
	compare()
	db.cut(4 * hour) // Overlapping blocks.
	compare()
}

func TestLateSamplesBefore1970(t *testing.T) {
	db := openEmptyDB(t)
	db.appendRange(-hour, -hour/2)
	db.appendRange(-hour+1, -hour+2) // Out of order.
	req := scantest.Request("", -hour, 0, block.MetricSelector("temp")...)
	require.Equal(t, readTSDB(t, db, req), read(t, db.source(NewCache(0)), req))
}

// requireOneVote checks that no chunks of a series overlap. Queriers settle conflicting values by a vote among chunks
// (see package replicas), in which an ingester must count only once.
func requireOneVote(t *testing.T, src testSource, req source.Request) {
	sel, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	defer sel.Close()
	require.Len(t, sel.Summary().Blocks, len(src.Head.Blocks()))
	for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
		require.Len(t, join.Copies, 1)
		loaded, err := join.Copies[0].Table.AppendChunks(nil, join.Copies[0].Ref, req.Start, req.End)
		require.NoError(t, err)
		require.NotEmpty(t, loaded)
		for i := 1; i < len(loaded); i++ {
			require.Greater(t, loaded[i].MinTime, loaded[i-1].MaxTime)
		}
	}
}

func (c *Cache) numEntries() (n int) {
	for _, index := range c.indexes {
		n += len(index)
	}
	return n
}

func TestIndexEntriesAreDecodedOnce(t *testing.T) {
	cache := NewCache(1 << 20)
	src := openDB(t).source(cache)
	decodes := func(name, value string) bool {
		req := scantest.Request("", 0, 5*hour, labels.MustNewMatcher(labels.MatchRegexp, name, value))
		sel := src.newSelection(t.Context(), req)
		defer sel.close()
		require.NoError(t, sel.find(t.Context()))
		require.NotEmpty(t, sel.Refs)
		// Only selection.decode allocates this buffer.
		return sel.encoded != nil
	}
	require.True(t, decodes("__name__", "temp|power"))
	// There are 20 GPUs with two metrics each. The first block has pods 0 and 1, and the second pods 1 and 2.
	require.Equal(t, 2*2*40, cache.numEntries(), "two pods per series in each block")
	require.Len(t, cache.sets, 3*20, "metrics and blocks share label sets")
	require.False(t, decodes("pod", "1"))
}

// A cache that starts over when it is full, or evicts the oldest entry, would have no hits here.
func TestFullCacheKeepsMostEntries(t *testing.T) {
	db := openDB(t)
	seen := map[*cachedSeries]bool{}
	query := func(cache *Cache) (decoded int) {
		before := len(seen)
		for gpu := range 20 {
			req := scantest.Request("", 0, 4*hour-1, labels.MustNewMatcher(labels.MatchEqual, "UUID", fmt.Sprint(gpu)))
			sel := db.source(cache).newSelection(t.Context(), req)
			require.NoError(t, sel.find(t.Context()))
			for _, p := range sel.Parts {
				_, series := sel.inBlock(p)
				seen[series] = true // An entry that is decoded again has another address.
			}
			sel.close()
		}
		return len(seen) - before
	}
	large := NewCache(1 << 20)
	all := query(large)
	small := NewCache(large.Size() * 19 / 20) // It has room for 95% of the entries.
	misses := 0
	query(small) // Fills the cache.
	for range 10 {
		misses += query(small)
	}
	require.Positive(t, misses)
	// Cache.makeRoom evicts at random, so the number of misses varies. Half of all reads is just a generous bound.
	require.Less(t, misses, 10*all/2)
}

func TestRangesOfIDsPartitionSeries(t *testing.T) {
	db := openDB(t)
	for node := range 200 {
		db.scrape(5*hour, series.FromStrings("__name__", "up", "node", fmt.Sprint("n", node)))
	}
	src := db.source(NewCache(1 << 20))
	req := scantest.Request("", 0, 5*hour, block.MetricSelector("up")...)
	whole, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	defer whole.Close()
	// The quantiles make up to 64 parts, so this splits the series at about a third.
	bound := whole.Summary().Quantiles[20]
	streamed := 0
	for _, ids := range []source.IDRange{{To: &bound}, {From: &bound}} {
		req.Within = ids
		sel, err := src.Scan(t.Context(), req)
		require.NoError(t, err)
		// Within narrows a scan only to whole shard keys, so this just checks that it selects well under all 200 series.
		require.Less(t, sel.Summary().Series, 180)
		for join := source.NewJoin(sel.Streams(t.Context(), req.Within)); join.Next(); {
			streamed++
		}
		sel.Close()
	}
	require.Equal(t, 200, streamed)
}

func TestLabelRequestsDecodeFewSeries(t *testing.T) {
	db := openDB(t)
	var all []series.LabelBytes
	// Beyond maxExactSeries, Labels no longer inspects each series, but must still find the rare label.
	for i := range 3 * maxExactSeries {
		all = append(all, series.FromStrings("__name__", "many", "id", fmt.Sprintf("%05d", i)))
	}
	all = append(all, series.FromStrings("__name__", "many", "id", "last", "rare", "1"))
	db.scrape(5*hour, all...)
	db.cut(6 * hour)
	src := db.source(NewCache(1 << 20))
	req := scantest.Request("", 0, 6*hour, block.MetricSelector("many")...)
	names, err := src.DB.Labels(t.Context(), req, "")
	require.NoError(t, err)
	require.Equal(t, []string{"__name__", "id", "rare"}, names)

	req.LabelsOnly = true
	req.Limit = 10
	require.Len(t, read(t, src, req), 10)
	require.Equal(t, 11, src.Cache.numEntries(), "one series beyond the limit reveals the truncation")
}

// A pace describes the steadily scraped samples at the end of a series, those in [Since, Last]; see dedup.Pace.
func TestPace(t *testing.T) {
	db := openEmptyDB(t)
	src := db.source(NewCache(1 << 20))
	scrape := func(from, to, interval int64) {
		for at := from; at < to; at += interval {
			db.scrape(at, series.FromStrings("__name__", "paced"))
		}
	}
	open := func() *selection {
		sel := src.newSelection(t.Context(), scantest.Request("", 0, 9*hour))
		t.Cleanup(sel.close)
		require.NoError(t, sel.find(t.Context()))
		return sel
	}
	const (
		unknown = int64(-1)
		empty   = int64(0)
	)
	// step returns the interval at which the series is known to have been scraped in [from, to).
	step := func(sel *selection, from, to int64) int64 {
		pace, maxt := sel.Pace(sel.Refs[0], from)
		known := pace != nil && maxt >= to-1
		switch {
		case known && pace.Last < from:
			return empty
		case !known || pace.Since() > from:
			return unknown
		}
		require.Equal(t, pace.Shortest, pace.Longest)
		return int64(pace.Shortest)
	}
	scrape(0, 5*hour, minute)
	beforeCut := open()
	require.Equal(t, minute, step(beforeCut, 0, 5*hour), "the head")
	require.Equal(t, empty, step(beforeCut, 5*hour, 6*hour))
	require.Equal(t, unknown, step(beforeCut, 9*hour, 10*hour), "outside the request")

	db.cut(4 * hour)
	require.Equal(t, minute, step(beforeCut, 0, 5*hour), "a cut does not affect an open selection")
	for range 2 { // The second time, the pace of a block is cached.
		require.Equal(t, minute, step(open(), hour, 2*hour), "one block")
	}
	require.Equal(t, minute, step(open(), 4*hour, 5*hour), "the rest of the head")
	require.Equal(t, unknown, step(open(), hour, 3*hour), "two blocks")
	require.Equal(t, unknown, step(open(), 3*hour, 5*hour), "a block and the head")

	scrape(5*hour, 7*hour, minute/2)
	require.Equal(t, unknown, step(open(), 4*hour, 6*hour), "the interval has changed")
	require.Equal(t, minute/2, step(open(), 6*hour, 7*hour))
	scrape(6*hour+1, 6*hour+2, minute)
	require.Equal(t, unknown, step(open(), 6*hour, 7*hour), "a late sample in the head")
	scrape(hour+1, hour+2, minute)
	require.Equal(t, unknown, step(open(), hour, 2*hour), "a late sample in the range of a block")
	db.cut(4 * hour)
	require.Equal(t, unknown, step(open(), hour, 2*hour), "overlapping blocks")
	require.Equal(t, minute, step(open(), 2*hour, 3*hour), "the other block")
}

// storedReplica reads a row of a selection as a querier does, and counts the chunks that it loads.
type storedReplica struct {
	sel    *selection
	ref    source.Ref
	chunks *int
}

func (r storedReplica) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	loaded, err := r.sel.AppendChunks(nil, r.ref, mint, maxt)
	if err != nil {
		return err
	}
	*r.chunks += len(loaded)
	return replicas.Merge(loaded, mint, maxt).AppendFloats(dst, mint, maxt, limit)
}

func (storedReplica) HasHistograms() bool { return false }

func (storedReplica) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return samples.ErrIterator(errors.ErrUnsupported)
}

// pacedReplica is a storedReplica that implements dedup.Pacer.
type pacedReplica struct{ storedReplica }

func (r pacedReplica) Pace(mint int64) (*dedup.Tail, int64) { return r.sel.Pace(r.ref, mint) }

// An instant query at the end of a block depends on the next hour too, which is in the head. Unless something happens
// in that hour to select the second replica, the query must load only the chunk that has its samples.
func TestInstantAtBlockBoundary(t *testing.T) {
	const (
		boundary = 2 * hour
		now      = 4 * hour
		never    = int64(-1)
	)
	// scraper describes an HA replica. Its times are rounded down to the minute.
	type scraper struct{ staleAt, until int64 }
	endsAt := func(at int64) scraper { return scraper{staleAt: at, until: at} }
	steady := scraper{staleAt: never, until: now}
	for _, c := range []struct {
		name     string
		a, b     scraper
		oneChunk bool
	}{
		{"steady", steady, steady, true},
		{"pod ends in the next hour", endsAt(boundary + 40*minute), endsAt(boundary + 40*minute), true},
		{"pod ends in the hour after that", endsAt(boundary + 70*minute), endsAt(boundary + 70*minute), true},
		{"second replica loses the target", steady, endsAt(boundary + 40*minute), true},
		{"second replica lags", steady, scraper{staleAt: never, until: boundary + 40*minute}, true},
		{"pod ends soon after the boundary", endsAt(boundary + 5*minute), endsAt(boundary + 5*minute), true},
		{"one replica ends a scrape earlier", endsAt(boundary + 4*minute), endsAt(boundary + 5*minute), false},
		{"first replica loses the target", endsAt(boundary + 40*minute), steady, false},
		{"first replica fails once", scraper{staleAt: boundary + 40*minute, until: now}, steady, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			db := openEmptyDB(t)
			var app head.Appender
			app.Begin(t.Context(), db.Head)
			for i, s := range []scraper{c.a, c.b} {
				stored := app.GetOrCreate(series.FromStrings("__name__", "x", "replica", fmt.Sprint(i)))
				for at := int64(0); at <= s.until; at += minute {
					// The second replica's counter lags, so a switch to it drops samples before the boundary.
					sample := head.Sample{T: at + int64(1+i)*7000, V: float64(at - int64(i)*3*minute)}
					if at == s.staleAt {
						sample.V = math.Float64frombits(value.StaleNaN)
					}
					_, err := app.Append(stored, &sample)
					require.NoError(t, err)
				}
			}
			require.NoError(t, app.Commit())

			check := func(place string) {
				first, last := dedup.ReadRange(boundary-5*minute, boundary, now)
				sel := db.source(NewCache(1<<20)).newSelection(t.Context(), scantest.Request("", first, last))
				defer sel.close()
				require.NoError(t, sel.find(t.Context()))
				require.Len(t, sel.Refs, 2)

				var plainChunks, pacedChunks int
				plain := dedup.Series{MinTime: boundary - 5*minute, MaxTime: boundary, Now: now}
				paced := plain
				for _, ref := range sel.Refs {
					name := sel.lists.Name(ref.Row)
					r := storedReplica{sel: sel, ref: ref, chunks: &plainChunks}
					plain.Replicas = append(plain.Replicas, dedup.Replica{ID: name.Get("replica"), Samples: r})
					r.chunks = &pacedChunks
					paced.Replicas = append(paced.Replicas, dedup.Replica{ID: name.Get("replica"), Samples: pacedReplica{r}})
				}
				var want, got samples.Floats
				require.NoError(t, plain.AppendFloats(&want, first, last, samples.All))
				require.NoError(t, paced.AppendFloats(&got, first, last, samples.All))
				require.NotEmpty(t, want.Times, place)
				require.Equal(t, want.Times, got.Times, place)
				require.Equal(t, c.oneChunk, pacedChunks == 1, "%s: %d chunks", place, pacedChunks)
			}
			check("the head")
			db.cut(boundary)
			check("a block and the head")
			db.cut(2 * now)
			check("two blocks")
		})
	}
}

// The spellings of a renamed label give two series the same ID. They must not be taken for pieces of one series.
func TestRenamedSeriesStayApart(t *testing.T) {
	db := openEmptyDB(t)
	db.scrape(0, series.FromStrings("Hostname", "n", "__name__", "DCGM_FI_DEV_GPU_TEMP"))
	db.scrape(2*hour, series.FromStrings("__name__", "DCGM_FI_DEV_GPU_TEMP", "hostname", "n"))
	db.cut(2 * hour)
	req := scantest.Request("", 0, 3*hour)
	req.Renames = [][2]string{{"Hostname", "hostname"}}
	sel, err := db.source(NewCache(1<<20)).Scan(t.Context(), req)
	require.NoError(t, err)
	defer sel.Close()
	require.Equal(t, 2, sel.Summary().Series)
}
