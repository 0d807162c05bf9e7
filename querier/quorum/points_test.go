package quorum

import (
	"slices"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/stretchr/testify/require"
)

type point struct {
	t int64
	v float64
}

// encodeChunks encodes sorted points into chunks of at most n samples.
func encodeChunks(t require.TestingT, points []point, n int) (metas []chunks.Meta) {
	for part := range slices.Chunk(points, n) {
		c := chunkenc.NewXORChunk()
		app, err := c.Appender()
		require.NoError(t, err)
		for _, p := range part {
			app.Append(0, p.t, p.v)
		}
		metas = append(metas, chunks.Meta{MinTime: part[0].t, MaxTime: part[len(part)-1].t, Chunk: c})
	}
	return metas
}

func readPoints(t require.TestingT, it chunkenc.Iterator) (points []point) {
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		at, v := it.At()
		require.Equal(t, at, it.AtT())
		points = append(points, point{at, v})
	}
	require.NoError(t, it.Err())
	require.Equal(t, chunkenc.ValNone, it.Next(), "iterator must stay exhausted")
	return points
}
