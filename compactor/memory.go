package compactor

import (
	"runtime"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// A shard takes memory for each of its label sets. All series of a node are in one shard, so nothing bounds their
// number. A job that would not fit is therefore refused, and retried like any that has failed. Its inputs stay live.

// In percent of Config.MemoryLimit, the last 10% of which are for stacks and fragmentation.
const (
	ceilingPercent = 85 // A shard may grow the live heap to this size.
	garbagePercent = 5  // Garbage is collected to find out, if it takes the heap this much further.
	grantedPercent = 5  // A shard may always take this much, so that a busy process does not stop small jobs.
)

// checkMemory is a build.Output.CheckMemory.
func (c *Compactor) checkMemory(held, next int64) error {
	percent := c.cfg.MemoryLimit / 100
	if percent == 0 || held+next <= grantedPercent*percent {
		return nil
	}
	if _, used := c.readHeap(); used+next <= (ceilingPercent+garbagePercent)*percent {
		return nil
	}
	runtime.GC()
	runtime.GC() // The buffers in a sync.Pool survive one cycle.
	if live, _ := c.readHeap(); live+next > ceilingPercent*percent {
		return series.Errorf(series.Limited, "too many label sets for the free memory: the job needs over %d MiB, and "+
			"the process uses %d MiB; raise --memory.limit, or delete the series of a runaway label",
			(held+next)>>20, live>>20)
	}
	return nil
}

// readHeap returns the bytes that the last GC cycle found live, and those that include everything allocated since.
// Both leave out the running queries, which get only what the rest of the process leaves.
func (c *Compactor) readHeap() (live, used int64) {
	heap, queries := budget.ReadHeapStats(), c.opts.QueryMemory()
	return heap.Live - queries, heap.Used - queries
}
