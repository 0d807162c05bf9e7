package block

import (
	"runtime"
	"slices"
	"sync"
	"unsafe"
	"weak"

	"github.com/prometheus/prometheus/model/labels"
)

// The manifests of a tenant repeat the same selectors and label names day after day, and a parsed selector takes
// kilobytes. Like the table of package unique, these tables change nothing but the memory that is used.
var (
	sharedSelectors     sliceTable[*labels.Matcher] // By text.
	sharedSelectorLists sliceTable[Selector]        // By JSON.
	sharedLabelNames    sliceTable[string]          // By the joined names.
)

// sliceTable interns immutable slices. An entry lasts for as long as its slice is in use, so unlike with package
// unique, users need not keep a handle.
type sliceTable[T any] struct {
	entries sync.Map // From string to weakSlice[T].
}

type weakSlice[T any] struct {
	first weak.Pointer[T]
	len   int
}

// get returns the slice that has been put under a key, or nil if there is none or it is no longer in use.
func (t *sliceTable[T]) get(key string) []T {
	value, ok := t.entries.Load(key)
	if !ok {
		return nil
	}
	entry := value.(weakSlice[T])
	first := entry.first.Value()
	if first == nil {
		return nil
	}
	return unsafe.Slice(first, entry.len)
}

// put stores and returns a copy of s. It replaces any entry that a concurrent call has made for the key.
func (t *sliceTable[T]) put(key string, s []T) []T {
	if len(s) == 0 {
		return s
	}
	s = slices.Clip(slices.Clone(s)) // Without spare capacity, an append cannot write to the shared array.
	entry := weakSlice[T]{first: weak.Make(&s[0]), len: len(s)}
	t.entries.Store(key, entry)
	runtime.AddCleanup(&s[0], func(key string) { t.entries.CompareAndDelete(key, entry) }, key)
	return s
}
