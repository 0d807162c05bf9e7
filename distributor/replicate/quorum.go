package replicate

import "github.com/varvedb/varve/pkg/series"

// A sample is decided by what the owners of its series answer. With a replication factor of rf,
// a majority is rf/2+1 of them:
//
//	stored      a majority has it
//	refused     so many refuse it that no majority can come about, whatever the others say
//	undecided   neither, and some owners have not answered: wait
//	shed        neither, and all have answered or failed. The answers of those that did not take it may still
//	            make a majority: the sender is asked to come again, though all else is stored
//	refused     likewise, but nobody is left whose answer could
//	unavailable there are too few answers for any of these: nothing is said of the rest
//
// So a conflict on one replica that missed what two others have does not fail a write, and a refusal is final only if
// no resend can succeed.
//
// A sender that is asked to come again holds back all that it has, for one sample. So an owner that does not answer is waited for
// as long as it is expected back (Config.Patience), and no longer: it is gone then, and what the others say is final.
type decision uint8

const (
	undecided decision = iota
	stored
	refused
	shed
	unavailable
)

// vote is what an owner says of a sample.
type vote uint8

const (
	has     vote = iota
	refuses      // for good
	wants        // it again: refused for now
	silent       // it did not answer, and is expected to do so soon
	gone         // it did not answer, and nobody waits for it any more
)

// tally counts the votes of the owners of one sample. While they say the same of all samples of an
// entry, one tally does for all.
type tally struct {
	owners uint8 // that were asked
	have   uint8
	refuse uint8
	failed uint8 // they are silent or gone, or want it again
	want   uint8 // of those that failed: that want it again
	later  uint8 // owners that may take it when it comes again: that want it, are silent, or were not asked, as they are down for a while
}

func (t *tally) add(v vote) {
	switch v {
	case has:
		t.have++
	case refuses:
		t.refuse++
	case wants:
		t.failed++
		t.want++
		t.later++
	case silent:
		t.failed++
		t.later++
	case gone:
		t.failed++
	}
}

// decide is the rule above.
func (t tally) decide(rf int) decision {
	majority := uint8(rf/2 + 1)
	answered := t.have + t.refuse
	switch {
	case t.have >= majority:
		return stored
	case t.refuse > uint8(rf)-majority:
		return refused
	case answered+t.failed < t.owners && t.owners-t.failed >= majority:
		return undecided
	case answered >= majority && t.have+t.later < majority:
		return refused
	case answered >= majority || t.want > 0:
		return shed
	}
	return unavailable
}

// single is a sample, or an exemplar, of an entry of which some owner does not have all. Two owners that refuse
// different samples of it agree on none of them.
type single struct {
	tally
	reason series.Reason // why an owner refuses it
	words  string        // of that owner, "" if it did not describe this one
}

// exception is a sample or an exemplar that an owner does not have, though it answered.
type exception struct {
	entry  int // number in the request's batch
	place  int // in the entry, as series.Appended tells it
	vote   vote
	reason series.Reason
	words  string
}

// addAll counts what an owner says of the singles of an entry: v but for the exceptions, which are in order.
func addAll(singles []single, v vote, but []exception) {
	for k := range singles {
		s := &singles[k]
		if len(but) == 0 || but[0].place != k {
			s.add(v)
			continue
		}
		x := but[0]
		but = but[1:]
		s.add(x.vote)
		if x.vote == refuses && (s.reason == "" || s.words == "" && x.words != "") {
			s.reason, s.words = x.reason, x.words
		}
	}
}

// decideAll is about the samples of one entry: it is decided when each of them is.
func decideAll(samples []single, rf int) decision {
	all := stored
	for i := range samples {
		switch samples[i].decide(rf) {
		case unavailable:
			return unavailable
		case undecided:
			all = undecided
		}
	}
	return all
}
