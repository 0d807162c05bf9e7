package budget

import (
	"math"
	"runtime/debug"
	"runtime/metrics"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// HeapStats describes the process's heap, in bytes.
type HeapStats struct {
	Live int64 // Objects marked live by the last GC cycle.
	Used int64 // Live objects plus everything allocated since, including garbage.
}

// ReadHeapStats asks the runtime.
func ReadHeapStats() HeapStats {
	return HeapStats{
		Live: readRuntimeMetric("/gc/heap/live:bytes"),
		Used: readRuntimeMetric("/memory/classes/heap/objects:bytes"),
	}
}

func readRuntimeMetric(name string) int64 {
	sample := []metrics.Sample{{Name: name}}
	metrics.Read(sample)
	return int64(sample[0].Value.Uint64())
}

// MemoryUsage returns the bytes that the runtime counts toward its memory limit, and that limit.
func MemoryUsage() (used, limit int64) {
	released := readRuntimeMetric("/memory/classes/heap/released:bytes")
	total := readRuntimeMetric("/memory/classes/total:bytes")
	return total - released, readRuntimeMetric("/gc/gomemlimit:bytes")
}

// DefaultMemoryLimit returns GOMEMLIMIT if it is set, or else 90% of the cgroup's or host's memory. If that is unknown,
// memory is unlimited.
func DefaultMemoryLimit() int64 {
	if limit := debug.SetMemoryLimit(-1); limit != math.MaxInt64 {
		return limit
	}
	available, err := memlimit.ApplyFallback(memlimit.FromCgroup, memlimit.FromSystem)()
	if err != nil || available > math.MaxInt64 {
		return math.MaxInt64
	}
	return int64(available / 10 * 9)
}

// RuntimeLimit returns the Go runtime's part of --memory.limit. The runtime lets garbage fill all of it, may briefly
// exceed it, and does not count the program's static data.
func RuntimeLimit(limit int64) int64 {
	if limit == math.MaxInt64 { // Unlimited.
		return limit
	}
	return limit - min(limit/32, 32<<20)
}
