package distributor

import (
	"bytes"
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

	value atomic.Pointer[string] // The metric name or the cluster, once a late sample has needed it.

	valueRange *outofrange.Range // Only in name fragments. Nil if the metric has none.

	// Only in name fragments: the two metadata values most recently seen with this metric name. Two are needed because
	// during an exporter rollout, the same metric arrives with the old and the new help text.
	families [2]atomic.Pointer[family]

	refCount int // Guarded by fragmentTable.mu.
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
	mu        sync.Mutex
	fragments map[fragmentKey]*fragment
	lastID    uint32
}

type fragmentKey struct {
	raw        string
	nameOffset int
}

// key shares the memory of f.raw, which is never modified.
func (f *fragment) key() fragmentKey {
	return fragmentKey{unsafe.String(unsafe.SliceData(f.raw), len(f.raw)), f.nameOffset}
}

// intern replaces the fragments of e with their shared copies, and returns the number of bytes by which the table grew.
func (t *fragmentTable) intern(e *cacheEntry) (grown int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.fragments == nil {
		t.fragments = map[fragmentKey]*fragment{}
	}
	for _, f := range []**fragment{&e.name, &e.rest} {
		if shared := t.fragments[(*f).key()]; shared != nil {
			*f = shared
		} else {
			t.lastID++
			(*f).id = t.lastID
			t.fragments[(*f).key()] = *f
			grown += (*f).size()
		}
		(*f).refCount++
	}
	return grown
}

// release undoes intern, and returns the number of bytes by which the table shrank. In-flight requests may still use a
// fragment after its removal.
func (t *fragmentTable) release(e *cacheEntry) (freed int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, f := range []*fragment{e.name, e.rest} {
		if f.refCount--; f.refCount == 0 {
			delete(t.fragments, f.key())
			freed += f.size()
		}
	}
	return freed
}
