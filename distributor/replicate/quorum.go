package replicate

import (
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
)

// decision is the outcome of replicating a sample. Each owner casts one vote. With replication factor rf, a quorum is
// rf/2+1 owners, so with rf 3, two owners outvote the third.
//
// Senders drop rejected samples, so a sample is only rejected if a retry would not help. If one owner accepts it, one
// rejects it and the third is unreachable, the sender must retry, because the third may come back and accept it.
//
// Once that owner has been unreachable for Config.RestartTimeout, the sample is rejected after all. Otherwise the
// sender would stall, because a Prometheus remote write shard sends no newer samples while it is retrying a request.
type decision uint8

const (
	undecided   decision = iota // Outstanding votes can still change the outcome.
	stored                      // A quorum accepted the sample.
	rejected                    // No retry could reach a quorum.
	retryLater                  // A retry could reach a quorum. The rest of the batch is still stored.
	unavailable                 // Too few owners responded to decide. The whole request fails.
	allDecided                  // Only from decideAll: each sample is stored, rejected or to be retried.
)

// vote is an owner's response for a sample.
type vote uint8

const (
	voteAccept      vote = iota
	voteReject           // Permanently rejected.
	voteRetry            // Temporarily rejected, for example for lack of memory.
	voteUnreachable      // No response, but the owner is expected back.
	voteExpired          // No response for longer than Config.RestartTimeout, so no longer expected back.
)

// tally counts the votes for a sample. The samples of a batch entry share one until an owner treats them differently.
type tally struct {
	owners       uint8 // Owners that the sample was sent to.
	accepted     uint8
	rejected     uint8
	inconclusive uint8 // voteRetry, voteUnreachable and voteExpired votes.
	retry        uint8 // voteRetry votes. INVARIANT: retry <= inconclusive.
	numMayAccept uint8 // Owners that may accept a retry: voteRetry, voteUnreachable, or skipped as briefly down.
}

func (t *tally) add(v vote) {
	switch v {
	case voteAccept:
		t.accepted++
	case voteReject:
		t.rejected++
	case voteRetry:
		t.inconclusive++
		t.retry++
		t.numMayAccept++
	case voteUnreachable:
		t.inconclusive++
		t.numMayAccept++
	case voteExpired:
		t.inconclusive++
	}
}

// quorumOf returns how many owners must accept a sample with replication factor rf.
func quorumOf(rf int) int { return rf/2 + 1 }

// decide returns the outcome of the votes so far. For example, with rf 3:
//
//	accept, accept, outstanding       stored
//	reject, reject, outstanding       rejected
//	accept, reject, outstanding       undecided
//	accept, reject, expired           rejected
//	accept, reject, unreachable       retryLater
//	accept, unreachable, unreachable  unavailable
func (t tally) decide(rf int) decision {
	if invariants.Enabled && t.retry > t.inconclusive {
		invariants.Failf("%d retry votes among %d inconclusive ones", t.retry, t.inconclusive)
	}
	quorum := uint8(quorumOf(rf))
	conclusive := t.accepted + t.rejected
	switch {
	case t.accepted >= quorum:
		return stored
	case t.rejected > uint8(rf)-quorum:
		return rejected // The other owners are too few for a quorum.
	case conclusive+t.inconclusive < t.owners && t.owners-t.inconclusive >= quorum:
		return undecided // Votes are outstanding, and a quorum can still give a conclusive answer.
	case conclusive >= quorum && t.accepted+t.numMayAccept < quorum:
		return rejected // The owners disagree, and too few of the rest may accept a retry.
	case conclusive >= quorum || t.retry > 0:
		return retryLater // The owners disagree but a retry may settle it, or an owner asked for a retry.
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

// sampleVote is an owner's vote on one sample or exemplar that it did not accept.
type sampleVote struct {
	entry  int // Index of the entry in the request's batch.
	pos    int // Index of the sample or exemplar within the entry; see series.AppendResult.
	vote   vote
	reason series.Reason
	msg    string
}

// addAll adds vote v to each of an entry's tallies. Votes in overrides, which is sorted by pos, take precedence.
func addAll(tallies []sampleTally, v vote, overrides []sampleVote) {
	for k := range tallies {
		s := &tallies[k]
		if len(overrides) == 0 || overrides[0].pos != k {
			s.add(v)
			continue
		}
		override := overrides[0]
		overrides = overrides[1:]
		s.add(override.vote)
		if override.vote != voteReject {
			continue
		}
		isFirstRejection := s.reason == ""
		isFirstMessage := s.msg == "" && override.msg != ""
		if isFirstRejection || isFirstMessage {
			s.reason = override.reason
			s.msg = override.msg
		}
	}
}

// decideAll combines the decisions for an entry's samples into unavailable, undecided or allDecided.
func decideAll(samples []sampleTally, rf int) decision {
	result := allDecided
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
