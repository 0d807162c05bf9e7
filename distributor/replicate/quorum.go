package replicate

import "github.com/varvedb/varve/pkg/series"

// decision is the outcome of replicating a sample, based on the votes of its series' owners. With replication factor
// rf, a quorum is rf/2+1 owners.
//
//	stored       A quorum accepted the sample.
//	rejected     No retry could reach a quorum: too many owners rejected the sample, or a quorum has responded and
//	             too few of the remaining owners are expected to accept it later.
//	undecided    Outstanding responses can still change the outcome.
//	shed         There is no quorum yet, but a retry could reach one. The rest of the batch is stored, and the
//	             sender is asked to retry.
//	unavailable  Too few owners responded to decide. The whole request fails.
//
// Thus a conflict on one replica, which may have missed a write that the other two have, does not fail the request.
//
// A sender that retries because of one sample holds back all of its data. An unreachable owner therefore only counts as
// a possible vote for Config.RestartTimeout. After that, the votes of the other owners are final.
type decision uint8

const (
	undecided decision = iota
	stored
	rejected
	shed
	unavailable
)

// vote is an owner's response for a sample.
type vote uint8

const (
	voteAccept      vote = iota
	voteReject           // Permanently rejected.
	voteRetry            // Temporarily rejected.
	voteUnreachable      // No response, but the owner is expected back.
	voteExpired          // No response for longer than the restart timeout.
)

// tally counts the votes for a sample. All samples of an entry share one tally until an owner treats them differently.
type tally struct {
	owners    uint8 // Owners that the sample was sent to.
	accepted  uint8
	rejected  uint8
	failed    uint8 // Votes other than voteAccept and voteReject.
	retry     uint8 // voteRetry votes. INVARIANT: retry <= failed.
	mayAccept uint8 // voteRetry and voteUnreachable votes, plus owners skipped because they are temporarily down.
}

func (t *tally) add(v vote) {
	switch v {
	case voteAccept:
		t.accepted++
	case voteReject:
		t.rejected++
	case voteRetry:
		t.failed++
		t.retry++
		t.mayAccept++
	case voteUnreachable:
		t.failed++
		t.mayAccept++
	case voteExpired:
		t.failed++
	}
}

// decide applies the rules documented on decision.
func (t tally) decide(rf int) decision {
	quorum := uint8(rf/2 + 1)
	responded := t.accepted + t.rejected
	switch {
	case t.accepted >= quorum:
		return stored
	case t.rejected > uint8(rf)-quorum:
		return rejected
	case responded+t.failed < t.owners && t.owners-t.failed >= quorum:
		return undecided
	case responded >= quorum && t.accepted+t.mayAccept < quorum:
		return rejected
	case responded >= quorum || t.retry > 0:
		return shed
	}
	return unavailable
}

// sampleTally is the tally of an individual sample or exemplar. It is needed when an owner accepts only part of an
// entry, because two owners that reject different samples do not form a quorum against either.
type sampleTally struct {
	tally
	reason series.Reason // Why an owner rejected the sample.
	msg    string        // That owner's error message, if it described this sample.
}

// exception is a sample or exemplar that a responding owner did not accept.
type exception struct {
	entry  int // Index in the request's batch.
	pos    int // Position within the entry, as defined by series.AppendResult.
	vote   vote
	reason series.Reason
	msg    string
}

// addAll adds vote v to each of an entry's tallies, except where exceptions, sorted by position, give another vote.
func addAll(tallies []sampleTally, v vote, exceptions []exception) {
	for k := range tallies {
		s := &tallies[k]
		if len(exceptions) == 0 || exceptions[0].pos != k {
			s.add(v)
			continue
		}
		x := exceptions[0]
		exceptions = exceptions[1:]
		s.add(x.vote)
		if x.vote == voteReject && (s.reason == "" || s.msg == "" && x.msg != "") {
			s.reason, s.msg = x.reason, x.msg
		}
	}
}

// decideAll combines the decisions for an entry's samples. It returns stored once every sample is stored, rejected or
// shed.
func decideAll(samples []sampleTally, rf int) decision {
	result := stored
	for i := range samples {
		switch samples[i].decide(rf) {
		case unavailable:
			return unavailable
		case undecided:
			result = undecided
		}
	}
	return result
}
