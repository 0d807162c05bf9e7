package main

import (
	"context"
	"math"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/budget"
)

func TestGCPercent(t *testing.T) {
	const mib = 1 << 20
	for _, test := range []struct {
		live uint64
		want int
	}{
		{0, 100},
		{10 * mib, 100}, // Go's default
		{48 * mib, 100},
		{96 * mib, 50}, // 48 MiB of headroom
		{192 * mib, 25},
		{1024 * mib, 16}, // headroomPercent from here on
		{64 * 1024 * mib, 16},
	} {
		require.Equal(t, test.want, gcPercent(test.live, 0, 0), "%d MiB live", test.live/mib)
	}
	require.Equal(t, 16, gcPercent(1024*mib, mib, 0), "occasional queries")
	require.Equal(t, 50, gcPercent(1024*mib, 32*mib, 0))
	require.Equal(t, 100, gcPercent(1024*mib, 500*mib, 0))
	require.Equal(t, 200, gcPercent(128*mib, 500*mib, 0), "a small heap")
	require.Equal(t, 40, gcPercent(1024*mib, 0, 500*mib), "the GPU model")
}

// GOGC follows the live heap unless the user has set it.
func TestTuneGC(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	percent := func() uint64 {
		s := []metrics.Sample{{Name: "/gc/gogc:percent"}}
		metrics.Read(s)
		return s[0].Value.Uint64()
	}
	ballast := make([]byte, 300<<20)

	t.Setenv("GOGC", "77")
	queries := budget.NewPool(1 << 30)
	tuneGC(t.Context(), queries, func() error { return nil }) // Returns immediately.
	require.EqualValues(t, 100, percent())

	t.Setenv("GOGC", "")
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() { tuneGC(ctx, queries, func() error { return nil }); close(done) }()
	require.Eventually(t, func() bool { runtime.GC(); return percent() < 30 }, time.Minute, time.Millisecond)
	require.Eventually(t, func() bool {
		b := queries.NewBudget(1 << 30)
		defer b.Close()
		err := b.Reserve(100 << 20)
		runtime.GC()
		return err == nil && percent() == 100
	}, time.Minute, time.Millisecond)
	require.Eventually(t, func() bool { runtime.GC(); return percent() < 30 }, time.Minute, time.Millisecond)
	runtime.KeepAlive(ballast)
	require.Eventually(t, func() bool { runtime.GC(); return percent() > 60 }, time.Minute, time.Millisecond)
	stop()
	<-done
}

func TestDefaultCompactorConcurrency(t *testing.T) {
	require.Equal(t, 8, defaultCompactorConcurrency(gossip.Compactor, 8, math.MaxInt64))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Compactor, 64, 4<<30))
	require.Equal(t, 16, defaultCompactorConcurrency(gossip.Compactor, 64, 256<<30))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Ingester, 8, 32<<30))
	require.Equal(t, 1, defaultCompactorConcurrency(gossip.Ingester|gossip.Compactor, 1, 512<<20))
}
