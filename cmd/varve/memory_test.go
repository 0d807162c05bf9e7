package main

import (
	"context"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGCPercent(t *testing.T) {
	const mib = 1 << 20
	for _, test := range []struct {
		live uint64
		want int
	}{
		{0, 100},
		{10 * mib, 100}, // Go's default
		{64 * mib, 100},
		{128 * mib, 50}, // 64 MiB of headroom
		{256 * mib, 25},
		{1024 * mib, 16}, // headroomPercent from here on
		{64 * 1024 * mib, 16},
	} {
		require.Equal(t, test.want, gcPercent(test.live), "%d MiB live", test.live/mib)
	}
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
	tuneGC(t.Context()) // Returns immediately.
	require.EqualValues(t, 100, percent())

	t.Setenv("GOGC", "")
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() { tuneGC(ctx); close(done) }()
	require.Eventually(t, func() bool { runtime.GC(); return percent() < 30 }, time.Minute, time.Millisecond)
	runtime.KeepAlive(ballast)
	require.Eventually(t, func() bool { runtime.GC(); return percent() > 60 }, time.Minute, time.Millisecond)
	stop()
	<-done
}
