package querier

import (
	"math"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/querier/quorum"
)

var _ chunkSkipper = (*quorum.Store)(nil)

// In a cluster, ingesters still hold chunks that are also in the bucket. Each must be returned once, weighted by its
// number of copies.
func TestMergeChunksDeduplicates(t *testing.T) {
	chunk := func(from int64) chunks.Meta {
		c := chunkenc.NewXORChunk()
		app, err := c.Appender()
		require.NoError(t, err)
		for at := from; at < from+10; at++ {
			app.Append(0, at, float64(at))
		}
		return chunks.Meta{Ref: chunks.ChunkRef(from << 20), MinTime: from, MaxTime: from + 9, Chunk: c}
	}
	inBucket := &seekableSeries{labels: labels.FromStrings("a", "b")}
	inBucket.add(chunk(0))
	inBucket.add(chunk(10))
	held := []chunks.Meta{chunk(10), chunk(20)}
	atIngesters := replicas.Merge(inBucket.labels, [][]chunks.Meta{held, slices.Clone(held)}, 0, math.MaxInt64)
	for _, all := range [][]storage.Series{{inBucket, atIngesters}, {atIngesters, inBucket}} {
		merged := mergeChunks(5, 27)(all...)
		require.Equal(t, inBucket.labels, merged.Labels())
		var copies []chunks.ChunkRef
		for _, c := range merged.(chunkedSeries).Weighted() {
			copies = append(copies, c.Ref)
		}
		require.Equal(t, []chunks.ChunkRef{1, 3, 2}, copies)
		at := int64(5)
		for it := merged.Iterator(nil); it.Next() != chunkenc.ValNone; at++ {
			require.Equal(t, at, it.AtT())
		}
		require.EqualValues(t, 28, at)
	}
}
