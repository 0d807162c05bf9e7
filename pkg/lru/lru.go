// Package lru provides a cache that is limited by the size of its values.
package lru

import "sync"

// Cache evicts the less recently used of two random entries. Strict LRU would miss every time when a dashboard cycles
// through slightly more than fits, whereas this hit rate falls gradually. It is safe for concurrent use.
type Cache[K comparable, V any] struct {
	maxBytes int64

	mu      sync.Mutex // Guards the fields below.
	entries map[K]*entry[V]
	bytes   int64
	uses    uint64 // Serves as a clock.
}

type entry[V any] struct {
	value   V
	bytes   int64
	lastUse uint64
}

// New returns a cache that holds up to maxBytes, or a single larger value.
func New[K comparable, V any](maxBytes int64) *Cache[K, V] {
	return &Cache[K, V]{maxBytes: maxBytes, entries: map[K]*entry[V]{}}
}

// Get returns the value of a key, if it is cached.
func (c *Cache[K, V]) Get(key K) (value V, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil {
		return value, false
	}
	c.uses++
	e.lastUse = c.uses
	return e.value, true
}

// Put adds or replaces a value of the given size, and returns how many others it evicted. It evicts the most recently
// used entry only if no other is left.
func (c *Cache[K, V]) Put(key K, value V, bytes int64) (evicted int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.remove(key)
	for len(c.entries) > 0 && c.bytes+bytes > c.maxBytes {
		victim := c.randomKey()
		if other := c.randomKey(); c.entries[other].lastUse < c.entries[victim].lastUse {
			victim = other
		}
		// Both draws can hit the entry that was used last. Draw again then, unless no other is left.
		usedLast := c.entries[victim].lastUse == c.uses
		if !usedLast || len(c.entries) == 1 {
			c.remove(victim)
			evicted++
		}
	}
	c.uses++
	c.entries[key] = &entry[V]{value: value, bytes: bytes, lastUse: c.uses}
	c.bytes += bytes
	return evicted
}

// randomKey relies on the iteration over a map starting at a random position.
func (c *Cache[K, V]) randomKey() (key K) {
	for key = range c.entries {
		break
	}
	return key
}

func (c *Cache[K, V]) remove(key K) {
	if e := c.entries[key]; e != nil {
		c.bytes -= e.bytes
		delete(c.entries, key)
	}
}

// DeleteFunc removes the entries for whose key del returns true. It visits all of them.
func (c *Cache[K, V]) DeleteFunc(del func(K) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key := range c.entries {
		if del(key) {
			c.remove(key)
		}
	}
}

// Bytes returns the total size of the values.
func (c *Cache[K, V]) Bytes() int64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.bytes
}
