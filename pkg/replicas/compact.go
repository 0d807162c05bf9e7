package replicas

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// Chunks returns the whole series as non-overlapping chunks. Overlapping chunks are re-encoded, using floatEnc
// (chunkenc.EncXOR or EncXOR2) for float samples. A multi-chunk histogram series is always re-encoded, because each
// counter reset header refers to the previous chunk of the same replica.
func (r *Series) Chunks(floatEnc chunkenc.Encoding) ([]chunks.Meta, error) {
	if len(r.chunks) > 1 && slices.ContainsFunc(r.chunks, isHistogram) {
		return r.encode(r.chunks, floatEnc, nil)
	}
	var out []chunks.Meta
	var err error
	for start := 0; start < len(r.chunks); {
		end, maxTime := start+1, r.chunks[start].MaxTime
		for end < len(r.chunks) && r.chunks[end].MinTime <= maxTime {
			maxTime = max(maxTime, r.chunks[end].MaxTime)
			end++
		}
		if end == start+1 {
			out = append(out, r.chunks[start])
		} else if out, err = r.encode(r.chunks[start:end], floatEnc, out); err != nil {
			return nil, err
		}
		start = end
	}
	return out, nil
}

func isHistogram(m chunks.Meta) bool {
	enc := m.Chunk.Encoding()
	return enc != chunkenc.EncXOR && enc != chunkenc.EncXOR2
}

// encode merges metas and appends the resulting chunks to dst.
func (r *Series) encode(metas []chunks.Meta, floatEnc chunkenc.Encoding, dst []chunks.Meta) ([]chunks.Meta, error) {
	s := &Series{labels: r.labels, chunks: metas, numReplicas: r.numReplicas, mint: math.MinInt64, maxt: math.MaxInt64}
	it := storage.NewSeriesToChunkEncoderWithFloatEncoding(s, floatEnc).Iterator(nil)
	for it.Next() {
		dst = append(dst, it.At())
	}
	return dst, it.Err()
}
