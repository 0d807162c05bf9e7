package ingester

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestMain(m *testing.M) {
	// TSDB's block pool keeps no goroutine; anything that is left is ours.
	leaks.Main(m)
}

// clock is a test's own time.
type clock struct {
	mu sync.Mutex
	at time.Time
}

func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.at
}

func (c *clock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.at = c.at.Add(d)
}

// world is an ingester with what is around it.
type world struct {
	t      *testing.T
	cfg    Config
	clock  *clock
	bkt    objstore.Bucket
	free   func(string) (int64, error)
	mem    atomic.Pointer[heapStats]
	lost   atomic.Int64 // calls of Damaged
	untold error        // what it returns
	alone  bool         // there is no Damaged
	lower  func(context.Context, int64) error
	*Ingester
}

// base is the time of most samples: the start of a block, and recent.
var base = time.Now().Truncate(2 * time.Hour).Add(-2 * time.Hour)

func at(offset time.Duration) int64 { return base.Add(offset).UnixMilli() }

func newWorld(t *testing.T, change func(*Config)) *world {
	t.Helper()
	cfg := DefaultConfig()
	cfg.Dir = filepath.Join(t.TempDir(), "ingester")
	cfg.MaintenanceInterval = time.Hour // tests call Maintain
	cfg.HeadStripes = 64
	if change != nil {
		change(&cfg)
	}
	w := &world{t: t, cfg: cfg, clock: &clock{at: base.Add(3 * time.Hour)}, bkt: objstore.NewInMemBucket()}
	w.free = func(string) (int64, error) { return 1 << 40, nil }
	w.mem.Store(&heapStats{})
	w.start()
	t.Cleanup(func() {
		if w.Ingester != nil {
			require.NoError(t, w.Close())
		}
	})
	return w
}

func (w *world) start() {
	w.t.Helper()
	options := Options{
		Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler), Registerer: prometheus.NewRegistry(), Now: w.clock.now,
		freeDisk: func(dir string) (int64, error) { return w.free(dir) }, readHeap: func() heapStats { return *w.mem.Load() },
		OnDataLoss: func() error { w.lost.Add(1); return w.untold }, LowerWatermark: w.lower,
		diskInterval: time.Hour, // tests call checkDisk and checkLogs
	}
	if w.alone {
		options.OnDataLoss = nil
	}
	i, err := New(w.cfg, options)
	require.NoError(w.t, err)
	require.NoError(w.t, i.Start(context.Background()))
	w.Ingester = i
}

func (w *world) restart() {
	w.t.Helper()
	require.NoError(w.t, w.Close())
	w.start()
}

// batch builds requests.
type batch struct{ series.Batch }

func bytesOf(pairs ...string) series.LabelBytes {
	return series.FromStrings(pairs...)
}

func (b *batch) floats(lb series.LabelBytes, samples ...series.Sample) *batch {
	from := uint32(len(b.Samples))
	b.Samples = append(b.Samples, samples...)
	b.Entries = append(b.Entries, series.Entry{Labels: lb, Samples: series.Range{From: from, To: uint32(len(b.Samples))}})
	return b
}

func (b *batch) exemplars(lb series.LabelBytes, xs ...series.Exemplar) *batch {
	from := uint32(len(b.Exemplars))
	b.Exemplars = append(b.Exemplars, xs...)
	e := &b.Entries[len(b.Entries)-1]
	if string(e.Labels) != string(lb) {
		b.floats(lb)
		e = &b.Entries[len(b.Entries)-1]
	}
	e.Exemplars = series.Range{From: from, To: uint32(len(b.Exemplars))}
	return b
}

func (b *batch) histogram(lb series.LabelBytes, hs ...series.Histogram) *batch {
	from := uint32(len(b.Histograms))
	b.Histograms = append(b.Histograms, hs...)
	b.Entries = append(b.Entries, series.Entry{Labels: lb, Histograms: series.Range{From: from, To: uint32(len(b.Histograms))}})
	return b
}

func (w *world) append(tenant string, b *batch) series.AppendResult {
	w.t.Helper()
	var res series.AppendResult
	require.NoError(w.t, w.Append(context.Background(), tenant, &b.Batch, &res))
	return res
}

func sampleAt(offset time.Duration, v float64) series.Sample {
	return series.Sample{T: at(offset), V: v}
}

func (w *world) setHeap(live, used int64) {
	w.mem.Store(&heapStats{live: live, used: used})
	w.checkMemory()
}

// read returns every sample of the selector as "t:value" with t in seconds from base.
func (w *world) read(tenant string, matchers ...*labels.Matcher) map[string][]string {
	w.t.Helper()
	q, _, err := w.Querier(context.Background(), tenant, math.MinInt64, math.MaxInt64, nil)
	require.NoError(w.t, err)
	defer q.Close()
	return w.samplesOf(q, matchers...)
}

// samplesOf returns all samples that a querier finds, by their series.
func (w *world) samplesOf(q storage.Querier, matchers ...*labels.Matcher) map[string][]string {
	w.t.Helper()
	got := map[string][]string{}
	set := q.Select(context.Background(), true, nil, matchers...)
	for set.Next() {
		s := set.At()
		it := s.Iterator(nil)
		for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
			var text string
			var ts int64
			switch typ {
			case chunkenc.ValFloat:
				var v float64
				ts, v = it.At()
				text = fmt.Sprint(v)
				if value.IsStaleNaN(v) {
					text = "stale"
				}
			case chunkenc.ValHistogram:
				var h *histogram.Histogram
				ts, h = it.AtHistogram(nil)
				text = fmt.Sprintf("h%d", h.Count)
			case chunkenc.ValFloatHistogram:
				var fh *histogram.FloatHistogram
				ts, fh = it.AtFloatHistogram(nil)
				text = fmt.Sprintf("fh%v", fh.Count)
			}
			got[s.Labels().String()] = append(got[s.Labels().String()], fmt.Sprintf("%d:%s", (ts-base.UnixMilli())/1000, text))
		}
		require.NoError(w.t, it.Err())
	}
	require.NoError(w.t, set.Err())
	return got
}

func named(name string) *labels.Matcher {
	return labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, name)
}

func counts(r *series.Rejections) map[series.Reason]int {
	m := map[series.Reason]int{}
	r.Each(func(reason series.Reason, n int) { m[reason] = n })
	return m
}

// Case RW-06: the same timestamp twice is a resend if the bits are equal, else a
// conflict that keeps the first value; wherever the first copy lies.
func TestSameTimestampTwice(t *testing.T) {
	x := bytesOf("__name__", "x", "UUID", "GPU-0001")
	nan, stale := math.NaN(), math.Float64frombits(value.StaleNaN)
	cases := []struct {
		name          string
		first, second float64
		conflict      bool
	}{
		{"an equal number is a resend", 5, 5, false},
		{"another number is a conflict", 5, 6, true},
		{"0 and -0 differ in bits and so conflict", 0, math.Copysign(0, -1), true},
		{"NaN equals itself", nan, nan, false},
		{"a stale marker equals itself", stale, stale, false},
		{"a number after a stale marker is a conflict", stale, 7, true},
		{"+Inf equals itself", math.Inf(1), math.Inf(1), false},
	}
	places := []struct {
		name    string
		prepare func(w *world)
	}{
		{"newest sample", func(*world) {}},
		{"newest sample after a restart", func(w *world) { w.restart() }},
		{"older than the newest", func(w *world) { w.append("a", new(batch).floats(x, sampleAt(10*time.Minute, 1))) }},
		{"older than the newest after a restart", func(w *world) {
			w.append("a", new(batch).floats(x, sampleAt(10*time.Minute, 1)))
			w.restart()
		}},
		{"itself stored late", func(w *world) {}},
		{"in a block", func(w *world) {
			require.NoError(w.t, w.Flush(context.Background()))
			w.append("a", new(batch).floats(bytesOf("__name__", "other"), sampleAt(30*time.Minute, 1)))
		}},
		{"in a block, head empty", func(w *world) { require.NoError(w.t, w.Flush(context.Background())) }},
	}
	for _, place := range places {
		for _, c := range cases {
			t.Run(place.name+"/"+c.name, func(t *testing.T) {
				w := newWorld(t, nil)
				if place.name == "itself stored late" {
					w.append("a", new(batch).floats(x, sampleAt(10*time.Minute, 1)))
				}
				first := w.append("a", new(batch).floats(x, sampleAt(0, c.first)))
				require.Equal(t, 1, first.Samples)
				place.prepare(w)
				before := w.read("a", named("x"))

				second := w.append("a", new(batch).floats(x, sampleAt(0, c.second)))
				if c.conflict {
					require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&second.Rejected))
					require.Contains(t, second.Rejected.Error(), `x{UUID="GPU-0001"}`)
				} else {
					require.Zero(t, second.Rejected.Total(), second.Rejected.First)
					require.Equal(t, 1, second.Samples)
				}
				require.Equal(t, before, w.read("a", named("x")), "the stored samples do not change")
				w.restart()
				require.Equal(t, before, w.read("a", named("x")), "nor after a restart")
			})
		}
	}
}

// Case RW-15: entries of one request that name one series mean the same as one entry.
func TestSeriesTwiceInOneRequest(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x", "a", "1")
	w.append("a", new(batch).floats(bytesOf("__name__", "y"), sampleAt(time.Minute, 0)))
	res := w.append("a", new(batch).
		floats(x, sampleAt(30*time.Second, 1), sampleAt(45*time.Second, 2)).
		floats(x, sampleAt(30*time.Second, 1), sampleAt(45*time.Second, 3)).
		floats(x, sampleAt(15*time.Second, 0)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected))
	require.Contains(t, res.Rejected.First, "3", "the refused value is named")
	require.Equal(t, 4, res.Samples)
	require.Equal(t, map[string][]string{`{__name__="x", a="1"}`: {"15:0", "30:1", "45:2"}}, w.read("a", named("x")))
}

func TestManySamplesAtOneTimestampInOneEntry(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	samples := make([]series.Sample, 80_000)
	for i := range samples {
		samples[i] = sampleAt(0, float64(i/2)) // each value twice
	}
	res := w.append("a", new(batch).floats(x, samples...))
	require.Equal(t, 80_000, res.Samples+res.Rejected.Total())
	require.Equal(t, map[string][]string{`{__name__="x"}`: {"0:0"}}, w.read("a", named("x")))
	require.Equal(t, 79_998, counts(&res.Rejected)[series.ReasonConflict], "every other value than the first")
}

// Case RW-05: one bad sample, wherever it stands, costs its neighbours nothing.
func TestOneBadSampleAmongManyGood(t *testing.T) {
	for _, position := range []int{0, 250, 499} {
		for name, bad := range map[string]series.Sample{
			"too old":  sampleAt(-5*time.Hour, 1),
			"conflict": sampleAt(0, 99),
		} {
			t.Run(fmt.Sprint(name, " at ", position), func(t *testing.T) {
				w := newWorld(t, nil)
				w.append("a", new(batch).floats(bytesOf("__name__", "m", "i", fmt.Sprint(position)), sampleAt(0, 1)))
				b := new(batch)
				for i := range 500 {
					s := sampleAt(time.Minute, float64(i))
					if i == position {
						s = bad
					}
					b.floats(bytesOf("__name__", "m", "i", fmt.Sprint(i)), s)
				}
				for range 2 { // an identical resend changes nothing
					res := w.append("a", b)
					require.Equal(t, 499, res.Samples)
					require.Equal(t, 1, res.Rejected.Total())
					require.Contains(t, res.Rejected.First, fmt.Sprintf(`i="%d"`, position))
					require.Len(t, w.read("a", named("m")), 500)
				}
			})
		}
	}
}

// Case RW-10: a sender that was cut off brings its backlog; resends are no-ops, and
// beyond the late window the answer says how far behind it was.
func TestBacklogAfterAnOutage(t *testing.T) {
	w := newWorld(t, nil)
	a, b := bytesOf("__name__", "a"), bytesOf("__name__", "b")
	var want []string
	for m := range 10 {
		w.append("x", new(batch).floats(a, sampleAt(time.Duration(m)*time.Minute, float64(m))))
	}
	for m := range 100 {
		w.append("x", new(batch).floats(b, sampleAt(time.Duration(m)*time.Minute, 1)))
	}
	for m := range 100 {
		if m == 50 {
			w.restart()
		}
		res := w.append("x", new(batch).floats(a, sampleAt(time.Duration(m)*time.Minute, float64(m))))
		require.Equal(t, 1, res.Samples, "minute %d: %s", m, res.Rejected.First)
		want = append(want, fmt.Sprintf("%d:%d", m*60, m))
	}
	require.Equal(t, want, w.read("x", named("a"))[`{__name__="a"}`])

	res := w.append("x", new(batch).floats(a, sampleAt(-23*time.Hour, 1)))
	require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, counts(&res.Rejected))
	require.Contains(t, res.Rejected.First, "24h39m0s behind")
	require.Contains(t, res.Rejected.First, "2h0m0s")
}

// Case RW-16, from outside: many connections bring the samples of the same series in
// any order, and none is lost or refused.
func TestParallelConnections(t *testing.T) {
	w := newWorld(t, nil)
	const rounds, nSeries, senders = 40, 100, 8
	var wg sync.WaitGroup
	for sender := range senders {
		wg.Go(func() {
			for round := sender; round < rounds; round += senders {
				b := new(batch)
				for s := range nSeries {
					b.floats(bytesOf("__name__", "m", "s", fmt.Sprint(s)), sampleAt(time.Duration(round)*time.Second, float64(round)))
				}
				var res series.AppendResult
				if err := w.Append(context.Background(), "a", &b.Batch, &res); err != nil || res.Samples != nSeries {
					t.Errorf("round %d: %v, stored %d, refused %s", round, err, res.Samples, res.Rejected.First)
				}
			}
		})
	}
	wg.Wait()
	got := w.read("a", named("m"))
	require.Len(t, got, nSeries)
	for name, samples := range got {
		require.Len(t, samples, rounds, name)
	}
}

func TestReferencesAreReusedAndNeverMistaken(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	b := new(batch).floats(x, sampleAt(0, 1))
	w.append("a", b)
	ref := b.Entries[0].Ref
	require.NotZero(t, ref.ID)

	again := new(batch).floats(x, sampleAt(time.Second, 2))
	again.Entries[0].Ref = ref
	w.append("a", again)
	require.Equal(t, ref, again.Entries[0].Ref)

	t.Run("a reference of another epoch is ignored", func(t *testing.T) {
		w.restart()
		other := new(batch).floats(bytesOf("__name__", "other"), sampleAt(2*time.Second, 3))
		other.Entries[0].Ref = ref
		w.append("a", other)
		require.Equal(t, map[string][]string{`{__name__="other"}`: {"2:3"}}, w.read("a", named("other")))
		require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], 2)
	})
	t.Run("a reference to a series that is gone makes the series anew", func(t *testing.T) {
		b := new(batch).floats(x, sampleAt(3*time.Second, 3))
		w.append("a", b)
		require.NoError(t, w.Flush(context.Background()))
		after := new(batch).floats(x, sampleAt(4*time.Second, 4))
		after.Entries[0].Ref = b.Entries[0].Ref
		res := w.append("a", after)
		require.Equal(t, 1, res.Samples, res.Rejected.First)
		require.Equal(t, []string{"0:1", "1:2", "3:3", "4:4"}, w.read("a", named("x"))[`{__name__="x"}`])
	})
}

func TestStaleReferenceTwiceInOneRequest(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	b := new(batch).floats(x, sampleAt(0, 1))
	w.append("a", b)
	require.NoError(t, w.Flush(context.Background())) // the head forgets the series
	twice := new(batch).floats(x, sampleAt(time.Second, 2)).floats(x, sampleAt(time.Second, 3))
	for i := range twice.Entries {
		twice.Entries[i].Ref = b.Entries[0].Ref
	}
	res := w.append("a", twice)
	require.Equal(t, 1, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected))
	require.Equal(t, []string{"0:1", "1:2"}, w.read("a", named("x"))[`{__name__="x"}`])
}

func TestSamplesInFallingOrderInOneEntry(t *testing.T) {
	w := newWorld(t, nil)
	samples := make([]series.Sample, 20_000)
	for i := range samples {
		samples[i] = series.Sample{T: at(0) - int64(i)*100, V: float64(i)}
	}
	res := w.append("a", new(batch).floats(bytesOf("__name__", "x"), samples...))
	require.Equal(t, len(samples), res.Samples)
	require.Len(t, w.read("a", named("x"))[`{__name__="x"}`], len(samples))
}

// The stale marker of a series of native histograms travels as a float.
func TestStaleMarkerOfHistogramsSentAgain(t *testing.T) {
	for _, floats := range []bool{false, true} {
		w := newWorld(t, nil)
		h := &histogram.Histogram{Count: 3, Sum: 1, Schema: 3, PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{3}}
		first := series.Histogram{T: at(0), H: h}
		if floats {
			first = series.Histogram{T: at(0), FH: h.ToFloat(nil)}
		}
		x := bytesOf("__name__", "h")
		w.append("a", new(batch).histogram(x, first))
		marker := series.Sample{T: at(time.Second), V: math.Float64frombits(value.StaleNaN)}
		for range 2 {
			res := w.append("a", new(batch).floats(x, marker))
			require.Equal(t, 1, res.Samples, res.Rejected.First)
		}
		later := first
		later.T = at(time.Minute)
		w.append("a", new(batch).histogram(x, later))
		res := w.append("a", new(batch).floats(x, marker))
		require.Equal(t, 1, res.Samples, "late, too: %s", res.Rejected.First)
		require.Len(t, w.read("a", named("h"))[`{__name__="h"}`], 3)
	}
}

// Two requests that bring the same new series at the same time: whichever is
// acknowledged first must not depend on the other's record in the WAL.
func TestNewSeriesFromManyConnections(t *testing.T) {
	w := newWorld(t, nil)
	var wg sync.WaitGroup
	for sender := range 8 {
		wg.Go(func() {
			for round := range 20 {
				b := new(batch)
				for s := range 50 {
					b.floats(bytesOf("__name__", "m", "s", fmt.Sprint(s), "round", fmt.Sprint(round)), sampleAt(time.Duration(sender)*time.Second, float64(sender)))
				}
				var res series.AppendResult
				if err := w.Append(context.Background(), "a", &b.Batch, &res); err != nil || res.Samples != 50 {
					t.Errorf("%v, stored %d, refused %s", err, res.Samples, res.Rejected.First)
				}
			}
		})
	}
	wg.Wait()
	w.restart()
	got := w.read("a", named("m"))
	require.Len(t, got, 1000)
	for name, samples := range got {
		require.Len(t, samples, 8, name)
	}
}

func TestOneProcessPerFolder(t *testing.T) {
	w := newWorld(t, nil)
	second, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	require.ErrorContains(t, second.Start(context.Background()), "another process")
	require.NoError(t, second.Close())
	require.Equal(t, 1, w.append("a", new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))).Samples)
}

// The lock file must not collide with a tenant directory.
func TestTenantNamedLock(t *testing.T) {
	w := newWorld(t, nil)
	x := new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))
	require.Equal(t, 1, w.append("lock", x).Samples)
	w.restart()
	require.Len(t, w.read("lock", named("x")), 1)
	require.Error(t, tenant.Validate(lockFile))
}

// A tenant whose samples cannot be read is an error for its own requests, never an
// empty answer; the others go on, and it heals by itself.
func TestTenantThatCannotBeOpened(t *testing.T) {
	w := newWorld(t, nil)
	x := new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))
	w.append("good", x)
	w.append("bad", x)
	require.NoError(t, w.Close())
	wal := filepath.Join(w.cfg.Dir, "bad", "wal")
	require.NoError(t, os.Rename(wal, wal+".away"))
	require.NoError(t, os.WriteFile(wal, []byte("no folder"), 0o666))
	w.start()

	require.Len(t, w.read("good", named("x")), 1)
	_, _, err := w.Querier(context.Background(), "bad", 0, math.MaxInt64, nil)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	var res series.AppendResult
	require.Equal(t, series.Unavailable, series.KindOf(w.Append(context.Background(), "bad", &x.Batch, &res)))
	w.runMaintenance(context.Background()) // no better yet

	require.NoError(t, os.Remove(wal))
	require.NoError(t, os.Rename(wal+".away", wal))
	w.runMaintenance(context.Background())
	require.Len(t, w.read("bad", named("x")), 1)
	require.Equal(t, 1, w.append("bad", new(batch).floats(bytesOf("__name__", "x"), sampleAt(time.Second, 2))).Samples)
}

// Case LM-02: a lasting limit refuses what is new, and only that.
func TestSeriesLimitRefusesNewSeriesOnly(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.MaxSeries = 3 })
	b := new(batch)
	for i := range 5 {
		b.floats(bytesOf("__name__", "m", "i", fmt.Sprint(i)), sampleAt(0, 1))
	}
	res := w.append("a", b)
	require.Equal(t, 3, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonSeriesLimit: 2}, counts(&res.Rejected))
	res = w.append("a", new(batch).floats(bytesOf("__name__", "m", "i", "0"), sampleAt(time.Second, 2)))
	require.Equal(t, 1, res.Samples)
	res = w.append("other tenant"[:5], new(batch).floats(bytesOf("__name__", "m"), sampleAt(0, 1)))
	require.Equal(t, 1, res.Samples, "another tenant is not touched")
}

func TestFullDiskRefusesWritesAndKeepsReading(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	w.append("a", new(batch).floats(x, sampleAt(0, 1)))
	w.free = func(string) (int64, error) { return 1000, nil }
	w.checkDisk()
	var res series.AppendResult
	err := w.Append(context.Background(), "a", &new(batch).floats(x, sampleAt(time.Second, 2)).Batch, &res)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "disk is full")
	require.ErrorContains(t, w.Admit(), "disk is full")
	require.Equal(t, []string{"0:1"}, w.read("a", named("x"))[`{__name__="x"}`])
	w.free = func(string) (int64, error) { return 1 << 40, nil }
	w.checkDisk()
	require.Equal(t, 1, w.append("a", new(batch).floats(x, sampleAt(time.Second, 2))).Samples)
}

// While memory is full new series wait, known ones in the same request do not.
func TestFullMemoryRefusesNewSeriesAndKeepsTheRest(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.MemoryLimit, c.memoryFullTimeout = 1000, time.Minute })
	known, fresh := bytesOf("__name__", "known"), bytesOf("__name__", "new")
	w.append("a", new(batch).floats(known, sampleAt(0, 1)))
	w.setHeap(790, 801)
	b := new(batch).floats(fresh, sampleAt(time.Second, 2)).floats(known, sampleAt(time.Second, 2)).floats(bytesOf("__name__", "new too"), sampleAt(time.Second, 2))
	shed := func() (res series.AppendResult) {
		require.NoError(t, w.Append(context.Background(), "a", &b.Batch, &res))
		return res
	}
	res := shed()
	require.Equal(t, series.Unavailable, series.KindOf(res.ShedErr))
	require.ErrorContains(t, res.ShedErr, "memory is full")
	require.ErrorContains(t, res.ShedErr, "create series new{}", "the first of them")
	require.Equal(t, []int{1, 2}, []int{res.Samples, res.Shed}, "each sample is accounted for")
	require.Equal(t, []string{"0:1", "1:2"}, w.read("a", named("known"))[`{__name__="known"}`])
	require.Empty(t, w.read("a", named("new")))
	require.Equal(t, 1, w.append("a", new(batch).floats(known, sampleAt(2*time.Second, 3))).Samples)
	w.restart() // a replay takes what it finds
	require.Len(t, w.read("a", named("known"))[`{__name__="known"}`], 3)
	w.checkMemory()
	require.Equal(t, 2, shed().Shed)

	// Some time later their senders must not wait any more: known series are behind them.
	w.clock.advance(59 * time.Second)
	require.Equal(t, 2, shed().Shed)
	w.clock.advance(time.Second)
	res = shed()
	require.NoError(t, res.ShedErr)
	require.Equal(t, map[series.Reason]int{series.ReasonMemoryFull: 2}, counts(&res.Rejected))

	w.setHeap(650, 700)
	require.Equal(t, 3, w.append("a", b).Samples, "the resend: what is stored is known again")
	require.Equal(t, []string{"1:2"}, w.read("a", named("new"))[`{__name__="new"}`])
	w.setHeap(790, 801)
	b = new(batch).floats(bytesOf("__name__", "new again"), sampleAt(time.Second, 2))
	require.Equal(t, 1, shed().Shed, "patience begins anew")
}

// Series that are refused come with strings without end, and exemplars with theirs: none
// of them stays in memory.
func TestStringsOfRefusedSeriesAreNotKept(t *testing.T) {
	for name, limit := range map[string]func(*Config){
		"series limit": func(c *Config) { c.MaxSeries = 1 },
		"memory":       func(c *Config) { c.MemoryLimit = 1000 },
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, limit)
			known := bytesOf("__name__", "known")
			w.append("a", new(batch).floats(known, sampleAt(0, 1)))
			w.setHeap(1000, 1000)
			tenant := w.sortedTenants()[0]
			strings := tenant.symbols.Load().Len()
			for i := range 20 {
				b := new(batch).floats(known, sampleAt(time.Duration(i)*time.Second, 1))
				b.exemplars(known, series.Exemplar{Labels: bytesOf("trace_id", fmt.Sprint(i)), T: at(time.Duration(i) * time.Second), V: 1})
				for j := range 500 {
					b.floats(bytesOf("__name__", "new", "pod", fmt.Sprintf("pod-%d-%d", i, j)), sampleAt(0, 1))
				}
				var res series.AppendResult
				require.NoError(t, w.Append(context.Background(), "a", &b.Batch, &res))
				require.Equal(t, 500, res.Shed+res.Rejected.Total())
				require.Equal(t, 1, res.Exemplars)
			}
			require.Equal(t, strings, tenant.symbols.Load().Len())
			write := w.appenders.Get().(*batchAppender)
			if write.rejectedSymbols != nil {
				require.LessOrEqual(t, write.rejectedSymbols.Len(), maxPooledSymbols)
			}
		})
	}
}

// ended is an ingester with 20 series that have ended and one, called lives, that goes on.
func newEnded(t *testing.T, change func(*Config)) *world {
	w := newWorld(t, func(c *Config) {
		c.MemoryLimit = 1000
		if change != nil {
			change(c)
		}
	})
	w.appendEnded("a")
	return w
}

func (w *world) appendEnded(tenant string) {
	for i := range 20 {
		x := bytesOf("__name__", endedName(i))
		w.append(tenant, new(batch).floats(x, sampleAt(0, 1)).floats(bytesOf("__name__", "lives"), sampleAt(time.Duration(i)*time.Second, 1)))
		w.append(tenant, new(batch).floats(x, sampleAt(time.Second, math.Float64frombits(value.StaleNaN))))
	}
}

func endedName(i int) string { return fmt.Sprintf("series_%02d", i) }

func (w *world) headSeries() (n uint64) {
	w.forEachOpen(func(t *tenantDB) { n += t.db.Head().NumSeries() })
	return n
}

// When memory is full, series that have ended make room, and nothing of them is lost.
func TestFullMemoryEvictsSeriesThatHaveEnded(t *testing.T) {
	w := newEnded(t, nil)
	name := endedName
	w.runEviction(context.Background())
	require.EqualValues(t, 21, w.headSeries(), "memory is not full")

	w.setHeap(790, 801)
	w.runEviction(context.Background())
	require.EqualValues(t, 1, w.headSeries())
	check := func() {
		t.Helper()
		require.Len(t, w.read("a", named("lives"))[`{__name__="lives"}`], 20)
		for i := range 20 {
			require.Equal(t, []string{"0:1", "1:stale"}, w.read("a", named(name(i)))[fmt.Sprintf("{__name__=%q}", name(i))], name(i))
		}
	}
	check()
	w.setHeap(0, 0)

	// One that comes back is the same series: what is stored is known.
	res := w.append("a", new(batch).floats(bytesOf("__name__", name(8)), sampleAt(0, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "the first value stays")
	x := bytesOf("__name__", name(7))
	res = w.append("a", new(batch).floats(x, sampleAt(0, 1)))
	require.Equal(t, 1, res.Samples, "a resend")
	res = w.append("a", new(batch).floats(x, sampleAt(0, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "the first value stays")
	check()

	// Also what comes after its first sample, in the same request or later.
	y := bytesOf("__name__", name(6))
	res = w.append("a", new(batch).floats(y, sampleAt(-time.Second, 0), sampleAt(0, 2), sampleAt(time.Second, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, counts(&res.Rejected))
	require.Equal(t, []string{"-1:0", "0:1", "1:stale"}, w.read("a", named(name(6)))[fmt.Sprintf("{__name__=%q}", name(6))])
	z := bytesOf("__name__", name(5))
	w.append("a", new(batch).floats(z, sampleAt(-time.Second, 0)))
	res = w.append("a", new(batch).floats(z, sampleAt(0, 2)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected))

	w.restart()
	res = w.append("a", new(batch).floats(bytesOf("__name__", name(9)), sampleAt(time.Second, 2)))
	require.Equal(t, 1, res.Rejected.Total(), "also after a restart")
	require.Equal(t, 1, w.append("a", new(batch).floats(x, sampleAt(time.Minute, 2))).Samples)
	w.restart()
	require.Equal(t, []string{"0:1", "1:stale", "60:2"}, w.read("a", named(name(7)))[fmt.Sprintf("{__name__=%q}", name(7))])
	require.Equal(t, []string{"-1:0", "0:1", "1:stale"}, w.read("a", named(name(6)))[fmt.Sprintf("{__name__=%q}", name(6))])
}

// A series that ended stays in the head for its exemplars, without its samples.
func TestEvictedSeriesWithExemplars(t *testing.T) {
	w := newEnded(t, nil)
	x := bytesOf("__name__", endedName(3))
	b := new(batch).floats(x, sampleAt(2*time.Second, 1))
	b.exemplars(x, series.Exemplar{Labels: bytesOf("trace_id", "1"), T: at(2 * time.Second), V: 1})
	w.append("a", b)
	w.append("a", new(batch).floats(x, sampleAt(3*time.Second, math.Float64frombits(value.StaleNaN))))
	w.setHeap(790, 801)
	w.runEviction(context.Background())
	require.EqualValues(t, 2, w.headSeries())
	w.setHeap(0, 0)
	res := w.append("a", new(batch).floats(x, sampleAt(time.Second, 7), sampleAt(2*time.Second, 7)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 2}, counts(&res.Rejected))
	require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale"}, w.read("a", named(endedName(3)))[fmt.Sprintf("{__name__=%q}", endedName(3))])
}

// A known series that lags is not late because others were evicted, and takes the short way.
func TestEvictionDoesNotTouchTheOthers(t *testing.T) {
	w := newEnded(t, func(c *Config) { c.OutOfOrderTimeWindow = 5 * time.Second })
	lags := new(batch).floats(bytesOf("__name__", "lags"), sampleAt(2*time.Second, 1))
	w.append("a", lags)
	w.setHeap(790, 801)
	w.runEviction(context.Background())
	w.setHeap(0, 0)
	require.EqualValues(t, 2, w.headSeries())
	tenant := w.sortedTenants()[0]
	require.False(t, tenant.maybeEvicted(storage.SeriesRef(lags.Entries[0].Ref.ID), at(3*time.Second)))
	lags.Samples[0] = sampleAt(3*time.Second, 2)
	require.Equal(t, 1, w.append("a", lags).Samples, "16 s behind the newest, and in order")
	fresh := new(batch).floats(bytesOf("__name__", "fresh"), sampleAt(3*time.Second, 2))
	require.Equal(t, 1, w.append("a", fresh).Samples)
	require.True(t, tenant.maybeEvicted(storage.SeriesRef(fresh.Entries[0].Ref.ID), at(4*time.Second)), "it may have been here before")
	fresh.Samples[0] = sampleAt(4*time.Second, 2)
	require.Equal(t, 1, w.append("a", fresh).Samples, "compared, and in order")
	w.restart()
	lags.Samples[0] = sampleAt(4*time.Second, 2)
	require.Equal(t, 1, w.append("a", lags).Samples)
}

// An eviction that cannot drop what is left is not tried again and again.
func TestEvictionIsNotRepeatedInVain(t *testing.T) {
	w := newEnded(t, nil)
	tenant := w.sortedTenants()[0]
	for i := range 20 { // late samples keep them
		w.append("a", new(batch).floats(bytesOf("__name__", endedName(i)), sampleAt(-time.Minute, 1)))
	}
	x := bytesOf("__name__", "exemplary")
	b := new(batch).floats(x, sampleAt(2*time.Second, 1))
	b.exemplars(x, series.Exemplar{Labels: bytesOf("trace_id", "1"), T: at(2 * time.Second), V: 1})
	w.append("a", b)
	w.append("a", new(batch).floats(x, sampleAt(3*time.Second, math.Float64frombits(value.StaleNaN))))
	w.setHeap(790, 801)
	w.runEviction(context.Background())
	require.EqualValues(t, 2, w.headSeries(), "late samples are cut first")
	upTo, blocks := tenant.eviction.maxTime.Load(), len(tenant.db.Blocks())
	require.Equal(t, at(19*time.Second), upTo)
	w.append("a", new(batch).floats(bytesOf("__name__", "lives"), sampleAt(time.Minute, 1)))
	w.runEviction(context.Background())
	require.Equal(t, upTo, tenant.eviction.maxTime.Load())
	require.Len(t, tenant.db.Blocks(), blocks)
	require.Equal(t, []string{"-60:1", "0:1", "1:stale"}, w.read("a", named(endedName(4)))[fmt.Sprintf("{__name__=%q}", endedName(4))])
}

// A request may name an evicted series twice by the reference that it had.
func TestEvictedSeriesTwiceInOneRequest(t *testing.T) {
	w := newEnded(t, nil)
	x := bytesOf("__name__", endedName(3))
	first := new(batch).floats(x, sampleAt(2*time.Second, 1))
	w.append("a", first)
	w.append("a", new(batch).floats(x, sampleAt(3*time.Second, math.Float64frombits(value.StaleNaN))))
	w.setHeap(790, 801)
	w.runEviction(context.Background())
	w.setHeap(0, 0)
	for _, mark := range []uint64{w.sortedTenants()[0].eviction.lastRefAtEviction.Load(), 0} { // 0: while another eviction goes on
		w.sortedTenants()[0].eviction.lastRefAtEviction.Store(mark)
		b := new(batch).floats(x, sampleAt(5*time.Second, 1)).floats(x, sampleAt(4*time.Second, 7), sampleAt(5*time.Second, 2))
		b.Entries[0].Ref, b.Entries[1].Ref = first.Entries[0].Ref, first.Entries[0].Ref
		res := w.append("a", b)
		require.Equal(t, 2, res.Samples)
		require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected))
		require.Equal(t, []string{"0:1", "1:stale", "2:1", "3:stale", "4:7", "5:1"}, w.read("a", named(endedName(3)))[fmt.Sprintf("{__name__=%q}", endedName(3))])
	}
}

// Late samples do not wait for queries, while an eviction does.
func TestLateSamplesDuringAnEviction(t *testing.T) {
	w := newEnded(t, nil)
	q, _, err := w.Querier(context.Background(), "a", at(0), at(time.Hour), nil)
	require.NoError(t, err)
	w.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); w.runEviction(context.Background()) }()
	tenant := w.sortedTenants()[0]
	require.Eventually(t, func() bool { return tenant.eviction.droppingSince.Load() != 0 }, time.Minute, time.Millisecond)
	tenant.readerGate.close() // the longest hold
	require.Equal(t, 1, w.append("a", new(batch).floats(bytesOf("__name__", "lives"), sampleAt(500*time.Millisecond, 1))).Samples)
	require.NoError(t, q.Close())
	<-done
}

// The blocks that evictions make end with their part of the grid. What comes after the head's
// newest sample is new all the same, and takes the short way.
func TestEvictedHorizonAfterARestart(t *testing.T) {
	w := newEnded(t, nil)
	w.setHeap(790, 801)
	w.runEviction(context.Background())
	require.Equal(t, at(19*time.Second), w.sortedTenants()[0].eviction.maxTime.Load())
	w.restart()
	require.Equal(t, at(19*time.Second), w.sortedTenants()[0].eviction.maxTime.Load())
}

// Queries that overlap each other all the time do not keep series in memory.
func TestEvictionAmongQueriesWithoutEnd(t *testing.T) {
	w := newEnded(t, nil)
	var stop atomic.Bool
	var readers sync.WaitGroup
	for i := range 8 {
		readers.Go(func() {
			time.Sleep(time.Duration(i) * 50 * time.Millisecond)
			for !stop.Load() {
				q, _, err := w.Querier(context.Background(), "a", at(0), at(time.Hour), nil)
				if err == nil {
					time.Sleep(400 * time.Millisecond)
					err = q.Close()
				}
				if err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	time.Sleep(500 * time.Millisecond)
	w.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); w.runEviction(context.Background()) }()
	select {
	case <-done:
	case <-time.After(time.Minute):
		t.Error("it waits without end")
	}
	stop.Store(true)
	readers.Wait()
	require.EqualValues(t, 1, w.headSeries())
}

// A tenant with a query that does not end keeps its own series in memory, not those of others.
func TestTenantsDoNotWaitForEachOthersEviction(t *testing.T) {
	w := newEnded(t, nil)
	w.appendEnded("b")
	q, _, err := w.Querier(context.Background(), "a", at(0), at(time.Hour), nil)
	require.NoError(t, err)
	w.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); w.runEviction(context.Background()) }()
	require.Eventually(t, func() bool { return w.headSeries() == 21+1 }, time.Minute, 10*time.Millisecond)
	require.NoError(t, q.Close())
	<-done
	require.EqualValues(t, 2, w.headSeries())
}

// A request that waits for another one ends when its client has gone.
func TestWaitingRequestsSeeThatTheirClientIsGone(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "old"), sampleAt(0, 1)))
	other := w.sortedTenants()[0].createMu
	require.NoError(t, other.lock(context.Background()))
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	var res series.AppendResult
	err := w.Append(ctx, "a", &new(batch).floats(bytesOf("__name__", "new"), sampleAt(0, 1)).Batch, &res)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, context.Canceled)
	other.unlock()
	require.Equal(t, 1, w.append("a", new(batch).floats(bytesOf("__name__", "new"), sampleAt(0, 1))).Samples)
}

// While series are evicted none is made: a replay would take one that came back for the one
// that went.
func TestNoSeriesComesBackDuringItsEviction(t *testing.T) {
	w := newEnded(t, nil)
	later := 2*time.Hour + time.Minute // the last block of the head has none of those that ended
	w.append("a", new(batch).floats(bytesOf("__name__", "lives"), sampleAt(later, 1)))
	q, _, err := w.Querier(context.Background(), "a", at(0), at(time.Hour), nil)
	require.NoError(t, err)
	w.setHeap(790, 801)
	done := make(chan struct{})
	go func() { defer close(done); w.runEviction(context.Background()) }()
	tenant := w.sortedTenants()[0]
	require.Eventually(t, func() bool { return tenant.eviction.droppingSince.Load() != 0 }, time.Minute, time.Millisecond)
	w.setHeap(0, 0)
	var b *batch
	tries := 0
	require.Eventually(t, func() bool { // until the last of several blocks is written
		tries++
		b = new(batch).floats(bytesOf("__name__", fmt.Sprint("new", tries)), sampleAt(later, 1))
		var res series.AppendResult
		return w.Append(context.Background(), "a", &b.Batch, &res) == nil && res.Shed == 1
	}, time.Minute, time.Millisecond)
	require.NoError(t, q.Close())
	<-done
	res := w.append("a", b)
	require.Equal(t, 1, res.Samples, "%+v", res)
}

// A request that began when a time was open may bring samples of it until it ends: the block
// of that time waits for it.
func TestBlockWaitsForRequestsThatBeganBefore(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.BlockDuration = time.Minute })
	known, other := bytesOf("__name__", "known"), bytesOf("__name__", "other")
	first := new(batch).floats(known, sampleAt(0, 1))
	w.append("a", first)
	w.append("a", new(batch).floats(other, sampleAt(10*time.Second, 1)))
	tenant := w.sortedTenants()[0]

	slow := new(batch)
	slow.Samples = []series.Sample{sampleAt(5*time.Second, 2), sampleAt(20*time.Second, 2)}
	slow.Entries = []series.Entry{
		{Ref: first.Entries[0].Ref, Samples: series.Range{From: 0, To: 1}},
		{Samples: series.Range{From: 1, To: 2}},
	}
	began, goOn := make(chan struct{}), make(chan struct{})
	slow.LabelsOf = func(int) series.LabelBytes {
		close(began)
		<-goOn
		return bytesOf("__name__", "third")
	}
	var requests sync.WaitGroup
	requests.Go(func() { w.append("a", slow) })
	<-began
	w.append("a", new(batch).floats(other, sampleAt(95*time.Second, 1))) // now the first minute is cut
	require.Eventually(t, func() bool { return tenant.writingBlock.Load() || len(tenant.db.Blocks()) > 0 }, time.Minute, time.Millisecond)
	time.Sleep(100 * time.Millisecond) // in which the block would be written
	blocks := len(tenant.db.Blocks())
	close(goOn)
	requests.Wait()
	require.Zero(t, blocks, "blocks before the request ended")
	require.Eventually(t, func() bool { return len(tenant.db.Blocks()) > 0 && !tenant.writingBlock.Load() }, time.Minute, time.Millisecond)
	require.Equal(t, []string{"0:1", "5:2"}, w.read("a", named("known"))[`{__name__="known"}`])
}

// When a head is cut TSDB gives its series and exemplars other symbols, and so do we: those of
// series that are gone would stay. Nobody reads exemplars meanwhile (run this with -race).
func TestSymbolsAreRenewedWhenTheHeadIsCut(t *testing.T) {
	if labels.ImplementationName != "dedupelabels" {
		t.Skip("there are no symbols")
	}
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	for i := range 100 {
		b := new(batch).floats(x, sampleAt(time.Duration(i)*time.Second, 1))
		b.exemplars(x, series.Exemplar{Labels: bytesOf("trace_id", fmt.Sprint(i)), T: at(time.Duration(i) * time.Second), V: 1})
		w.append("a", b)
	}
	tenant := w.sortedTenants()[0]
	before := tenant.symbols.Load()
	var stop atomic.Bool
	var readers sync.WaitGroup
	readers.Go(func() {
		q, err := w.ExemplarQuerier(context.Background(), "a")
		for !stop.Load() && err == nil {
			var got []exemplar.QueryResult
			if got, err = q.Select(at(0), at(time.Hour), []*labels.Matcher{named("x")}); len(got) != 1 || len(got[0].Exemplars) != 100 {
				t.Errorf("exemplars: %v", got)
			}
		}
		if err != nil {
			t.Error(err)
		}
	})
	w.append("a", new(batch).floats(x, sampleAt(2*time.Hour, 1)))
	require.NoError(t, tenant.compactHead(context.Background()))
	stop.Store(true)
	readers.Wait()
	require.NotSame(t, before, tenant.symbols.Load())
}

// What is here is known by slot: new series, those of a replay, and blocks that only this disk has.
func TestHeldSlots(t *testing.T) {
	w := newWorld(t, nil)
	require.Empty(t, w.HeldSlots(), "nobody asks")
	keys := slots.DefaultKeys()
	var grew atomic.Int64
	restart := func(without ...string) {
		t.Helper()
		require.NoError(t, w.Close())
		for _, name := range without {
			require.NoError(t, os.RemoveAll(filepath.Join(w.cfg.Dir, "t", name)))
		}
		i, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler), Now: w.clock.now, SlotKeys: &keys, OnSlotAdded: func() { grew.Add(1) }})
		require.NoError(t, err)
		require.NoError(t, i.Start(context.Background()))
		w.Ingester = i
	}
	restart()
	require.True(t, new(w.HeldSlots()).Empty())
	a := bytesOf("__name__", "x", "cluster", "c", "node", "n1")
	b := bytesOf("__name__", "x", "cluster", "c", "node", "n2")
	w.append("t", new(batch).floats(a, sampleAt(0, 1)))
	require.Equal(t, slots.Of(keys.Slot("t", a)), w.HeldSlots())
	w.append("t", new(batch).floats(a, sampleAt(time.Second, 1)).floats(b, sampleAt(time.Second, 1)))
	both := slots.Of(keys.Slot("t", a), keys.Slot("t", b))
	require.Equal(t, both, w.HeldSlots())
	require.EqualValues(t, 2, grew.Load())
	restart()
	require.Equal(t, both, w.HeldSlots(), "from the log")

	require.NoError(t, w.Flush(context.Background()))
	restart("wal", "wbl", headChunksDir)
	require.Equal(t, both, w.HeldSlots(), "from a block that queriers may not know of")
	w.clock.advance(w.cfg.VisibleAfter)
	restart("wal", "wbl", headChunksDir)
	require.True(t, new(w.HeldSlots()).Empty(), "all of it is in the bucket for all to see")
}

func TestHistograms(t *testing.T) {
	w := newWorld(t, nil)
	good := func(n uint64) *histogram.Histogram {
		return &histogram.Histogram{Count: n, Sum: 1, Schema: 3, PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{int64(n)}}
	}
	bad := good(3)
	bad.PositiveBuckets = []int64{-5}
	custom := &histogram.FloatHistogram{Count: 4, Sum: 2, Schema: histogram.CustomBucketsSchema, CustomValues: []float64{1, 2}, PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []float64{1, 3}}
	res := w.append("a", new(batch).
		histogram(bytesOf("__name__", "h"), series.Histogram{T: at(0), H: good(3)}, series.Histogram{T: at(time.Second), H: good(5)}).
		histogram(bytesOf("__name__", "bad"), series.Histogram{T: at(0), H: bad}).
		histogram(bytesOf("__name__", "fh"), series.Histogram{T: at(0), FH: custom}).
		floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	require.Equal(t, 3, res.Histograms)
	require.Equal(t, 1, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonInvalidHistogram: 1}, counts(&res.Rejected))
	require.Contains(t, res.Rejected.First, "bad{}")

	res = w.append("a", new(batch).histogram(bytesOf("__name__", "h"), series.Histogram{T: at(0), H: good(3)}))
	require.Equal(t, 1, res.Histograms, "an identical late histogram is a resend")
	res = w.append("a", new(batch).histogram(bytesOf("__name__", "h"), series.Histogram{T: at(0), H: good(4)}))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected))
	res = w.append("a", new(batch).floats(bytesOf("__name__", "h"), sampleAt(0, 4)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, counts(&res.Rejected), "a float where a histogram is")

	want := map[string][]string{`{__name__="h"}`: {"0:h3", "1:h5"}}
	require.Equal(t, want, w.read("a", named("h")))
	require.NoError(t, w.Flush(context.Background()))
	require.Equal(t, want, w.read("a", named("h")))
	require.Equal(t, map[string][]string{`{__name__="fh"}`: {"0:fh4"}}, w.read("a", named("fh")))
}

// A zero bucket that is not a number makes Prometheus' engine add for ever.
func TestHistogramsWithImpossibleZeroThreshold(t *testing.T) {
	w := newWorld(t, nil)
	for _, threshold := range []float64{math.NaN(), -1, math.Inf(1)} {
		h := &histogram.Histogram{Count: 3, Sum: 1, Schema: 3, ZeroThreshold: threshold, PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{3}}
		res := w.append("a", new(batch).
			histogram(bytesOf("__name__", "h"), series.Histogram{T: at(0), H: h}).
			histogram(bytesOf("__name__", "fh"), series.Histogram{T: at(0), FH: h.ToFloat(nil)}))
		require.Equal(t, map[series.Reason]int{series.ReasonInvalidHistogram: 2}, counts(&res.Rejected), threshold)
	}
}

func TestStartTimestampsAreKept(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x_total")
	w.append("a", new(batch).floats(x, series.Sample{ST: at(-time.Minute), T: at(0), V: 1}, series.Sample{ST: at(-time.Minute), T: at(time.Second), V: 2}))
	check := func() {
		q, _, err := w.Querier(context.Background(), "a", 0, math.MaxInt64, nil)
		require.NoError(t, err)
		defer q.Close()
		set := q.Select(context.Background(), true, nil, named("x_total"))
		require.True(t, set.Next())
		it := set.At().Iterator(nil)
		for range 2 {
			require.Equal(t, chunkenc.ValFloat, it.Next())
			require.Equal(t, at(-time.Minute), it.AtST())
		}
	}
	check()
	w.restart()
	check()
	require.NoError(t, w.Flush(context.Background()))
	check()
}

// Case RW-13: bad exemplars are dropped and counted; samples are stored all the same.
func TestBadExemplarsDoNotSinkSamples(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	trace := func(id string) series.LabelBytes { return bytesOf("trace_id", id) }
	res := w.append("a", new(batch).
		floats(x, sampleAt(0, 1), sampleAt(time.Second, 2), sampleAt(2*time.Second, 3)).
		exemplars(x,
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("none")},
			series.Exemplar{Labels: trace(strings.Repeat("x", 200)), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("future"), T: at(50 * time.Hour), V: 1},
			series.Exemplar{Labels: trace(""), T: at(2 * time.Second), V: 2}).
		exemplars(bytesOf("__name__", "no_samples"), series.Exemplar{Labels: trace("two"), T: at(0), V: 1}))
	require.Equal(t, 3, res.Samples)
	require.Zero(t, res.Rejected.Total())
	require.Equal(t, 3, res.Exemplars, "the repeated one is stored once, and counts like a resend")
	require.Equal(t, map[series.Reason]int{
		series.ReasonExemplarInvalid: 1, series.ReasonExemplarTooLong: 1, series.ReasonTooFarInFuture: 1, series.ReasonExemplarNoSeries: 1,
	}, counts(&res.Dropped))

	eq, err := w.ExemplarQuerier(context.Background(), "a")
	require.NoError(t, err)
	got, err := eq.Select(at(0), at(time.Hour), []*labels.Matcher{named("x")})
	require.NoError(t, err)
	require.Len(t, got, 1)
	require.Len(t, got[0].Exemplars, 2)
	require.Equal(t, `{trace_id="one"}`, got[0].Exemplars[0].Labels.String())

	eq, err = w.ExemplarQuerier(context.Background(), "nobody")
	require.NoError(t, err)
	got, err = eq.Select(at(0), at(time.Hour), []*labels.Matcher{named("x")})
	require.NoError(t, err)
	require.Empty(t, got)
}

// Case RW-14: metadata is kept, each distinct fact once, over a hard stop, too.
func TestMetadataSurvivesARestartAndATornLine(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.maxMetadataFamilies = 2 })
	fact := func(family, help string) series.Metadata {
		return series.Metadata{Family: family, Metadata: metadata.Metadata{Type: model.MetricTypeGauge, Help: help}}
	}
	b := new(batch)
	b.Metadata = []series.Metadata{fact("a", "one"), fact("a", "one"), fact("a", "two"), fact("b", "x"), fact("c", "too many")}
	res := w.append("t", b)
	require.Equal(t, map[series.Reason]int{series.ReasonMetadataLimit: 1}, counts(&res.Dropped))

	require.NoError(t, w.Close())
	file := filepath.Join(w.cfg.Dir, "t", metadataFile)
	whole, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(file, append(whole, `{"family":"torn`...), 0o666))
	w.start()
	got, err := w.Metadata(context.Background(), "t", "")
	require.NoError(t, err)
	require.Equal(t, map[string][]metadata.Metadata{
		"a": {fact("a", "one").Metadata, fact("a", "two").Metadata},
		"b": {fact("b", "x").Metadata},
	}, got)
	got, err = w.Metadata(context.Background(), "t", "b")
	require.NoError(t, err)
	require.Len(t, got, 1)
}

func TestHeadStats(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "x", "UUID", "1"), sampleAt(0, 1)).floats(bytesOf("__name__", "x", "UUID", "2"), sampleAt(0, 1)))
	stats, chunks, err := w.HeadStats(context.Background(), "a", "__name__", 10)
	require.NoError(t, err)
	require.EqualValues(t, 2, stats.NumSeries)
	require.EqualValues(t, 2, chunks)
	require.Equal(t, "x", stats.IndexPostingStats.CardinalityMetricsStats[0].Name)
	stats, _, err = w.HeadStats(context.Background(), "nobody", "__name__", 10)
	require.NoError(t, err)
	require.Nil(t, stats)
}

func TestGatherLabelsMetricsByTenant(t *testing.T) {
	w := newWorld(t, nil)
	for _, tenant := range []string{"a", "b"} {
		w.append(tenant, new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1)))
	}
	families, err := w.Gather()
	require.NoError(t, err)
	seen := map[string]float64{}
	for _, f := range families {
		if f.GetName() == "prometheus_tsdb_head_series" {
			for _, m := range f.Metric {
				seen[m.Label[0].GetValue()] = m.GetGauge().GetValue()
			}
		}
	}
	require.Equal(t, map[string]float64{"a": 1, "b": 1}, seen)
}

func TestTenantLimitRefusesNewTenantsOnly(t *testing.T) {
	w := newWorld(t, func(c *Config) { c.MaxTenants = 1 })
	b := new(batch).floats(bytesOf("__name__", "x"), sampleAt(0, 1))
	w.append("a", b)
	var res series.AppendResult
	err := w.Append(context.Background(), "b", &b.Batch, &res)
	require.Equal(t, series.Invalid, series.KindOf(err))
	require.ErrorContains(t, err, "limit")
	require.Equal(t, 1, w.append("a", b).Samples)
}

func TestExemplarsSurviveARestart(t *testing.T) {
	w := newWorld(t, nil)
	x := bytesOf("__name__", "x")
	b := new(batch).floats(x, sampleAt(0, 1))
	var sent []series.Exemplar
	for i := range 50 {
		sent = append(sent, series.Exemplar{Labels: bytesOf("trace_id", fmt.Sprint(i)), T: at(time.Duration(i) * time.Second), V: 1})
	}
	require.Equal(t, 50, w.append("a", b.exemplars(x, sent...)).Exemplars)
	for range 2 {
		eq, err := w.ExemplarQuerier(context.Background(), "a")
		require.NoError(t, err)
		got, err := eq.Select(at(0), at(time.Hour), []*labels.Matcher{named("x")})
		require.NoError(t, err)
		require.Len(t, got[0].Exemplars, 50)
		w.restart()
	}
}

// The check of the logs counts series, so that the head gets as many stripes as they need.
func TestLogsTellHowManySeries(t *testing.T) {
	w := newWorld(t, nil)
	b := new(batch)
	for i := range 50 {
		b.floats(bytesOf("__name__", "m", "i", fmt.Sprint(i)), sampleAt(0, 1))
	}
	w.append("a", b)
	require.NoError(t, w.Close())
	i, err := New(w.cfg, Options{Bucket: w.bkt, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	defer i.cancel()
	tenant, err := newTenant(i, "a")
	require.NoError(t, err)
	n, err := tenant.repair()
	require.NoError(t, err)
	require.EqualValues(t, 50, n)
	require.NoError(t, tenant.metadata.close())
	w.start()
}

// While it starts, it says how far it is.
func TestProgressOfAReplay(t *testing.T) {
	w := newWorld(t, nil)
	w.append("a", new(batch).floats(bytesOf("__name__", "m"), sampleAt(0, 1)))
	require.NoError(t, w.Ready())
	tenant, err := w.tenant("a", false)
	require.NoError(t, err)
	w.ready.Store(false)
	w.tenantsFound.Store(3)
	w.tenantsOpened.Store(1)
	require.EqualError(t, w.Ready(), "ingester is starting: 1 of 3 tenants are open")
	tenant.mu.Lock()
	tenant.state = stateOpening
	tenant.mu.Unlock()
	require.EqualError(t, w.Ready(), "ingester is starting: 1 of 3 tenants are open; a: checking WAL and blocks")
	tenant.replay.Store(&tsdb.WALReplayStatus{Min: 2, Current: 4, Max: 9})
	require.EqualError(t, w.Ready(), "ingester is starting: 1 of 3 tenants are open; a: replaying WAL segment 4 (2 to 9)")
	tenant.mu.Lock()
	tenant.state = stateOpen
	tenant.mu.Unlock()
	w.ready.Store(true)
}
