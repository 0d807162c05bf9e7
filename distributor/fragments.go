package distributor

import (
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// fragment is a piece of a series' raw (protobuf-encoded) labels that many series share: either the __name__ field or
// all other label fields. Each labelCache entry consists of one of each.
//
// Outside of GPU metrics, there is a fragment for about every third series, so the struct is kept to 64 bytes.
type fragment struct {
	// The bytes before and after the place from which the __name__ field was cut. Equal labels with the name in another
	// place are a different fragment. A name fragment has all of its bytes after that place.
	//
	// INVARIANT: The pointers only ever move to equal, immutable bytes (see borrow.go), so readers need no lock.
	beforeData, afterData atomic.Pointer[byte]
	beforeLen, afterLen   uint32

	value atomic.Pointer[string] // Caches the metric name or the cluster; see firstValue in late.go.

	valueRange *outofrange.Range // The plausible values of a GPU metric, or nil. Only in name fragments.

	// Only in name fragments: the two metadata values most recently seen with this metric name. Two are needed because
	// during an exporter rollout, the same metric arrives with the old and the new help text.
	families *[2]atomic.Pointer[family]

	id       uint32      // Key in symbolCache. Zero until the fragment is interned.
	refCount uint32      // Guarded by fragmentTable.mu. Zero unless the fragment is in the table.
	borrowed atomic.Bool // The bytes belong to the LabelStore. Set under fragmentTable.mu.
}

// fragmentOverhead is the size of a fragment's struct and its share of the table, in bytes.
const fragmentOverhead = 96

func (f *fragment) before() []byte { return unsafe.Slice(f.beforeData.Load(), f.beforeLen) }
func (f *fragment) after() []byte  { return unsafe.Slice(f.afterData.Load(), f.afterLen) }
func (f *fragment) len() int       { return int(f.beforeLen) + int(f.afterLen) }

// Key implements source.Keyed.
func (f *fragment) Key() source.SetKey { return keyOf(f.before(), f.after()) }

// pointTo makes f use the memory of key, which must have the bytes of f, and must never change.
func (f *fragment) pointTo(key source.SetKey) {
	f.beforeData.Store(unsafe.StringData(key.BeforeName()))
	f.afterData.Store(unsafe.StringData(key.AfterName()))
}

// size returns the bytes that f takes of the cache's budget.
func (f *fragment) size() int64 {
	if f.borrowed.Load() {
		return fragmentOverhead
	}
	return int64(f.len()) + fragmentOverhead
}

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
func newFragment(key source.SetKey) *fragment {
	f := &fragment{beforeLen: uint32(len(key.BeforeName())), afterLen: uint32(len(key.AfterName()))}
	copied := source.NewLabelSet(key)
	f.pointTo(copied.Key())

	if f.afterLen == 0 { // This may be the name fragment of a series that gets its name from relabeling.
		f.families = new([2]atomic.Pointer[family])
		return f
	}
	if name, value, _, err := remotewrite.NextLabel(f.after()); err == nil && string(name) == model.MetricNameLabel {
		f.families = new([2]atomic.Pointer[family])
		f.valueRange = outofrange.ForMetric(string(value))
	}
	return f
}

// fragmentTable interns the fragments of a cache's entries.
type fragmentTable struct {
	mu        sync.Mutex
	fragments *source.SetTable[*fragment]
	lastID    uint32
}

// keyOf returns a key that is valid while the slices are unchanged.
func keyOf(before, after []byte) source.SetKey {
	view := func(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }
	return source.NewSetKey(view(before), view(after))
}

// intern returns the shared fragment for a key, and the number of bytes by which the table grew.
func (t *fragmentTable) intern(key source.SetKey) (f *fragment, grown int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f = t.fragments.Get(key)
	if f == nil {
		f = newFragment(key)
		t.lastID++
		f.id = t.lastID
		t.fragments.Add(f)
		grown = f.size()
	}
	f.refCount++
	return f, grown
}

// all returns the fragments that are in the table now.
func (t *fragmentTable) all() []*fragment {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.fragments.Values()
}

// borrow replaces the bytes of f with the equal ones of stored, and refunds them to budget. It does that under the
// lock, because the budget may be closed as soon as f has been released.
func (t *fragmentTable) borrow(f *fragment, stored source.SetKey, budget cacheBudget) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if f.refCount == 0 { // It has been evicted, and refunded in full.
		return
	}
	if invariants.Enabled && stored != f.Key() {
		invariants.Failf("fragment %d would borrow bytes that differ from its own", f.id)
	}
	oldSize := f.size()
	f.pointTo(stored)
	f.borrowed.Store(true)
	budget.Add(f.size() - oldSize)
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
	t.fragments.Delete(f.Key())
	return f.size()
}
