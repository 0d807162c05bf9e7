package ingester

import runtimemetrics "runtime/metrics"

// heap is the memory of this process that holds objects, in bytes.
type heap struct {
	live int64 // what the last collection found in use
	used int64 // that, and what was allocated since, in use or not
}

func heapNow() heap {
	s := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}}
	runtimemetrics.Read(s)
	return heap{live: int64(s[0].Value.Uint64()), used: int64(s[1].Value.Uint64())}
}

// full tells whether new series have to wait: while four fifths of the limit are in use,
// and after that until a collection finds less than thirteen twentieths. With a fifth of headroom at most
// between two collections (cmd/varve) garbage alone does not come so far, and the rest of
// the limit is for all that is no object: stacks, free parts of pages, the collector.
func (h heap) full(was bool, limit int64) bool {
	if limit == 0 {
		return false
	}
	return h.used > limit/5*4 || was && h.live > limit/20*13
}
