package replicas

import (
	"math"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Compact returns the samples of one replica as encoded chunks that do not overlap. When Merge later resolves
// conflicting values by Chunk.Weight, the replica then counts only once. Compact modifies the slice, and re-encodes the
// samples only if it must.
func Compact(all []Chunk) ([]Chunk, error) {
	merged := Merge(all, math.MinInt64, math.MaxInt64)
	all = merged.chunks
	for i := range all {
		// Merge has added up the weights of identical chunks, but here they all come from the same replica.
		all[i].Weight = 1
		encoding, _ := all[i].encoded()
		overlapsPrevious := i > 0 && all[i].MinTime <= all[i-1].MaxTime
		// EncNone stands for samples that are not a chunkenc.Chunk, and so have no bytes to pass on.
		if encoding == chunkenc.EncNone || overlapsPrevious {
			return Encode(merged)
		}
	}
	return all, nil
}

// Encode returns samples as encoded chunks of one replica.
func Encode(samples chunkenc.Iterable) (encoded []Chunk, err error) {
	s := &storage.SeriesEntry{SampleIteratorFn: samples.Iterator}
	it := storage.NewSeriesToChunkEncoderWithFloatEncoding(s, chunkenc.EncXOR2).Iterator(nil)
	for it.Next() {
		encoded = append(encoded, FromMeta(it.At()))
	}
	return encoded, it.Err()
}
