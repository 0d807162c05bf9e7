package ingester

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// stress runs writers against an ingester that is busy with background work, and remembers what was acknowledged.
type stress struct {
	*testIngester
	current atomic.Pointer[Ingester] // Writers keep going during a restart.
	done    atomic.Bool
	// allowed is how many requests each writer may have sent by now. Without a limit, writers on a slow machine would
	// make the background work ever longer.
	allowed atomic.Int64

	mu    sync.Mutex
	acked map[string][]string // In the format of testIngester.read.
}

// TestNoSampleLostDuringBackgroundWork writes continuously while the ingester does everything that moves samples, and
// then looks for each acknowledged sample in the bucket. VARVE_SEED selects the background operations.
func TestNoSampleLostDuringBackgroundWork(t *testing.T) {
	seed, _ := strconv.ParseUint(os.Getenv("VARVE_SEED"), 10, 64)
	rounds := scale(1, 20)
	s := &stress{acked: map[string][]string{}}
	// The tiny buffer makes checkpoints frequent.
	s.testIngester = newTestIngester(t, func(c *Config) { c.minBufferSize = 1 })
	s.current.Store(s.Ingester)
	var writers sync.WaitGroup
	stop := func() {
		s.done.Store(true)
		writers.Wait()
	}
	defer stop()
	for _, next := range s.writers() {
		writers.Go(func() { s.keepWriting(next) })
	}
	rng := rand.New(rand.NewPCG(seed, 34))
	operations := s.operations()
	for range rounds {
		for _, i := range rng.Perm(len(operations)) {
			s.allowed.Add(int64(scale(60, 1000)))
			for range 10 {
				s.clock.advance(4 * time.Minute)
				time.Sleep(3 * time.Millisecond)
			}
			operations[i]()
		}
	}
	stop()

	require.NoError(t, s.Flush(t.Context()))
	stored := s.readBucket()
	total := 0
	lost := 0
	for name, samples := range s.acked {
		found := map[string]bool{}
		for _, sample := range stored[name] {
			found[sample] = true
		}
		for _, sample := range samples {
			total++
			if found[sample] {
				continue
			}
			lost++
			if lost <= 5 {
				t.Errorf("%s lost %s", name, sample)
			}
		}
	}
	t.Logf("VARVE_SEED=%d: %d samples of %d series were acknowledged", seed, total, len(s.acked))
	require.Zero(t, lost)
	require.Greater(t, total, 1000, "the writers were starved")
	require.Zero(t, s.lossReports.Load())
}

// writers returns functions that each add the n-th request of a sender to b. now is in Unix ms, and a whole second.
func (s *stress) writers() []func(b *batch, n int, now int64) {
	const second = 1000
	const minute = 60_000
	// A value depends only on its timestamp, so writers that overlap never conflict.
	run := func(from int64, n int) (samples []series.Sample) {
		for t := from; len(samples) < n; t += second {
			samples = append(samples, series.Sample{T: t, V: float64(t / second % 1000)})
		}
		return samples
	}
	id := strconv.Itoa
	live := func(offset int64) func(*batch, int, int64) {
		return func(b *batch, _ int, now int64) {
			for i := range 50 {
				b.floats(metric("live", "i", id(i)), run(now+offset, 1)...)
			}
		}
	}
	newSeries := func(name string, lag int64) func(*batch, int, int64) {
		return func(b *batch, n int, now int64) { b.floats(metric(name, "n", id(n)), run(now-lag, 40)...) }
	}
	return []func(*batch, int, int64){
		live(0),
		live(0),       // Duplicates.
		live(-second), // Samples that a concurrent request can overtake.
		// A sample is late once it is an hour, half a block range, behind the tenant's newest.
		newSeries("late", 80*minute),
		newSeries("barely_in_order", 59*minute),
		func(b *batch, n int, now int64) { // A backlog, in no particular order.
			for i := range 3 {
				b.floats(metric("backlog", "i", id(i)), run(now-int64(1+n%3)*dayMillis+int64(n%200)*minute, 40)...)
			}
		},
		func(b *batch, n int, now int64) { // Series that end, and some that return.
			b.floats(metric("ended", "n", id(n%300)), run(now-second, 1)[0], series.Sample{T: now - second/2, V: staleNaN})
		},
		func(b *batch, n int, now int64) {
			for _, t := range []int64{now, now - 3*60*minute} {
				b.histogram(metric("histogram", "n", id(n%50)), series.Histogram{T: t, H: testHistogram(uint64(t / second % 99))})
			}
		},
	}
}

// keepWriting sends requests until the test is done. Like a real sender, it retries each until it is acknowledged.
func (s *stress) keepWriting(next func(b *batch, n int, now int64)) {
	for n := 0; !s.done.Load(); n++ {
		for int64(n) >= s.allowed.Load() && !s.done.Load() {
			time.Sleep(5 * time.Millisecond)
		}
		b := new(batch)
		next(b, n, s.clock.now().UnixMilli())
		acked := false
		for !acked && !s.done.Load() {
			acked = s.attempt(b)
			time.Sleep(time.Millisecond)
		}
	}
}

// attempt sends b once, and records its samples if they are acknowledged.
func (s *stress) attempt(b *batch) (acked bool) {
	var res series.AppendResult
	if err := s.current.Load().Append(context.Background(), "a", &b.Batch, &res); err != nil {
		assert.Equal(s.t, series.Unavailable, series.KindOf(err), "%v", err)
		return false
	}
	if res.ShedErr != nil {
		return false
	}
	if assert.Zero(s.t, res.Rejected.Total(), res.Rejected.First) {
		s.record(b)
	}
	return true
}

func (s *stress) record(b *batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	builder := labels.NewScratchBuilder(0)
	for i := range b.Entries {
		e := &b.Entries[i]
		name := e.Labels.Labels(&builder).String()
		add := func(t int64, value any) {
			s.acked[name] = append(s.acked[name], fmt.Sprintf("%d:%v", (t-base.UnixMilli())/1000, value))
		}
		for _, sample := range b.SamplesOf(e) {
			if math.IsNaN(sample.V) {
				add(sample.T, "stale")
			} else {
				add(sample.T, sample.V)
			}
		}
		for _, h := range b.HistogramsOf(e) {
			add(h.T, fmt.Sprint("h", h.H.Count))
		}
	}
}

// operations returns the background work, except for cuts and checkpoints, which writes trigger.
func (s *stress) operations() []func() {
	t := s.t
	ctx := s.t.Context()
	maintain := func() { s.runMaintenance(ctx) }
	return []func(){
		maintain,
		func() { s.forEachOpen(func(a *tenantHead) { require.NoError(t, a.scheduler.evictInactive(ctx)) }) },
		func() { // Evict series that are being written, as full memory does to a backfill.
			s.forEachOpen(func(h *tenantHead) { require.NoError(t, h.scheduler.evict(ctx, math.MaxInt64)) })
		},
		func() { require.NoError(t, s.Flush(ctx)) },
		func() { s.clock.advance(5 * time.Hour) }, // All senders resume after an outage.
		func() { // Start to leave the cluster, and then stay.
			s.StopWrites()
			require.NoError(t, s.Flush(ctx))
			s.ResumeWrites()
		},
		func() { // Close the idle tenant while writes resume.
			s.StopWrites()
			// The first maintenance uploads the tenant's blocks. Once VisibleAfter has passed, the second may delete them.
			s.clock.advance(s.cfg.LocalRetention + time.Hour)
			maintain()
			s.clock.advance(s.cfg.VisibleAfter)
			s.ResumeWrites()
			maintain()
		},
		func() {
			s.restart()
			s.current.Store(s.Ingester)
		},
		func() { // Crash. kill copies the directory, which must not change meanwhile.
			s.StopWrites()
			s.kill()
			s.start()
			s.current.Store(s.Ingester)
		},
	}
}
