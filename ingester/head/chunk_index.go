package head

import (
	"hash/crc32"
	"iter"
	"sort"
	"unsafe"
)

// chunkIndex finds the chunks of a long chunkList by time. Without it, each search for a duplicate would read the whole
// list, and a series can have a chunk for each of a million samples. The zero value indexes an empty list.
type chunkIndex struct {
	list chunkList
	// runs divides the list into sequences that are sorted by time and do not overlap. There are only a few, because the
	// chunks of late samples are written in order too; see lateSamples.
	runs [][]segment
}

// segment is the part list[from:to] of a chunkIndex: consecutive chunks of about targetPageSize bytes in total.
type segment struct {
	times    Range
	from, to int
	checksum uint32 // A chunk file can be damaged after it has been indexed.
}

// minIndexedBytes is the size from which a chunkList is worth indexing. A page of this size has only one series.
const minIndexedBytes = 8 * targetPageSize

// extend indexes list, which must start with the list that has been indexed so far.
func (x *chunkIndex) extend(list chunkList) {
	for from := len(x.list); from < len(list); {
		c, rest := list[from:].cut()
		to := len(list) - len(rest)
		seg := x.segmentFor(c, from)
		seg.times = seg.times.union(c.times)
		seg.to = to
		seg.checksum = crc32.Update(seg.checksum, castagnoli, list[from:to])
		from = to
	}
	x.list = list
}

// segmentFor returns the segment to which the chunk at the given offset belongs: the last segment of the first run that
// ends before the chunk. It adds a segment or a run if necessary.
func (x *chunkIndex) segmentFor(c chunk, offset int) *segment {
	next := segment{times: emptyRange(), from: offset}
	for i, run := range x.runs {
		last := &run[len(run)-1]
		if last.times.Max >= c.times.Min {
			continue
		}
		if last.to == offset && last.to-last.from < targetPageSize {
			return last
		}
		x.runs[i] = append(run, next)
		return &x.runs[i][len(run)]
	}
	x.runs = append(x.runs, []segment{next})
	return &x.runs[len(x.runs)-1][0]
}

// around yields the first segment of each run that does not end before t.
func (x *chunkIndex) around(t int64) iter.Seq[segment] {
	return func(yield func(segment) bool) {
		for _, run := range x.runs {
			i := sort.Search(len(run), func(i int) bool { return run[i].times.Max >= t })
			if i < len(run) && !yield(run[i]) {
				return
			}
		}
	}
}

// intact reports whether a segment is the same as when it was indexed.
func (x *chunkIndex) intact(seg segment) bool {
	return guardRead(func() bool { return crc32.Checksum(x.list[seg.from:seg.to], castagnoli) == seg.checksum })
}

// indexBytes approximates the memory of the chunkIndex of a list.
func indexBytes(list chunkList) int {
	return len(list) / targetPageSize * int(unsafe.Sizeof(segment{}))
}
