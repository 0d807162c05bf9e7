package storerpc

import (
	"fmt"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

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
	read := func(b *Budget) (n int, err error) {
		set := selectAll(WithBudget(t.Context(), b), c)
		defer set.stop()
		for set.Next() {
			n++
		}
		return n, set.Err()
	}
	pool := NewPool(1<<30, "")
	enough := pool.NewBudget(int64(2*size), "--the.flag")
	for range 2 {
		n, err := read(enough)
		require.NoError(t, err)
		require.Equal(t, 2000, n)
	}
	n, err := read(enough)
	require.Zero(t, n)
	require.ErrorIs(t, err, ErrBudget)

	n, err = read(pool.NewBudget(int64(size-1), "--the.flag"))
	require.Positive(t, n)
	require.ErrorIs(t, err, ErrBudget)
	require.Equal(t, series.Limited, series.KindOf(err))
	require.ErrorContains(t, err, fmt.Sprintf("query fetched %d bytes, limit is %d (--the.flag)", size, size-1))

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
	pool := NewPool(1<<30, "")
	_, _, err = q.LabelValues(WithBudget(t.Context(), pool.NewBudget(1000, "")), "i", &storage.LabelHints{})
	require.ErrorIs(t, err, ErrBudget)
	_, _, err = q.LabelValues(WithBudget(t.Context(), pool.NewBudget(1<<20, "")), "i", &storage.LabelHints{})
	require.NoError(t, err)
}

// Budgets hold pool capacity until released. Small queries may exceed the pool.
func TestPool(t *testing.T) {
	pool := NewPool(1000, "--the.flag")
	one, two, small := pool.NewBudget(800, ""), pool.NewBudget(800, ""), pool.NewBudget(800, "")
	require.NoError(t, one.charge(600))
	require.NoError(t, two.charge(400))
	err := two.charge(1)
	require.ErrorIs(t, err, ErrBudget)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "in-flight queries fetched 1001 bytes, limit is 1000 (--the.flag)")
	require.NoError(t, small.charge(5)) // a query counts as small up to 1/200 of the pool
	require.Error(t, small.charge(1))
	require.Equal(t, int64(1007), pool.Used())

	one.Release()
	require.Equal(t, int64(407), pool.Used())
	require.NoError(t, two.charge(300))
	two.Release()
	two.Release()
	small.Release()
	require.NoError(t, two.charge(100), "charge after Release must be ignored")
	require.Zero(t, pool.Used())
}
