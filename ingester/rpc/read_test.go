package rpc

import (
	"context"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/querystats"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/storepb"
)

func newServer(ingester source.Recent) *readServer { return &readServer{ingester: ingester} }

// dialStore serves s and returns a connected client.
func dialStore(t testing.TB, s storepb.StoreServer) *ReadClient {
	register := func(server *grpc.Server) { storepb.RegisterStoreServer(server, s) }
	return NewReadClient("ingester ingester-1", connect(t, register))
}

// everything returns a request for all samples of the series of tenant "a" that match.
func everything(matchers ...*labels.Matcher) source.Request {
	return source.Request{Tenant: "a", Selectors: [][]*labels.Matcher{matchers}, Start: math.MinInt64, End: math.MaxInt64}
}

func scan(t testing.TB, src source.Source, req source.Request) source.Selection {
	t.Helper()
	sel, err := src.Scan(t.Context(), req)
	require.NoError(t, err)
	return sel
}

// chunksByName holds the chunks of series, by their labels.
type chunksByName map[string][]replicas.Chunk

// readChunks reads a range of IDs. The result is valid until sel is closed, and even if there is an error.
func readChunks(ctx context.Context, sel source.Selection, ids source.IDRange) (_ chunksByName, err error) {
	all := chunksByName{}
	join := source.NewJoin(sel.Streams(ctx, ids))
	for join.Next() {
		for _, c := range join.Copies {
			name := fmt.Sprint(c.Table.Get(c.Row, "__name__"), c.Table.Append(nil, c.Row))
			if all[name], err = c.Table.AppendChunks(all[name], c.Ref, math.MinInt64, math.MaxInt64); err != nil {
				return all, err
			}
		}
	}
	return all, join.Err()
}

// scanChunks returns copies of the chunks that req selects, as an ingester would send them.
func scanChunks(t testing.TB, src source.Source, req source.Request) chunksByName {
	t.Helper()
	sel := scan(t, src, req)
	defer sel.Close()
	all, err := readChunks(t.Context(), sel, source.IDRange{})
	require.NoError(t, err)
	for name := range all {
		all[name], err = replicas.Compact(all[name])
		require.NoError(t, err)
		for i, c := range all[name] {
			encoded := c.Samples.(chunkenc.Chunk)
			all[name][i].Samples, err = chunkenc.FromData(encoded.Encoding(), slices.Clone(encoded.Bytes()))
			require.NoError(t, err)
		}
	}
	return all
}

func (all chunksByName) names() []string { return slices.Sorted(maps.Keys(all)) }

var matchAll = labels.MustNewMatcher(labels.MatchRegexp, "__name__", ".+")

// fixtureSeries is the number of series that appendFixture creates: eight special cases and 3,000 named "many".
const fixtureSeries = 3008

// appendFixture appends every kind of sample, plus exemplars and metadata.
func appendFixture(t testing.TB, r Appender) {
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

	// Histograms: integer, float, with custom buckets, and with start timestamps. Their samples follow in that order.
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
	b.Metadata[0].Help = "A histogram."
	b.Metadata[1].Help = "K."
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

// matchSpecial matches all fixture series except the 3,000 named "many".
var matchSpecial = labels.MustNewMatcher(labels.MatchNotRegexp, "__name__", "many|")

func TestClientMatchesIngester(t *testing.T) {
	r := newIngester(t)
	appendFixture(t, r)
	c := dialStore(t, newServer(r))
	for name, change := range map[string]func(*source.Request){
		"all":     func(*source.Request) {},
		"inline":  func(req *source.Request) { *req = everything(matchSpecial) },
		"range":   func(req *source.Request) { req.Start, req.End = at(90*time.Second+1), at(700*time.Second) },
		"instant": func(req *source.Request) { req.Start, req.End = at(100*time.Second), at(100*time.Second) },
		"nothing": func(req *source.Request) { req.Start, req.End = at(-6*time.Hour), at(-5*time.Hour) },
		"limited": func(req *source.Request) { req.Limit = 10 },
		"shard":   func(req *source.Request) { req.Shard = encoding.Shard{Index: 1, Count: 2} },
		"probe": func(req *source.Request) {
			req.Probe = []block.TimeRange{{From: at(-time.Hour), To: at(0)}, {From: at(0), To: at(time.Hour)}}
		},
		"identity": func(req *source.Request) {
			req.Identity = source.Identity{ReplicaLabels: []string{"i"}, Renames: [][2]string{{"a", "b"}}, IgnoreMetric: true}
		},
		"unknown tenant": func(req *source.Request) { req.Tenant = "unknown" },
		"invalid UTF-8": func(req *source.Request) {
			*req = everything(labels.MustNewMatcher(labels.MatchEqual, "__name__", "\xff"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			req := everything(matchAll)
			change(&req)
			local, remote := scan(t, r, req), scan(t, c, req)
			defer local.Close()
			defer remote.Close()
			require.Equal(t, fmt.Sprint(local.Summary()), fmt.Sprint(remote.Summary()))
			// Of several HA replicas, each scan may report a different two.
			if want := local.HAReplicas(); len(want) < 2 {
				require.Equal(t, want, remote.HAReplicas())
			} else {
				require.Len(t, source.Union(remote.HAReplicas()), 2)
			}
			// The fixture starts a checkpoint, which may encode its late samples between the two scans.
			require.EventuallyWithT(t, func(attempt *assert.CollectT) {
				assert.Equal(attempt, scanChunks(t, r, req), scanChunks(t, c, req))
			}, time.Minute, time.Millisecond)
		})
	}
	req := everything(matchAll)
	req.LabelsOnly = true
	withoutChunks := scanChunks(t, c, req)
	require.Len(t, withoutChunks, fixtureSeries)
	require.Empty(t, slices.Concat(slices.Collect(maps.Values(withoutChunks))...))

	t.Run("in process", func(t *testing.T) { checkMetadataAPIs(t, r) })
	t.Run("remote", func(t *testing.T) { checkMetadataAPIs(t, c) })

	selectors := [][]*labels.Matcher{{matchAll}, {matchSpecial}}
	want, err := r.Exemplars(t.Context(), "a", at(0), at(time.Hour), selectors...)
	require.NoError(t, err)
	got, err := c.Exemplars(t.Context(), "a", at(0), at(time.Hour), selectors...)
	require.NoError(t, err)
	require.Equal(t, fmt.Sprint(want), fmt.Sprint(got))
	for _, matchers := range append(selectors, nil) {
		want, err := r.HeadStats(t.Context(), "a", matchers)
		require.NoError(t, err)
		got, err := c.HeadStats(t.Context(), "a", matchers)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
}

// checkMetadataAPIs exercises every method except Scan.
func checkMetadataAPIs(t *testing.T, reader source.Recent) {
	ctx := t.Context()
	values := func(name string, limit int, matchers ...*labels.Matcher) []string {
		req := everything(matchers...)
		req.Limit = limit
		values, _, err := reader.Labels(ctx, req, name)
		require.NoError(t, err)
		return values
	}
	stale := labels.MustNewMatcher(labels.MatchEqual, "__name__", "stale")
	require.Equal(t, []string{"__name__", "Ä"}, values("", 0, stale))
	metrics := []string{"ch", "exemplary", "fh", "h", "hst", "huge", "long", "many", "stale"}
	require.Equal(t, metrics, values("__name__", 0))
	require.Equal(t, metrics[:3], values("__name__", 3))
	require.Len(t, values("i", 0, labels.MustNewMatcher(labels.MatchRegexp, "i", "12..")), 100)
	require.Empty(t, values("nothing", 0))
	results, err := reader.Exemplars(ctx, "a", at(0), at(time.Hour), []*labels.Matcher{matchAll})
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
	require.Empty(t, meta)
	stats, err := reader.HeadStats(ctx, "a", nil)
	require.NoError(t, err)
	require.EqualValues(t, fixtureSeries, stats.Series)
	require.EqualValues(t, "many", stats.Metrics.Sorted()[0].Name)
	require.Positive(t, stats.Chunks)
	stats, err = reader.HeadStats(ctx, "unknown", nil)
	require.NoError(t, err)
	require.Nil(t, stats)
}

// fakeReader serves a fixed list of series.
type fakeReader struct {
	source.Recent
	source.Loader
	names  []source.Name
	chunks [][]replicas.Chunk // Parallel to names.
	values []string           // Of every label.

	err       error
	failAfter int64        // The number of series that are loaded before err is returned. If zero, Scan fails.
	loaded    atomic.Int64 // Series.
	open      atomic.Int64 // Selections.
}

func (f *fakeReader) add(chunks []replicas.Chunk, pairs ...string) {
	f.names = append(f.names, source.ParseName(series.FromStrings(pairs...)))
	f.chunks = append(f.chunks, chunks)
}

// largeSeries is too many series to be returned inline. A remote scan starts with the Lookup RPC, which returns a
// summary and up to maxInlineSeries series. A larger selection is fetched later with the Read RPC.
const largeSeries = maxInlineSeries + 500

// newFakeReader returns a reader of n series with one chunk each.
func newFakeReader(t testing.TB, n, chunkBytes int) *fakeReader {
	f := &fakeReader{}
	chunks := []replicas.Chunk{randomChunk(t, chunkBytes)}
	for i := range n {
		f.add(chunks, "__name__", "m", "node", fmt.Sprint("node-", i))
	}
	return f
}

// randomChunk returns a chunk without samples, whose bytes do not compress.
func randomChunk(t testing.TB, size int) replicas.Chunk {
	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data[min(2, size):])
	c, err := chunkenc.FromData(chunkenc.EncXOR, data)
	require.NoError(t, err)
	return replicas.Chunk{Samples: c}
}

func (f *fakeReader) Scan(_ context.Context, req source.Request) (source.Selection, error) {
	if f.err != nil && f.failAfter == 0 {
		return nil, f.err
	}
	list, err := source.NewList(req, source.Truncate(f.names, req.Limit), f)
	if err != nil {
		return nil, err
	}
	f.open.Add(1)
	list.OnClose = func() { f.open.Add(-1) }
	return list, nil
}

func (f *fakeReader) AppendChunks(dst []replicas.Chunk, ref source.Ref, _, _ int64) ([]replicas.Chunk, error) {
	if f.loaded.Add(1) > f.failAfter && f.err != nil {
		return nil, f.err
	}
	return append(dst, f.chunks[ref.Row]...), nil
}

func (f *fakeReader) Labels(context.Context, source.Request, string) ([]string, annotations.Annotations, error) {
	return f.values, nil, f.err
}

func (f *fakeReader) requireClosed(t testing.TB) {
	require.Eventually(t, func() bool { return f.open.Load() == 0 }, time.Minute, time.Millisecond)
}

// Chunks pass through unchanged, even if they exceed the frame size.
func TestScanAllEncodings(t *testing.T) {
	var want []replicas.Chunk
	for e := chunkenc.EncXOR; e <= chunkenc.EncFloatHistogramST; e++ {
		for range 2 {
			start := int64(100 * len(want))
			c, err := chunkenc.NewEmptyChunk(e)
			require.NoError(t, err)
			app, err := c.Appender()
			require.NoError(t, err)
			for i := range int64(50) {
				at := start + i*2
				st := i / 10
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
			want = append(want, replicas.Chunk{Samples: c, MinTime: start, MaxTime: start + 98})
		}
	}
	large := func(mint, maxt int64) replicas.Chunk {
		c := randomChunk(t, 3*frameBytes)
		c.MinTime, c.MaxTime = mint, maxt
		return c
	}
	fake := &fakeReader{}
	fake.add(want, "a", "b")
	fake.add(nil, "a", "c")
	fake.add([]replicas.Chunk{large(0, 0), large(1, 1), large(2, 2)}, "a", "d")
	fake.add(want, "a", "d", "e", strings.Repeat("f", 2*frameBytes))
	fake.add([]replicas.Chunk{large(math.MinInt64, math.MaxInt64)}, "b", "a")
	require.Equal(t, scanChunks(t, fake, everything()), scanChunks(t, dialStore(t, newServer(fake)), everything()))
	fake.requireClosed(t)
}

func TestLabelsSpanFrames(t *testing.T) {
	fake := &fakeReader{}
	for i := range 7 {
		fake.values = append(fake.values, fmt.Sprint(i, strings.Repeat("\xff", frameBytes/2)))
	}
	got, _, err := dialStore(t, newServer(fake)).Labels(t.Context(), everything(), "a")
	require.NoError(t, err)
	require.Equal(t, fake.values, got)
}

// A lookup returns a small selection inline. A large one is read on demand, and the ingester keeps nothing open for it
// in the meantime.
func TestLargeSelectionIsReadOnDemand(t *testing.T) {
	for _, n := range []int{maxInlineSeries, maxInlineSeries + 1} {
		fake := newFakeReader(t, n, 10)
		ctx, stats := querystats.NewContext(t.Context())
		sel, err := dialStore(t, newServer(fake)).Scan(ctx, everything())
		require.NoError(t, err)
		require.Equal(t, n > maxInlineSeries, stats.IngesterBytes.Load() == 0)
		fake.requireClosed(t)

		quantiles := sel.Summary().Quantiles
		first := &quantiles[0]
		second := &quantiles[len(quantiles)/2]
		var names []string
		for _, ids := range []source.IDRange{{To: first}, {From: first, To: second}, {From: second}} {
			part, err := readChunks(ctx, sel, ids)
			require.NoError(t, err)
			require.NotEmpty(t, part)
			names = append(names, part.names()...)
		}
		sel.Close()
		slices.Sort(names)
		require.Equal(t, scanChunks(t, fake, everything()).names(), names)
	}
}

func TestShardsPartitionSeries(t *testing.T) {
	fake := newFakeReader(t, 2*largeSeries, 10)
	c := dialStore(t, newServer(fake))
	want := scanChunks(t, fake, everything()).names()
	for _, count := range []uint32{2, 4} { // Large and small selections.
		var names []string
		for index := range count {
			req := everything()
			req.Shard = encoding.Shard{Index: index, Count: count}
			shard := scanChunks(t, c, req)
			require.NotEmpty(t, shard)
			names = append(names, shard.names()...)
		}
		slices.Sort(names)
		require.Equal(t, want, names)
	}
}

// appendSamples appends a sample with value 1 to each series.
func appendSamples(t testing.TB, a Appender, ts int64, all ...series.LabelBytes) {
	b := &series.Batch{Samples: []series.Sample{{T: ts, V: 1}}}
	for _, ls := range all {
		b.Entries = append(b.Entries, series.Entry{Labels: ls, Samples: series.Range{To: 1}})
	}
	var res series.AppendResult
	require.NoError(t, a.Append(t.Context(), "a", b, &res))
	require.Zero(t, res.Rejected.Total())
}

// newLargeIngester returns an ingester with largeSeries series of one HA replica.
func newLargeIngester(t testing.TB) *testIngester {
	var all []series.LabelBytes
	for i := range largeSeries {
		all = append(all, series.FromStrings("__name__", "m", "node", fmt.Sprint("node-", i), "replica", "a"))
	}
	r := newIngester(t)
	appendSamples(t, r, at(0), all...)
	return r
}

// A query is planned for the summary, so a stream must not have other metrics, labels or HA replicas.
func TestSeriesCreatedAfterLookup(t *testing.T) {
	r := newLargeIngester(t)
	c := dialStore(t, newServer(r))
	req := everything()
	req.ReplicaLabels = []string{"replica"}
	for i, unplanned := range []series.LabelBytes{
		series.FromStrings("__name__", "other", "node", "0", "replica", "a"),
		series.FromStrings("__name__", "m", "node", "0", "pod", "p", "replica", "a"),
		series.FromStrings("__name__", "m", "node", "0", "replica", "b"),
	} {
		want := scanChunks(t, r, req).names()
		sel := scan(t, c, req)
		appendSamples(t, r, at(0), unplanned)
		got, err := readChunks(t.Context(), sel, source.IDRange{})
		require.NoError(t, err)
		require.Equal(t, want, got.names(), i)
		sel.Close()
	}
}

// If a lookup did not reach its limit, series that are created later must not push others out.
// The selector of the new series comes first, so a read that still had the limit would drop one of the others.
func TestLimitReachedAfterLookup(t *testing.T) {
	r := newLargeIngester(t)
	req := everything(labels.MustNewMatcher(labels.MatchEqual, "__name__", "first"))
	req.Selectors = append(req.Selectors, []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "__name__", "m")})
	req.Limit = largeSeries
	sel := scan(t, dialStore(t, newServer(r)), req)
	defer sel.Close()
	require.False(t, sel.Summary().Truncated)
	appendSamples(t, r, at(0), series.FromStrings("__name__", "first"))
	got, err := readChunks(t.Context(), sel, source.IDRange{})
	require.NoError(t, err)
	require.Len(t, got, largeSeries)
}

func TestBlocksChangeAfterLookup(t *testing.T) {
	r := newLargeIngester(t)
	c := dialStore(t, newServer(r))
	summary := func() source.Summary {
		sel := scan(t, r, everything())
		defer sel.Close()
		return sel.Summary()
	}
	want := scanChunks(t, r, everything())
	beforeCut := scan(t, c, everything())
	defer beforeCut.Close()
	require.NoError(t, r.Flush(t.Context()))
	got, err := readChunks(t.Context(), beforeCut, source.IDRange{})
	require.NoError(t, err)
	require.Equal(t, want, got, "the samples must be read from the new block")

	skipping := everything()
	skipping.Uploaded = summary().Blocks
	skipping.SkipUploaded = true
	require.Empty(t, scanChunks(t, c, skipping))

	beforeDeletion := scan(t, c, everything())
	defer beforeDeletion.Close()
	require.NoError(t, r.Close())
	// With these settings, the restarted ingester deletes the uploaded block at once.
	r.configure = func(cfg *ingester.Config) {
		cfg.LocalRetention = 0
		cfg.VisibleAfter = 0
		cfg.MaintenanceInterval = 10 * time.Millisecond
	}
	r.start()
	require.Eventually(t, func() bool { return summary().Series == 0 }, time.Minute, 10*time.Millisecond)
	_, err = readChunks(t.Context(), beforeDeletion, source.IDRange{})
	require.ErrorContains(t, err, "a local block was deleted")
	require.Equal(t, series.Unavailable, series.KindOf(err))
}

var errorKinds = []series.Kind{series.Invalid, series.Limited, series.Unavailable, series.Corrupt, series.Internal}

func TestErrorKindPreserved(t *testing.T) {
	for _, kind := range errorKinds {
		check := func(err error) {
			require.Equal(t, kind, series.KindOf(err), err)
			require.Regexp(t, "^ingester ingester-1: .*injected error", err.Error())
		}
		failing := func(n int, after int64) (*fakeReader, *ReadClient) {
			fake := newFakeReader(t, n, 1000)
			fake.err = series.Errorf(kind, "injected error")
			fake.failAfter = after
			return fake, dialStore(t, newServer(fake))
		}
		_, c := failing(0, 0)
		_, err := c.Scan(t.Context(), everything())
		check(err)
		_, _, err = c.Labels(t.Context(), everything(), "")
		check(err)

		fake, c := failing(1000, 900) // In the middle of a lookup.
		_, err = c.Scan(t.Context(), everything())
		check(err)
		fake.requireClosed(t)

		// 900 chunks of 1000 bytes fill three frames, so some series arrive before the error.
		fake, c = failing(largeSeries, 900) // In the middle of a stream.
		sel := scan(t, c, everything())
		got, err := readChunks(t.Context(), sel, source.IDRange{})
		require.NotEmpty(t, got)
		check(err)
		fake.requireClosed(t)
		sel.Close()
	}
}

func TestInvalidRequests(t *testing.T) {
	c := dialStore(t, newServer(newIngester(t)))
	selector := func(m *storepb.LabelMatcher) []*storepb.LabelMatchers {
		return []*storepb.LabelMatchers{{Matchers: []*storepb.LabelMatcher{m}}}
	}
	for want, req := range map[string]*storepb.ScanRequest{
		"matcher 0: unknown type": {Selectors: selector(&storepb.LabelMatcher{Type: 4})},
		"matcher 0 of label":      {Selectors: selector(&storepb.LabelMatcher{Type: 2, Value: []byte("(")})},
		"invalid shard 2 of 2":    {ShardIndex: 2, ShardCount: 2},
		"invalid shard 1 of 0":    {ShardIndex: 1},
		"invalid shard 0 of":      {ShardCount: encoding.MaxShards + 1},
		"renamed to nothing":      {Renames: []string{"a"}},
		"block 0":                 {SkipBlocks: [][]byte{{1}}},
	} {
		check := func(_ any, err error) {
			require.Equal(t, codes.InvalidArgument, status.Code(err), err)
			require.ErrorContains(t, err, want)
		}
		req.Tenant = "a"
		frames, err := c.rpc.Lookup(t.Context(), req)
		require.NoError(t, err)
		check(frames.Recv())
		frames, err = c.rpc.Read(t.Context(), &storepb.ReadRequest{Scan: req})
		require.NoError(t, err)
		check(frames.Recv())
		values, err := c.rpc.Labels(t.Context(), &storepb.LabelsRequest{Scan: req})
		require.NoError(t, err)
		check(values.Recv())
		if req.Selectors != nil {
			check(c.rpc.Exemplars(t.Context(), &storepb.ExemplarsRequest{Tenant: "a", Selectors: req.Selectors}))
			check(c.rpc.HeadStats(t.Context(), &storepb.HeadStatsRequest{Tenant: "a", Selectors: req.Selectors}))
		}
	}
}

// startStalledRead returns a stream that has more data than flow control lets through, after its first batch.
func startStalledRead(ctx context.Context, t *testing.T, s *readServer) (*fakeReader, source.Selection, source.Stream) {
	fake := newFakeReader(t, largeSeries, frameBytes)
	s.ingester = fake
	sel := scan(t, dialStore(t, s), everything())
	t.Cleanup(sel.Close)
	next := sel.Streams(ctx, source.IDRange{})[0]
	_, err := next()
	require.NoError(t, err)
	return fake, sel, next
}

// drain returns the error that ends a stream.
func drain(next source.Stream) error {
	for {
		if b, err := next(); b == nil {
			return err
		}
	}
}

// Abandoning a stream must close the server's selection.
func TestStreamCleanup(t *testing.T) {
	for name, end := range map[string]func(cancel func(), sel source.Selection){
		"canceled": func(cancel func(), _ source.Selection) { cancel() },
		"closed":   func(_ func(), sel source.Selection) { sel.Close() },
		"not read": func(cancel func(), _ source.Selection) {
			time.Sleep(100 * time.Millisecond) // Let the server block in Send.
			cancel()
		},
	} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			fake, sel, next := startStalledRead(ctx, t, &readServer{})
			end(cancel, sel)
			fake.requireClosed(t)
			// Each series fills a frame, and the stream's window of 2 MiB holds 8 frames. 200 is a loose bound, far
			// below the largeSeries that an unthrottled server would load.
			require.Less(t, fake.loaded.Load(), int64(200), "flow control must throttle the server")
			err := drain(next)
			require.Equal(t, series.Unavailable, series.KindOf(err))
			require.ErrorIs(t, err, context.Canceled)
		})
	}
}

// cannedServer sends fixed, possibly malformed frames.
type cannedServer struct {
	storepb.UnimplementedStoreServer
	frames []*storepb.ScanFrame
}

func (s cannedServer) Lookup(_ *storepb.ScanRequest, stream frameStream) error {
	for _, f := range s.frames {
		if err := stream.Send(f); err != nil {
			return err
		}
	}
	return nil
}

var (
	inlineSummary = &storepb.ScanFrame{Summary: &storepb.Summary{Inline: true}}
	eightBytes    = []byte("\x0a\x06\x0a\x01a\x12\x01b") // {a="b"} as series.LabelBytes.
)

func TestMalformedFrames(t *testing.T) {
	// noChunks returns a frame with one series. A valid series ID consists of two numbers.
	noChunks := func(encoded []byte, size uint32, ids ...uint64) *storepb.ScanFrame {
		return &storepb.ScanFrame{Labels: encoded, LabelSizes: []uint32{size}, Ids: ids, ChunkCounts: []uint32{0}}
	}
	// Encoding 1 is XOR, whose header has 2 bytes. Encoding 2 is a histogram, whose header has 3.
	oneChunk := func(encoding, size uint32, duration int64) *storepb.ScanFrame {
		return &storepb.ScanFrame{
			Labels: eightBytes, LabelSizes: []uint32{8}, Ids: []uint64{0, 0}, ChunkCounts: []uint32{1},
			Encodings: []uint32{encoding}, MinTimes: []int64{0}, Durations: []int64{duration},
			Sizes: []uint32{size}, Data: make([]byte, size),
		}
	}
	lookup := func(frames ...*storepb.ScanFrame) error {
		_, err := dialStore(t, cannedServer{frames: frames}).Scan(t.Context(), everything())
		return err
	}
	require.NoError(t, lookup(inlineSummary, oneChunk(1, 2, 0), noChunks(eightBytes, 8, 0, 1)))
	const invalid = "invalid response from ingester ingester-1"
	require.ErrorContains(t, lookup(oneChunk(1, 2, 0)), invalid)
	require.Error(t, lookup(), "no summary")
	missingChunk := noChunks(eightBytes, 8, 0, 0)
	missingChunk.ChunkCounts[0] = 1
	for name, frames := range map[string][]*storepb.ScanFrame{
		"wrong chunk count":     {missingChunk},
		"half an ID":            {noChunks(eightBytes, 8, 0)},
		"wrong label size":      {noChunks(eightBytes, 7, 0, 0)},
		"malformed labels":      {noChunks([]byte("nonsense"), 8, 0, 0)},
		"empty labels":          {noChunks(nil, 0, 0, 0)},
		"non-minimal length":    {noChunks([]byte("\x0a\x87\x00\x0a\x01a\x12\x02bb"), 10, 0, 0)},
		"out of order":          {noChunks(eightBytes, 8, 0, 1), noChunks(eightBytes, 8, 0, 0)},
		"unknown encoding":      {oneChunk(77, 3, 0)},
		"negative duration":     {oneChunk(1, 2, -1)},
		"short histogram chunk": {oneChunk(2, 2, 0)},
		"short XOR chunk":       {oneChunk(1, 1, 0)},
	} {
		require.ErrorContains(t, lookup(slices.Insert(frames, 0, inlineSummary)...), invalid, name)
	}
}

func BenchmarkScan(b *testing.B) {
	r := newIngester(b)
	const n = 10_000
	const samples = 240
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
	for name, src := range map[string]source.Source{"in process": r, "remote": c} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			ctx, stats := querystats.NewContext(b.Context())
			for b.Loop() {
				sel := scan(b, src, everything(matchAll))
				all, err := readChunks(ctx, sel, source.IDRange{})
				require.NoError(b, err)
				require.Len(b, all, n)
				sel.Close()
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n*samples), "ns/sample")
			b.ReportMetric(float64(stats.IngesterBytes.Load())/float64(b.N*n*samples), "wire-B/sample")
		})
	}
}
