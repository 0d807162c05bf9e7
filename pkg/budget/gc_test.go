package budget

import (
	"bytes"
	"context"
	"errors"
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// percent is GOGC: the headroom relative to the live heap. It is 16% and at least 48 MiB. A large heap gets another
// 20%, and its collection is started after 70% of the original headroom: 1120 of 1600 MiB.
func TestPlanGC(t *testing.T) {
	const mib = 1 << 20
	for live, want := range map[int64]gcPlan{
		0:            {percent: 100},
		24 * mib:     {percent: 200},
		96 * mib:     {percent: 50},
		512 * mib:    {percent: 16},
		10_000 * mib: {percent: 36, startAfter: 1120 * mib},
	} {
		require.Equal(t, want, planGC(live), "%d live bytes", live)
	}
}

func TestAwaitCollectionStartsIt(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	const forced = "/gc/cycles/forced:gc-cycles"
	before := readRuntimeMetric(forced)
	go awaitCollection(t.Context(), 1<<20)
	require.Eventually(t, func() bool {
		runtime.KeepAlive(bytes.Repeat([]byte{1}, 64<<10))
		return readRuntimeMetric(forced) > before
	}, time.Minute, 10*time.Millisecond)
}

// GOGC follows the live heap once the process is ready, unless the user has set it.
func TestTuneGC(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	percent := func() int64 { return readRuntimeMetric("/gc/gogc:percent") }
	ballast := make([]byte, 300<<20)
	runtime.GC()

	t.Setenv("GOGC", "77")
	TuneGC(t.Context(), func() error { return nil }) // Returns immediately.
	require.EqualValues(t, 100, percent())

	t.Setenv("GOGC", "")
	ctx, stop := context.WithCancel(t.Context())
	var tuner sync.WaitGroup
	defer tuner.Wait()
	defer stop()
	var polls atomic.Int64
	var isReady atomic.Bool
	tuner.Go(func() {
		TuneGC(ctx, func() error {
			polls.Add(1)
			if !isReady.Load() {
				return errors.New("replaying")
			}
			return nil
		})
	})
	require.Eventually(t, func() bool { return polls.Load() > 1 }, time.Minute, time.Millisecond)
	require.EqualValues(t, 100, percent())

	// It does not wait for a collection, by which time the heap would have doubled.
	isReady.Store(true)
	require.Eventually(t, func() bool { return percent() == 16 }, time.Minute, time.Millisecond)
	runtime.KeepAlive(ballast)

	// Without the ballast, the minimum headroom is a large share of the heap.
	require.Eventually(t, func() bool {
		runtime.GC()
		return percent() > 100
	}, time.Minute, time.Millisecond)
}
