package main

import (
	"sync"
	"time"
)

// anonymousMemory tracks the sum of RssAnon over the processes of a store, through restarts. Unlike RSS, it excludes
// mapped files, which the kernel can evict. The kernel keeps no peak of it, so it is sampled.
type anonymousMemory struct {
	mu      sync.Mutex
	sum     int64 // of the last sample of each running process, in bytes
	highest int64 // of sum
}

// watch samples a process until it exits.
func (m *anonymousMemory) watch(p *process) {
	ticker := time.NewTicker(100 * time.Millisecond)
	defer ticker.Stop()
	var previous int64
	for {
		// A process that is exiting has no such field, and counts as 0.
		size, _ := readKilobytes(p.procFile("status"), "RssAnon")
		m.add(size - previous)
		previous = size
		select {
		case <-ticker.C:
		case <-p.exited:
			m.add(-previous)
			return
		}
	}
}

func (m *anonymousMemory) add(delta int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sum += delta
	m.highest = max(m.highest, m.sum)
}

func (m *anonymousMemory) current() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.sum
}

func (m *anonymousMemory) peak() int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.highest
}
