package head

import (
	"context"
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/index"
)

// postings maps labels to the IDs of the label sets that have them. It is safe for concurrent use.
type postings struct {
	numNames atomic.Int64 // len(byName).

	mu     sync.RWMutex // Guards the fields below, and all lists.
	byName map[string]*labelValues
	every  idList
}

// labelValues holds the values of one label name.
type labelValues struct {
	byValue map[string]*labelValue
	list    []*labelValue // Only appended to or replaced, so a copy of the slice can be read without the lock.
}

type labelValue struct {
	value string
	ids   idList
}

// idList is a set of IDs that takes 32 bits for each. IDs are not reused, so churn makes them outgrow 32 bits. The list
// therefore has a part for each value of the upper half, of which there is nearly always one.
//
// INVARIANT: The parts of a list differ in high.
type idList struct {
	high uint32
	low  []uint32 // Sorted. Once the head is open, it is only appended to or replaced, like labelValues.list.
	next *idList
}

func (l *idList) add(id uint64) {
	high, low := uint32(id>>32), uint32(id)
	for l.high != high && l.next != nil {
		l = l.next
	}
	if l.high != high && len(l.low) > 0 {
		l.next = new(idList)
		l = l.next
	}
	l.high = high
	at := len(l.low)
	if at > 0 && l.low[at-1] > low { // Only the replay of a damaged WAL adds IDs out of order.
		at, _ = slices.BinarySearch(l.low, low)
	}
	l.low = slices.Insert(l.low, at, low)
}

// filter returns a new list of the IDs to keep.
func (l *idList) filter(keep func(id uint64) bool) (kept idList) {
	for ; l != nil; l = l.next {
		for _, low := range l.low {
			if id := uint64(l.high)<<32 | uint64(low); keep(id) {
				kept.add(id)
			}
		}
	}
	return kept
}

// appendParts appends an iterator for each part. They need no lock, and miss the IDs that are added later.
func (l *idList) appendParts(dst []*idIterator) []*idIterator {
	for ; l != nil; l = l.next {
		dst = append(dst, &idIterator{base: storage.SeriesRef(l.high) << 32, rest: l.low})
	}
	return dst
}

// add lists a set, and returns how many of its label values and names are new.
func (p *postings) add(id uint64, list []labels.Label) (newValues, newNames int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.every.add(id)
	// Copy the strings, or a label that outlives the set would retain all of its labels.
	for _, l := range list {
		values := p.byName[l.Name]
		if values == nil {
			values = &labelValues{byValue: map[string]*labelValue{}}
			p.byName[strings.Clone(l.Name)] = values
			p.numNames.Add(1)
			newNames++
		}
		v := values.byValue[l.Value]
		if v == nil {
			v = &labelValue{value: strings.Clone(l.Value)}
			values.byValue[v.value] = v
			values.list = append(values.list, v)
			newValues++
		}
		v.ids.add(id)
	}
	return newValues, newNames
}

// prune keeps only some of the IDs of the given values, by label name, and drops the labels that have none left. It
// releases the lock after each value, because new series wait for it. Calls must not overlap.
func (p *postings) prune(affected map[string]map[string]struct{}, keep func(id uint64) bool) {
	locked := func(change func()) {
		p.mu.Lock()
		defer p.mu.Unlock()
		change()
	}
	locked(func() { p.every = p.every.filter(keep) })
	for name, values := range affected {
		for value := range values {
			locked(func() {
				v := p.byName[name].byValue[value]
				v.ids = v.ids.filter(keep)
			})
		}
		locked(func() {
			rest := p.byName[name]
			rest.dropUnused()
			if len(rest.list) == 0 {
				delete(p.byName, name)
				p.numNames.Add(-1)
			}
		})
	}
}

// dropUnused drops the values that no set has.
func (l *labelValues) dropUnused() {
	var used []*labelValue
	for _, v := range l.list {
		if len(v.ids.low) > 0 {
			used = append(used, v)
		} else {
			delete(l.byValue, v.value)
		}
	}
	l.list = used
}

// values returns the values of a label, in no particular order. The caller must not change the list.
func (p *postings) values(name string) []*labelValue {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if values := p.byName[name]; values != nil {
		return values.list
	}
	return nil
}

func (p *postings) all(ctx context.Context) index.Postings {
	p.mu.RLock()
	defer p.mu.RUnlock()
	return index.Merge(ctx, p.every.appendParts(nil)...)
}

// withValues returns the sets that have one of the given values of a label.
func (p *postings) withValues(ctx context.Context, name string, wanted ...string) index.Postings {
	var parts []*idIterator
	p.mu.RLock()
	if values := p.byName[name]; values != nil {
		for _, value := range wanted {
			if v := values.byValue[value]; v != nil {
				parts = v.ids.appendParts(parts)
			}
		}
	}
	p.mu.RUnlock()
	return index.Merge(ctx, parts...)
}

// matching returns the sets that have the matcher's label and satisfy it. It misses some if ctx is done.
func (p *postings) matching(ctx context.Context, m *labels.Matcher) index.Postings {
	var wanted []string
	for _, v := range p.values(m.Name) {
		if ctx.Err() == nil && m.Matches(v.value) {
			wanted = append(wanted, v.value)
		}
	}
	return p.withValues(ctx, m.Name, wanted...)
}

// idIterator implements index.Postings for one part of an idList.
type idIterator struct {
	base, at storage.SeriesRef // at is 0, which is no ID, before the first call to Next.
	rest     []uint32
}

func (it *idIterator) At() storage.SeriesRef { return it.at }
func (it *idIterator) Err() error            { return nil }

func (it *idIterator) Next() bool {
	if len(it.rest) == 0 {
		it.at = 0
		return false
	}
	it.at = it.base + storage.SeriesRef(it.rest[0])
	it.rest = it.rest[1:]
	return true
}

func (it *idIterator) Seek(id storage.SeriesRef) bool {
	if it.at != 0 && it.at >= id {
		return true
	}
	skip := sort.Search(len(it.rest), func(i int) bool { return it.base+storage.SeriesRef(it.rest[i]) >= id })
	it.rest = it.rest[skip:]
	return it.Next()
}
