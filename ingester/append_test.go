package ingester

import (
	"context"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/series"
)

// A second sample for a timestamp is a resend if its bits are identical, and otherwise a conflict that keeps the first
// value. This holds wherever the first sample is stored.
func TestDuplicateTimestamp(t *testing.T) {
	t.Parallel()
	x := func(name string) series.LabelBytes { return metric("x", "case", name) }
	nan := math.NaN()
	stale := staleNaN
	cases := []struct {
		name          string
		first, second float64
		conflict      bool
	}{
		{name: "equal values", first: 5, second: 5, conflict: false},
		{name: "different values", first: 5, second: 6, conflict: true},
		{name: "zero and negative zero", first: 0, second: math.Copysign(0, -1), conflict: true},
		{name: "NaN", first: nan, second: nan, conflict: false},
		{name: "staleness marker", first: stale, second: stale, conflict: false},
		{name: "value after staleness marker", first: stale, second: 7, conflict: true},
		{name: "+Inf", first: math.Inf(1), second: math.Inf(1), conflict: false},
	}
	appendNewer := func(ti *testIngester) {
		for _, c := range cases {
			ti.append("a", new(batch).floats(x(c.name), sampleAt(10*time.Minute, 1)))
		}
	}
	locations := []struct {
		name    string
		prepare func(ti *testIngester)
	}{
		{"newest sample", func(*testIngester) {}},
		{"newest sample after a restart", func(ti *testIngester) { ti.restart() }},
		{"older than the newest", appendNewer},
		{"older than the newest after a restart", func(ti *testIngester) {
			appendNewer(ti)
			ti.restart()
		}},
		{"stored out of order", func(*testIngester) {}},
		{"in a block", func(ti *testIngester) {
			require.NoError(ti.t, ti.Flush(t.Context()))
			ti.append("a", new(batch).floats(metric("other"), sampleAt(30*time.Minute, 1)))
		}},
		{"in a block, head empty", func(ti *testIngester) { ti.emptyHead() }},
		{"in a chunk file", func(ti *testIngester) {
			require.NoError(ti.t, ti.head("a").db.Checkpoint(t.Context(), math.MaxInt64))
		}},
	}
	for _, location := range locations {
		t.Run(location.name, func(t *testing.T) {
			ti := newTestIngester(t, nil)
			if location.name == "stored out of order" {
				appendNewer(ti)
			}
			// Each case has a series of its own.
			for _, c := range cases {
				require.Equal(t, 1, ti.append("a", new(batch).floats(x(c.name), sampleAt(0, c.first))).Samples, c.name)
			}
			location.prepare(ti)
			before := ti.read("a", byName("x"))
			for _, c := range cases {
				second := ti.append("a", new(batch).floats(x(c.name), sampleAt(0, c.second)))
				if c.conflict {
					require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&second.Rejected), c.name)
					require.Contains(t, second.Rejected.Error(), x(c.name).String())
				} else {
					require.Zero(t, second.Rejected.Total(), second.Rejected.First)
					require.Equal(t, 1, second.Samples, c.name)
				}
			}
			require.Equal(t, before, ti.read("a", byName("x")), "stored samples changed")
			ti.restart()
			require.Equal(t, before, ti.read("a", byName("x")), "stored samples changed after restart")
		})
	}
}

// Several entries for one series behave like a single entry.
func TestSeriesTwiceInOneRequest(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x", "a", "1")
	ti.append("a", new(batch).floats(metric("y"), sampleAt(time.Minute, 0)))
	res := ti.append("a", new(batch).
		floats(x, sampleAt(30*time.Second, 1), sampleAt(45*time.Second, 2)).
		floats(x, sampleAt(30*time.Second, 1), sampleAt(45*time.Second, 3)).
		floats(x, sampleAt(15*time.Second, 0)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
	require.Contains(t, res.Rejected.First, "3", "error includes the rejected value")
	// The identical sample at 30s is a resend, which counts as stored.
	require.Equal(t, 4, res.Samples)
	require.Equal(t, map[string][]string{`{__name__="x", a="1"}`: {"15:0", "30:1", "45:2"}}, ti.read("a", byName("x")))
}

func TestManySamplesAtOneTimestampInOneEntry(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	samples := make([]series.Sample, 80_000)
	for i := range samples {
		samples[i] = sampleAt(0, float64(i/2)) // Each value appears twice.
	}
	res := ti.append("a", new(batch).floats(x, samples...))
	require.Equal(t, 80_000, res.Samples+res.Rejected.Total())
	require.Equal(t, map[string][]string{`{__name__="x"}`: {"0:0"}}, ti.read("a", byName("x")))
	require.Equal(t, 79_998, countByReason(&res.Rejected)[series.ReasonConflict], "all values but the first conflict")
}

// An invalid sample does not affect the rest of the request, wherever it appears.
func TestPartialRejection(t *testing.T) {
	t.Parallel()
	for _, position := range []int{0, 250, 499} {
		for name, bad := range map[string]series.Sample{
			"too old":  sampleAt(-8*day, 1),
			"conflict": sampleAt(0, 99),
		} {
			t.Run(fmt.Sprint(name, " at ", position), func(t *testing.T) {
				ti := newTestIngester(t, nil)
				ti.append("a", new(batch).floats(metric("m", "i", fmt.Sprint(position)), sampleAt(0, 1)))
				b := new(batch)
				for i := range 500 {
					s := sampleAt(time.Minute, float64(i))
					if i == position {
						s = bad
					}
					b.floats(metric("m", "i", fmt.Sprint(i)), s)
				}
				for range 2 { // A resend has the same outcome.
					res := ti.append("a", b)
					require.Equal(t, 499, res.Samples)
					require.Equal(t, 1, res.Rejected.Total())
					require.Contains(t, res.Rejected.First, fmt.Sprintf(`i="%d"`, position))
					// The rejected sample's series exists from the first append.
					require.Len(t, ti.read("a", byName("m")), 500)
				}
			})
		}
	}
}

// A client can deliver its backlog after an outage. Resends are no-ops, and the error for a sample outside the
// out-of-order window says how far behind it is.
func TestBacklogAfterOutage(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, twoHourWindow)
	a, b := metric("a"), metric("b")
	var want []string
	for m := range 10 {
		ti.append("x", new(batch).floats(a, sampleAt(time.Duration(m)*time.Minute, float64(m))))
	}
	for m := range 100 {
		ti.append("x", new(batch).floats(b, sampleAt(time.Duration(m)*time.Minute, 1)))
	}
	for m := range 100 {
		if m == 50 {
			ti.restart()
		}
		res := ti.append("x", new(batch).floats(a, sampleAt(time.Duration(m)*time.Minute, float64(m))))
		require.Equal(t, 1, res.Samples, "minute %d: %s", m, res.Rejected.First)
		want = append(want, fmt.Sprintf("%d:%d", m*60, m))
	}
	require.Equal(t, want, ti.readSeries("x", "a"))

	res := ti.append("x", new(batch).floats(a, sampleAt(-23*time.Hour, 1)))
	require.Equal(t, map[series.Reason]int{series.ReasonTooOld: 1}, countByReason(&res.Rejected))
	// The newest sample is at minute 99, and 23h + 99m = 1d39m.
	require.Contains(t, res.Rejected.First, "1d39m behind")
	require.Contains(t, res.Rejected.First, "window of 2h")
}

// Concurrent clients send samples of the same series in any order. None are lost or rejected.
func TestConcurrentAppends(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	const rounds = 40
	const nSeries = 100
	const senders = 8
	var wg sync.WaitGroup
	for sender := range senders {
		wg.Go(func() {
			for round := sender; round < rounds; round += senders {
				sample := sampleAt(time.Duration(round)*time.Second, float64(round))
				b := new(batch)
				for s := range nSeries {
					b.floats(metric("m", "s", fmt.Sprint(s)), sample)
				}
				if res, err := ti.tryAppend("a", b); err != nil || res.Samples != nSeries {
					t.Errorf("round %d: %v, stored %d, rejected %s", round, err, res.Samples, res.Rejected.First)
				}
			}
		})
	}
	wg.Wait()
	got := ti.read("a", byName("m"))
	require.Len(t, got, nSeries)
	for name, samples := range got {
		require.Len(t, samples, rounds, name)
	}
}

// One long commit races many short ones with older samples of its series. A replay of the WAL must keep them all.
func TestConcurrentCommitsSurviveReplay(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	const rounds = 20
	const nSeries = 2000
	name := func(s int) series.LabelBytes { return metric("m", "s", fmt.Sprint(s)) }
	var acknowledged atomic.Int64
	send := func(b *batch) {
		res, err := ti.tryAppend("a", b)
		if err != nil || res.Samples != len(b.Entries) {
			t.Errorf("%v, stored %d, rejected %s", err, res.Samples, res.Rejected.First)
		}
		acknowledged.Add(int64(res.Samples))
	}
	for round := range rounds {
		older := time.Duration(2*round) * time.Second
		long := new(batch)
		for s := range nSeries {
			long.floats(name(s), sampleAt(older+time.Second, 1))
		}
		var done atomic.Bool
		var wg sync.WaitGroup
		wg.Go(func() {
			for s := nSeries - 1; s >= 0 && !done.Load(); s-- {
				send(new(batch).floats(name(s), sampleAt(older, 1)))
			}
		})
		send(long)
		done.Store(true)
		wg.Wait()
	}
	ti.kill()
	ti.start()
	stored := 0
	for _, samples := range ti.read("a", byName("m")) {
		stored += len(samples)
	}
	require.EqualValues(t, acknowledged.Load(), stored)
}

func TestCachedReferences(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	b := new(batch).floats(x, sampleAt(0, 1))
	ti.append("a", b)
	ref := b.Entries[0].Ref
	require.NotZero(t, ref.ID)

	next := new(batch).floats(x, sampleAt(time.Second, 2))
	next.Entries[0].Ref = ref
	ti.append("a", next)
	require.Equal(t, ref, next.Entries[0].Ref)

	// The epoch identifies one opening of the head, so a restart changes it.
	t.Run("reference from another epoch is ignored", func(t *testing.T) {
		ti.restart()
		other := new(batch).floats(metric("other"), sampleAt(2*time.Second, 3))
		other.Entries[0].Ref = ref
		ti.append("a", other)
		require.Equal(t, map[string][]string{`{__name__="other"}`: {"2:3"}}, ti.read("a", byName("other")))
		require.Len(t, ti.readSeries("a", "x"), 2)
	})
	t.Run("reference to a deleted series recreates it", func(t *testing.T) {
		b := new(batch).floats(x, sampleAt(3*time.Second, 3))
		ti.append("a", b)
		ti.emptyHead()
		after := new(batch).floats(x, sampleAt(4*time.Second, 4))
		after.Entries[0].Ref = b.Entries[0].Ref
		res := ti.append("a", after)
		require.Equal(t, 1, res.Samples, res.Rejected.First)
		require.Equal(t, []string{"0:1", "1:2", "3:3", "4:4"}, ti.readSeries("a", "x"))
	})
}

func TestStaleReferenceTwiceInOneRequest(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x")
	b := new(batch).floats(x, sampleAt(0, 1))
	ti.append("a", b)
	ti.emptyHead() // Removes the series from the head.
	twice := new(batch).floats(x, sampleAt(time.Second, 2)).floats(x, sampleAt(time.Second, 3))
	for i := range twice.Entries {
		twice.Entries[i].Ref = b.Entries[0].Ref
	}
	res := ti.append("a", twice)
	require.Equal(t, 1, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
	require.Equal(t, []string{"0:1", "1:2"}, ti.readSeries("a", "x"))
}

func TestDescendingTimestampsInOneEntry(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	samples := make([]series.Sample, 20_000)
	for i := range samples {
		samples[i] = series.Sample{T: at(0) - int64(i)*100, V: float64(i)}
	}
	res := ti.append("a", new(batch).floats(metric("x"), samples...))
	require.Equal(t, len(samples), res.Samples)
	require.Len(t, ti.readSeries("a", "x"), len(samples))
}

// The stale marker of a native histogram series is sent as a float.
func TestHistogramStalenessMarkerResend(t *testing.T) {
	t.Parallel()
	for _, floats := range []bool{false, true} {
		t.Run(fmt.Sprint("float histograms=", floats), func(t *testing.T) {
			ti := newTestIngester(t, nil)
			h := testHistogram(3)
			first := series.Histogram{T: at(0), H: h}
			if floats {
				first = series.Histogram{T: at(0), FH: h.ToFloat(nil)}
			}
			x := metric("h")
			ti.append("a", new(batch).histogram(x, first))
			marker := series.Sample{T: at(time.Second), V: staleNaN}
			for range 2 {
				res := ti.append("a", new(batch).floats(x, marker))
				require.Equal(t, 1, res.Samples, res.Rejected.First)
			}
			later := first
			later.T = at(time.Minute)
			ti.append("a", new(batch).histogram(x, later))
			res := ti.append("a", new(batch).floats(x, marker))
			require.Equal(t, 1, res.Samples, "out of order: %s", res.Rejected.First)
			require.Len(t, ti.readSeries("a", "h"), 3)
		})
	}
}

// When concurrent requests create the same series, none may be acknowledged before the series record is in the WAL.
func TestConcurrentSeriesCreation(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	var wg sync.WaitGroup
	for sender := range 8 {
		wg.Go(func() {
			for round := range 20 {
				sample := sampleAt(time.Duration(sender)*time.Second, float64(sender))
				b := new(batch)
				for s := range 50 {
					b.floats(metric("m", "s", fmt.Sprint(s), "round", fmt.Sprint(round)), sample)
				}
				if res, err := ti.tryAppend("a", b); err != nil || res.Samples != 50 {
					t.Errorf("%v, stored %d, rejected %s", err, res.Samples, res.Rejected.First)
				}
			}
		})
	}
	wg.Wait()
	ti.restart()
	got := ti.read("a", byName("m"))
	require.Len(t, got, 1000)
	for name, samples := range got {
		require.Len(t, samples, 8, name)
	}
}

func TestCanceledRequestCanBeRetried(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("old"), sampleAt(0, 1)))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var res series.AppendResult
	err := ti.Append(ctx, "a", &new(batch).floats(metric("new"), sampleAt(0, 1)).Batch, &res)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, 1, ti.append("a", new(batch).floats(metric("new"), sampleAt(0, 1))).Samples)
}

func TestHistograms(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	good := testHistogram
	bad := good(3)
	bad.PositiveBuckets = []int64{-5}
	custom := &histogram.FloatHistogram{
		Count: 4, Sum: 2, Schema: histogram.CustomBucketsSchema, CustomValues: []float64{1, 2},
		PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []float64{1, 3},
	}
	res := ti.append("a", new(batch).
		histogram(metric("h"), series.Histogram{T: at(0), H: good(3)}, series.Histogram{T: at(time.Second), H: good(5)}).
		histogram(metric("bad"), series.Histogram{T: at(0), H: bad}).
		histogram(metric("fh"), series.Histogram{T: at(0), FH: custom}).
		floats(metric("x"), sampleAt(0, 1)))
	require.Equal(t, 3, res.Histograms)
	require.Equal(t, 1, res.Samples)
	require.Equal(t, map[series.Reason]int{series.ReasonInvalidHistogram: 1}, countByReason(&res.Rejected))
	require.Contains(t, res.Rejected.First, "bad{}")

	res = ti.append("a", new(batch).histogram(metric("h"), series.Histogram{T: at(0), H: good(3)}))
	require.Equal(t, 1, res.Histograms, "an identical out-of-order histogram is a resend")
	res = ti.append("a", new(batch).histogram(metric("h"), series.Histogram{T: at(0), H: good(4)}))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected))
	res = ti.append("a", new(batch).floats(metric("h"), sampleAt(0, 4)))
	require.Equal(t, map[series.Reason]int{series.ReasonConflict: 1}, countByReason(&res.Rejected), "type differs")

	want := map[string][]string{`{__name__="h"}`: {"0:h3", "1:h5"}}
	require.Equal(t, want, ti.read("a", byName("h")))
	require.NoError(t, ti.Flush(context.Background()))
	require.Equal(t, want, ti.read("a", byName("h")))
	require.Equal(t, map[string][]string{`{__name__="fh"}`: {"0:fh4"}}, ti.read("a", byName("fh")))
}

// A NaN zero threshold would make the PromQL engine loop forever.
func TestHistogramsWithInvalidZeroThreshold(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	for _, threshold := range []float64{math.NaN(), -1, math.Inf(1)} {
		h := testHistogram(3)
		h.ZeroThreshold = threshold
		res := ti.append("a", new(batch).
			histogram(metric("h"), series.Histogram{T: at(0), H: h}).
			histogram(metric("fh"), series.Histogram{T: at(0), FH: h.ToFloat(nil)}))
		require.Equal(t, map[series.Reason]int{series.ReasonInvalidHistogram: 2}, countByReason(&res.Rejected), threshold)
	}
}

func TestStartTimestampsAreKept(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := metric("x_total")
	ti.append("a", new(batch).floats(x,
		series.Sample{ST: at(-time.Minute), T: at(0), V: 1},
		series.Sample{ST: at(-time.Minute), T: at(time.Second), V: 2}))
	check := func() {
		set, err := scantest.Select(t.Context(), ti, scantest.Request("a", 0, math.MaxInt64, byName("x_total")))
		require.NoError(t, err)
		require.Len(t, set, 1)
		it := set[0].Iterator(nil)
		for range 2 {
			require.Equal(t, chunkenc.ValFloat, it.Next())
			require.Equal(t, at(-time.Minute), it.AtST())
		}
	}
	check()
	ti.restart()
	check()
	require.NoError(t, ti.Flush(t.Context()))
	check()
}

// A distributor that has just started, or whose cache is full, sends labels instead of references.
func TestExistingSeriesDoNotWaitForCreation(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).floats(metric("replayed"), sampleAt(0, 1)))
	ti.restart()
	ti.append("a", new(batch).floats(metric("created"), sampleAt(0, 1)))

	// This request creates a series, and then pauses before its commit.
	slow := new(batch).floats(metric("uncommitted"), sampleAt(0, 1))
	stalled := slow.stall(t)
	var requests sync.WaitGroup
	requests.Go(func() { ti.append("a", slow) })
	<-stalled.reached
	ti.append("a", new(batch).floats(metric("replayed"), sampleAt(time.Second, 2)))
	ti.append("a", new(batch).floats(metric("created"), sampleAt(time.Second, 2)))

	// Neither a later sample nor a resend may depend on the paused request to survive a crash.
	ti.append("a", new(batch).floats(metric("uncommitted"), sampleAt(0, 1), sampleAt(time.Second, 2)))
	image := ti.copyDir()
	stalled.resume()
	requests.Wait()
	require.NoError(t, ti.Close())
	ti.restoreDir(image)
	ti.start()
	require.Equal(t, []string{"0:1", "1:2"}, ti.readSeries("a", "uncommitted"))
}

func TestSeriesWithoutMetricNameIsRejected(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	res := ti.append("a", new(batch).floats(lbls("job", "j"), sampleAt(0, 1)).floats(metric("x"), sampleAt(0, 1)))
	require.Equal(t, map[series.Reason]int{series.ReasonMissingName: 1}, countByReason(&res.Rejected))
	require.Contains(t, res.Rejected.First, `job="j"`)
	require.Equal(t, map[string][]string{`{__name__="x"}`: {"0:1"}}, ti.read("a"))
}
