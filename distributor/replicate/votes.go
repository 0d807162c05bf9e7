package replicate

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/varvedb/varve/pkg/series"
)

// wait counts the responses of owners as votes, until the outcome of every batch entry is decided; see decision. If too
// few owners respond for even one entry, the whole request fails.
func (req *request) wait(ctx context.Context) error {
	for req.undecided > 0 {
		select {
		case <-ctx.Done():
			if req.isMetadataOnly() {
				return series.Errorf(series.Unavailable, "wait for metadata quorum: %w", ctx.Err())
			}
			return series.Errorf(series.Unavailable, "wait for quorum on %d of %d series: %w",
				req.undecided, len(req.batch.Entries), ctx.Err())
		case resp := <-req.responses:
			if err := req.handleResponse(resp); err != nil {
				return err
			}
		}
	}
	return nil
}

// handleResponse counts an owner's response, or its failure, as votes. Entries whose series references the owner did
// not recognize are resent with labels instead, and are counted when the second response arrives.
func (req *request) handleResponse(resp response) error {
	// A sub-batch is one owner's share of the batch. Its entries are indexes into req.batch.Entries.
	sb := resp.subBatch
	entries := sb.entries
	if sb.resent != nil { // This is the second response.
		entries = sb.resent
	}
	var unknown []int
	if resp.err == nil {
		defer resp.call.Release() // Deferred because unknown points into the call's memory.
		unknown, resp.err = req.readResponse(sb, resp.call)
	}
	if req.isMetadataOnly() {
		return req.countMetadataVote(resp.err)
	}

	if resp.err != nil {
		if series.KindOf(resp.err) != series.Invalid {
			req.errs = append(req.errs, resp.err)
			return req.countAll(entries, req.failureVote(sb.owner))
		}
		req.rejectAll(entries, resp.err)
	}
	if len(unknown) > 0 {
		entries = req.resendWithLabels(sb, unknown) // Returns the entries that were not resent.
	}

	// The owner has accepted everything but req.notAccepted, which after rejectAll holds every sample.
	if len(req.notAccepted) == 0 {
		return req.countAll(entries, voteAccept)
	}
	for _, i := range entries {
		if err := req.count(i, voteAccept, req.notAcceptedIn(i)); err != nil {
			return err
		}
	}
	return nil
}

// isMetadataOnly reports whether the batch has no series, so that its votes go to metadataTally; see routeMetadata.
func (req *request) isMetadataOnly() bool { return len(req.batch.Entries) == 0 }

// failureVote records that owner missed a write, and returns a vote that depends on how long it has been failing.
// An owner is expected back (voteUnreachable) until RestartTimeout has passed (voteExpired); see quorum.go.
func (req *request) failureVote(owner *Owner) vote {
	req.table.mu.Lock()
	defer req.table.mu.Unlock()
	if req.table.recordFailure(owner.name, req.start, req.r.cfg.RestartTimeout) {
		return voteUnreachable
	}
	return voteExpired
}

// countMetadataVote counts an ingester's response to a metadata-only batch.
func (req *request) countMetadataVote(err error) error {
	t := &req.metadataTally
	switch {
	case err == nil:
		t.add(voteAccept)
	case series.KindOf(err) == series.Invalid:
		t.add(voteReject)
	default:
		t.add(voteUnreachable)
		req.errs = append(req.errs, err)
	}
	switch t.decide(req.r.cfg.ReplicationFactor) {
	case undecided:
		return nil
	case unavailable:
		return series.Errorf(series.Unavailable, "write metadata: no quorum: %d of %d ingesters accepted, %d failed: %w",
			t.accepted, t.owners, t.inconclusive, errors.Join(req.errs...))
	}
	// Any other outcome counts as success, even a rejection. Senders repeat their metadata periodically.
	req.undecided = 0
	return nil
}

// readResponse fills req.notAccepted from an owner's response, sorted by entry and position. It returns the sub-batch
// indexes of the entries whose series references the owner did not recognize.
func (req *request) readResponse(sb *subBatch, call Call) (unknown []int, err error) {
	req.ownerResult.Reset()
	req.notAccepted = req.notAccepted[:0]
	call.AddTo(&req.ownerResult) // Calls addNotAccepted, which is ownerResult.OnNotStored.
	unknown = call.Unknown()
	if sb.resent != nil && len(unknown) > 0 {
		return nil, series.Errorf(series.Internal,
			"invalid response from ingester %s: unknown reference for a series sent with labels", sb.owner.name)
	}
	if req.shedErr == nil {
		req.shedErr = req.ownerResult.ShedErr
	}

	described := false // A response has only one message, which describes its first rejected sample.
	for k := range req.notAccepted {
		x := &req.notAccepted[k]
		// Even after a resend, call reports indexes into the whole sub-batch; see rpc.Call.
		x.entry = sb.entries[x.entry] // Convert the sub-batch index to an index into the request's batch.
		samples, total := req.sizes(x.entry)
		if x.pos >= total {
			return nil, series.Errorf(series.Internal,
				"invalid response from ingester %s: series %s: sample index %d out of range (%d sent)",
				sb.owner.name, req.batch.Labels(x.entry), x.pos, total)
		}
		isRejectedSample := x.vote == voteReject && x.pos < samples // Later positions are exemplars.
		if isRejectedSample && !described {
			x.msg = req.ownerResult.Rejected.First
			described = true
		}
	}

	slices.SortFunc(req.notAccepted, func(a, b sampleVote) int {
		return cmp.Or(cmp.Compare(a.entry, b.entry), cmp.Compare(a.pos, b.pos))
	})
	req.notAccepted = slices.CompactFunc(req.notAccepted, func(a, b sampleVote) bool {
		return a.entry == b.entry && a.pos == b.pos
	})
	if sb.resent == nil {
		// Every owner receives all metadata, and an entry is not lost as long as one of them stores it.
		req.droppedMetadata = min(req.droppedMetadata, req.ownerResult.Dropped.Count(series.ReasonMetadataLimit))
	}
	return unknown, nil
}

// addNotAccepted records a sample that the owner did not accept. entry is an index into the sub-batch.
func (req *request) addNotAccepted(entry, pos int, reason series.Reason) {
	v := voteReject
	isShed := reason == series.NotRejected
	if isShed {
		v = voteRetry
	}
	req.notAccepted = append(req.notAccepted, sampleVote{entry: entry, pos: pos, vote: v, reason: reason})
}

// notAcceptedIn returns the part of req.notAccepted that belongs to batch entry i.
func (req *request) notAcceptedIn(i int) []sampleVote {
	byEntry := func(x sampleVote, i int) int { return cmp.Compare(x.entry, i) }
	from, _ := slices.BinarySearchFunc(req.notAccepted, i, byEntry)
	to, _ := slices.BinarySearchFunc(req.notAccepted, i+1, byEntry)
	return req.notAccepted[from:to]
}

// sizes returns the number of samples in entry i, and the number of samples and exemplars together.
func (req *request) sizes(i int) (samples, total int) {
	e := &req.batch.Entries[i]
	samples = e.Samples.Len() + e.Histograms.Len()
	return samples, samples + e.Exemplars.Len()
}

// rejectAll records that an owner permanently rejected its whole sub-batch. Other owners may still accept it, for
// example if only this one has reached its tenant limit.
func (req *request) rejectAll(entries []int, err error) {
	req.notAccepted = req.notAccepted[:0]
	msg := err.Error()
	for _, i := range entries {
		_, total := req.sizes(i)
		for pos := range total {
			req.notAccepted = append(req.notAccepted, sampleVote{
				entry: i, pos: pos, vote: voteReject, reason: series.ReasonRequestRejected, msg: msg,
			})
		}
	}
}

func (req *request) countAll(entries []int, v vote) error {
	for _, i := range entries {
		if err := req.count(i, v, nil); err != nil {
			return err
		}
	}
	return nil
}

// count adds an owner's vote v for batch entry i. overrides holds that owner's differing votes on individual samples.
// It fails if too few owners remain to decide the entry.
func (req *request) count(i int, v vote, overrides []sampleVote) error {
	before := req.decide(i)
	if len(overrides) > 0 {
		req.splitTally(i)
	}
	t := &req.tallies[i]
	t.add(v)
	if len(req.sampleTallies) > 0 {
		addAll(req.sampleTallies[i], v, overrides)
	}

	if before != undecided {
		return nil // An earlier vote has already subtracted the entry from req.undecided.
	}
	switch req.decide(i) {
	case undecided:
		return nil
	case unavailable:
		return series.Errorf(series.Unavailable, "series %s: no quorum: %d of %d ingesters accepted, %d failed: %w",
			req.batch.Labels(i), t.accepted, t.owners, t.inconclusive, errors.Join(req.errs...))
	}
	req.undecided--
	return nil
}

// decide returns the decision for entry i, ignoring the votes on its individual exemplars. An entry with nothing but
// exemplars is therefore decided once a quorum has responded.
func (req *request) decide(i int) decision {
	rf := req.r.cfg.ReplicationFactor
	if len(req.sampleTallies) > 0 {
		if samples, _ := req.sizes(i); samples > 0 && req.sampleTallies[i] != nil {
			return decideAll(req.sampleTallies[i][:samples], rf)
		}
	}
	return req.tallies[i].decide(rf)
}

// splitTally gives each sample and exemplar of entry i its own tally, starting from the entry's votes so far.
func (req *request) splitTally(i int) {
	if req.sampleTallies[i] != nil {
		return
	}
	if req.sampleTallies == nil {
		req.sampleTallies = map[int][]sampleTally{}
	}
	_, total := req.sizes(i)
	tallies := make([]sampleTally, total)
	for k := range tallies {
		tallies[k].tally = req.tallies[i]
	}
	req.sampleTallies[i] = tallies
}
