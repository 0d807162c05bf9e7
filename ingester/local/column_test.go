package local

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// fleetNodes is enough for a third of the fleet to exceed minColumn.
const fleetNodes = 2 * minColumn

// scrapeFleet sends one sample from both replicas. Each node gets another pod every two hours, at a time of its own,
// and returns to the same pod after three. Every tenth node has the metric under another name.
func (db testDB) scrapeFleet(at int64) {
	var all []series.LabelBytes
	for node := range fleetNodes {
		metric := "temp"
		if node%10 == 0 {
			metric = "temp_celsius"
		}
		pod := (at + int64(node)*7*minute) / (2 * hour) % 3
		for _, replica := range []string{"a", "b"} {
			all = append(all, series.FromStrings("__name__", metric, "cluster", fmt.Sprint(node%3),
				"node", fmt.Sprint("n", node), "pod", fmt.Sprint(pod), "replica", replica))
		}
	}
	db.scrape(at, all...)
}

func fleetRequest(t *testing.T, selector string, r head.Range) source.Request {
	m, err := parser.NewParser(parser.Options{}).ParseMetricSelector(selector)
	require.NoError(t, err)
	return scantest.Request("", r.Min, r.Max, m...)
}

func usesColumns(t *testing.T, src testSource, req source.Request) bool {
	sel := src.newSelection(t.Context(), req)
	defer sel.close()
	require.NoError(t, sel.find(t.Context()))
	return sel.columns != nil
}

// Whatever happens to the head between two requests, a cached column gives the series that the index would.
func TestColumnsMatchTSDB(t *testing.T) {
	db := openEmptyDB(t)
	// The second cache has room for one column of a block, and the third for none, but for those of the head.
	caches := []*Cache{NewCache(64 << 20), NewCache(4 << 20), NewCache(2 << 20)}
	compare := func(event string, r head.Range) {
		for _, selector := range []string{`temp`, `{__name__=~"temp|temp_celsius|absent", cluster="1"}`} {
			req := fleetRequest(t, selector, r)
			want := readTSDB(t, db, req)
			require.True(t, usesColumns(t, db.source(caches[0]), req), "%s: %s", event, selector)
			for _, cache := range caches {
				require.Equal(t, want, read(t, db.source(cache), req), "%s: %s", event, selector)
				require.Less(t, cache.Size(), cache.limit+1000)
			}
		}
	}
	all := head.Range{Max: math.MaxInt64}
	for at := int64(0); at <= 5*hour; at += hour {
		db.scrapeFleet(at)
	}
	compare("the head", head.Range{Min: hour, Max: 2 * hour})
	db.scrapeFleet(5*hour + minute)
	compare("a few new series", all)
	db.cut(4 * hour)
	compare("a cut", head.Range{Min: 3 * hour, Max: 5 * hour})
	db.scrapeFleet(5*hour + 3*minute)
	compare("a few series of the blocks return", all)
	db.scrapeFleet(3*hour + minute)
	compare("late samples", all)
	db.cut(4 * hour)
	compare("overlapping blocks", all)

	for _, c := range caches {
		c.mu.Lock()
		c.limit = 0
		require.True(t, c.makeRoom())
		require.Zero(t, c.bytes, "eviction returns all that was counted")
		require.Empty(t, c.sets)
		c.mu.Unlock()
	}
}

func TestColumnsAreMadeOnceAndOnlyForManySeries(t *testing.T) {
	db := openEmptyDB(t)
	db.scrapeFleet(0)
	db.cut(2 * hour)
	db.scrapeFleet(2 * hour)
	cache := NewCache(64 << 20)
	src := db.source(cache)
	all := head.Range{Max: 3 * hour}

	require.Len(t, read(t, src, fleetRequest(t, `temp{node="n1"}`, all)), 4)
	require.Empty(t, cache.columns, "a query of one node")

	orders := func() (orders []*source.Order) {
		sel := src.newSelection(t.Context(), fleetRequest(t, `temp`, all))
		defer sel.close()
		require.NoError(t, sel.find(t.Context()))
		for _, l := range sel.lists {
			orders = append(orders, l.order)
		}
		return orders
	}
	first := orders()
	require.Len(t, first, 2, "the head and the block")
	require.True(t, slices.Equal(first, orders()))

	db.scrapeFleet(2*hour + minute)
	second := orders()
	require.Len(t, second, 3, "the new series have a list of their own")
	require.Same(t, first[0], second[0])
}

func TestColumnsKeepTheOrderOfAStream(t *testing.T) {
	db := openEmptyDB(t)
	db.scrapeFleet(0)
	db.cut(2 * hour)
	src := db.source(NewCache(64 << 20))
	for _, ignoreMetric := range []bool{false, true} {
		req := fleetRequest(t, `{__name__=~"temp|temp_celsius"}`, head.Range{Max: 3 * hour})
		req.Identity = source.Identity{ReplicaLabels: []string{"replica"}, IgnoreMetric: ignoreMetric}
		db.scrapeFleet(2 * hour)
		want := len(readTSDB(t, db, req))
		for shard := range uint32(3) {
			req.Shard = encoding.Shard{Index: shard, Count: 3}
			sel, err := src.Scan(t.Context(), req)
			require.NoError(t, err)
			for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
				require.Len(t, join.Copies, 2, "both replicas come together")
				require.True(t, req.Shard.Contains(join.Copies[0].ID))
				want -= 2
			}
			sel.Close()
		}
		require.Zero(t, want)
	}
}

// A digest read selects again for each share, and skips the series whose groups it does not recognize.
func TestGroupsDoNotDependOnOtherSeries(t *testing.T) {
	db := openEmptyDB(t)
	var all []series.LabelBytes
	for i := range 100 {
		host := []string{"localhost", fmt.Sprint("n", i)}[i%2] // The label names are the same.
		all = append(all, series.FromStrings("Hostname", host, "__name__", "temp", "instance", fmt.Sprint("i", i)))
	}
	db.scrape(0, all...)
	groupsOf := func(selector string, groups map[encoding.ID]source.Group) {
		req := fleetRequest(t, selector, head.Range{Max: hour})
		sel, err := db.source(NewCache(0)).Scan(t.Context(), req)
		require.NoError(t, err)
		defer sel.Close()
		for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
			c := join.Copies[0]
			groups[c.ID] = source.NewGrouper(req).Of(c.Table, c.Ref)
		}
	}
	together, apart := map[encoding.ID]source.Group{}, map[encoding.ID]source.Group{}
	groupsOf(`temp`, together)
	groupsOf(`temp{Hostname="localhost"}`, apart)
	groupsOf(`temp{Hostname!="localhost"}`, apart)
	require.Len(t, together, len(all))
	require.Equal(t, apart, together)
}

// A request keeps its columns in memory, so they must stay within the cache, and not displace each other.
func TestRequestHoldsOnlyColumnsThatFit(t *testing.T) {
	db := openEmptyDB(t)
	for at := int64(0); at <= 12*hour; at += 2 * hour {
		db.scrapeFleet(at)
	}
	db.cut(12 * hour)
	cache := NewCache(6 << 20)
	src := db.source(cache)
	req := fleetRequest(t, `temp{cluster="1"}`, head.Range{Max: 13 * hour})
	open := func() *selection {
		sel := src.newSelection(t.Context(), req)
		t.Cleanup(sel.close)
		require.NoError(t, sel.find(t.Context()))
		return sel
	}
	first := open()
	require.Greater(t, len(first.held), 1)
	require.Less(t, len(first.held), len(first.blocks))
	require.Nil(t, open().encoded, "the second request decodes nothing")

	for at := int64(0); at < 12*hour; at += 2 * hour { // These cache the columns of the other blocks too.
		short := req
		short.Start, short.End, short.Selectors = at, at+hour, fleetRequest(t, `temp`, head.Range{}).Selectors
		read(t, src, short)
	}
	require.Len(t, open().held, len(first.held))

	cache.mu.Lock()
	defer cache.mu.Unlock()
	cache.limit = 0
	require.False(t, cache.makeRoom())
	require.Len(t, cache.columns, len(first.held))
}

// The bound counts a series once, however many blocks have it.
func TestBoundCountsColumns(t *testing.T) {
	db := openEmptyDB(t)
	for at := int64(0); at <= 12*hour; at += 6 * hour { // The same pods.
		db.scrapeFleet(at)
	}
	db.cut(12 * hour)
	src := db.source(NewCache(64 << 20))
	req := fleetRequest(t, `temp`, head.Range{Max: 13 * hour})
	req.Bound = &source.Bound{Subjects: []string{"node"}, End: req.End}
	n := int64(len(readTSDB(t, db, req)))
	for bytesPerSeries, isTruncated := range map[int64]bool{1000: false, 200: true} {
		src.BoundBytes = n * bytesPerSeries
		sel, err := src.Scan(t.Context(), req)
		require.NoError(t, err)
		require.Equal(t, isTruncated, sel.Summary().Truncated)
		require.Equal(t, isTruncated, int64(sel.Summary().Series) < n)
		sel.Close()
	}
}

func TestColumnsDuringCuts(t *testing.T) {
	db := openEmptyDB(t)
	for at := int64(0); at <= 8*hour; at += 2 * hour {
		db.scrapeFleet(at)
	}
	req := fleetRequest(t, `temp`, head.Range{Max: 8 * hour})
	want := readTSDB(t, db, req)
	src := db.source(NewCache(64 << 20))
	ctx, stop := context.WithCancel(t.Context())
	var readers sync.WaitGroup
	for range 2 {
		readers.Go(func() {
			for isLast := false; !isLast; {
				isLast = ctx.Err() != nil
				all, err := scantest.Select(t.Context(), src, req)
				assert.NoError(t, err)
				assert.Equal(t, want, format(t, all))
			}
		})
	}
	for before := 2 * hour; before <= 8*hour; before += 2 * hour {
		db.cut(before)
		db.scrapeFleet(8*hour + before)
	}
	stop()
	readers.Wait()
}

// Decoding chunks where they lie gives the samples that merging them as objects does, wherever they are.
func TestDecodeMatchesChunks(t *testing.T) {
	db := openEmptyDB(t)
	rng := rand.New(rand.NewPCG(1, 2))
	for at := int64(0); at < 7*hour; at += 30_000 {
		var app head.Appender
		app.Begin(t.Context(), db.Head)
		add := func(kind string, sample head.Sample) {
			_, err := app.Append(app.GetOrCreate(series.FromStrings("__name__", "x", "kind", kind)), &sample)
			require.NoError(t, err)
		}
		add("steady", head.Sample{T: at, V: 7})
		add("jitter", head.Sample{T: at + rng.Int64N(20)/19, V: float64(rng.IntN(100))})
		add("wide", head.Sample{T: at, V: []float64{rng.Float64(), 1, math.Float64frombits(value.StaleNaN)}[rng.IntN(30)/14]})
		add("one start", head.Sample{ST: -5, T: at, V: float64(at)})
		add("restarts", head.Sample{ST: at/hour*hour - 10*minute + at%hour/(50*minute), T: at, V: float64(at)})
		add("late", head.Sample{T: at + 1, V: 1})
		if at > 3*hour && rng.IntN(100) == 0 {
			add("late", head.Sample{T: at - rng.Int64N(6)*30*minute, V: 2})
		}
		require.NoError(t, app.Commit())
		if at == 5*hour {
			db.cut(4 * hour)
		} else if at > 0 && at%hour == 0 {
			require.NoError(t, db.Checkpoint(t.Context(), at))
		}
	}

	req := scantest.Request("", 0, 7*hour, labels.MustNewMatcher(labels.MatchEqual, "__name__", "x"))
	sel, err := db.source(NewCache(1<<20)).Scan(t.Context(), req)
	require.NoError(t, err)
	defer sel.Close()
	for join := source.NewJoin(sel.Streams(t.Context(), source.IDRange{})); join.Next(); {
		c := join.Copies[0]
		chunks, err := c.Table.AppendChunks(nil, c.Ref, req.Start, req.End)
		require.NoError(t, err)
		var all samples.Floats
		require.NoError(t, samples.AppendByIterator(&all, replicas.Merge(chunks, 0, req.End), 0, req.End, samples.All))

		for range 300 {
			mint := rng.Int64N(7 * hour)
			maxt := mint + rng.Int64N(5*hour)
			var got samples.Floats
			limit := samples.All
			switch rng.IntN(3) {
			case 0:
				limit = 1 + rng.IntN(60)
			case 1:
				got.Needed = samples.Spans{Origin: mint, Period: 20*minute + rng.Int64N(hour), Length: 1 + rng.Int64N(9*minute)}
			}
			var stored source.Stored
			stored.Reset(c, req.Start, req.End)
			require.NoError(t, stored.AppendFloats(&got, mint, maxt, limit))

			want := describeNeeded(&all, got.Needed, mint, maxt)
			if got.Len() >= limit {
				want = want[:min(len(want), got.Len())]
			}
			require.Equal(t, want, describeNeeded(&got, got.Needed, math.MinInt64, math.MaxInt64),
				"%s in [%d, %d]", c.Table.Get(c.Row, "kind"), mint, maxt)
		}
	}
}

func describeNeeded(f *samples.Floats, needed samples.Spans, mint, maxt int64) (list [][3]int64) {
	for i, at := range f.Times {
		if mint <= at && at <= maxt && needed.Overlaps(at, at) {
			list = append(list, [3]int64{at, f.Values[i], f.StartAt(i)})
		}
	}
	return list
}
