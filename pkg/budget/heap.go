package budget

import "runtime/metrics"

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
