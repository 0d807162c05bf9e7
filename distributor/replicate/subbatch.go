package replicate

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// subBatch is the part of a request that goes to one owner. The request returns once it has a quorum, so the sub-batch
// of a slow owner outlives it.
//
// To keep each series' samples in order, a sub-batch waits for its predecessors: the same owner's sub-batches of the
// most recent earlier requests that contained any of the request's series.
type subBatch struct {
	owner   *Owner
	batch   series.Batch
	entries []int        // Index of each entry in the request's batch.
	refs    []series.Ref // The refTable reference of each entry.
	resent  []int        // The elements of entries that were resent with labels.

	predecessors []<-chan struct{} // Done channels of earlier sub-batches that must be delivered first.
	done         chan struct{}     // Closed when the sub-batch has been delivered or has failed.
	finishOnce   sync.Once

	size    int64         // Bytes retained while in flight.
	backlog *fair.Account // The tenant's part of owner.backlogBytes.
	state   atomic.Int32  // One of the constants below.
}

// The states of a sub-batch. The request's goroutine (detach) and the sending goroutine (complete) race to move it out
// of stateInFlight. Whichever comes second learns from the state what is left to clean up.
const (
	stateDone      int32 = iota // Not in flight.
	stateInFlight               // In flight, and its request is waiting.
	stateDetached               // In flight after its request returned. Counts toward the owner's backlog.
	stateResending              // Waiting for its request to resend some entries with labels.
)

// response is the outcome of sending a sub-batch.
type response struct {
	subBatch *subBatch
	call     Call // Only valid if err is nil.
	err      error
}

// newSubBatch creates an empty sub-batch that shares the sample slices of the request's batch.
func (req *request) newSubBatch(owner *Owner, sizeHint int) *subBatch {
	sb := &subBatch{owner: owner, entries: make([]int, 0, sizeHint), refs: make([]series.Ref, 0, sizeHint)}
	parent := req.batch
	sb.batch = series.Batch{
		Entries:    make([]series.Entry, 0, sizeHint),
		Samples:    parent.Samples,
		Histograms: parent.Histograms,
		Exemplars:  parent.Exemplars,
		Metadata:   parent.Metadata,
		HasGPUs:    parent.HasGPUs,
		LabelsOf:   func(i int) series.LabelBytes { return parent.Labels(sb.entries[i]) },
	}
	req.subBatches = append(req.subBatches, sb)
	return sb
}

// add appends entry i of the request's batch, with the owner's reference in place of the table's.
func (sb *subBatch) add(req *request, i int, rec *record) {
	e := req.batch.Entries[i]
	e.Ref = req.table.ownerRef(rec, sb.owner.name)
	sb.batch.Entries = append(sb.batch.Entries, e)
	sb.entries = append(sb.entries, i)
	sb.refs = append(sb.refs, req.refs[i])
}

// send delivers sb asynchronously, after its predecessors, and posts the outcome to req.responses. If entries is not
// nil, it resends only those, with labels.
func (req *request) send(sb *subBatch, entries []int) {
	if sb.owner.ingester == nil {
		req.skip(sb, series.Errorf(series.Unavailable, "ingester %s: no usable address", sb.owner.name))
		return
	}

	// An owner's queue has two limits, which tenants share: the number of calls in flight (pending), and the bytes of
	// those that have outlived their requests (backlog).
	client := fair.Client{Tenant: req.tenant}
	pending := sb.owner.pending.Open(client)
	backlog := sb.owner.backlogBytes.Open(client)
	// The backlog only has to have room left. It is charged in detach, if sb outlives its request.
	queued := backlog.Allows(1, req.r.cfg.QueueBytes) && pending.Take(1, int64(req.r.cfg.queueLength))
	if !queued {
		pending.Close()
		backlog.Close()
		req.r.metrics.queueFull.WithLabelValues(sb.owner.name).Inc()
		req.skip(sb, series.Errorf(series.Unavailable, "ingester %s is too slow: send queue is full (%d batches, %d bytes)",
			sb.owner.name, sb.owner.pending.Used(), sb.owner.backlogBytes.Used()))
		return
	}

	call := sb.owner.ingester.NewCall(req.tenant, &sb.batch, entries)
	const perEntry = 16 // Size of an element of sb.refs.
	sb.size = int64(call.Size() + perEntry*len(sb.refs))
	sb.backlog = backlog
	sb.state.Store(stateInFlight)

	// The goroutine may outlive the request, and must not keep its memory alive by referring to req.
	r := req.r
	responses := req.responses
	table := req.table
	id := req.id
	r.sending.Go(func() {
		defer backlog.Close()
		defer pending.Close()
		defer pending.Add(-1)
		ctx, cancel := context.WithTimeout(context.Background(), r.cfg.timeout)
		defer cancel()

		sb.waitForPredecessors(ctx)
		err := call.Do(ctx)
		sb.owner.logResult(r.cfg.Logger, err, time.Now())
		if err == nil {
			table.updateRefs(call, sb)
		} else {
			r.metrics.failures.WithLabelValues(sb.owner.name).Inc()
		}

		resend := err == nil && len(call.Unknown()) > 0
		if sb.complete(resend) {
			sb.finish(table, id)
		}
		post(responses, response{subBatch: sb, call: call, err: err})
	})
}

// post hands a response to its request. The channel has room for two responses per sub-batch, which is resent at most
// once, so this does not block even if the request has returned.
func post(responses chan<- response, resp response) {
	if invariants.Enabled && len(responses) == cap(responses) {
		invariants.Failf("no room for the response of %s", resp.subBatch.owner.name)
	}
	responses <- resp
}

// resendWithLabels resends the entries whose series references the owner did not recognize, for example because it has
// restarted. unknown holds their indexes in sb. It returns the other entries, as indexes into the request's batch.
func (req *request) resendWithLabels(sb *subBatch, unknown []int) (known []int) {
	resend := make([]bool, len(sb.entries))
	sb.resent = make([]int, 0, len(unknown))
	for _, k := range unknown {
		resend[k] = true
		sb.resent = append(sb.resent, sb.entries[k])
	}
	for k, i := range sb.entries {
		if !resend[k] {
			known = append(known, i)
		}
	}
	req.send(sb, unknown)
	return known
}

// skip reports sb as failed without sending it. sb.done is still closed only after sb's predecessors have finished,
// because later sub-batches wait only for sb and would otherwise overtake those predecessors.
func (req *request) skip(sb *subBatch, err error) {
	table := req.table // As in send, the goroutine must not refer to req.
	id := req.id
	if len(sb.predecessors) == 0 {
		sb.finish(table, id)
	} else {
		req.r.sending.Go(func() {
			sb.waitForPredecessors(context.Background()) // Each predecessor has its own timeout.
			sb.finish(table, id)
		})
	}
	post(req.responses, response{subBatch: sb, err: err})
}

// detach is called when the request returns. If sb is still in flight, it is added to its owner's backlog. Memory that
// is no longer needed is released.
func (sb *subBatch) detach(t *refTable, id uint32) {
	if sb.state.CompareAndSwap(stateInFlight, stateDetached) {
		sb.backlog.Add(sb.size)
	} else {
		sb.refs = nil // Only a call in flight still needs them, for refTable.updateRefs.
	}
	if sb.state.CompareAndSwap(stateResending, stateDone) {
		// The request ended before it could resend, and its labels are no longer valid. Unblock later sub-batches.
		sb.finish(t, id)
	}
	sb.batch = series.Batch{}
	sb.entries = nil
	sb.resent = nil
}

// complete is called when sb's call returns. resend indicates that the owner needs some entries again, with labels. It
// reports whether sb is done: either no resend is needed, or the request has returned and can no longer do it.
func (sb *subBatch) complete(resend bool) (done bool) {
	state := stateDone
	if resend {
		state = stateResending
	}
	if sb.state.Swap(state) == stateDetached {
		sb.backlog.Add(-sb.size)
		return true
	}
	return !resend
}

func (sb *subBatch) waitForPredecessors(ctx context.Context) {
	for _, done := range sb.predecessors {
		if loop.Receive(ctx, done) != nil {
			return
		}
	}
	sb.predecessors = nil
}

// finish unblocks the sub-batches that are waiting for sb. It is idempotent.
func (sb *subBatch) finish(t *refTable, id uint32) {
	sb.finishOnce.Do(func() {
		close(sb.done)
		t.finishSubBatch(id)
	})
}
