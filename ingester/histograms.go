package ingester

import (
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/ingester/head"
)

// histogramMemory estimates what the series of a head need for the buckets of native histograms. An open chunk keeps
// the buckets of its latest sample decoded, so one series can take as much as a thousand series of floats. After a
// start, a series counts from its next sample. It is safe for concurrent use.
type histogramMemory struct {
	total    atomic.Int64 // In bytes.
	bySeries sync.Map     // From the series ID to the int64 size of its largest histogram.
}

// observe accounts for a histogram that has been appended to a series.
func (m *histogramMemory) observe(id uint64, s *head.Sample) {
	size := int64(s.Size())
	if size <= seriesBytes { // It is not worth a lookup and an entry in the map.
		return
	}
	if largest, ok := m.bySeries.Load(id); ok && largest.(int64) >= size {
		return
	}
	previous, _ := m.bySeries.Swap(id, size)
	previousSize, _ := previous.(int64)
	m.total.Add(size - previousSize)
}

// remove accounts for a series that has left the head.
func (m *histogramMemory) remove(id uint64) {
	if size, ok := m.bySeries.LoadAndDelete(id); ok {
		m.total.Add(-size.(int64))
	}
}
