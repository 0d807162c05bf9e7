package replicas

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// Chunks returns the whole series as non-overlapping chunks. Overlapping chunks are re-encoded, with float
// (chunkenc.EncXOR or EncXOR2) for float samples. A multi-chunk histogram series is always re-encoded, because each
// counter reset header refers to the previous chunk of the same replica.
func (r *Series) Chunks(float chunkenc.Encoding) ([]chunks.Meta, error) {
	if len(r.chunks) > 1 && slices.ContainsFunc(r.chunks, isHistogram) {
		return r.encode(r.chunks, float, nil)
	}
	var all []chunks.Meta
	var err error
	for start := 0; start < len(r.chunks); {
		end, last := start+1, r.chunks[start].MaxTime
		for end < len(r.chunks) && r.chunks[end].MinTime <= last {
			last = max(last, r.chunks[end].MaxTime)
			end++
		}
		if end == start+1 {
			all = append(all, r.chunks[start])
		} else if all, err = r.encode(r.chunks[start:end], float, all); err != nil {
			return nil, err
		}
		start = end
	}
	return all, nil
}

func isHistogram(m chunks.Meta) bool {
	switch m.Chunk.Encoding() {
	case chunkenc.EncXOR, chunkenc.EncXOR2:
		return false
	}
	return true
}

// encode merges metas and appends the resulting chunks to dst.
func (r *Series) encode(metas []chunks.Meta, float chunkenc.Encoding, dst []chunks.Meta) ([]chunks.Meta, error) {
	part := &Series{labels: r.labels, chunks: metas, numReplicas: r.numReplicas, mint: math.MinInt64, maxt: math.MaxInt64}
	it := storage.NewSeriesToChunkEncoderWithFloatEncoding(part, float).Iterator(nil)
	for it.Next() {
		dst = append(dst, it.At())
	}
	return dst, it.Err()
}
