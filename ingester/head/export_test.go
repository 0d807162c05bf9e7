package head

import "github.com/prometheus/prometheus/tsdb/chunkenc"

// ChecksumOf returns the Series.Checksum that the samples of one hour should have.
func ChecksumOf(it chunkenc.Iterator) uint64 {
	var sums hourSums
	for typ := it.Next(); typ != chunkenc.ValNone; typ = it.Next() {
		sums.add(new(sampleAt(it, typ)), it.AtT())
	}
	return sums[0]
}
