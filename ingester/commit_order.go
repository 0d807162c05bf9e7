package ingester

import (
	"slices"
	"sync"
)

// commitOrder runs commits that share a series one after the other, and all others in parallel.
//
// TSDB writes a commit to the WAL, and then applies it to the head, with no lock around both. Two samples of a series
// could thus be applied in order but logged in reverse, and a replay would drop the older one. If both steps have the
// same order, such a sample is out of order in the head too, and goes to the WBL. The zero value is ready to use.
type commitOrder struct {
	mu      sync.Mutex // Guards started.
	started []*startedCommit
}

type startedCommit struct {
	mu   sync.RWMutex // Guards refs, which its owner reuses once the commit is done.
	refs *refSet      // Nil once the commit is done.
	done chan struct{}
}

// run calls commit after all earlier commits to any of the series in refs.
func (o *commitOrder) run(refs *refSet, commit func() error) error {
	own := &startedCommit{refs: refs, done: make(chan struct{})}
	earlier := o.add(own)
	defer o.finish(own)
	for _, c := range earlier {
		if c.overlaps(refs) {
			<-c.done
		}
	}
	return commit()
}

// add registers c, and returns the unfinished commits that precede it.
func (o *commitOrder) add(c *startedCommit) []*startedCommit {
	o.mu.Lock()
	defer o.mu.Unlock()
	earlier := slices.Clone(o.started)
	o.started = append(o.started, c)
	return earlier
}

func (o *commitOrder) finish(c *startedCommit) {
	close(c.done)
	c.mu.Lock()
	c.refs = nil
	c.mu.Unlock()
	o.mu.Lock()
	defer o.mu.Unlock()
	o.started = slices.DeleteFunc(o.started, func(other *startedCommit) bool { return other == c })
}

func (c *startedCommit) overlaps(refs *refSet) bool {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.refs != nil && slices.ContainsFunc(refs.list, c.refs.has)
}
