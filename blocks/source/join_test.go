package source

import (
	"cmp"
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/blocks/encoding"
)

// streamOf returns a stream of the batches, which then ends with err.
func streamOf(err error, batches ...*Batch) Stream {
	return func() (*Batch, error) {
		if len(batches) == 0 {
			return nil, err
		}
		next := batches[0]
		batches = batches[1:]
		return next, nil
	}
}

// A join returns each series once with all its copies, however the streams are divided into batches. A batch is done
// only after its last series has been read.
func TestJoin(t *testing.T) {
	type entry struct {
		metric string
		id     encoding.ID
		from   int64
		batch  uint32
	}
	compareSeries := func(a, b entry) int { return cmp.Or(cmp.Compare(a.metric, b.metric), a.id.Compare(b.id)) }
	rapid.Check(t, func(t *rapid.T) {
		var want, got []entry
		var done []int // By batch.
		streams := make([]Stream, rapid.IntRange(0, 6).Draw(t, "streams"))
		for i := range streams {
			from := rapid.Int64Range(0, 2).Draw(t, "from")
			var batches []*Batch
			for _, metric := range []string{"", "a", "b"} {
				// An ID may repeat within a stream, as it does for HA replicas.
				ids := rapid.SliceOfN(rapid.Uint64Range(0, 5), 0, 6).Draw(t, "IDs")
				slices.Sort(ids)
				for part := range slices.Chunk(ids, rapid.IntRange(1, 4).Draw(t, "batch size")) {
					index := uint32(len(done))
					done = append(done, 0)
					b := &Batch{Metric: metric, From: from, Done: func() { done[index]++ }}
					for _, n := range part {
						id := encoding.ID{Locality: n / 2, Hash: n % 2}
						// Row carries the number of the batch, so that each copy shows where it came from.
						b.Refs = append(b.Refs, Ref{ID: id, Row: index})
						want = append(want, entry{metric, id, from, index})
					}
					batches = append(batches, b)
				}
			}
			streams[i] = streamOf(nil, batches...)
		}
		slices.SortStableFunc(want, func(a, b entry) int { return cmp.Or(compareSeries(a, b), cmp.Compare(a.from, b.from)) })

		join := NewJoin(streams)
		for join.Next() {
			for i, c := range join.Copies {
				e := entry{join.Metric, c.ID, c.From, c.Row}
				continuesSeries := len(got) > 0 && compareSeries(got[len(got)-1], e) == 0
				require.Equal(t, i > 0, continuesSeries, "each step must have all copies of exactly one series")
				require.Zero(t, done[c.Row])
				got = append(got, e)
			}
		}
		require.NoError(t, join.Err())
		require.Equal(t, want, got)
		for batch, calls := range done {
			require.Equal(t, 1, calls, "calls of Done for batch %d", batch)
		}
	})
}

// The batch that failed might have had another copy of the current series, so that series must not be returned.
func TestJoinStopsAtError(t *testing.T) {
	batch := &Batch{Refs: []Ref{{ID: encoding.ID{Hash: 1}}, {ID: encoding.ID{Hash: 2}}}}
	errBroken := errors.New("broken")
	join := NewJoin([]Stream{streamOf(errBroken, batch), streamOf(nil, batch)})
	// Series 1 is complete. Series 2 ends its batch, so the join must read on, and meets the error.
	require.True(t, join.Next())
	require.False(t, join.Next())
	require.False(t, join.Next())
	require.ErrorIs(t, join.Err(), errBroken)

	join = NewJoin([]Stream{streamOf(nil, batch), streamOf(errBroken)})
	require.False(t, join.Next())
	require.ErrorIs(t, join.Err(), errBroken)
}
