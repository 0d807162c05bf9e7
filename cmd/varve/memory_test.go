package main

import (
	"bytes"
	"context"
	"math"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/budget"
)

// percent is GOGC: the headroom relative to the live heap. With only writes, it is 16% and at least 48 MiB, but at most
// 100%. Queries raise it to 16 times what they have reserved, up to the larger of 64 MiB and 40%. A large heap gets
// another 20%, and its collection is started after 70% of the original headroom: 1120 of 1600 MiB.
func TestPlanGC(t *testing.T) {
	const mib = 1 << 20
	for _, test := range []struct {
		name          string
		live, queried uint64
		want          gcPlan
	}{
		{name: "before the first collection", want: gcPlan{percent: 100}},
		{name: "tiny heap", live: 10 * mib, want: gcPlan{percent: 100}},
		{name: "minimum headroom", live: 96 * mib, want: gcPlan{percent: 50}},
		{name: "only writes", live: 512 * mib, want: gcPlan{percent: 16}},
		{name: "occasional queries", live: 512 * mib, queried: mib, want: gcPlan{percent: 16}},
		{name: "some queries", live: 512 * mib, queried: 8 * mib, want: gcPlan{percent: 25}},
		{name: "many queries", live: 512 * mib, queried: 500 * mib, want: gcPlan{percent: 40}},
		{name: "many queries on a small heap", live: 32 * mib, queried: 500 * mib, want: gcPlan{percent: 200}},
		{name: "large heap", live: 10_000 * mib, want: gcPlan{percent: 36, startAfter: 1120 * mib}},
	} {
		t.Run(test.name, func(t *testing.T) {
			require.Equal(t, test.want, planGC(test.live, test.queried))
		})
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

// GOGC follows the live heap unless the user has set it.
func TestTuneGC(t *testing.T) {
	defer debug.SetGCPercent(debug.SetGCPercent(100))
	percent := func() uint64 { return readRuntimeMetric("/gc/gogc:percent") }
	ballast := make([]byte, 300<<20)

	t.Setenv("GOGC", "77")
	queries := budget.NewPool(1 << 30)
	tuneGC(t.Context(), queries, func() error { return nil }) // Returns immediately.
	require.EqualValues(t, 100, percent())

	t.Setenv("GOGC", "")
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan struct{})
	go func() {
		defer close(done)
		tuneGC(ctx, queries, func() error { return nil })
	}()
	percentAfterGC := func() uint64 {
		runtime.GC()
		return percent()
	}

	// With the ballast, the headroom is small unless queries run.
	// planGC gives 16% for its 300 MiB, and 40% once a query reserves 100 MiB. The bounds 30 and 60 are loose.
	require.Eventually(t, func() bool { return percentAfterGC() < 30 }, time.Minute, time.Millisecond)
	require.Eventually(t, func() bool {
		b := queries.NewBudget(1 << 30)
		defer b.Close()
		err := b.Reserve(100 << 20)
		runtime.GC()
		return err == nil && percent() == 40
	}, time.Minute, time.Millisecond)
	require.Eventually(t, func() bool { return percentAfterGC() < 30 }, time.Minute, time.Millisecond)
	runtime.KeepAlive(ballast)

	// Without the ballast, the minimum headroom is a large share of the heap.
	require.Eventually(t, func() bool { return percentAfterGC() > 60 }, time.Minute, time.Millisecond)
	stop()
	<-done
}

// The default is the lesser of the CPUs and the GiB of memory, halved if there are other roles, and from 1 to 16.
func TestDefaultCompactorConcurrency(t *testing.T) {
	require.Equal(t, 8, defaultCompactorConcurrency(gossip.Compactor, 8, math.MaxInt64))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Compactor, 64, 4<<30))
	require.Equal(t, 16, defaultCompactorConcurrency(gossip.Compactor, 64, 256<<30))
	require.Equal(t, 4, defaultCompactorConcurrency(gossip.Ingester, 8, 32<<30))
	require.Equal(t, 1, defaultCompactorConcurrency(gossip.Ingester|gossip.Compactor, 1, 512<<20))
}
