package compactor

import (
	"runtime"
	runtimemetrics "runtime/metrics"

	"github.com/varvedb/varve/pkg/series"
)

// A shard takes memory for each of its label sets. All series of a node are in one shard, so nothing bounds their
// number. A job that would not fit is therefore refused, and retried like any that has failed. Its inputs stay live.

// In percent of Config.MemoryLimit. Heads are full at 70%, and the last 10% are for stacks and fragmentation.
const (
	ceilingPercent = 85 // A shard may grow the live heap to this size.
	garbagePercent = 5  // Garbage is collected to find out, if it takes the heap this much further.
	grantedPercent = 5  // A shard may always take this much, so that full memory does not stop small jobs.
)

// newMemoryCheck returns a build.Output.CheckMemory for a shard that is about to be written.
func (c *Compactor) newMemoryCheck() func(bytes int64) error {
	if c.cfg.MemoryLimit == 0 {
		return nil
	}
	percent := c.cfg.MemoryLimit / 100
	ceiling := ceilingPercent * percent
	if live, _ := c.readHeap(); live+grantedPercent*percent > ceiling { // It may include the previous shard.
		ceiling = max(ceiling, c.measureHeap()+grantedPercent*percent)
	}
	return func(bytes int64) error {
		if _, used := c.readHeap(); used+bytes <= ceiling+garbagePercent*percent {
			return nil
		}
		if live := c.measureHeap(); live+bytes > ceiling {
			return series.Errorf(series.Limited, "too many label sets for the free memory: %d MiB are in use, and the "+
				"next step needs %d MiB; raise --memory.limit, or delete the series of a runaway label", live>>20, bytes>>20)
		}
		return nil
	}
}

// measureHeap returns the bytes that are live now.
func (c *Compactor) measureHeap() int64 {
	runtime.GC()
	runtime.GC() // The buffers in a sync.Pool survive one cycle.
	live, _ := c.readHeap()
	return live
}

// readHeap returns the bytes that the last GC cycle found live, and those that include everything allocated since.
// Both leave out the running queries, which get only what the rest of the process leaves.
func (c *Compactor) readHeap() (live, used int64) {
	s := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/objects:bytes"}}
	runtimemetrics.Read(s)
	queries := c.opts.QueryMemory()
	return int64(s[0].Value.Uint64()) - queries, int64(s[1].Value.Uint64()) - queries
}
