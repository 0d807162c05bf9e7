package distributor

import (
	"bytes"
	"sync"
	"sync/atomic"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// fragment is a piece of raw labels that many series share: either the __name__ field or all other label fields.
type fragment struct {
	raw        []byte
	nameOffset int    // For the other labels: the offset in raw at which the __name__ field belongs.
	id         uint32 // Key in symbolCache. Zero until the fragment is interned.

	// For a name: the two most recent metadata entries. During an exporter rollout, series of the same name arrive with
	// two different help texts.
	families [2]atomic.Pointer[family]

	// Guarded by fragmentTable.mu.
	hash     uint64
	refCount int
	next     *fragment // The next fragment with the same hash.
}

// fragmentOverhead is the size of a fragment's struct and map entry, in bytes.
const fragmentOverhead = 128

func (p *fragment) size() int64 { return int64(len(p.raw)) + fragmentOverhead }

// cacheFamily records f as the most recent metadata of the name p.
func (p *fragment) cacheFamily(f *family) {
	p.families[1].Store(p.families[0].Swap(f))
}

// splitLabels copies well-formed raw labels into two fragments: the first __name__ field and the rest.
func splitLabels(raw []byte) (name, rest *fragment) {
	from, to := len(raw), len(raw)
	for left := raw; len(left) > 0; {
		n, _, next, err := remotewrite.NextLabel(left)
		if err != nil {
			break // Unreachable: raw has already been parsed.
		}
		if string(n) == model.MetricNameLabel {
			from, to = len(raw)-len(left), len(raw)-len(next)
			break
		}
		left = next
	}
	name = &fragment{raw: bytes.Clone(raw[from:to])}
	rest = &fragment{nameOffset: from, raw: append(bytes.Clone(raw[:from]), raw[to:]...)}
	return name, rest
}

// fragmentTable interns the fragments of a cache's entries. The zero value is ready to use.
type fragmentTable struct {
	mu     sync.Mutex
	byHash map[uint64]*fragment
	lastID uint32
}

// intern returns the shared copies of name and rest, incrementing their reference counts, and the number of bytes by
// which the table grew.
func (t *fragmentTable) intern(hash func([]byte) uint64, name, rest *fragment) (*fragment, *fragment, int64) {
	name.hash, rest.hash = hash(name.raw), hash(rest.raw)
	t.mu.Lock()
	defer t.mu.Unlock()
	name, n := t.internOne(name)
	rest, r := t.internOne(rest)
	return name, rest, n + r
}

func (t *fragmentTable) internOne(p *fragment) (*fragment, int64) {
	first := t.byHash[p.hash]
	for other := first; other != nil; other = other.next {
		if other.nameOffset == p.nameOffset && bytes.Equal(other.raw, p.raw) {
			other.refCount++
			return other, 0
		}
	}
	if t.byHash == nil {
		t.byHash = make(map[uint64]*fragment)
	}
	t.lastID++
	p.id, p.refCount, p.next = t.lastID, 1, first
	t.byHash[p.hash] = p
	return p, p.size()
}

// release decrements the reference counts of name and rest, and returns the number of bytes by which the table shrank.
// In-flight requests may still use a fragment after its removal.
func (t *fragmentTable) release(name, rest *fragment) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.releaseOne(name) + t.releaseOne(rest)
}

func (t *fragmentTable) releaseOne(p *fragment) int64 {
	if p.refCount--; p.refCount > 0 {
		return 0
	}
	first := t.byHash[p.hash]
	switch {
	case first == p && p.next == nil:
		delete(t.byHash, p.hash)
	case first == p:
		t.byHash[p.hash] = p.next
	default:
		for prev := first; prev != nil; prev = prev.next {
			if prev.next == p {
				prev.next = p.next
				break
			}
		}
	}
	return p.size()
}
