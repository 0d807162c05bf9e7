package ingester

import (
	"context"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// gpus adds a sample of each series from..to-1 with that driver; a marker if they end.
func (b *batch) gpus(driver string, from, to int, at time.Duration, ends bool) *batch {
	v := 1.0
	if ends {
		v = math.Float64frombits(value.StaleNaN)
	}
	for i := from; i < to; i++ {
		b.floats(bytesOf("__name__", "m", "driver", driver, "gpu", fmt.Sprint(i)), sampleAt(at, v))
	}
	return b
}

// limited returns how many samples were refused as there are too many series, and requires that the others were stored.
func (w *world) limited(b *batch) int {
	w.t.Helper()
	res := w.append("a", b)
	require.Equal(w.t, len(b.Samples), res.Samples+res.Rejected.Total())
	require.Equal(w.t, res.Rejected.Total(), counts(&res.Rejected)[series.ReasonSeriesLimit], res.Rejected.First)
	return res.Rejected.Total()
}

// A driver upgrade ends all series of a fleet, and as many take their place.
func TestEndedSeriesDoNotCount(t *testing.T) {
	second := time.Second
	for name, upgrade := range map[string]func(w *world){
		"markers first": func(w *world) {
			require.Zero(t, w.limited(new(batch).gpus("1", 0, 20, second, true).gpus("2", 0, 20, second, false)))
		},
		"markers last, as a scrape has them": func(w *world) {
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 20, second, false).gpus("1", 0, 20, second, true)))
		},
		"mixed": func(w *world) {
			b := new(batch)
			for i := range 20 {
				b.gpus("2", i, i+1, second, false).gpus("1", i, i+1, second, true)
			}
			require.Zero(t, w.limited(b))
		},
		"in several requests": func(w *world) {
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 10, second, false).gpus("1", 0, 10, second, true)))
			require.Zero(t, w.limited(new(batch).gpus("1", 10, 20, second, true)))
			require.Zero(t, w.limited(new(batch).gpus("2", 10, 20, second, false)))
		},
		"markers twice, and late ones": func(w *world) {
			require.Zero(t, w.limited(new(batch).gpus("1", 0, 20, second, true)))
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 20, second, false).gpus("1", 0, 20, second, true)))
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 20, -second, true)), "they go on")
		},
		"without markers": func(w *world) {
			require.Equal(t, 10, w.limited(new(batch).gpus("2", 0, 20, second, false)))
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 10, seriesIdleTimeout, false)))
			require.Equal(t, 10, w.limited(new(batch).gpus("2", 10, 20, seriesIdleTimeout, false)), "queries show them still")
			w.clock.advance(idleCountTTL)
			require.Zero(t, w.limited(new(batch).gpus("2", 0, 20, seriesIdleTimeout+second, false)))
			w.clock.advance(idleCountTTL) // what was found is found again
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, func(c *Config) { c.MaxSeries = 30 })
			later := 10 * time.Minute
			require.Zero(t, w.limited(new(batch).gpus("1", 0, 20, 0, false)))
			upgrade(w)
			require.EqualValues(t, 40, w.headSeries())
			full := func() {
				t.Helper()
				later += second
				require.Zero(t, w.limited(new(batch).gpus("2", 0, 30, later, false)))
				require.Equal(t, 5, w.limited(new(batch).gpus("3", 0, 5, later, false).gpus("2", 0, 30, later+1, false)), "known ones go on")
			}
			full()
			w.restart()
			full()
		})
	}
}

// Series that end without end are evicted before they take more memory than as many that live.
func TestEndedSeriesMakeRoom(t *testing.T) {
	const limit = 20
	w := newWorld(t, func(c *Config) { c.MaxSeries, c.memoryFullTimeout = limit, time.Minute })
	sent := func(minute int) *batch {
		at := time.Duration(minute) * time.Minute
		return new(batch).gpus(fmt.Sprint(minute), 0, limit, at, false).gpus(fmt.Sprint(minute-1), 0, limit, at, true)
	}
	require.Zero(t, w.limited(new(batch).gpus("0", 0, limit, 0, false)))
	for minute := 1; minute <= 10; minute++ {
		require.Zero(t, w.limited(sent(minute)), "minute %d", minute)
		require.EqualValues(t, 2*limit, w.headSeries())
		w.runEviction(context.Background())
		require.EqualValues(t, limit, w.headSeries())
	}
	require.Zero(t, w.limited(sent(11)))

	// Where that takes longer than they last, senders wait, and then what they know must not wait any more.
	w.evictMu.Lock() // an eviction goes on
	var res series.AppendResult
	b := sent(12)
	require.NoError(t, w.Append(context.Background(), "a", &b.Batch, &res))
	require.Equal(t, []int{limit, limit}, []int{res.Samples, res.Shed})
	require.ErrorContains(t, res.ShedErr, "twice as many series in memory as its limit")
	w.clock.advance(w.cfg.memoryFullTimeout)
	res = w.append("a", b)
	require.Equal(t, map[series.Reason]int{series.ReasonMemoryFull: limit}, counts(&res.Rejected))
	w.evictMu.Unlock()
	w.runEviction(context.Background())
	require.Zero(t, w.limited(b), "a resend")
	for minute := range 13 {
		got := w.read("a", named("m"))[fmt.Sprintf(`{__name__="m", driver="%d", gpu="7"}`, minute)]
		want := []string{fmt.Sprint(60*minute, ":1"), fmt.Sprint(60*(minute+1), ":stale")}
		require.Equal(t, want[:min(2, 13-minute)], got, "driver %d", minute)
	}
}

// So are those that end without a marker, as those of OTLP and of killed senders do.
func TestSilentSeriesMakeRoom(t *testing.T) {
	const limit, rounds, apart = 20, 30, seriesIdleTimeout + time.Minute
	w := newWorld(t, func(c *Config) { c.MaxSeries = limit })
	sent := func(round int) *batch {
		return new(batch).gpus(fmt.Sprint(round), 0, limit, time.Duration(round)*apart, false)
	}
	for round := range rounds {
		w.clock.advance(apart)
		require.Zero(t, w.limited(sent(round)), "round %d", round)
		w.runEviction(t.Context())
		require.EqualValues(t, limit, w.headSeries())
	}
	blocks := len(w.tenants["a"].db.Blocks())
	w.runEviction(t.Context())
	require.Len(t, w.tenants["a"].db.Blocks(), blocks, "those that live stay")
	require.Equal(t, limit, w.limited(new(batch).gpus("new", 0, limit, rounds*apart-apart, false)), "they count")

	last := sent(rounds - 2)
	require.Zero(t, w.limited(last), "a resend")
	last.Samples[0].V++
	res := w.append("a", last)
	require.Equal(t, 1, res.Rejected.Total(), "the first value stays")
	for range 2 {
		got := w.read("a", named("m"))
		require.Len(t, got, rounds*limit)
		for round := range rounds {
			want := []string{fmt.Sprintf("%.0f:1", (time.Duration(round) * apart).Seconds())}
			require.Equal(t, want, got[fmt.Sprintf(`{__name__="m", driver="%d", gpu="7"}`, round)], "round %d", round)
		}
		w.restart()
	}
}

// The limit of a cluster counts series that live, too.
func TestEndedSeriesDoNotCountInACluster(t *testing.T) {
	const limit, live = 3000, 2000
	f := newFleet(t, 3, limit, 3)
	for _, w := range f.at {
		require.Zero(t, w.limited(new(batch).gpus("1", 0, live, 0, false)))
		require.Zero(t, w.limited(new(batch).gpus("2", 0, live, time.Second, false).gpus("1", 0, live, time.Second, true)))
		require.Equal(t, live, w.limited(new(batch).gpus("3", 0, limit, time.Second, false)))
	}
	for _, w := range f.at {
		w.runEviction(context.Background())
		require.EqualValues(t, limit, w.headSeries())
		f.clock.advance(idleCountTTL)
		require.Equal(t, live, w.limited(new(batch).gpus("4", 0, live, seriesIdleTimeout+time.Second, false)))
		f.clock.advance(idleCountTTL)
		require.Zero(t, w.limited(new(batch).gpus("4", 0, live, seriesIdleTimeout+2*time.Second, false)), "all others are silent")
	}
}

func BenchmarkFindSilent(b *testing.B) {
	const n = 100_000
	w := newBenchWorld(b, n)
	tenant := w.sortedTenants()[0]
	for b.Loop() {
		tenant.idleCache.count.Store(nil)
		if err := tenant.updateIdleCount(context.Background(), &series.Batch{}); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/n, "ns/series")
}
