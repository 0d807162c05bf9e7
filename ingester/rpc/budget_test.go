package rpc

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// A selection reserves the frames (response messages) that it holds, and releases them however it ends. Up to
// maxInlineSeries series arrive "inline", with the lookup. More are streamed by a second call.
func TestBudget(t *testing.T) {
	const chunkBytes = 1000
	// The limit holds about 1,000 chunks. An inline or retained selection keeps all its frames, so over 2,000 series
	// exceed it. A streamed one releases each frame once it has been read.
	const limit = 4 * frameBytes
	for _, c := range []struct {
		name      string
		series    int
		retain    bool
		failAfter int64
		want      error
	}{
		{name: "inline", series: 100},
		{name: "inline, too large", series: maxInlineSeries, want: budget.ErrExceeded},
		{name: "inline, failing", series: 500, failAfter: 400},
		{name: "streamed", series: largeSeries},
		{name: "streamed, failing", series: largeSeries, failAfter: 400},
		{name: "streamed, retained", series: largeSeries, retain: true, want: budget.ErrExceeded},
	} {
		t.Run(c.name, func(t *testing.T) {
			fake := newFakeReader(t, c.series, chunkBytes)
			if c.failAfter > 0 {
				fake.err = errors.New("injected error")
				fake.failAfter = c.failAfter
			}
			memory := budget.NewPool(1 << 30).NewBudget(limit)
			ctx := budget.NewContext(t.Context(), memory)
			req := everything()
			req.Retain = c.retain
			sel, err := dialStore(t, newServer(fake)).Scan(ctx, req)
			if err == nil {
				_, err = readChunks(ctx, sel, source.IDRange{})
				sel.Close()
			}
			if c.failAfter > 0 {
				require.ErrorContains(t, err, "injected error")
			} else {
				require.ErrorIs(t, err, c.want)
			}
			// Even the smallest case holds 100 chunks, so the zero below is not for lack of reservations.
			require.Greater(t, memory.Peak(), int64(100*chunkBytes))
			require.Zero(t, memory.Used())
		})
	}
}

func TestBudgetLabelValues(t *testing.T) {
	c := dialStore(t, newServer(&fakeReader{values: []string{strings.Repeat("a", 2000)}}))
	pool := budget.NewPool(1 << 30)
	_, _, err := c.Labels(budget.NewContext(t.Context(), pool.NewBudget(1000)), everything(), "i")
	require.ErrorIs(t, err, budget.ErrExceeded)
	require.Equal(t, series.Limited, series.KindOf(err))
	_, _, err = c.Labels(budget.NewContext(t.Context(), pool.NewBudget(1<<20)), everything(), "i")
	require.NoError(t, err)
}

// The reads of the GPU model have a reserve of their own on an ingester too, so it must learn which they are.
func TestRoutineReads(t *testing.T) {
	for _, c := range []struct {
		name    string
		series  int
		routine bool
	}{
		{name: "inline", series: 100},
		{name: "inline, routine", series: 100, routine: true},
		{name: "streamed", series: largeSeries},
		{name: "streamed, routine", series: largeSeries, routine: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			pool := budget.NewPool(1 << 30)
			ingester := reservingReader{newFakeReader(t, c.series, 100), new(atomic.Bool)}
			conn := connect(t, func(s *grpc.Server) { RegisterReader(s, ingester, pool) })
			ctx := t.Context()
			if c.routine {
				ctx = budget.Routine(ctx)
			}
			sel, err := NewReadClient("ingester", conn).Scan(ctx, everything())
			require.NoError(t, err)
			defer sel.Close()
			_, err = readChunks(ctx, sel, source.IDRange{})
			require.NoError(t, err)
			require.Equal(t, c.routine, ingester.wasRoutine.Load())
			require.Positive(t, pool.ResetPeak())
		})
	}
}

// reservingReader reserves memory for each scan, as an ingester does.
type reservingReader struct {
	*fakeReader
	wasRoutine *atomic.Bool
}

func (r reservingReader) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	r.wasRoutine.Store(budget.IsRoutine(ctx))
	if err := budget.FromContext(ctx).Reserve(1000); err != nil {
		return nil, err
	}
	return r.fakeReader.Scan(ctx, req)
}

// Preemption releases the selection of a read whose client has stopped receiving.
func TestPreemptStalledRead(t *testing.T) {
	pool := budget.NewPool(1 << 30)
	fake, _, next := startStalledRead(t.Context(), t, &readServer{pool: pool})
	pool.Drain(true, func() {}) // Preempts the running reads, as an ingester does when it is short of memory.
	fake.requireClosed(t)
	err := drain(next)
	require.ErrorContains(t, err, "free memory for writes")
	require.Equal(t, series.Unavailable, series.KindOf(err))
}
