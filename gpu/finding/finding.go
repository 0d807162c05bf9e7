// Package finding carries what the GPU model learns about earlier steps. It takes minutes to tell a crash from a missed
// scrape, or a hang from a training checkpoint, and the ledger has booked those minutes by then.
//
// One rule covers all of them: the ledger of a step follows the findings that later steps make about it. The stages up
// to package failure make findings, but their state never depends on one. So findings follow from the samples alone,
// every computation arrives at the same ones, and applying a finding cannot cause another.
package finding

import (
	"cmp"
	"iter"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Reach is how far a finding can go back, and so how far a computation of past steps must look ahead.
const Reach = 30 * time.Minute

// Kind is what has been found.
type Kind string

// The kinds of findings.
const (
	Down    Kind = "down"    // A GPU was out of order.
	Outage  Kind = "outage"  // A node was out of service for a failure.
	Struck  Kind = "struck"  // A job had lost a GPU, so those of its tasks that stopped then were blocked.
	Blocked Kind = "blocked" // A task was waiting for a failure.
	Stalled Kind = "stalled" // A task was hung.
	Held    Kind = "held"    // A job still had a silent GPU, although nothing confirmed that.
	Listed  Kind = "listed"  // Workloads ran on while their scheduler was silent; see Log.followComebacks.
)

// Subject is a kind of finding, and what that is about. The fields that the kind does not need are empty.
type Subject struct {
	Kind               Kind
	Cluster, Node, GPU string
	Peers              allocation.PeerGroup
}

// OfTask returns the subject of a GPU's part in a job.
func OfTask(kind Kind, d *allocation.GPU, j allocation.Job) Subject {
	return Subject{Kind: kind, Cluster: d.Cluster, GPU: d.ID, Peers: j.PeerGroup}
}

// Job returns the job that a finding is about.
func (s Subject) Job() allocation.Job { return allocation.Job{Cluster: s.Cluster, PeerGroup: s.Peers} }

// key lets a finding about a GPU reach the steps at which the GPU's cluster had no name yet.
func (s Subject) key() Subject {
	if s.GPU != "" {
		s.Cluster = ""
	}
	return s
}

// Finding says that something was already so before the step that has found it.
type Finding struct {
	Subject
	From, Step int64            // It covers the steps from From up to, but not including, Step.
	Failure    Failure          // Empty for Stalled and Held.
	Lease      allocation.Lease // Only for Held.
}

// Failure describes the failure that a finding cites.
type Failure struct {
	ID string
	source.NodeKey
	Rack, Model string
	Cause       source.Statement
	Since       int64
}

// Log holds the findings of one computation.
type Log struct {
	current        map[Subject]Finding // What later steps have found about the current one.
	step           *source.Step
	made, expected []Finding
}

// NewLog returns a log without findings.
func NewLog(step *source.Step) *Log { return &Log{step: step} }

// Add makes a finding at the current step, unless it covers no earlier one. f.From may be any time.
func (l *Log) Add(f Finding) {
	earlierSteps := min(l.step.Since(f.From), Reach).Milliseconds() / l.step.Length()
	if earlierSteps <= 0 {
		return
	}
	f.Step = l.step.Time
	f.From = f.Step - earlierSteps*l.step.Length()
	l.made = append(l.made, f)
}

// Take returns the findings that have been made since the last call.
func (l *Log) Take() (made []Finding) {
	made, l.made = l.made, nil
	return made
}

// Expect takes in what a computation that is further ahead has found.
func (l *Log) Expect(findings []Finding) {
	l.expected = append(l.expected, findings...)
	slices.SortFunc(l.expected, func(a, b Finding) int {
		return cmp.Or(cmp.Compare(a.Step, b.Step), cmp.Compare(a.Failure.ID, b.Failure.ID), cmp.Compare(a.From, b.From))
	})
}

// Advance selects the findings about the current step. Of several findings about one subject, the first counts.
func (l *Log) Advance() {
	for len(l.expected) > 0 && l.expected[0].Step <= l.step.Time {
		l.expected = l.expected[1:]
	}
	l.current = map[Subject]Finding{}
	for _, f := range l.expected {
		if l.step.Since(f.Step) < -Reach {
			break
		}
		if _, isKnown := l.About(f.Subject); !isKnown && f.From <= l.step.Time {
			l.current[f.key()] = f
		}
	}
	l.followComebacks()
}

// followComebacks makes findings of what a scheduler confirms after a silence, so that the steps in between get
// corrected. Package source applies them as if they were late samples, so they are not bound by Reach.
func (l *Log) followComebacks() {
	subject := Subject{Kind: Listed}
	if since := l.step.LapsedSince; since != 0 {
		l.made = append(l.made, Finding{Subject: subject, From: since, Step: l.step.Time})
	}
	delete(l.current, subject) // Its scout has found it, whether or not it confirms anything.
	if since := l.step.ConfirmedSince(); since != 0 {
		l.current[subject] = Finding{Subject: subject, From: since}
	}
}

// About returns what a later step has found about a subject at the current step.
func (l *Log) About(s Subject) (Finding, bool) {
	f, ok := l.current[s.key()]
	return f, ok
}

// All yields what later steps have found about the current one.
func (l *Log) All() iter.Seq[Finding] { return maps.Values(l.current) }

// IsEmpty reports whether later steps have found nothing about the current one.
func (l *Log) IsEmpty() bool { return len(l.current) == 0 }

// RecordKind is the kind of the records in which a step stores its Stamps. No restore needs them.
const RecordKind = "findings"

// Stamp identifies the findings that a step has applied in one cluster. If a new computation of the step arrives at
// another stamp, the stored steps are out of date from the earlier of the two starts.
type Stamp struct {
	Hash uint32
	From int64 // The first step that any of the findings covers.
}

// Record adds the stamps of the current step to out, and returns them by cluster.
func (l *Log) Record(out *output.Writer) map[string]Stamp {
	stamps := map[string]Stamp{}
	for _, f := range l.current {
		s := stamps[f.Cluster]
		s.Hash += uint32(out.Hash(string(f.Kind), f.Job().Labels("node", f.Node, "gpu", f.GPU, "failure", f.Failure.ID)))
		s.From = min(cmp.Or(s.From, f.From), f.From)
		stamps[f.Cluster] = s
	}
	for cluster, s := range stamps {
		out.SaveOfFleet(RecordKind, source.Seconds(s.From), "cluster", cluster, "hash", strconv.Itoa(int(s.Hash)))
	}
	return stamps
}

// StampIn returns the stamp in a record.
func StampIn(r output.Record) Stamp { return Stamp{Hash: uint32(r.Int("hash")), From: r.Time()} }
