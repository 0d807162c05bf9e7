package storewire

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

// A query has one budget for all that it reads, whomever it asks and however often.
func TestBudget(t *testing.T) {
	l := &listed{}
	size := 0
	for i := range 2000 {
		chunk, err := chunkenc.FromData(chunkenc.EncXOR, make([]byte, 1000))
		require.NoError(t, err)
		ls := labels.FromStrings("n", fmt.Sprintf("%09d", i))
		l.series = append(l.series, seriesOf(ls, chunks.Meta{Chunk: chunk}))
		size += 1000 + len(series.AppendLabels(nil, ls))
	}
	c := dialStore(t, NewServer(l))
	read := func(b *Budget) (n int, err error) {
		set := selectOf(WithBudget(t.Context(), b), c)
		defer set.stop()
		for set.Next() {
			n++
		}
		return n, set.Err()
	}
	total := NewTotal(1<<30, "")
	enough := total.NewBudget(int64(2*size), "--the.flag")
	for range 2 {
		n, err := read(enough)
		require.NoError(t, err)
		require.Equal(t, 2000, n)
	}
	n, err := read(enough)
	require.Zero(t, n)
	require.ErrorIs(t, err, ErrBudget)

	n, err = read(total.NewBudget(int64(size-1), "--the.flag"))
	require.Positive(t, n)
	require.ErrorIs(t, err, ErrBudget)
	require.Equal(t, series.Limited, series.KindOf(err))
	require.ErrorContains(t, err, fmt.Sprintf("%d bytes of labels and chunks have come from other processes, at most %d (--the.flag) are allowed", size, size-1))

	n, err = read(nil)
	require.NoError(t, err)
	require.Equal(t, 2000, n)
}

// Names and values of labels count as well.
func TestBudgetOfLabels(t *testing.T) {
	i := newIngester(t)
	fill(t, i)
	c := dialStore(t, NewServer(i))
	q, _, err := c.ChunkQuerier(t.Context(), "a", at(0), at(1e9), nil)
	require.NoError(t, err)
	defer q.Close()
	_, _, err = q.LabelValues(WithBudget(t.Context(), NewTotal(1<<30, "").NewBudget(1000, "")), "i", &storage.LabelHints{})
	require.ErrorIs(t, err, ErrBudget)
	_, _, err = q.LabelValues(WithBudget(t.Context(), NewTotal(1<<30, "").NewBudget(1<<20, "")), "i", &storage.LabelHints{})
	require.NoError(t, err)
}

// All queries have one total, from which each takes what it reads until it ends. Small ones go on when it is spent.
func TestTotal(t *testing.T) {
	total := NewTotal(1000, "--the.flag")
	one, two, small := total.NewBudget(800, ""), total.NewBudget(800, ""), total.NewBudget(800, "")
	require.NoError(t, one.take(600))
	require.NoError(t, two.take(400))
	err := two.take(1)
	require.ErrorIs(t, err, ErrBudget)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "it has 1001 bytes of labels and chunks of other processes, at most 1000 (--the.flag) are allowed")
	require.NoError(t, small.take(5))
	require.Error(t, small.take(1))
	require.Equal(t, int64(1007), total.Read())

	one.End()
	require.Equal(t, int64(407), total.Read())
	require.NoError(t, two.take(300))
	two.End()
	two.End()
	small.End()
	require.NoError(t, two.take(100), "it comes too late")
	require.Zero(t, total.Read())
}
