package distributor

import (
	"sync"
	"sync/atomic"
	"unsafe"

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

	value atomic.Pointer[string] // Caches the metric name or the cluster; see firstValue in late.go.

	valueRange *outofrange.Range // The plausible values of a GPU metric, or nil. Only in name fragments.

	// Only in name fragments: the two metadata values most recently seen with this metric name. Two are needed because
	// during an exporter rollout, the same metric arrives with the old and the new help text.
	families [2]atomic.Pointer[family]

	refCount int // Guarded by fragmentTable.mu.
}

// fragmentOverhead is the size of a fragment's struct and map entry, in bytes.
const fragmentOverhead = 128

func (f *fragment) size() int64 { return int64(len(f.raw)) + fragmentOverhead }

func (f *fragment) cacheFamily(fam *family) {
	previous := f.families[0].Swap(fam)
	f.families[1].Store(previous)
}

// cutName slices raw labels around the first __name__ field. If there is none, the result before is all of raw.
func cutName(raw []byte) (before, name, after []byte) {
	for left := raw; len(left) > 0; {
		label, _, next, err := remotewrite.NextLabel(left)
		if err != nil {
			break // Validation will report it.
		}
		if string(label) == model.MetricNameLabel {
			start := len(raw) - len(left)
			end := len(raw) - len(next)
			return raw[:start], raw[start:end], next
		}
		left = next
	}
	return raw, nil, nil
}

// newFragment returns a fragment with a copy of key.
func newFragment(key fragmentKey) *fragment {
	f := &fragment{raw: []byte(key.before + key.after), nameOffset: len(key.before)}
	if name, value, _, err := remotewrite.NextLabel(f.raw); err == nil && string(name) == model.MetricNameLabel {
		f.valueRange = outofrange.ForMetric(string(value))
	}
	return f
}

// fragmentTable interns the fragments of a cache's entries. The zero value is ready to use.
type fragmentTable struct {
	mu        sync.Mutex
	fragments map[fragmentKey]*fragment
	lastID    uint32
}

// fragmentKey holds the bytes of a fragment before and after its nameOffset.
// The offset is part of the key, because equal labels with the name in another place are different raw labels.
type fragmentKey struct{ before, after string }

// keyOf returns a key that is valid while the slices are unchanged.
func keyOf(before, after []byte) fragmentKey {
	view := func(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }
	return fragmentKey{before: view(before), after: view(after)}
}

// key shares the memory of f.raw, which is never modified.
func (f *fragment) key() fragmentKey { return keyOf(f.raw[:f.nameOffset], f.raw[f.nameOffset:]) }

// intern returns the shared fragment for a key, and the number of bytes by which the table grew.
func (t *fragmentTable) intern(key fragmentKey) (f *fragment, grown int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.fragments == nil {
		t.fragments = map[fragmentKey]*fragment{}
	}
	f = t.fragments[key]
	if f == nil {
		f = newFragment(key)
		t.lastID++
		f.id = t.lastID
		t.fragments[f.key()] = f
		grown = f.size()
	}
	f.refCount++
	return f, grown
}

// release undoes intern for both fragments of e, and returns the number of bytes by which the table shrank. In-flight
// requests may still use a fragment after its removal.
func (t *fragmentTable) release(e *cacheEntry) (freed int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.releaseFragment(e.name) + t.releaseFragment(e.rest)
}

// releaseFragment drops one reference to f. The caller must hold t.mu.
func (t *fragmentTable) releaseFragment(f *fragment) (freed int64) {
	f.refCount--
	if f.refCount != 0 {
		return 0
	}
	delete(t.fragments, f.key())
	return f.size()
}
