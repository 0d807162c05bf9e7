package rpc

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// connect starts a gRPC server on loopback, and returns a connection to it.
func connect(t testing.TB, register func(*grpc.Server), options ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	serverOptions, err := transport.ServerOptions(transport.TLS{})
	require.NoError(t, err)
	dialOptions, err := transport.DialOptions(transport.TLS{})
	require.NoError(t, err)
	server := grpc.NewServer(serverOptions...)
	register(server)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	served := make(chan error, 1)
	go func() { served <- server.Serve(listener) }()
	conn, err := grpc.NewClient(listener.Addr().String(), append(dialOptions, options...)...)
	require.NoError(t, err)
	t.Cleanup(func() {
		require.NoError(t, conn.Close())
		server.Stop()
		require.NoError(t, <-served)
	})
	return conn
}

// dial serves appender and returns a connected client.
func dial(t testing.TB, appender Appender) *WriteClient {
	register := func(s *grpc.Server) { ingesterpb.RegisterIngesterServer(s, NewWriteServer(appender, 1<<30, nil)) }
	return NewWriteClient("ingester-1", connect(t, register))
}

// Append implements Appender, like a replicator with a single owner. It updates the series references in b.
func (c *WriteClient) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	call := c.NewCall(tenant, b, nil)
	defer call.Release()
	if err := call.Do(ctx); err != nil {
		return err
	}
	setRef := func(i int, ref series.Ref) { b.Entries[i].Ref = ref }
	call.AddTo(res)
	call.EachRef(setRef)
	if len(call.Unknown()) == 0 {
		return nil
	}
	// Resend entries with stale references, this time with labels.
	retry := c.NewCall(tenant, b, call.Unknown())
	defer retry.Release()
	if err := retry.Do(ctx); err != nil {
		return err
	}
	retry.AddTo(res)
	retry.EachRef(setRef)
	return nil
}

var base = time.Now().Truncate(2 * time.Hour).Add(-2 * time.Hour)

func at(d time.Duration) int64 { return base.Add(d).UnixMilli() }

// testIngester wraps an ingester so that it can be restarted behind a running server.
type testIngester struct {
	t      testing.TB
	dir    string
	bucket objstore.Bucket
	// configure, if set, changes the configuration of the next start.
	configure func(*ingester.Config)
	*ingester.Ingester
}

func (r *testIngester) start() {
	r.t.Helper()
	cfg := ingester.DefaultConfig()
	cfg.Dir = r.dir
	cfg.MaintenanceInterval = time.Hour
	if r.configure != nil {
		r.configure(&cfg)
	}
	var err error
	opts := ingester.Options{Catalog: catalog.New(r.bucket), Logger: slog.New(slog.DiscardHandler)}
	r.Ingester, err = ingester.New(cfg, opts)
	require.NoError(r.t, err)
	require.NoError(r.t, r.Start(context.Background()))
}

func newIngester(t testing.TB) *testIngester {
	r := &testIngester{t: t, dir: filepath.Join(t.TempDir(), "ingester"), bucket: objstore.NewInMemBucket()}
	r.start()
	t.Cleanup(func() { require.NoError(t, r.Close()) })
	return r
}

// testWriter appends to an ingester, directly or over gRPC, and caches series references.
type testWriter struct {
	ingester *testIngester
	appender Appender
	refs     map[string]series.Ref
	rejected map[string]int
}

func (w *testWriter) send(t *testing.T, b *series.Batch) (res series.AppendResult) {
	w.rejected = map[string]int{}
	res.OnNotStored = func(entry, pos int, reason series.Reason) {
		w.rejected[fmt.Sprintf("%s %d %s", b.Labels(entry), pos, reason)]++
	}
	for i := range b.Entries {
		b.Entries[i].Ref = w.refs[string(b.Entries[i].Labels)]
	}
	require.NoError(t, w.appender.Append(context.Background(), "a", b, &res))
	for i := range b.Entries {
		if r := b.Entries[i].Ref; r.ID != 0 {
			w.refs[string(b.Entries[i].Labels)] = r
		}
	}
	return res
}

func (w *testWriter) read(t *testing.T) map[string][]string {
	t.Helper()
	got := map[string][]string{}
	for name, chunks := range scanChunks(t, w.ingester, everything()) {
		it := replicas.Merge(chunks, math.MinInt64, math.MaxInt64).Iterator(nil)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			text := fmt.Sprint(it.AtT(), " from ", it.AtST(), ": ")
			switch typ {
			case chunkenc.ValFloat:
				_, v := it.At()
				text += fmt.Sprintf("%x", math.Float64bits(v))
			case chunkenc.ValHistogram:
				_, h := it.AtHistogram(nil)
				text += h.String()
			case chunkenc.ValFloatHistogram:
				_, h := it.AtFloatHistogram(nil)
				text += h.String()
			}
			got[name] = append(got[name], text)
		}
		require.NoError(t, it.Err())
	}
	return got
}

// randomBatch generates a batch deterministically from rnd.
func randomBatch(rnd *rand.Rand, round int) *series.Batch {
	b := &series.Batch{}
	used := map[int]bool{}
	for range 1 + rnd.IntN(30) {
		n := rnd.IntN(40)
		if used[n] && round >= 50 && round%50 < 30 {
			// For 30 rounds after each restart (one every 50 rounds), list a series only once per batch. The client
			// resends entries with outdated references in a second request, which could reorder two entries of one
			// series.
			continue
		}
		used[n] = true
		ls := series.FromStrings("__name__", fmt.Sprintf("m%d", n%10), "gpu", fmt.Sprint(n))
		e := series.Entry{Labels: ls}
		e.Samples.From = uint32(len(b.Samples))
		e.Histograms.From = uint32(len(b.Histograms))
		e.Exemplars.From = uint32(len(b.Exemplars))
		ts := at(time.Duration(round) * 15 * time.Second)
		switch rnd.IntN(12) {
		case 0: // out of order
			ts -= int64(rnd.IntN(10)) * 15_000
		case 1: // five hours late
			ts -= 5 * 3_600_000
		}
		// Series 35 to 39 are histograms, and 39 is a float histogram.
		if n >= 35 {
			count := uint64(rnd.IntN(3))
			h := &histogram.Histogram{
				Count: count, ZeroCount: count, Sum: 1, Schema: 1,
				PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{0},
			}
			sample := series.Histogram{T: ts, H: h}
			if n == 39 {
				sample.H = nil
				sample.FH = h.ToFloat(nil)
			}
			b.Histograms = append(b.Histograms, sample)
		} else {
			// One sample, or two in a third of the cases.
			for k := range 1 + rnd.IntN(3)/2 {
				s := series.Sample{T: ts + int64(k)*100, V: float64(rnd.IntN(3))}
				if n%5 == 0 {
					s.ST = ts - 1000*int64(rnd.IntN(2)) // The start timestamp may equal the sample timestamp.
				}
				if rnd.IntN(20) == 0 {
					s.V = math.Float64frombits(value.StaleNaN)
				}
				b.Samples = append(b.Samples, s)
			}
			if rnd.IntN(10) == 0 {
				trace := series.FromStrings("trace_id", fmt.Sprint(round))
				b.Exemplars = append(b.Exemplars, series.Exemplar{Labels: trace, T: ts, V: 1})
			}
		}
		e.Samples.To = uint32(len(b.Samples))
		e.Histograms.To = uint32(len(b.Histograms))
		e.Exemplars.To = uint32(len(b.Exemplars))
		b.Entries = append(b.Entries, e)
	}
	if round%7 == 0 {
		m := metadata.Metadata{Type: "gauge", Unit: "C", Help: "Temperature."}
		b.Metadata = append(b.Metadata, series.Metadata{Family: fmt.Sprintf("m%d", round%10), Metadata: m})
	}
	return b
}

// oneSample returns a batch with a single float sample of the series x.
func oneSample(t int64, v float64) *series.Batch {
	return &series.Batch{
		Samples: []series.Sample{{T: t, V: v}},
		Entries: []series.Entry{{Labels: series.FromStrings("__name__", "x"), Samples: series.Range{To: 1}}},
	}
}

// Local and gRPC appends of the same batches must produce the same per-sample results and stored data. Periodic
// restarts invalidate the cached references.
func TestRemoteAppendMatchesLocal(t *testing.T) {
	seeds := uint64(3)
	if testing.Short() {
		seeds = 1
	}
	for seed := range seeds {
		direct, remote := newIngester(t), newIngester(t)
		writers := []*testWriter{
			{ingester: direct, appender: direct, refs: map[string]series.Ref{}},
			{ingester: remote, appender: dial(t, remote), refs: map[string]series.Ref{}},
		}
		for round := range 120 {
			var outcomes []string
			for _, s := range writers {
				res := s.send(t, randomBatch(rand.New(rand.NewPCG(seed, uint64(round))), round))
				require.Empty(t, res.Unknown)
				outcome := fmt.Sprint(res.Samples, res.Histograms, res.Exemplars, s.rejected)
				res.Dropped.Each(func(reason series.Reason, n int) { outcome += fmt.Sprint(reason, n) })
				outcomes = append(outcomes, outcome)
				require.Equal(t, res.Rejected.Total() > 0, res.Rejected.First != "")
			}
			require.Equal(t, outcomes[0], outcomes[1], "seed %d, round %d", seed, round)
			if round%50 == 49 {
				for _, s := range writers {
					require.NoError(t, s.ingester.Close())
					s.ingester.start()
				}
			}
		}
		want := writers[0].read(t)
		require.NotEmpty(t, want)
		require.Equal(t, want, writers[1].read(t), "seed %d", seed)
		for _, r := range writers {
			list, err := r.ingester.Metadata(context.Background(), "a", "")
			require.NoError(t, err)
			require.NotEmpty(t, list)
		}
	}
}

// Out-of-order samples sent by reference must be checked for conflicts with stored samples.
func TestAppendByRef(t *testing.T) {
	i := newIngester(t)
	c := dial(t, i)
	s := &testWriter{ingester: i, appender: c, refs: map[string]series.Ref{}}
	ls := series.FromStrings("__name__", "x")
	send := func(ts int64, v float64) series.AppendResult { return s.send(t, oneSample(ts, v)) }
	require.Equal(t, 1, send(at(0), 1).Samples)
	require.Equal(t, 1, send(at(time.Minute), 2).Samples)
	require.Equal(t, 1, send(at(time.Second), 3).Samples, "out-of-order sample")
	res := send(at(time.Second), 4)
	require.Equal(t, 1, res.Rejected.Total())
	require.Contains(t, res.Rejected.First, "x{}", "error should identify the series")

	// An invalid reference without labels is reported as unknown, not appended or rejected.
	b := &series.Batch{Samples: []series.Sample{{T: at(time.Hour), V: 1}}, LabelsOf: noLabels}
	invalidRef := series.Ref{Epoch: s.refs[string(ls)].Epoch, ID: 9999}
	b.Entries = []series.Entry{{Ref: invalidRef, Samples: series.Range{To: 1}}}
	var out series.AppendResult
	require.NoError(t, i.Append(context.Background(), "a", b, &out))
	require.Equal(t, []int{0}, out.Unknown)
	require.Zero(t, out.Samples+out.Rejected.Total())
	require.Zero(t, b.Entries[0].Ref)
}

type failingAppender struct{ err error }

func (f failingAppender) Append(context.Context, string, *series.Batch, *series.AppendResult) error {
	return f.err
}

func TestErrorKindPropagation(t *testing.T) {
	b := oneSample(1, 1)
	kinds := []series.Kind{series.Invalid, series.Limited, series.Unavailable, series.Corrupt, series.Internal}
	for _, kind := range kinds {
		c := dial(t, failingAppender{series.Errorf(kind, "injected error")})
		var res series.AppendResult
		err := c.Append(context.Background(), "a", b, &res)
		require.ErrorContains(t, err, "ingester ingester-1: injected error")
		require.Equal(t, kind, series.KindOf(err))
	}
	c := dial(t, failingAppender{errors.New("unclassified")})
	require.Equal(t, series.Internal, series.KindOf(c.Append(context.Background(), "a", b, &series.AppendResult{})))

	// Unreachable ingester.
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, listener.Close())
	conn, err := grpc.NewClient(listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	err = NewWriteClient("unreachable", conn).Append(context.Background(), "a", b, &series.AppendResult{})
	require.Equal(t, series.Unavailable, series.KindOf(err))
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.Equal(t, series.Unavailable, series.KindOf(c.Append(ctx, "a", b, &series.AppendResult{})))
}

// countingAppender accepts all samples.
type countingAppender struct{}

func (countingAppender) Append(_ context.Context, _ string, b *series.Batch, res *series.AppendResult) error {
	res.Samples = len(b.Samples)
	res.Histograms = len(b.Histograms)
	for i := range b.Entries {
		b.Entries[i].Ref = series.Ref{Epoch: 1, ID: uint64(i + 1)}
	}
	return nil
}

func TestMalformedRequests(t *testing.T) {
	s := NewWriteServer(countingAppender{}, 1<<30, nil)
	one, two, three := []int64{1}, []int64{1, 1}, []int64{1, 1, 1}
	oneValue, twoValues := []float64{1}, []float64{1, 2}
	// A remote write 2.0 body with the symbols "" and "a", and one series {a="a"}.
	oneSeries := []byte{0x22, 0x00, 0x22, 0x01, 0x61, 0x2a, 0x04, 0x0a, 0x02, 0x01, 0x01}
	for wantErr, in := range map[string]*ingesterpb.AppendRequest{
		"1 timestamps and 0 start offsets": {Refs: two, Timestamps: one, Values: twoValues},
		"2 timestamps and 1 start offsets": {Refs: two, Timestamps: two, Values: twoValues, StartOffsets: one},
		"3 references, 0 counts, 2 values": {Refs: three, Timestamps: two, Values: twoValues},
		"1 references, 2 counts":           {Refs: one, Counts: []uint32{1, 1}, Timestamps: two, Values: twoValues},
		"more samples than the 1 values":   {Refs: one, Counts: []uint32{1<<32 - 1}, Timestamps: one, Values: oneValue},
		"declare 0 samples":                {Refs: one, Counts: []uint32{0}, Timestamps: one, Values: oneValue},
		"series with labels":               {Labeled: []byte{0xff}},
		"1 indexes for 0 series":           {LabeledIndexes: []uint32{0}},
		"0 indexes for 1 series":           {Labeled: oneSeries},
		// The symbol "", and a series that has a sample but no labels.
		"empty label set": {Labeled: []byte{0x22, 0x00, 0x2a, 0x02, 0x12, 0x00}},
	} {
		in.Tenant = "a"
		_, err := s.Append(context.Background(), in)
		require.ErrorContains(t, err, wantErr)
		require.ErrorContains(t, err, "Internal")
	}
}

func FuzzServer(f *testing.F) {
	f.Add([]byte{0x2a, 0x02, 0x12, 0x00}, uint64(1), uint32(2), int64(3))
	s := NewWriteServer(countingAppender{}, 1<<30, nil)
	f.Fuzz(func(_ *testing.T, labeled []byte, ref uint64, count uint32, ts int64) {
		_, _ = s.Append(context.Background(), &ingesterpb.AppendRequest{
			Refs: []int64{int64(ref), 1}, Counts: []uint32{count, 1},
			Timestamps: []int64{ts, ts, ts}, Values: []float64{1, 2, 3}, StartOffsets: []int64{0, ts, 1},
			Labeled: labeled, LabeledIndexes: []uint32{count, count + 1},
		})
	})
}

// BenchmarkAppend measures the client and server cost of sending 2,000 series by reference to a no-op appender.
func BenchmarkAppend(b *testing.B) {
	c := dial(b, countingAppender{})
	batch := &series.Batch{}
	for i := range 2000 {
		batch.Samples = append(batch.Samples, series.Sample{T: at(0), V: float64(i)})
		batch.Entries = append(batch.Entries, series.Entry{
			Ref:     series.Ref{Epoch: 1, ID: uint64(100_000 + i)},
			Samples: series.Range{From: uint32(i), To: uint32(i + 1)},
		})
	}
	b.ReportAllocs()
	for b.Loop() {
		var res series.AppendResult
		if err := c.Append(context.Background(), "a", batch, &res); err != nil || res.Samples != 2000 {
			b.Fatal(err, res.Samples)
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/2000, "ns/sample")
}

// sheddingAppender rejects odd-numbered batch entries with a retryable error and accepts the rest.
type sheddingAppender struct{}

func (sheddingAppender) Append(_ context.Context, _ string, b *series.Batch, res *series.AppendResult) error {
	for i := range b.Entries {
		e := &b.Entries[i]
		if i%2 == 0 {
			res.Samples += e.Samples.Len()
			e.Ref = series.Ref{Epoch: 7, ID: uint64(i + 1)}
			continue
		}
		for k := range e.Samples.Len() {
			res.Shed++
			res.NotStored(i, k, "") // An empty reason marks a shed sample.
		}
		res.ShedErr = series.Errorf(series.Unavailable, "memory is full")
		e.Ref = series.Ref{}
	}
	return nil
}

// The client learns which samples were shed, that is, rejected with a retryable error. Entry i has i+1 samples.
func TestShedSamplePositions(t *testing.T) {
	client := dial(t, sheddingAppender{})
	b := &series.Batch{}
	for i := range 4 {
		from := uint32(len(b.Samples))
		for k := range i + 1 {
			b.Samples = append(b.Samples, series.Sample{T: at(time.Duration(k) * time.Second)})
		}
		b.Entries = append(b.Entries, series.Entry{
			Labels:  series.FromStrings("__name__", fmt.Sprint("m", i)),
			Samples: series.Range{From: from, To: uint32(len(b.Samples))},
		})
	}
	for range 2 { // The second pass uses the references from the first.
		var res series.AppendResult
		shed := map[int][]int{}
		res.OnNotStored = func(entry, pos int, reason series.Reason) {
			require.Empty(t, reason)
			shed[entry] = append(shed[entry], pos)
		}
		require.NoError(t, client.Append(context.Background(), "a", b, &res))
		require.Equal(t, map[int][]int{1: {0, 1}, 3: {0, 1, 2, 3}}, shed)
		require.Equal(t, 4, res.Samples)
		require.Equal(t, 6, res.Shed)
		require.ErrorContains(t, res.ShedErr, "memory is full")
		require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
		for i, want := range []series.Ref{{Epoch: 7, ID: 1}, {}, {Epoch: 7, ID: 3}, {}} {
			require.Equal(t, want, b.Entries[i].Ref)
		}
	}
}

// rejectingAppender rejects two of every three samples, alternating between reasons.
type rejectingAppender struct{}

func (rejectingAppender) Append(_ context.Context, _ string, b *series.Batch, res *series.AppendResult) error {
	outcomes := []series.Reason{"", series.ReasonTooOld, series.ReasonConflict} // Empty means stored.
	for i := range b.Entries {
		samples := b.Entries[i].Samples.Len()
		for k := range samples {
			reason := outcomes[(k+i)%len(outcomes)]
			if reason != "" {
				res.Rejected.Add(reason, 1, func() string { return "first rejection" })
				res.NotStored(i, k, reason)
			} else {
				res.Samples++
			}
		}
		res.Dropped.Add(series.ReasonExemplarInvalid, 1, nil)
		// Positions count an entry's samples and then its exemplars, so this is the first exemplar.
		res.NotStored(i, samples, series.ReasonExemplarInvalid)
	}
	res.Dropped.Add(series.ReasonMetadataLimit, 2, nil)
	return nil
}

func TestRejectedSamplePositions(t *testing.T) {
	b := &series.Batch{}
	for i := range uint32(3) {
		ls := series.FromStrings("__name__", fmt.Sprint("m", i))
		b.Entries = append(b.Entries, series.Entry{
			Labels: ls, Samples: series.Range{From: 7 * i, To: 7*i + 7}, Exemplars: series.Range{From: i, To: i + 1},
		})
		for k := range 7 {
			b.Samples = append(b.Samples, series.Sample{T: at(time.Duration(k) * time.Second)})
		}
		b.Exemplars = append(b.Exemplars, series.Exemplar{T: at(0)})
	}
	var reported [2]map[string]int
	for i, app := range []Appender{rejectingAppender{}, dial(t, rejectingAppender{})} {
		var res series.AppendResult
		reported[i] = map[string]int{}
		res.OnNotStored = func(entry, pos int, reason series.Reason) { reported[i][fmt.Sprint(entry, pos, reason)]++ }
		require.NoError(t, app.Append(context.Background(), "a", b, &res))
		// Of 21 samples, a third is stored. Three exemplars and two metadata entries are dropped.
		require.Equal(t, 7, res.Samples)
		require.Equal(t, 14, res.Rejected.Total())
		require.Equal(t, 5, res.Dropped.Total())
		require.Equal(t, "first rejection", res.Rejected.First)
	}
	require.Len(t, reported[0], 14+3)
	require.Equal(t, reported[0], reported[1])
}
