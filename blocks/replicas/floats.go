package replicas

import (
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/samples"
)

// AppendFloats implements samples.Reader.
// The chunks are sorted by MinTime, so it can stop at the first one that starts too late.
func (r *Series) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	mint, maxt = max(mint, r.mint), min(maxt, r.maxt)
	// from and mid are indexes into dst: [from, mid) has the merged chunks so far, and the current chunk follows. until
	// is the timestamp up to which the result is complete.
	from := dst.Len()
	until := maxt
	for i := 0; i < len(r.chunks) && r.chunks[i].MinTime <= until; i++ {
		if !dst.Needed.Overlaps(max(mint, r.chunks[i].MinTime), r.chunks[i].MaxTime) {
			continue
		}
		mid := dst.Len()
		if err := samples.Append(dst, r.chunks[i].Samples, mint, until, limit); err != nil {
			return err
		}
		if dst.Len()-mid >= limit { // the chunk may have more samples, so the result is complete only up to here
			until = dst.Times[dst.Len()-1]
		}
		if agree := dst.Merge(from, mid); !agree { // start over with the iterator, which votes on conflicts
			dst.Truncate(from)
			return samples.AppendByIterator(dst, r, mint, maxt, limit)
		}
	}
	// Earlier chunks may have added samples after until. A chunk that stopped at the limit would leave holes among
	// them.
	dst.Clip(from, math.MinInt64, until)
	return nil
}

// HasHistograms implements samples.Reader.
func (r *Series) HasHistograms() bool {
	return slices.ContainsFunc(r.chunks, func(c Chunk) bool { return samples.HasHistograms(c.Samples) })
}
