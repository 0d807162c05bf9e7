package replicate

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// request is the state of one Append call. Each batch entry goes to the owners of its slot. Their responses are tallied
// as votes.
type request struct {
	r      *Replicator
	tenant string
	table  *refTable
	batch  *series.Batch
	start  time.Time
	id     uint32 // Key in table.inflight.

	refs            []series.Ref          // The refTable reference of each batch entry.
	added           []series.Ref          // The references that this request added to the table.
	tallies         []tally               // Votes for each batch entry.
	sampleTallies   map[int][]sampleTally // By entry. Only for entries that some owner did not fully accept.
	subBatches      []*subBatch
	metadataTally   tally         // Votes for a metadata-only batch.
	undecided       int           // Number of undecided entries, or 1 for an undecided metadata-only batch.
	responses       chan response // INVARIANT: Has capacity for all responses, so sends never block.
	errs            []error       // Errors of failed owners.
	shedErr         error         // Error of the first owner that asked for a retry.
	droppedMetadata int           // The fewest metadata entries that any responding owner dropped.

	// Scratch space for the response being processed.
	ownerResult series.AppendResult
	notAccepted []sampleVote
}

func (r *Replicator) newRequest(tenant string, b *series.Batch) *request {
	t, ok := r.tables.Load(tenant)
	if !ok {
		t, _ = r.tables.LoadOrStore(tenant, newRefTable(r.cfg.MaxSeries))
	}
	req := &request{
		r:               r,
		tenant:          tenant,
		table:           t.(*refTable),
		batch:           b,
		start:           r.cfg.Now(),
		refs:            make([]series.Ref, 0, len(b.Entries)),
		tallies:         make([]tally, 0, len(b.Entries)),
		droppedMetadata: len(b.Metadata),
	}
	req.ownerResult.OnNotStored = req.addNotAccepted
	return req
}

// replicate sends the batch to its owners and waits until every entry is decided.
func (req *request) replicate(ctx context.Context, v *View) error {
	if err := req.route(v); err != nil {
		return err
	}
	// The request returns at a quorum. Sub-batches that are still in flight go on, as part of their owners' backlogs.
	defer func() {
		for _, sb := range req.subBatches {
			sb.detach(req.table, req.id)
		}
	}()
	for _, sb := range req.subBatches {
		req.send(sb, nil) // nil sends all of its entries.
	}
	return req.wait(ctx)
}

// route splits the batch into one sub-batch per owner.
func (req *request) route(v *View) error {
	if invariants.Enabled {
		v.checkIngesters()
	}
	rf := req.r.cfg.ReplicationFactor
	byOwner := make([]*subBatch, len(v.Ingesters))
	// Expect an owner to get an even share of the entries' copies, plus a quarter for imbalance.
	copies := rf * len(req.batch.Entries)
	sizeHint := min(len(req.batch.Entries), (copies*5/4)/max(1, len(v.Ingesters)))

	// Holding the lock throughout orders requests the same way for all series, so two never wait for each other.
	req.table.mu.Lock()
	defer req.table.mu.Unlock()
	req.id = req.table.nextRequestID()
	var predecessors []uint32 // In-flight requests that share a series with this one.
	for i := range req.batch.Entries {
		e := &req.batch.Entries[i]
		rec := req.table.lookup(e.Ref)
		if rec == nil {
			slot := req.r.cfg.Keys.Slot(req.tenant, req.batch.Labels(i))
			e.Ref = req.table.add(slot)
			rec = req.table.lookup(e.Ref)
			req.added = append(req.added, e.Ref)
		}
		owners := v.Owners.Of(rec.slot)
		if len(owners) < quorumOf(rf) {
			return series.Errorf(series.Unavailable,
				"too few ingesters for a quorum: %d of %d up for slot %d, need %d on distinct hosts",
				len(owners), rf, rec.slot, quorumOf(rf))
		}

		// To keep a series' samples in order, it is enough to wait for its latest request, which waits for earlier
		// ones.
		previous := rec.lastRequestID
		if req.table.inflight[previous] != nil && !slices.Contains(predecessors, previous) {
			predecessors = append(predecessors, previous)
		}

		req.refs = append(req.refs, e.Ref)
		expectedBack := req.recordAbsences(v, rec.slot)
		req.tallies = append(req.tallies, tally{owners: uint8(len(owners)), numMayAccept: expectedBack})
		for _, m := range owners {
			if byOwner[m] == nil {
				byOwner[m] = req.newSubBatch(v.Ingesters[m], sizeHint)
			}
			byOwner[m].add(req, i, rec)
		}
	}

	if len(req.batch.Entries) == 0 && len(req.batch.Metadata) > 0 {
		if err := req.routeMetadata(v); err != nil {
			return err
		}
		req.undecided = 1
	}
	req.undecided += len(req.batch.Entries)

	// Only a request that is sent may become a series' latest. A failed one would hide its predecessors from the next.
	for _, ref := range req.refs {
		if rec := req.table.lookup(ref); rec != nil { // Adding a later entry may have reset the table.
			rec.lastRequestID = req.id
		}
	}
	req.table.inflight[req.id] = &inflightRequest{subBatches: slices.Clone(req.subBatches), pending: len(req.subBatches)}
	for _, sb := range req.subBatches {
		sb.done = make(chan struct{})
		sb.predecessors = req.table.doneChannels(sb.owner, predecessors)
	}
	req.responses = make(chan response, 2*len(req.subBatches)) // A sub-batch is resent at most once, with labels.
	return nil
}

// recordAbsences records that the slot's usual owners that are down miss this write. It returns how many of them have
// been missing writes for less than Config.RestartTimeout, and are therefore expected back in time to accept a retry.
func (req *request) recordAbsences(v *View, slot slots.Slot) (n uint8) {
	for _, m := range v.Owners.Absent(slot) {
		if req.table.recordFailure(v.Ingesters[m].name, req.start, req.r.cfg.RestartTimeout) {
			n++
		}
	}
	return n
}

// routeMetadata creates the sub-batches of a metadata-only batch. Metadata has no slot, so it goes to a rotating set of
// ReplicationFactor ingesters. With that many copies, metadata queries tolerate as many failures as sample queries.
// Senders repeat metadata periodically, so an ingester that misses it gets another chance.
func (req *request) routeMetadata(v *View) error {
	rf := req.r.cfg.ReplicationFactor
	n := len(v.Ingesters)
	for k := range n {
		i := (int(req.id) + k) % n
		if len(req.subBatches) < rf && !v.Owners.Members()[i].Down {
			req.newSubBatch(v.Ingesters[i], 0)
		}
	}
	if len(req.subBatches) < quorumOf(rf) {
		return series.Errorf(series.Unavailable, "write metadata: too few ingesters for a quorum: %d of %d up, need %d",
			len(req.subBatches), n, quorumOf(rf))
	}
	req.metadataTally.owners = uint8(len(req.subBatches))
	return nil
}
