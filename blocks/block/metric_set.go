package block

import (
	"bytes"
	"iter"
	"math/bits"
	"slices"
	"unique"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
)

// dictionary lists metric names for the sets of a manifest. The handles make all manifests share the text of a name,
// for as long as any of them has it.
//
// INVARIANT: sorted by name, without duplicates.
type dictionary []unique.Handle[string]

func newDictionary(sorted []string) *dictionary {
	d := make(dictionary, len(sorted))
	for i, name := range sorted {
		d[i] = unique.Make(name)
	}
	return &d
}

// newBitmap returns an empty bitmap for a dictionary of n names. Bit i of byte j stands for name 8j+i.
func newBitmap(n int) []byte { return make([]byte, (n+7)/8) }

func setBit(bitmap []byte, i int) { bitmap[i/8] |= 1 << (i % 8) }

// bitmapOf returns the bitmap of some of the sorted names in all.
func bitmapOf(names iter.Seq[string], all []string) []byte {
	bitmap := newBitmap(len(all))
	for name := range names {
		i, _ := slices.BinarySearch(all, name)
		setBit(bitmap, i)
	}
	return bitmap
}

// subset returns the set of the names in a bitmap.
func (d *dictionary) subset(bitmap []byte) *MetricSet {
	rest := bytes.TrimLeft(bitmap, "\x00")
	if len(rest) == 0 {
		return nil
	}
	return &MetricSet{dictionary: d, skipped: len(bitmap) - len(rest), bitmap: string(bytes.TrimRight(rest, "\x00"))}
}

// MetricSet is an immutable set of metric names. Nil is the empty set.
//
// A set refers to its own dictionary, so a file can move to another manifest, as when a purge reuses a shard.
type MetricSet struct {
	dictionary *dictionary
	// bitmap omits the zero bytes at both ends, of which skipped are at the start. Most files of a monthly block have a
	// few consecutive names, which are thus found without searching the whole dictionary.
	bitmap  string
	skipped int

	json string // Stands in for the other fields while a StoredManifest is encoded or decoded.
}

// NewMetricSet returns the set of the given names.
func NewMetricSet(names ...string) *MetricSet {
	all := slices.Compact(slices.Sorted(slices.Values(names)))
	return newDictionary(all).subset(bitmapOf(slices.Values(all), all))
}

// candidates returns the part of the dictionary that s.bitmap refers to.
func (s *MetricSet) candidates() dictionary {
	if s == nil {
		return nil
	}
	rest := (*s.dictionary)[8*s.skipped:]
	return rest[:min(len(rest), 8*len(s.bitmap))]
}

// hasCandidate reports whether candidate i is in the set.
func (s *MetricSet) hasCandidate(i int) bool { return s.bitmap[i/8]&(1<<(i%8)) != 0 }

// Has reports whether the set contains a name.
func (s *MetricSet) Has(name string) bool {
	// This runs for each file of each block that a query reads, and is twice as slow with slices.BinarySearchFunc.
	candidates := s.candidates()
	low, high := 0, len(candidates)
	for low < high {
		if middle := (low + high) / 2; candidates[middle].Value() < name {
			low = middle + 1
		} else {
			high = middle
		}
	}
	return low < len(candidates) && s.hasCandidate(low) && candidates[low].Value() == name
}

// Len returns the number of names.
func (s *MetricSet) Len() (n int) {
	if s == nil {
		return 0
	}
	for i := range len(s.bitmap) {
		n += bits.OnesCount8(s.bitmap[i])
	}
	return n
}

// All returns the names in sorted order.
func (s *MetricSet) All() iter.Seq[string] {
	return func(yield func(string) bool) {
		if s == nil {
			return
		}
		candidates := s.candidates()
		for j := range len(s.bitmap) {
			for rest := s.bitmap[j]; rest != 0; rest &= rest - 1 { // Each round clears the lowest bit.
				if !yield(candidates[8*j+bits.TrailingZeros8(rest)].Value()) {
					return
				}
			}
		}
	}
}

// Names returns the sorted names in a new slice.
func (s *MetricSet) Names() []string {
	if s == nil {
		return nil
	}
	return slices.AppendSeq(make([]string, 0, s.Len()), s.All())
}

// Matching returns the sorted names that satisfy the matchers on __name__, in a new slice.
func (s *MetricSet) Matching(matchers []*labels.Matcher) (names []string) {
	if Selector(matchers).Uses([]string{model.MetricNameLabel}) == "" {
		return s.Names()
	}
	s.eachMatching(matchers, func(name string) bool {
		names = append(names, name)
		return true
	})
	return names
}

// HasMatching reports whether any name satisfies the matchers on __name__.
func (s *MetricSet) HasMatching(matchers []*labels.Matcher) (found bool) {
	s.eachMatching(matchers, func(string) bool {
		found = true
		return false
	})
	return found
}

// eachMatching calls yield for each name that satisfies the matchers on __name__, until it returns false.
func (s *MetricSet) eachMatching(matchers []*labels.Matcher, yield func(name string) (more bool)) {
	for _, m := range matchers {
		if m.Type == labels.MatchEqual && m.Name == model.MetricNameLabel {
			if s.Has(m.Value) && Selector(matchers).AcceptsMetric(m.Value) {
				yield(m.Value)
			}
			return
		}
	}
	for name := range s.All() {
		if Selector(matchers).AcceptsMetric(name) && !yield(name) {
			return
		}
	}
}

// without returns the set of the names for which hide returns false.
func (s *MetricSet) without(hide func(name string) bool) *MetricSet {
	if s == nil {
		return nil
	}
	bitmap := newBitmap(len(*s.dictionary))
	for i, name := range s.candidates() {
		if s.hasCandidate(i) && !hide(name.Value()) {
			setBit(bitmap, 8*s.skipped+i)
		}
	}
	return s.dictionary.subset(bitmap)
}

// metricsOf returns the set of the metrics that are in any of the files.
func metricsOf(files []File) *MetricSet {
	// The files of a decoded manifest share one dictionary, so no name needs to be compared.
	bitmaps := map[*dictionary][]byte{}
	for _, f := range files {
		s := f.Metrics
		if s == nil {
			continue
		}
		union := bitmaps[s.dictionary]
		if union == nil {
			union = newBitmap(len(*s.dictionary))
			bitmaps[s.dictionary] = union
		}
		for i := range len(s.bitmap) {
			union[s.skipped+i] |= s.bitmap[i]
		}
	}

	var names []string
	for d, bitmap := range bitmaps {
		if len(bitmaps) == 1 {
			return d.subset(bitmap)
		}
		names = slices.AppendSeq(names, d.subset(bitmap).All())
	}
	return NewMetricSet(names...)
}
