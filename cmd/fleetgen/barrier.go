package main

import (
	"math"
	"sync"
)

// skewBarrier bounds how far senders drift apart in sample time, because receivers reject samples that are much older
// than their newest one.
type skewBarrier struct {
	mu        sync.Mutex // guards the fields below
	cond      *sync.Cond
	positions []int64 // sample time that each sender has reached
	maxSkew   int64   // maximum lead over the slowest sender, in milliseconds
	stopped   bool
}

func newSkewBarrier(senders int, skew int64) *skewBarrier {
	b := &skewBarrier{positions: make([]int64, senders), maxSkew: max(skew, 0)}
	b.cond = sync.NewCond(&b.mu)
	return b
}

// tryAdvance advances sender i to t and reports whether it may proceed.
func (b *skewBarrier) tryAdvance(i int, t int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.advanceLocked(i, t)
}

// wait advances sender i to t and blocks until it may proceed or stop is called.
func (b *skewBarrier) wait(i int, t int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for !b.advanceLocked(i, t) {
		b.cond.Wait()
	}
}

func (b *skewBarrier) advanceLocked(i int, t int64) bool {
	if b.positions[i] != t {
		b.positions[i] = t
		b.cond.Broadcast()
	}
	return b.stopped || t <= b.minLocked()+b.maxSkew
}

func (b *skewBarrier) minLocked() int64 {
	m := int64(math.MaxInt64)
	for _, t := range b.positions {
		m = min(m, t)
	}
	return m
}

// slowest returns the sample time that all senders have reached.
func (b *skewBarrier) slowest() int64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	if m := b.minLocked(); m != math.MaxInt64 {
		return m
	}
	return 0
}

// finish removes sender i, so that it no longer blocks the others.
func (b *skewBarrier) finish(i int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.positions[i] = math.MaxInt64
	b.cond.Broadcast()
}

// stop unblocks all senders permanently.
func (b *skewBarrier) stop() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.stopped = true
	b.cond.Broadcast()
}
