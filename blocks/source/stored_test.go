package source

import (
	"cmp"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// A Name must behave like the labels it encodes, including names on both sides of __name__, values with multi-byte
// lengths, and series without a metric name.
func TestNameMatchesLabels(t *testing.T) {
	names := []string{"Hostname", "UUID", "__name__", "cluster", "replica", strings.Repeat("z", 130)}
	values := []string{"", "", "a", "aa", "b", strings.Repeat("a", 116), strings.Repeat("a", 20_000)}
	rng, b := rand.New(rand.NewPCG(1, 2)), labels.NewScratchBuilder(0)
	var all []labels.Labels
	for range 150 {
		b.Reset()
		for _, name := range names {
			if value := values[rng.IntN(len(values))]; value != "" {
				b.Add(name, value)
			}
		}
		all = append(all, b.Labels())
	}
	parse := func(ls labels.Labels) Name { return ParseName(series.AppendLabels(nil, ls)) }
	for _, ls := range all {
		n := parse(ls)
		require.Equal(t, series.AppendLabels(nil, ls), n.AppendLabelBytes(nil))
		for _, name := range append(names, "absent") {
			require.Equal(t, ls.Get(name), n.Get(name))
		}
		for _, without := range [][]string{nil, {"replica"}, {"UUID", "replica"}, nil} {
			want := labels.NewBuilder(ls).Del(without...).Labels()
			require.True(t, labels.Equal(want, n.Build(without)))
			var replica []string
			for _, name := range without {
				replica = append(replica, ls.Get(name))
			}
			gotID, gotReplica := (&Identifier{ReplicaLabels: without}).Identify(n.Set)
			require.Equal(t, new(encoding.Hasher).ID(want), gotID)
			require.Equal(t, strings.Join(replica, "\xff"), gotReplica)
		}
		for _, other := range all {
			require.Equal(t, cmp.Compare(labels.Compare(ls, other), 0), cmp.Compare(n.Compare(parse(other)), 0))
		}
	}
}

// A chunk that several stores have must be returned once, weighted by its number of copies.
func TestMergeCollapsesCopies(t *testing.T) {
	chunk := func(from int64) chunks.Meta {
		c := chunkenc.NewXORChunk()
		app, err := c.Appender()
		require.NoError(t, err)
		for at := from; at < from+10; at++ {
			app.Append(0, at, float64(at))
		}
		return chunks.Meta{Ref: chunks.ChunkRef(from << 20), MinTime: from, MaxTime: from + 9, Chunk: c}
	}
	loaded := func(sets ...[]chunks.Meta) *Series {
		return &Series{Loader: Loaded{replicas.Merge(labels.EmptyLabels(), sets, 0, math.MaxInt64)}}
	}
	held := []chunks.Meta{chunk(10), chunk(20)}
	one, two := loaded([]chunks.Meta{chunk(0), chunk(10)}), loaded(held, slices.Clone(held))
	for _, copies := range [][]*Series{{one, two}, {two, one}} {
		merged, err := Merge(copies, 5, 27)
		require.NoError(t, err)
		var weights []chunks.ChunkRef
		for _, c := range merged.Weighted() {
			weights = append(weights, c.Ref)
		}
		require.Equal(t, []chunks.ChunkRef{1, 3, 2}, weights)
		at := int64(5)
		for it := merged.Iterator(nil); it.Next() != chunkenc.ValNone; at++ {
			require.Equal(t, at, it.AtT())
		}
		require.EqualValues(t, 28, at)
	}
}
