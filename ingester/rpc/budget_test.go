package rpc

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// A budget accumulates across all of a query's requests.
func TestBudget(t *testing.T) {
	fake := &fakeReader{}
	size := 0
	for i := range 2000 {
		chunk, err := chunkenc.FromData(chunkenc.EncXOR, make([]byte, 1000))
		require.NoError(t, err)
		ls := labels.FromStrings("n", fmt.Sprintf("%09d", i))
		fake.series = append(fake.series, newSeries(ls, chunks.Meta{Chunk: chunk}))
		size += 1000 + len(series.AppendLabels(nil, ls))
	}
	c := dialStore(t, newServer(fake))
	read := func(b *budget.Budget) (n int, err error) {
		set := selectAll(budget.NewContext(t.Context(), b), c)
		defer set.stop()
		for set.Next() {
			n++
		}
		return n, set.Err()
	}
	pool := budget.NewPool(1 << 30)
	enough := pool.NewBudget(int64(2 * size))
	for range 2 {
		n, err := read(enough)
		require.NoError(t, err)
		require.Equal(t, 2000, n)
	}
	n, err := read(enough)
	require.Zero(t, n)
	require.ErrorIs(t, err, budget.ErrExceeded)

	n, err = read(pool.NewBudget(int64(size - 1)))
	require.Positive(t, n)
	require.ErrorIs(t, err, budget.ErrExceeded)
	require.Equal(t, series.Limited, series.KindOf(err))

	n, err = read(nil)
	require.NoError(t, err)
	require.Equal(t, 2000, n)
}

func TestBudgetLabelValues(t *testing.T) {
	i := newIngester(t)
	appendFixture(t, i)
	c := dialStore(t, newServer(i))
	q, _, err := c.ChunkQuerier(t.Context(), "a", at(0), at(1e9), nil)
	require.NoError(t, err)
	defer q.Close()
	pool := budget.NewPool(1 << 30)
	_, _, err = q.LabelValues(budget.NewContext(t.Context(), pool.NewBudget(1000)), "i", &storage.LabelHints{})
	require.ErrorIs(t, err, budget.ErrExceeded)
	_, _, err = q.LabelValues(budget.NewContext(t.Context(), pool.NewBudget(1<<20)), "i", &storage.LabelHints{})
	require.NoError(t, err)
}

// Preemption releases the querier of a read whose client has stopped receiving.
func TestPreemptStalledSelect(t *testing.T) {
	chunk, err := chunkenc.FromData(chunkenc.EncXOR, make([]byte, frameBytes))
	require.NoError(t, err)
	fake, pool := &fakeReader{}, budget.NewPool(1<<30)
	for i := range 400 { // More than flow control lets through.
		ls := labels.FromStrings("n", fmt.Sprintf("%03d", i))
		fake.series = append(fake.series, newSeries(ls, chunks.Meta{Chunk: chunk}))
	}
	set := selectAll(t.Context(), dialStore(t, &readServer{ingester: fake, pool: pool}))
	defer set.stop()
	require.True(t, set.Next())
	pool.Drain(true, func() {})
	require.Eventually(t, func() bool { return fake.open.Load() == 0 }, 20*time.Second, time.Millisecond)
	for set.Next() {
	}
	require.ErrorContains(t, set.Err(), "free memory for writes")
	require.Equal(t, series.Unavailable, series.KindOf(set.Err()))
}

func newServer(ingester Reader) *readServer { return &readServer{ingester: ingester} }
