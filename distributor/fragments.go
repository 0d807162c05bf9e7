package distributor

import (
	"bytes"
	"sync"
	"sync/atomic"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// fragment is a piece of a series' raw (protobuf-encoded) labels that many series share: either the __name__ field or
// all other label fields. Each labelCache entry consists of one of each.
type fragment struct {
	raw        []byte
	nameOffset int    // Offset in raw from which the __name__ field was cut. Unused in name fragments.
	id         uint32 // Key in symbolCache. Zero until the fragment is interned.

	valueRange *outofrange.Range // Only in name fragments. Nil if the metric has none.

	// Only in name fragments: the two metadata values most recently seen with this metric name. Two are needed because
	// during an exporter rollout, the same metric arrives with the old and the new help text.
	families [2]atomic.Pointer[family]

	// Guarded by fragmentTable.mu.
	hash     uint64
	refCount int
	next     *fragment // The next fragment with the same hash.
}

// fragmentOverhead is the size of a fragment's struct and map entry, in bytes.
const fragmentOverhead = 128

func (f *fragment) size() int64 { return int64(len(f.raw)) + fragmentOverhead }

func (f *fragment) cacheFamily(fam *family) {
	f.families[1].Store(f.families[0].Swap(fam))
}

// splitLabels copies well-formed raw labels into two fragments: the first __name__ field and the rest.
func splitLabels(raw []byte) (name, rest *fragment) {
	from, to := len(raw), len(raw)
	var valueRange *outofrange.Range
	for left := raw; len(left) > 0; {
		n, value, next, err := remotewrite.NextLabel(left)
		if err != nil {
			break // Unreachable: raw has already been parsed.
		}
		if string(n) == model.MetricNameLabel {
			from, to = len(raw)-len(left), len(raw)-len(next)
			valueRange = outofrange.ForMetric(string(value))
			break
		}
		left = next
	}
	name = &fragment{raw: bytes.Clone(raw[from:to]), valueRange: valueRange}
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

func (t *fragmentTable) internOne(f *fragment) (*fragment, int64) {
	first := t.byHash[f.hash]
	for other := first; other != nil; other = other.next {
		if other.nameOffset == f.nameOffset && bytes.Equal(other.raw, f.raw) {
			other.refCount++
			return other, 0
		}
	}
	if t.byHash == nil {
		t.byHash = make(map[uint64]*fragment)
	}
	t.lastID++
	f.id, f.refCount, f.next = t.lastID, 1, first
	t.byHash[f.hash] = f
	return f, f.size()
}

// release decrements the reference counts of name and rest, and returns the number of bytes by which the table shrank.
// In-flight requests may still use a fragment after its removal.
func (t *fragmentTable) release(name, rest *fragment) int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.releaseOne(name) + t.releaseOne(rest)
}

func (t *fragmentTable) releaseOne(f *fragment) int64 {
	if f.refCount--; f.refCount > 0 {
		return 0
	}
	first := t.byHash[f.hash]
	switch {
	case first == f && f.next == nil:
		delete(t.byHash, f.hash)
	case first == f:
		t.byHash[f.hash] = f.next
	default:
		for prev := first; prev != nil; prev = prev.next {
			if prev.next == f {
				prev.next = f.next
				break
			}
		}
	}
	return f.size()
}
