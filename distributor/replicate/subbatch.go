package replicate

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/series"
)

// subBatch is one owner's share of a request. It outlives the request if the owner is slow.
type subBatch struct {
	owner   *Owner
	batch   series.Batch
	entries []int        // Index of each entry in the request's batch.
	refs    []series.Ref // Table reference of each entry.
	resent  []int        // The elements of entries that were resent with labels.

	predecessors []<-chan struct{} // Done channels of earlier sub-batches that must be delivered first.
	done         chan struct{}     // Closed when the sub-batch has been delivered or has failed.
	finishOnce   sync.Once

	size  int64        // Bytes retained while in flight.
	state atomic.Int32 // One of the state constants.
}

// States of a sub-batch.
const (
	stateDone      int32 = iota // Not in flight.
	stateInFlight               // In flight, and its request is waiting.
	stateDetached               // In flight after its request returned. Counts toward the owner's backlog.
	stateResending              // Back with its request, which must resend some entries with labels.
)

// response is the outcome of sending a sub-batch.
type response struct {
	subBatch *subBatch
	call     Call // Only valid if err is nil.
	err      error
}

// newSubBatch creates an empty sub-batch that shares the sample slices of the request's batch.
func (req *request) newSubBatch(owner *Owner, sizeHint int) *subBatch {
	p := &subBatch{owner: owner, entries: make([]int, 0, sizeHint), refs: make([]series.Ref, 0, sizeHint)}
	p.batch.Entries = make([]series.Entry, 0, sizeHint)
	parent := req.batch
	p.batch.Samples, p.batch.Histograms = parent.Samples, parent.Histograms
	p.batch.Exemplars, p.batch.Metadata = parent.Exemplars, parent.Metadata
	p.batch.LabelsOf = func(i int) series.LabelBytes { return parent.Labels(p.entries[i]) }
	req.subBatches = append(req.subBatches, p)
	return p
}

func (p *subBatch) add(req *request, i int, rec *record) {
	e := req.batch.Entries[i]
	e.Ref = req.table.ownerRef(rec, p.owner.name)
	p.batch.Entries = append(p.batch.Entries, e)
	p.entries = append(p.entries, i)
	p.refs = append(p.refs, req.refs[i])
}

// send delivers p asynchronously, after its predecessors, and posts the outcome to req.responses. It calls newCall
// synchronously, unless the owner is skipped.
func (req *request) send(p *subBatch, newCall func() Call) {
	if p.owner.ingester == nil {
		req.skip(p, series.Errorf(series.Unavailable, "ingester %s: no usable address", p.owner.name))
		return
	}
	backlog := p.owner.backlogBytes.Load()
	if n := p.owner.pending.Add(1); n > int64(req.r.cfg.queueLength) || backlog >= req.r.cfg.QueueBytes {
		p.owner.pending.Add(-1)
		req.r.metrics.queueFull.WithLabelValues(p.owner.name).Inc()
		req.skip(p, series.Errorf(series.Unavailable, "ingester %s: queue is full (%d batches, backlog of %d bytes)",
			p.owner.name, n-1, backlog))
		return
	}
	call := newCall()
	const perEntry = 16 // Size of an element of p.refs.
	p.size = int64(call.Size() + perEntry*len(p.refs))
	p.state.Store(stateInFlight)
	r, table, responses, id := req.r, req.table, req.responses, req.id
	r.sending.Go(func() {
		defer p.owner.pending.Add(-1)
		ctx, cancel := context.WithTimeout(context.Background(), r.cfg.Timeout)
		defer cancel()
		p.wait(ctx)
		err := call.Do(ctx)
		if err == nil {
			table.updateRefs(call, p)
		} else {
			r.metrics.failures.WithLabelValues(p.owner.name).Inc()
		}
		resend := err == nil && len(call.Unknown()) > 0
		if p.complete(resend) {
			p.finish(table, id)
		}
		responses <- response{subBatch: p, call: call, err: err}
	})
}

// resendWithLabels resends the entries whose references the owner did not recognize. It returns the other entries, as
// indexes into the request's batch.
func (req *request) resendWithLabels(p *subBatch, unknown []int) (known []int) {
	resend := make([]bool, len(p.entries))
	p.resent = make([]int, 0, len(unknown))
	for _, k := range unknown {
		resend[k] = true
		p.resent = append(p.resent, p.entries[k])
	}
	for k, i := range p.entries {
		if !resend[k] {
			known = append(known, i)
		}
	}
	unknown = slices.Clone(unknown)
	req.send(p, func() Call { return p.owner.ingester.NewRetryCall(req.tenant, &p.batch, unknown) })
	return known
}

// skip fails p without sending it. p still finishes only after its predecessors, because later sub-batches wait for p
// alone and would otherwise overtake them.
func (req *request) skip(p *subBatch, err error) {
	table, id := req.table, req.id
	if len(p.predecessors) == 0 {
		p.finish(table, id)
	} else {
		req.r.sending.Go(func() {
			p.wait(context.Background()) // Each predecessor has its own timeout.
			p.finish(table, id)
		})
	}
	req.responses <- response{subBatch: p, err: err}
}

// detach is called when the request returns. If p is still in flight, it is added to its owner's backlog. Memory that
// is no longer needed is released.
func (p *subBatch) detach(t *refTable, id uint32) {
	if p.state.CompareAndSwap(stateInFlight, stateDetached) {
		p.owner.backlogBytes.Add(p.size)
	} else {
		p.refs = nil
	}
	if p.state.CompareAndSwap(stateResending, stateDone) {
		// Skip the resend: the labels are only valid during the request, whose outcome is already decided.
		p.finish(t, id)
	}
	p.batch, p.entries, p.resent = series.Batch{}, nil, nil
}

// complete is called when p's call returns. resend indicates that the owner needs some entries again, with labels. It
// reports whether p is done, which is the case unless the request is still there to resend them.
func (p *subBatch) complete(resend bool) (done bool) {
	state := stateDone
	if resend {
		state = stateResending
	}
	if p.state.Swap(state) == stateDetached {
		p.owner.backlogBytes.Add(-p.size)
		return true
	}
	return !resend
}

// wait blocks until p's predecessors have finished or ctx is done.
func (p *subBatch) wait(ctx context.Context) {
	for _, tc := range p.predecessors {
		select {
		case <-tc:
		case <-ctx.Done():
			return
		}
	}
	p.predecessors = nil
}

// finish unblocks the sub-batches that are waiting for p. It is idempotent.
func (p *subBatch) finish(t *refTable, id uint32) {
	p.finishOnce.Do(func() {
		close(p.done)
		t.finishSubBatch(id)
	})
}
