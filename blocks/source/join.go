package source

import (
	"slices"
	"sort"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/invariants"
)

// Copy is what one table has of a series.
type Copy struct {
	Table Table
	From  int64 // See Batch.From.
	Ref
}

// Join iterates over the series of several streams, by metric and then by ID.
//
// It is a k-way merge on two levels. Only the inputs at the current metric are in a heap, which therefore compares no
// strings. The other inputs wait until the heap is empty.
type Join struct {
	Metric string // See Batch.Metric.
	// Copies holds everything that has the current ID, ordered by Copy.From. The caller may modify it.
	Copies []Copy

	inputs  []input
	started bool
	current []position // A heap of the inputs that are at Metric.
	waiting []*input   // The inputs that are at a later metric, sorted by it.
	done    []func()   // Batch.Done of the batches that ended with the current series.
	err     error
}

type input struct {
	next  Stream
	index int
	batch *Batch
	refs  []Ref // What remains of batch.
}

// NewJoin returns a Join that is positioned before the first series.
func NewJoin(streams []Stream) *Join {
	j := &Join{inputs: make([]input, len(streams))}
	for i, next := range streams {
		j.inputs[i] = input{next: next, index: i}
	}
	return j
}

// Next advances to the next series. It returns false at the end or after an error.
func (j *Join) Next() bool {
	j.finishBatches()
	if len(j.current) == 0 && !j.startMetric() {
		return false
	}
	j.Copies = j.Copies[:0]
	id := j.current[0].id
	for len(j.current) > 0 && j.current[0].id == id {
		in := &j.inputs[j.current[0].input]
		j.Copies = append(j.Copies, Copy{Table: in.batch.Table, From: in.batch.From, Ref: in.refs[0]})
		if j.advance(in) {
			j.current[0] = in.position()
		} else {
			last := len(j.current) - 1
			j.current[0] = j.current[last]
			j.current = j.current[:last]
		}
		siftDown(j.current, 0)
	}
	return j.err == nil
}

// Err returns the error that ended the iteration, if any.
func (j *Join) Err() error { return j.err }

// finishBatches runs one series late, because the caller reads the samples of a series after Next has returned it.
func (j *Join) finishBatches() {
	for _, done := range j.done {
		done()
	}
	j.done = j.done[:0]
}

// advance moves in to its next series, and reports whether that belongs to the current metric.
func (j *Join) advance(in *input) bool {
	in.refs = in.refs[1:]
	if len(in.refs) > 0 {
		return true
	}
	if in.batch.Done != nil {
		j.done = append(j.done, in.batch.Done)
	}
	if !j.fetch(in) {
		return false
	}
	if in.batch.Metric != j.Metric {
		j.wait(in)
		return false
	}
	return true
}

// fetch loads the next batch of in, and reports whether there is one.
func (j *Join) fetch(in *input) bool {
	if j.err != nil {
		return false
	}
	in.batch, j.err = in.next()
	if in.batch == nil || j.err != nil {
		return false
	}
	if invariants.Enabled && len(in.batch.Refs) == 0 {
		invariants.Failf("empty batch of metric %q", in.batch.Metric)
	}
	// A batch is never empty, so in.refs[0] exists.
	in.refs = in.batch.Refs
	return true
}

// startMetric moves the inputs that have the next metric to j.current, and reports whether there are any.
func (j *Join) startMetric() bool {
	if !j.started {
		for i := range j.inputs {
			if in := &j.inputs[i]; j.fetch(in) {
				j.wait(in)
			}
		}
		j.started = true
	}
	if len(j.waiting) == 0 || j.err != nil {
		return false
	}

	j.Metric = j.waiting[0].batch.Metric
	for len(j.waiting) > 0 && j.waiting[0].batch.Metric == j.Metric {
		j.current = append(j.current, j.waiting[0].position())
		j.waiting = j.waiting[1:]
	}
	for i := len(j.current)/2 - 1; i >= 0; i-- {
		siftDown(j.current, i)
	}
	return true
}

// wait adds in to j.waiting. It goes after the others at the same metric, which usually means at the end.
func (j *Join) wait(in *input) {
	i := sort.Search(len(j.waiting), func(i int) bool { return j.waiting[i].batch.Metric > in.batch.Metric })
	j.waiting = slices.Insert(j.waiting, i, in)
}

// position is the sort key of an input's next series.
type position struct {
	id    encoding.ID
	from  int64
	input int
}

func (in *input) position() position {
	return position{id: in.refs[0].ID, from: in.batch.From, input: in.index}
}

func (p *position) less(o *position) bool {
	switch {
	case p.id.Locality != o.id.Locality:
		return p.id.Locality < o.id.Locality
	case p.id.Hash != o.id.Hash:
		return p.id.Hash < o.id.Hash
	}
	return p.from < o.from || (p.from == o.from && p.input < o.input)
}

// siftDown restores the heap order. The interface calls of container/heap are too slow for millions of series.
func siftDown(h []position, i int) {
	for child := 2*i + 1; child < len(h); child = 2*i + 1 {
		if child+1 < len(h) && h[child+1].less(&h[child]) {
			child++
		}
		if !h[child].less(&h[i]) {
			return
		}
		h[i], h[child] = h[child], h[i]
		i = child
	}
}
