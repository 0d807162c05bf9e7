package head

import (
	"iter"
	"sync/atomic"
)

// idTable maps IDs that are assigned in sequence to values. It is a radix tree of three levels, which takes eight bytes
// per ID, and frees the pages of IDs that are no longer in use. Reads need no lock, but writes must not overlap. The
// zero value is empty.
type idTable[T any] struct {
	root atomic.Pointer[[]*idPage[idPage[T]]] // The slice is immutable.
}

const idsPerPage = 256

type idPage[T any] struct {
	entries [idsPerPage]atomic.Pointer[T]
	used    int // The number of entries that are not nil.
}

// splitID returns the index of an ID at each level of the tree: in the root, in a branch and in a leaf.
func splitID(id uint64) (top, middle, bottom uint64) {
	return id / idsPerPage / idsPerPage, id / idsPerPage % idsPerPage, id % idsPerPage
}

func (t *idTable[T]) branches() []*idPage[idPage[T]] {
	if root := t.root.Load(); root != nil {
		return *root
	}
	return nil
}

func (t *idTable[T]) branch(top uint64) *idPage[idPage[T]] {
	if branches := t.branches(); top < uint64(len(branches)) {
		return branches[top]
	}
	return nil
}

func (t *idTable[T]) setBranch(top uint64, branch *idPage[idPage[T]]) {
	old := t.branches()
	branches := make([]*idPage[idPage[T]], max(uint64(len(old)), top+1))
	copy(branches, old)
	branches[top] = branch
	t.root.Store(&branches)
}

// get returns the value of id, or nil.
func (t *idTable[T]) get(id uint64) *T {
	top, middle, bottom := splitID(id)
	branch := t.branch(top)
	if branch == nil {
		return nil
	}
	leaf := branch.entries[middle].Load()
	if leaf == nil {
		return nil
	}
	return leaf.entries[bottom].Load()
}

// add sets the value of an ID that has none.
func (t *idTable[T]) add(id uint64, value *T) {
	top, middle, bottom := splitID(id)
	branch := t.branch(top)
	if branch == nil {
		branch = new(idPage[idPage[T]])
		t.setBranch(top, branch)
	}
	leaf := branch.entries[middle].Load()
	if leaf == nil {
		leaf = new(idPage[T])
		branch.entries[middle].Store(leaf)
		branch.used++
	}
	leaf.entries[bottom].Store(value)
	leaf.used++
}

// remove removes an ID that has a value.
func (t *idTable[T]) remove(id uint64) {
	top, middle, bottom := splitID(id)
	branch := t.branch(top)
	leaf := branch.entries[middle].Load()
	leaf.entries[bottom].Store(nil)
	leaf.used--
	if leaf.used > 0 {
		return
	}
	branch.entries[middle].Store(nil)
	branch.used--
	if branch.used == 0 {
		t.setBranch(top, nil)
	}
}

// all yields the values in the order of their IDs. It may miss those that are added meanwhile.
func (t *idTable[T]) all() iter.Seq[*T] {
	return func(yield func(*T) bool) {
		for _, branch := range t.branches() {
			if branch == nil {
				continue
			}
			for leaf := range branch.values {
				for value := range leaf.values {
					if !yield(value) {
						return
					}
				}
			}
		}
	}
}

func (p *idPage[T]) values(yield func(*T) bool) {
	for i := range p.entries {
		if value := p.entries[i].Load(); value != nil && !yield(value) {
			return
		}
	}
}
