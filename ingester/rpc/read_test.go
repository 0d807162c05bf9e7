package rpc

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

// dialStore serves s on loopback and returns a connected client.
func dialStore(t testing.TB, s storepb.StoreServer) *ReadClient {
	t.Helper()
	server := grpc.NewServer()
	storepb.RegisterStoreServer(server, s)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, conn.Close())
		server.Stop()
		require.NoError(t, <-served)
	})
	return NewReadClient("ingester ingester-1", conn)
}

func TestMain(m *testing.M) { leaks.Main(m) }

var base = time.Now().Truncate(2 * time.Hour).Add(-2 * time.Hour)

func at(d time.Duration) int64 { return base.Add(d).UnixMilli() }

func newIngester(t testing.TB) *ingester.Ingester {
	cfg := ingester.DefaultConfig()
	cfg.Dir, cfg.MaintenanceInterval, cfg.HeadStripes = filepath.Join(t.TempDir(), "ingester"), time.Hour, 64
	opts := ingester.Options{Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler)}
	i, err := ingester.New(cfg, opts)
	require.NoError(t, err)
	require.NoError(t, i.Start(context.Background()))
	t.Cleanup(func() { require.NoError(t, i.Close()) })
	return i
}

// rawSeries is a series in comparable form.
type rawSeries struct {
	labels string
	chunks []string
}

func readRaw(t testing.TB, r Reader, hints *storage.SelectHints, ms ...*labels.Matcher) (all []rawSeries) {
	t.Helper()
	q, _, err := r.ChunkQuerier(context.Background(), "a", math.MinInt64, math.MaxInt64, nil)
	require.NoError(t, err)
	defer func() { require.NoError(t, q.Close()) }()
	set := q.Select(context.Background(), true, hints, ms...)
	var it chunks.Iterator
	for set.Next() {
		s := rawSeries{labels: set.At().Labels().String()}
		it = set.At().Iterator(it)
		for it.Next() {
			m := it.At()
			chunk := fmt.Sprintf("%d-%d %s %x", m.MinTime, m.MaxTime, m.Chunk.Encoding(), m.Chunk.Bytes())
			s.chunks = append(s.chunks, chunk)
		}
		require.NoError(t, it.Err())
		all = append(all, s)
	}
	require.NoError(t, set.Err())
	return all
}

var matchAll = labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")

// fixtureSeries is the number of series that appendFixture creates: eight special cases and 10,000 named "many".
const fixtureSeries = 10_008

// appendFixture appends every kind of sample, plus exemplars and metadata.
func appendFixture(t testing.TB, r *ingester.Ingester) {
	b := &series.Batch{}
	put := func(e series.Entry, pairs ...string) {
		e.Labels = series.FromStrings(pairs...)
		b.Entries = append(b.Entries, e)
	}
	floats := func(samples ...series.Sample) series.Range {
		from := uint32(len(b.Samples))
		b.Samples = append(b.Samples, samples...)
		return series.Range{From: from, To: uint32(len(b.Samples))}
	}
	send := func() {
		var res series.AppendResult
		require.NoError(t, r.Append(context.Background(), "a", b, &res))
		require.Zero(t, res.Rejected.Total(), res.Rejected.First)
		b.Reset()
	}
	type sample = series.Sample
	var many, random []sample
	for i := range 1000 {
		many = append(many, sample{ST: at(-time.Minute), T: at(time.Duration(i) * time.Second), V: float64(i) * 1.1})
	}
	rnd := rand.New(rand.NewPCG(1, 2))
	for i := range 80_000 { // about 9 bytes each, spanning more than two frames
		random = append(random, series.Sample{T: at(time.Duration(i) * 70 * time.Millisecond), V: rnd.NormFloat64()})
	}
	put(series.Entry{Samples: floats(many...)}, "__name__", "long")
	put(series.Entry{Samples: floats(random...)}, "__name__", "huge")
	staleMarker := sample{T: at(time.Hour + time.Second), V: math.Float64frombits(value.StaleNaN)}
	put(series.Entry{Samples: floats(sample{T: at(time.Hour), V: 1}, staleMarker)}, "__name__", "stale", "Ä", "ö")
	b.Exemplars = []series.Exemplar{
		{Labels: series.FromStrings("trace_id", "x"), T: at(time.Second), V: 2},
		{T: at(2 * time.Second), V: 3},
	}
	put(series.Entry{Samples: floats(sample{T: at(0), V: 1}), Exemplars: series.Range{To: 2}}, "__name__", "exemplary")
	put(series.Entry{Histograms: series.Range{From: 0, To: 400}}, "__name__", "h")
	put(series.Entry{Histograms: series.Range{From: 400, To: 800}}, "__name__", "fh")
	put(series.Entry{Histograms: series.Range{From: 800, To: 801}}, "__name__", "ch")
	put(series.Entry{Histograms: series.Range{From: 801, To: 1201}}, "__name__", "hst")
	addHistogram := func(h series.Histogram) { b.Histograms = append(b.Histograms, h) }
	step := func(i int64) int64 { return at(time.Duration(i) * 2 * time.Second) }
	for i := range int64(400) { // with a reset in the middle
		addHistogram(series.Histogram{T: step(i), H: tsdbutil.GenerateTestHistogram(i % 200)})
	}
	for i := range int64(400) {
		addHistogram(series.Histogram{T: step(i), FH: tsdbutil.GenerateTestFloatHistogram(i % 200)})
	}
	st := at(-time.Second)
	addHistogram(series.Histogram{ST: st, T: at(time.Second), H: tsdbutil.GenerateTestCustomBucketsHistogram(2)})
	for i := range int64(400) {
		addHistogram(series.Histogram{ST: st, T: step(i), H: tsdbutil.GenerateTestHistogram(i)})
	}
	const filler = "padding that brings each label set to a realistic size of over 100 bytes"
	for i := range fixtureSeries - len(b.Entries) {
		samples := floats(sample{T: at(0), V: float64(i)}, sample{T: at(time.Minute), V: float64(-i)})
		put(series.Entry{Samples: samples}, "__name__", "many", "i", fmt.Sprint(i), "filler", filler)
	}
	b.Metadata = []series.Metadata{{Family: "h"}, {Family: "k"}}
	b.Metadata[0].Help, b.Metadata[1].Help = "A histogram.", "K."
	send()
	// Out-of-order samples create overlapping chunks.
	overlapping := floats(sample{T: at(10*time.Second) + 500, V: 7}, sample{T: at(600*time.Second) + 500, V: 8})
	put(series.Entry{Samples: overlapping}, "__name__", "long")
	var ooo []series.Sample
	for i := range 300 {
		ooo = append(ooo, series.Sample{T: at(time.Duration(i)*time.Second + 33*time.Millisecond), V: float64(i)})
	}
	put(series.Entry{Samples: floats(ooo...)}, "__name__", "huge")
	addHistogram(series.Histogram{T: at(101 * time.Second), H: tsdbutil.GenerateTestHistogram(51)})
	addHistogram(series.Histogram{T: at(103 * time.Second), FH: tsdbutil.GenerateTestFloatHistogram(52)})
	put(series.Entry{Histograms: series.Range{From: 0, To: 1}}, "__name__", "h")
	put(series.Entry{Histograms: series.Range{From: 1, To: 2}}, "__name__", "fh")
	send()
}

// matchSpecial matches all fixture series except the 10,000 named "many".
var matchSpecial = labels.MustNewMatcher(labels.MatchNotRegexp, "__name__", "many|")

func TestClientMatchesIngester(t *testing.T) {
	r := newIngester(t)
	appendFixture(t, r)
	c := dialStore(t, newServer(r))
	ranges := map[string]*storage.SelectHints{
		"none": nil,
		"all":  {Start: math.MinInt64, End: math.MaxInt64},
		"trimmed": {
			Start: at(90*time.Second + 1), End: at(700 * time.Second),
			Step: 1000, Func: "rate", Range: 1000, Grouping: []string{"i"}, By: true,
		},
		"untrimmed": {Start: at(90*time.Second + 1), End: at(700 * time.Second), DisableTrimming: true},
		"instant":   {Start: at(100 * time.Second), End: at(100 * time.Second)},
		"nothing":   {Start: at(5 * time.Hour), End: at(6 * time.Hour)},
		"limited":   {Start: at(0), End: at(time.Hour), Limit: 10},
	}
	if testing.Short() {
		ranges = map[string]*storage.SelectHints{"trimmed": ranges["trimmed"]}
	}
	for name, hints := range ranges {
		t.Run("chunks "+name, func(t *testing.T) {
			require.Equal(t, readRaw(t, r, hints, matchAll), readRaw(t, c, hints, matchAll))
		})
	}
	require.Len(t, readRaw(t, c, nil, matchAll), fixtureSeries)
	for _, m := range []*labels.Matcher{
		labels.MustNewMatcher(labels.MatchEqual, "__name__", "none"),
		labels.MustNewMatcher(labels.MatchNotRegexp, "__name__", ".+"),
		labels.MustNewMatcher(labels.MatchEqual, "__name__", "\xff"), // invalid UTF-8
	} {
		require.Empty(t, readRaw(t, c, nil, m), m)
		require.Equal(t, readRaw(t, r, nil, m), readRaw(t, c, nil, m))
	}
	names := func(all []rawSeries) (names []string) {
		for _, s := range all {
			names = append(names, s.labels)
		}
		return names
	}
	seriesHints := &storage.SelectHints{Start: at(0), End: at(time.Minute), Func: "series"}
	require.Equal(t, names(readRaw(t, r, seriesHints, matchAll)), names(readRaw(t, c, seriesHints, matchAll)))

	for name, reader := range map[string]Reader{"in process": r, "remote": c} {
		t.Run(name, func(t *testing.T) { checkMetadataAPIs(t, reader) })
	}
	xr, err := r.ExemplarQuerier(t.Context(), "a")
	require.NoError(t, err)
	xc, err := c.ExemplarQuerier(t.Context(), "a")
	require.NoError(t, err)
	want, err := xr.Select(at(0), at(time.Hour), []*labels.Matcher{matchAll}, []*labels.Matcher{matchSpecial})
	require.NoError(t, err)
	got, err := xc.Select(at(0), at(time.Hour), []*labels.Matcher{matchAll}, []*labels.Matcher{matchSpecial})
	require.NoError(t, err)
	require.Equal(t, fmt.Sprint(want), fmt.Sprint(got))
	for _, label := range []string{"__name__", "i"} {
		want, n, err := r.HeadStats(t.Context(), "a", label, 5)
		require.NoError(t, err)
		got, m, err := c.HeadStats(t.Context(), "a", label, 5)
		require.NoError(t, err)
		require.Equal(t, n, m)
		require.Equal(t, want, got)
	}
}

// checkMetadataAPIs exercises every method except Select.
func checkMetadataAPIs(t *testing.T, reader Reader) {
	ctx := t.Context()
	q, _, err := reader.ChunkQuerier(ctx, "a", at(0), at(time.Hour), nil)
	require.NoError(t, err)
	defer q.Close()
	names, _, err := q.LabelNames(ctx, nil, labels.MustNewMatcher(labels.MatchEqual, "__name__", "stale"))
	require.NoError(t, err)
	require.Equal(t, []string{"__name__", "Ä"}, names)
	values, _, err := q.LabelValues(ctx, "__name__", &storage.LabelHints{Limit: 3})
	require.NoError(t, err)
	require.Len(t, values, 3)
	values, _, err = q.LabelValues(ctx, "__name__", nil)
	require.NoError(t, err)
	require.ElementsMatch(t, []string{"ch", "exemplary", "fh", "h", "hst", "huge", "long", "many", "stale"}, values)
	values, _, err = q.LabelValues(ctx, "i", nil, labels.MustNewMatcher(labels.MatchRegexp, "i", "12.."))
	require.NoError(t, err)
	require.Len(t, values, 100)
	values, _, err = q.LabelValues(ctx, "nothing", nil)
	require.NoError(t, err)
	require.Empty(t, values)
	xq, err := reader.ExemplarQuerier(ctx, "a")
	require.NoError(t, err)
	results, err := xq.Select(at(0), at(time.Hour), []*labels.Matcher{matchAll})
	require.NoError(t, err)
	require.Len(t, results, 1)
	require.Equal(t, `{trace_id="x"}`, results[0].Exemplars[0].Labels.String())
	require.Equal(t, at(time.Second), results[0].Exemplars[0].Ts)
	require.Equal(t, `{}`, results[0].Exemplars[1].Labels.String())
	meta, err := reader.Metadata(ctx, "a", "")
	require.NoError(t, err)
	require.Equal(t, "A histogram.", meta["h"][0].Help)
	require.Len(t, meta, 2)
	meta, err = reader.Metadata(ctx, "a", "none")
	require.NoError(t, err)
	require.Nil(t, meta)
	stats, n, err := reader.HeadStats(ctx, "a", "__name__", 2)
	require.NoError(t, err)
	require.EqualValues(t, fixtureSeries, stats.NumSeries)
	require.EqualValues(t, "many", stats.IndexPostingStats.CardinalityMetricsStats[0].Name)
	require.Len(t, stats.IndexPostingStats.CardinalityMetricsStats, 2)
	require.Positive(t, n)
	stats, _, err = reader.HeadStats(ctx, "unknown", "__name__", 2)
	require.NoError(t, err)
	require.Nil(t, stats)
	empty, _, err := reader.ChunkQuerier(ctx, "unknown", 0, 1, nil)
	require.NoError(t, err)
	require.False(t, empty.Select(ctx, true, nil, matchAll).Next())
	require.NoError(t, empty.Close())
}

func selectAll(ctx context.Context, c *ReadClient) *chunkSet {
	q, _, _ := c.ChunkQuerier(ctx, "a", math.MinInt64, math.MaxInt64, nil) // Never fails.
	return q.Select(ctx, true, nil, matchAll).(*chunkSet)
}

func TestCloseCancelsSelect(t *testing.T) {
	r := newIngester(t)
	appendFixture(t, r)
	q, _, err := dialStore(t, newServer(r)).ChunkQuerier(t.Context(), "a", math.MinInt64, math.MaxInt64, nil)
	require.NoError(t, err)
	set := q.Select(t.Context(), true, nil, matchAll)
	require.True(t, set.Next())
	require.NoError(t, q.Close())
	for set.Next() {
	}
	require.ErrorIs(t, set.Err(), context.Canceled)
}

// fakeReader serves a fixed list of series.
type fakeReader struct {
	Reader
	series   []storage.ChunkSeries
	warnings []string // the first is reported immediately, the rest at the end
	err      error    // returned after the last series
	open     atomic.Int64
}

func (fake *fakeReader) ChunkQuerier(
	context.Context, string, int64, int64, series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	fake.open.Add(1)
	return &fakeQuerier{storage.NoopChunkedQuerier(), fake}, nil, nil
}

type fakeQuerier struct {
	storage.ChunkQuerier
	reader *fakeReader
}

func (q *fakeQuerier) Close() error { q.reader.open.Add(-1); return nil }

func (q *fakeQuerier) Select(context.Context, bool, *storage.SelectHints, ...*labels.Matcher) storage.ChunkSeriesSet {
	return &fakeSet{reader: q.reader, n: -1}
}

func newSeries(ls labels.Labels, all ...chunks.Meta) storage.ChunkSeries {
	return &storage.ChunkSeriesEntry{Lset: ls, ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
		return storage.NewListChunkSeriesIterator(all...)
	}}
}

type fakeSet struct {
	reader *fakeReader
	n      int
}

func (s *fakeSet) Next() bool              { s.n++; return s.n < len(s.reader.series) }
func (s *fakeSet) At() storage.ChunkSeries { return s.reader.series[s.n] }
func (s *fakeSet) Err() error              { return s.reader.err }
func (s *fakeSet) Warnings() (w annotations.Annotations) {
	for i, text := range s.reader.warnings {
		if i == 0 || s.n >= len(s.reader.series) {
			w.Add(errors.New(text))
		}
	}
	return w
}

// Chunks pass through unchanged, even if they overlap or exceed the frame size.
func TestSelectAllEncodings(t *testing.T) {
	var want []chunks.Meta
	for e := chunkenc.EncXOR; e <= chunkenc.EncFloatHistogramST; e++ {
		for k := range 2 {
			c, err := chunkenc.NewEmptyChunk(e)
			require.NoError(t, err)
			app, err := c.Appender()
			require.NoError(t, err)
			for i := range int64(50) {
				at, st := int64(k*10)+i*2, i/10
				switch e {
				case chunkenc.EncXOR, chunkenc.EncXOR2:
					app.Append(st, at, float64(i))
				case chunkenc.EncHistogram, chunkenc.EncHistogramST:
					_, _, app, err = app.AppendHistogram(nil, st, at, tsdbutil.GenerateTestHistogram(i), true)
				default:
					_, _, app, err = app.AppendFloatHistogram(nil, st, at, tsdbutil.GenerateTestFloatHistogram(i), true)
				}
				require.NoError(t, err)
			}
			want = append(want, chunks.Meta{MinTime: int64(k * 10), MaxTime: int64(k*10 + 98), Chunk: c})
		}
	}
	slices.SortStableFunc(want, func(a, b chunks.Meta) int { return int(a.MinTime - b.MinTime) })
	large, err := chunkenc.FromData(chunkenc.EncXOR, make([]byte, 3*frameBytes))
	require.NoError(t, err)
	fake := &fakeReader{series: []storage.ChunkSeries{
		newSeries(labels.FromStrings("a", "b"), want...),
		newSeries(labels.FromStrings("a", "c")),
		newSeries(labels.FromStrings("a", "d"), chunks.Meta{Chunk: large}, chunks.Meta{Chunk: large}),
		newSeries(labels.FromStrings("a", "d", "e", strings.Repeat("f", 2*frameBytes)), want...),
		newSeries(labels.FromStrings("b", "a"),
			chunks.Meta{MinTime: math.MinInt64, MaxTime: math.MaxInt64, Chunk: large}),
	}}
	c := dialStore(t, newServer(fake))
	require.Equal(t, readRaw(t, fake, nil, matchAll), readRaw(t, c, nil, matchAll))

	require.Eventually(t, func() bool { return fake.open.Load() == 0 }, time.Minute, time.Millisecond)
}

var errorKinds = []series.Kind{series.Invalid, series.Limited, series.Unavailable, series.Corrupt, series.Internal}

func TestSelectMidStreamError(t *testing.T) {
	kinds := errorKinds
	if testing.Short() {
		kinds = kinds[:1]
	}
	for _, kind := range kinds {
		fake := &fakeReader{err: series.Errorf(kind, "injected error")}
		chunk, err := chunkenc.FromData(chunkenc.EncXOR, make([]byte, 1000))
		require.NoError(t, err)
		for i := range 2000 {
			ls := labels.FromStrings("n", fmt.Sprintf("%09d", i))
			fake.series = append(fake.series, newSeries(ls, chunks.Meta{Chunk: chunk}))
		}
		c := dialStore(t, newServer(fake))
		set := selectAll(t.Context(), c)
		n := 0
		for set.Next() {
			n++
		}
		require.Greater(t, n, 1000)
		require.Equal(t, kind, series.KindOf(set.Err()))
		require.ErrorContains(t, set.Err(), "ingester ingester-1: injected error")
		set.stop()
		require.Zero(t, fake.open.Load())
	}
}

func TestSelectWarnings(t *testing.T) {
	// Cases 0 to 2 have that many warnings and no series. Case 3 has two warnings and a series.
	for n := range 4 {
		fake := &fakeReader{warnings: []string{"early", "late \xff"}[:min(n, 2)]}
		if n == 3 {
			fake.series = []storage.ChunkSeries{newSeries(labels.FromStrings("a", "b"))}
		}
		set := selectAll(t.Context(), dialStore(t, newServer(fake)))
		for set.Next() {
		}
		require.NoError(t, set.Err())
		require.Len(t, set.Warnings(), min(n, 2))
		set.stop()
	}
}

type failingReader struct {
	Reader
	err error
}

func (f failingReader) ChunkQuerier(
	context.Context, string, int64, int64, series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return nil, nil, f.err
}

func TestErrorKindPreserved(t *testing.T) {
	for _, kind := range errorKinds {
		c := dialStore(t, newServer(failingReader{err: series.Errorf(kind, "injected error")}))
		q, _, err := c.ChunkQuerier(t.Context(), "a", 0, 1, nil)
		require.NoError(t, err)
		set := q.Select(t.Context(), true, nil, matchAll)
		require.False(t, set.Next())
		require.Equal(t, kind, series.KindOf(set.Err()), kind)
		require.ErrorContains(t, set.Err(), "ingester ingester-1: injected error")
		require.NoError(t, q.Close())
		lq, _, err := c.ChunkQuerier(t.Context(), "a", 0, 1, nil)
		require.NoError(t, err)
		_, _, err = lq.LabelNames(t.Context(), nil)
		require.Equal(t, kind, series.KindOf(err), kind)
		require.NoError(t, lq.Close())
	}
}

func TestInvalidRequests(t *testing.T) {
	c := dialStore(t, newServer(newIngester(t)))
	for _, m := range []*storepb.LabelMatcher{
		{Type: 4, Name: []byte("a")},                     // unknown matcher type
		{Type: 2, Name: []byte("a"), Value: []byte("(")}, // invalid regular expression
	} {
		ms := []*storepb.LabelMatcher{m}
		stream, err := c.rpc.Select(t.Context(), &storepb.SelectRequest{Tenant: "a", Matchers: ms})
		require.NoError(t, err)
		_, err = stream.Recv()
		require.Equal(t, codes.InvalidArgument, status.Code(err), err)
		require.ErrorContains(t, err, "matcher 0")
		names, err := c.rpc.LabelNames(t.Context(), &storepb.LabelsRequest{Tenant: "a", Matchers: ms})
		require.NoError(t, err)
		_, err = names.Recv()
		require.Equal(t, codes.InvalidArgument, status.Code(err), err)
		selectors := []*storepb.LabelMatchers{{Matchers: ms}}
		_, err = c.rpc.Exemplars(t.Context(), &storepb.ExemplarsRequest{Tenant: "a", Selectors: selectors})
		require.Equal(t, codes.InvalidArgument, status.Code(err), err)
	}
	stream, err := c.rpc.Select(t.Context(), &storepb.SelectRequest{Tenant: "a", Hints: &storepb.ReadHints{Limit: -1}})
	require.NoError(t, err)
	_, err = stream.Recv()
	require.Equal(t, codes.InvalidArgument, status.Code(err), err)
	values, err := c.rpc.LabelValues(t.Context(), &storepb.LabelsRequest{Tenant: "a", Limit: -1})
	require.NoError(t, err)
	_, err = values.Recv()
	require.Equal(t, codes.InvalidArgument, status.Code(err), err)
	_, err = c.rpc.HeadStats(t.Context(), &storepb.HeadStatsRequest{Tenant: "a", Limit: -1})
	require.Equal(t, codes.InvalidArgument, status.Code(err), err)
}

// endlessReader yields series until its context is canceled.
type endlessReader struct {
	Reader
	closed chan struct{}
	read   atomic.Int64 // number of series that the server has read
}

func (e *endlessReader) ChunkQuerier(
	context.Context, string, int64, int64, series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return endlessQuerier{storage.NoopChunkedQuerier(), e}, nil, nil
}

type endlessQuerier struct {
	storage.ChunkQuerier
	reader *endlessReader
}

func (q endlessQuerier) Close() error { close(q.reader.closed); return nil }

func (q endlessQuerier) Select(
	ctx context.Context, _ bool, _ *storage.SelectHints, _ ...*labels.Matcher,
) storage.ChunkSeriesSet {
	return &endlessSet{storage.EmptyChunkSeriesSet(), ctx, 0, q.reader}
}

type endlessSet struct {
	storage.ChunkSeriesSet
	ctx    context.Context
	n      int
	reader *endlessReader
}

func (s *endlessSet) Next() bool { s.n++; s.reader.read.Add(1); return s.ctx.Err() == nil }
func (s *endlessSet) At() storage.ChunkSeries {
	c := chunkenc.NewXORChunk()
	app, _ := c.Appender()
	for i := range int64(100) {
		app.Append(0, i, float64(i)*1.1)
	}
	return newSeries(labels.FromStrings("n", fmt.Sprintf("%09d", s.n)), chunks.Meta{MaxTime: 99, Chunk: c})
}
func (s *endlessSet) Err() error { return s.ctx.Err() }

// Abandoning a stream must close the server's querier.
func TestStreamCleanup(t *testing.T) {
	if testing.Short() {
		t.Skip("fills the flow control window")
	}
	for name, end := range map[string]func(cancel func(), q storage.ChunkQuerier){
		"canceled": func(cancel func(), _ storage.ChunkQuerier) { cancel() },
		"closed":   func(_ func(), q storage.ChunkQuerier) { _ = q.Close() },
		"not read": func(cancel func(), _ storage.ChunkQuerier) {
			time.Sleep(300 * time.Millisecond) // let the server block in Send
			cancel()
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := &endlessReader{closed: make(chan struct{})}
			c := dialStore(t, newServer(e))
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			q, _, err := c.ChunkQuerier(ctx, "a", 0, 1, nil)
			require.NoError(t, err)
			set := q.Select(ctx, true, nil, matchAll)
			for range 1000 {
				require.True(t, set.Next())
			}
			end(cancel, q)
			require.Less(t, e.read.Load(), int64(10_000), "flow control must throttle the server")
			for set.Next() { // drain buffered frames
			}
			require.Equal(t, series.Unavailable, series.KindOf(set.Err()))
			require.ErrorIs(t, set.Err(), context.Canceled)
			<-e.closed
			require.NoError(t, q.Close())
		})
	}
}

func FuzzFrame(f *testing.F) {
	f.Add([]byte("\x0a\x06\x0a\x01a\x12\x01b"), []byte{8, 1, 1, 0, 10, 5}, []byte{0, 2, 1, 2}, false)
	f.Fuzz(func(_ *testing.T, ls, numbers, data []byte, continued bool) {
		in := &storepb.SelectFrame{Labels: ls, Data: data, Continuation: continued}
		for i, n := range numbers {
			switch i % 6 {
			case 0:
				in.LabelSizes = append(in.LabelSizes, uint32(n))
			case 1:
				in.ChunkCounts = append(in.ChunkCounts, uint32(n))
			case 2:
				in.Encodings = append(in.Encodings, uint32(n))
			case 3:
				in.MinTimes = append(in.MinTimes, int64(n))
			case 4:
				in.Durations = append(in.Durations, int64(n))
			case 5:
				in.Sizes = append(in.Sizes, uint32(n))
			}
		}
		set := &chunkSet{client: &ReadClient{}, builder: &labelBuilder{}, stop: func() {}, eof: true}
		if continued {
			set.pending = &chunkSeries{}
		}
		if set.frame.reset(in) != nil {
			return
		}
		for set.Next() {
			for _, m := range set.cur.chunks {
				m.Chunk.Iterator(nil) // panics on a truncated header
			}
		}
	})
}

// cannedServer sends fixed, possibly malformed frames.
type cannedServer struct {
	storepb.UnimplementedStoreServer
	frames []*storepb.SelectFrame
	labels *storepb.LabelsFrame
}

func (s cannedServer) LabelNames(_ *storepb.LabelsRequest, stream labelsStream) error {
	return stream.Send(s.labels)
}

func (s cannedServer) Select(_ *storepb.SelectRequest, stream grpc.ServerStreamingServer[storepb.SelectFrame]) error {
	for _, f := range s.frames {
		if err := stream.Send(f); err != nil {
			return err
		}
	}
	return nil
}

func TestMalformedSelectFrames(t *testing.T) {
	ls := []byte("\x0a\x06\x0a\x01a\x12\x01b") // {a="b"} as series.LabelBytes, 8 bytes
	noChunks := func(encoded []byte, sizes ...uint32) *storepb.SelectFrame {
		return &storepb.SelectFrame{Labels: encoded, LabelSizes: sizes, ChunkCounts: make([]uint32, len(sizes))}
	}
	// Encoding 1 is XOR, whose header has 2 bytes. Encoding 2 is a histogram, whose header has 3.
	oneChunk := func(encoding, size uint32, duration int64) *storepb.SelectFrame {
		return &storepb.SelectFrame{
			Labels: ls, LabelSizes: []uint32{8}, ChunkCounts: []uint32{1}, Encodings: []uint32{encoding},
			MinTimes: []int64{0}, Durations: []int64{duration}, Sizes: []uint32{size}, Data: make([]byte, size),
		}
	}
	for name, frames := range map[string][]*storepb.SelectFrame{
		"wrong chunk count":       {{Labels: ls, LabelSizes: []uint32{8}, ChunkCounts: []uint32{1}}},
		"orphan continuation":     {{Continuation: true, ChunkCounts: []uint32{0}}},
		"wrong label size":        {noChunks(ls, 7)},
		"malformed labels":        {noChunks([]byte("nonsense"), 8)},
		"empty labels":            {noChunks(nil, 0)},
		"non-minimal length":      {noChunks([]byte("\x0a\x87\x00\x0a\x01a\x12\x02bb"), 10)},
		"duplicate in frame":      {noChunks(slices.Concat(ls, ls), 8, 8)},
		"duplicate across frames": {noChunks(ls, 8), noChunks(ls, 8)},
		"unknown encoding":        {oneChunk(77, 2, 0)},
		"negative duration":       {oneChunk(1, 2, -1)},
		"short histogram chunk":   {oneChunk(2, 2, 0)},
		"short XOR chunk":         {oneChunk(1, 1, 0)},
	} {
		c := dialStore(t, cannedServer{frames: frames})
		q, _, err := c.ChunkQuerier(t.Context(), "a", 0, 1, nil)
		require.NoError(t, err)
		set := q.Select(t.Context(), true, nil, matchAll)
		for set.Next() {
		}
		require.ErrorContains(t, set.Err(), "invalid response from ingester ingester-1", name)
		require.NoError(t, q.Close())
	}
}

func TestMalformedLabelsFrames(t *testing.T) {
	for _, out := range []*storepb.LabelsFrame{
		{Sizes: []uint32{1}},
		{Data: []byte("ab"), Sizes: []uint32{1}},
		{Data: []byte("ab"), Sizes: []uint32{1, math.MaxUint32}},
	} {
		q, _, err := dialStore(t, cannedServer{labels: out}).ChunkQuerier(t.Context(), "a", 0, 1, nil)
		require.NoError(t, err)
		_, _, err = q.LabelNames(t.Context(), nil)
		require.ErrorContains(t, err, "invalid response from ingester ingester-1", out)
	}
}

// LabelBytes.Compare must agree with labels.Compare.
func TestCompareLabels(t *testing.T) {
	all := []labels.Labels{
		labels.EmptyLabels(), labels.FromStrings("A", "b"), labels.FromStrings("a", "b"),
		labels.FromStrings("a", "b", "c", "d"), labels.FromStrings("a", "ba"), labels.FromStrings("ab", "a"),
		labels.FromStrings("Ä", "ö"), labels.FromStrings("a", strings.Repeat("b", 300)),
	}
	sign := func(n int) int { return max(-1, min(n, 1)) }
	b := labels.NewScratchBuilder(0)
	for _, x := range all {
		encoded := series.LabelBytes(series.AppendLabels(nil, x))
		require.Equal(t, x.IsEmpty(), encoded.Validate() != nil)
		require.Equal(t, x.String(), encoded.Labels(&b).String())
		for _, y := range all {
			got := encoded.Compare(series.AppendLabels(nil, y))
			require.Equal(t, sign(labels.Compare(x, y)), sign(got), "%s %s", x, y)
		}
	}
}

func BenchmarkStoreSelect(b *testing.B) {
	r := newIngester(b)
	const n, samples = 10_000, 240
	for i := range samples {
		batch := &series.Batch{}
		for k := range n {
			ts := at(time.Duration(i) * 15 * time.Second)
			batch.Samples = append(batch.Samples, series.Sample{T: ts, V: float64((i * k) % 100)})
			batch.Entries = append(batch.Entries, series.Entry{
				Labels: series.FromStrings("__name__", "m", "UUID", fmt.Sprintf("GPU-%08d", k),
					"node", fmt.Sprintf("node-%d", k/8), "cluster", "c", "modelName", "NVIDIA H100 80GB HBM3"),
				Samples: series.Range{From: uint32(k), To: uint32(k + 1)},
			})
		}
		var res series.AppendResult
		require.NoError(b, r.Append(context.Background(), "a", batch, &res))
	}
	c := dialStore(b, newServer(r))
	size := 0
	stream, err := c.rpc.Select(context.Background(), &storepb.SelectRequest{
		Tenant: "a", Mint: math.MinInt64, Maxt: math.MaxInt64, Matchers: toMatchers([]*labels.Matcher{matchAll}),
	})
	require.NoError(b, err)
	for f, err := stream.Recv(); err != io.EOF; f, err = stream.Recv() {
		require.NoError(b, err)
		size += proto.Size(f)
	}
	read := func(reader Reader) (count int, err error) {
		q, _, err := reader.ChunkQuerier(context.Background(), "a", math.MinInt64, math.MaxInt64, nil)
		require.NoError(b, err)
		defer q.Close()
		set := q.Select(context.Background(), true, nil, matchAll)
		var it chunks.Iterator
		for set.Next() {
			for it = set.At().Iterator(it); it.Next(); {
				_ = it.At()
			}
			count++
		}
		return count, set.Err()
	}
	for _, bc := range []struct {
		name   string
		wire   bool
		reader Reader
	}{{"in process", false, r}, {"remote", true, c}} {
		b.Run(bc.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if count, err := read(bc.reader); count != n || err != nil {
					b.Fatal(count, err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n*samples), "ns/sample")
			if bc.wire {
				b.ReportMetric(float64(size)/float64(n*samples), "wire-B/sample")
			}
		})
	}
}
