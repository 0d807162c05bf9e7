package replicate

import (
	"math"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// refTable holds a record for each of a tenant's series, with its [slots.Slot]. It deals with two kinds of series.Ref:
//
//   - A table reference identifies a record. The distributor caches it, so a known series is routed without reading
//     its labels. Its ID holds the record's version in the upper 32 bits and its 1-based index in the lower 32.
//   - An owner reference is assigned by an owner and is kept in the record. It is sent to that owner in place of the
//     labels.
type refTable struct {
	mu    sync.Mutex // Guards all fields. Callers must hold it, except for forget, finishSubBatch and updateRefs.
	epoch uint64     // Epoch of the table's references. Changes whenever the table is reset.
	pages []*page
	n     int    // Number of records in pages. INVARIANT: n <= max.
	free  uint32 // 1-based index of the first free record, or 0. Free records are linked through ids[0].
	max   int    // Config.MaxSeries.
	// ownerEpochs interns the epochs of owners' references, so that records can store a 16-bit index.
	ownerEpochs []ownerEpoch

	// inflight holds the requests with unfinished sub-batches, by request ID.
	inflight      map[uint32]*inflightRequest
	lastRequestID uint32

	// outages tracks the owners that are missing this tenant's writes, by name.
	outages map[string]missedWrites
}

// missedWrites holds the times of the first and the most recent write that an owner missed.
type missedWrites struct{ since, last time.Time }

// inflightRequest is a request with unfinished sub-batches.
type inflightRequest struct {
	subBatches []*subBatch
	pending    int // Number of unfinished sub-batches.
}

func (t *refTable) nextRequestID() uint32 {
	t.lastRequestID++
	if t.lastRequestID == 0 { // In a record, 0 means that no request has contained the series.
		t.lastRequestID++
	}
	return t.lastRequestID
}

// doneChannels returns the done channels of the given requests' sub-batches for owner. Waiting for them ensures that
// even a slow owner receives the samples of each series in order. All predecessors must be in t.inflight: the caller
// looks them up there, and holds mu, so finishSubBatch cannot have removed any.
func (t *refTable) doneChannels(owner *Owner, predecessors []uint32) (done []<-chan struct{}) {
	for _, id := range predecessors {
		for _, sb := range t.inflight[id].subBatches {
			if sb.owner == owner {
				done = append(done, sb.done)
			}
		}
	}
	return done
}

func (t *refTable) finishSubBatch(id uint32) {
	t.mu.Lock()
	defer t.mu.Unlock()
	req := t.inflight[id]
	req.pending--
	if req.pending == 0 {
		delete(t.inflight, id)
	}
}

// recordFailure records that owner missed a write, and reports whether its outage is still shorter than timeout. If its
// previous failure was more than timeout ago, a new outage begins: outages are only observed through this tenant's
// writes, so the owner may have recovered and failed again in between.
func (t *refTable) recordFailure(owner string, now time.Time, timeout time.Duration) bool {
	o, ok := t.outages[owner]
	if !ok || now.Sub(o.last) > timeout {
		o.since = now
	}
	o.last = now
	t.outages[owner] = o
	return now.Sub(o.since) < timeout
}

// ownerEpoch is the Ref.Epoch of an owner's references. It changes when they become invalid, such as on a restart.
type ownerEpoch struct {
	owner string
	epoch uint64
}

const pageSize = 1 << 8 // Pages are small (10 kB), because a tenant may have very few series.

type page [pageSize]record

// record is the state of one series. It takes 40 bytes.
type record struct {
	lastRequestID uint32 // The most recent request that contained the series.
	version       uint32 // Incremented when the record is freed, to invalidate stale references.
	slot          slots.Slot
	epochs        [maxOwnerRefs]uint16 // Indexes into refTable.ownerEpochs.
	ids           [maxOwnerRefs]uint64 // The owners' series IDs. Zero marks an unused element.
}

// maxOwnerRefs is the number of owner references stored per series. Owners without one are sent labels instead.
const maxOwnerRefs = 3

func newRefTable(maxSeries int) *refTable {
	return &refTable{
		epoch:    newEpoch(),
		max:      min(maxSeries, math.MaxUint32),
		inflight: map[uint32]*inflightRequest{},
		outages:  map[string]missedWrites{},
	}
}

// newEpoch returns a random epoch. It is never 0, the epoch of the zero Ref.
func newEpoch() uint64 { return rand.Uint64() | 1 }

// add allocates a record for a new series and returns its reference. A full table is reset first, after which every
// series is sent with labels again, as after a restart.
func (t *refTable) add(slot slots.Slot) series.Ref {
	outOfRecords := t.free == 0 && t.n >= t.max
	if outOfRecords || len(t.ownerEpochs) == maxOwnerEpochs {
		t.epoch = newEpoch()
		t.pages = nil
		t.ownerEpochs = nil
		t.n = 0
		t.free = 0
	}

	pos := t.free
	if pos == 0 {
		if t.n%pageSize == 0 {
			t.pages = append(t.pages, &page{})
		}
		t.n++
		pos = uint32(t.n)
	}
	if invariants.Enabled && t.n > t.max {
		invariants.Failf("reference table has %d records, limit is %d", t.n, t.max)
	}
	r := t.record(pos)
	t.free = uint32(r.ids[0]) // The next free record. A new record holds 0, so the list stays empty.
	*r = record{version: r.version, slot: slot}
	return series.Ref{Epoch: t.epoch, ID: uint64(r.version)<<32 | uint64(pos)}
}

// record returns the record at the 1-based index pos.
func (t *refTable) record(pos uint32) *record {
	i := pos - 1
	return &t.pages[i/pageSize][i%pageSize]
}

// lookup returns the record for ref, or nil if ref is zero or stale.
func (t *refTable) lookup(ref series.Ref) *record {
	pos := uint32(ref.ID)
	if ref.Epoch != t.epoch || pos == 0 || uint64(pos) > uint64(t.n) {
		return nil
	}
	if r := t.record(pos); r.version == uint32(ref.ID>>32) {
		return r
	}
	return nil
}

// forget frees the records of refs for reuse.
func (t *refTable) forget(refs []series.Ref) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, ref := range refs {
		if r := t.lookup(ref); r != nil {
			*r = record{version: r.version + 1}
			r.ids[0] = uint64(t.free) // Push the record onto the free list.
			t.free = uint32(ref.ID)
		}
	}
}

// ownerRef returns the reference that owner assigned to the series, or the zero Ref if it is unknown.
func (t *refTable) ownerRef(r *record, owner string) series.Ref {
	for i, id := range r.ids {
		if id != 0 && t.ownerEpochs[r.epochs[i]].owner == owner {
			return series.Ref{Epoch: t.ownerEpochs[r.epochs[i]].epoch, ID: id}
		}
	}
	return series.Ref{}
}

// updateRefs stores the references from an owner's response, even if the request has already ended. It also ends the
// owner's outage.
func (t *refTable) updateRefs(call Call, sub *subBatch) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.outages, sub.owner.name)
	call.EachRef(func(entry int, ref series.Ref) { t.setOwnerRef(sub.refs[entry], sub.owner.name, ref) })
}

// setOwnerRef stores ownerRef in the record that the table reference ref identifies. A zero ownerRef deletes the stored
// one. A full record may hold references of former owners, which are not known here, so a random one is replaced.
func (t *refTable) setOwnerRef(ref series.Ref, owner string, ownerRef series.Ref) {
	r := t.lookup(ref)
	if r == nil {
		return // The record was freed or the table was reset in the meantime.
	}

	// Use the element that already belongs to the owner, or else the first unused one.
	pos := -1
	for i, id := range r.ids {
		switch {
		case id != 0 && t.ownerEpochs[r.epochs[i]].owner == owner:
			pos = i
		case id == 0 && pos < 0:
			pos = i
		}
	}
	if ownerRef.ID == 0 {
		if pos >= 0 {
			r.ids[pos] = 0
		}
		return
	}
	if pos < 0 {
		pos = rand.IntN(maxOwnerRefs)
	}
	if idx, ok := t.epochIndex(owner, ownerRef.Epoch); ok {
		r.epochs[pos] = idx
		r.ids[pos] = ownerRef.ID
	}
}

// maxOwnerEpochs is the number of epochs that a uint16 can index.
const maxOwnerEpochs = 1 << 16

// epochIndex interns an owner's epoch and returns its index, or false if there are too many. The list is short: it
// grows by one with each ingester restart.
func (t *refTable) epochIndex(owner string, epoch uint64) (uint16, bool) {
	key := ownerEpoch{owner: owner, epoch: epoch}
	for i := len(t.ownerEpochs) - 1; i >= 0; i-- {
		if t.ownerEpochs[i] == key {
			return uint16(i), true
		}
	}
	if len(t.ownerEpochs) == maxOwnerEpochs {
		return 0, false
	}
	t.ownerEpochs = append(t.ownerEpochs, key)
	return uint16(len(t.ownerEpochs) - 1), true
}
