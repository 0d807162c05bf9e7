package source

import (
	"cmp"
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// A workload that a scheduler lists on both sides of a silence, on nodes that are up, has run throughout. Those
// facts do not lapse. Live evaluation cannot know that until the scheduler is back, and then asks for a correction; see
// Step.LapsedSince. A computation of past steps reads ahead to the comeback, however far away it is.

// comeback holds what the end of a silence confirms of a lapsed feed. The zero value confirms nothing.
type comeback struct {
	workloads map[WorkloadKey]bool
	nodes     map[string]bool
}

// lastWord returns when the feed last said anything new. Without stale markers, it is still heard for minutes.
func (f *feed) lastWord() int64 {
	if f.scrapes.newest == 0 {
		return f.currentUntil()
	}
	return min(f.currentUntil(), f.scrapes.newest)
}

func (f *feed) lapseTime() int64 { return f.lastWord() + Lookback.Milliseconds() }

func isOfWorkload(r Row) bool {
	return r.Field == fieldWorkloadRunning || r.Field == FieldRequest || r.Field == fieldNeedsGPU
}

func (f *feed) hasWorkloads() bool { return slices.ContainsFunc(f.rows, isOfWorkload) }

// successorOf returns the feed that has ended the silence of an old one, or nil. Its exporter may have moved.
func (s *Step) successorOf(old *feed) *feed {
	for _, f := range s.sortedFeeds() {
		if !f.hasLapsed && f.job() == old.job() && (f.feedKey == old.feedKey || f.sharesNodeWith(old)) {
			return f
		}
	}
	return nil
}

func (s *Step) hasLapsed(key feedKey) bool { return s.feeds[key] != nil && s.feeds[key].hasLapsed }

// endSilences sets LapsedSince, given the feeds that had lapsed by the previous step.
func (s *Step) endSilences(lapsed []*feed) {
	s.LapsedSince = 0
	for _, old := range lapsed {
		if s.hasLapsed(old.feedKey) {
			continue
		}
		if successor := s.successorOf(old); successor != nil && len(s.confirm(old, successor).workloads) > 0 {
			s.LapsedSince = min(cmp.Or(s.LapsedSince, s.Time), old.lapseTime())
		}
	}
}

// ConfirmedSince returns since when a later comeback has kept any workload from lapsing, or 0.
func (s *Step) ConfirmedSince() (since int64) {
	for key, c := range s.comebacks {
		if len(c.workloads) > 0 {
			since = min(cmp.Or(since, s.Time), s.feeds[key].lapseTime())
		}
	}
	return since
}

// isConfirmed reports whether a comeback confirms a fact of a lapsed feed. Another shard may have a pod's node.
func (s *Step) isConfirmed(r *Row) bool {
	if isOfWorkload(*r) {
		return s.comebacks[r.feed.feedKey].workloads[r.Claims().Key()]
	}
	if r.Field != FieldNodeInfo && r.Field != FieldNodeReady {
		return false
	}
	for key, c := range s.comebacks {
		if key.job() == r.feed.job() && c.nodes[s.nodeNamedBy(r)] {
			return true
		}
	}
	return false
}

// comebackBatch is how many steps ReadComebacks reads at once.
const comebackBatch = 30

// ReadComebacks prepares a step for the time next. For each feed that lapses by then, it reads ahead to the end of the
// silence, unless that is beyond the horizon.
func (s *Scanner) ReadComebacks(ctx context.Context, query rules.QueryFunc, step *Step, next, horizon int64) error {
	for key, f := range step.feeds {
		if _, isKnown := step.comebacks[key]; isKnown || f.lapseTime() >= next || !f.hasWorkloads() {
			continue
		}
		last := min(horizon, f.currentUntil()+s.cfg.Expiry.Milliseconds())
		scanner := NewScanner(s.cfg, s.readers, s.maxBytes) // A run of s would invalidate the input of the step.
		c, err := scanner.readComeback(ctx, query, f, next, last)
		if err != nil {
			return err
		}
		step.comebacks[key] = c
	}
	return nil
}

func (s *Scanner) readComeback(
	ctx context.Context, query rules.QueryFunc, old *feed, first, last int64,
) (comeback, error) {
	later := NewStep(s.cfg, nil)
	span := comebackBatch * later.Length()
	for from := first; from <= last; from += span {
		batch := rules.StepsIn(from, min(last, from+span-1), s.cfg.Interval)
		in, err := s.readScheduler(ctx, query, old, batch)
		if err != nil {
			return comeback{}, err
		}
		for at := batch.Start; at <= batch.End; at += batch.Interval {
			later.Advance(at, in, func(*Row) {})
			if successor := later.successorOf(old); successor != nil {
				return later.confirm(old, successor), nil
			}
		}
	}
	return comeback{}, nil
}

// readScheduler reads the facts and the start times that a feed's scheduler has in the feed's cluster.
func (s *Scanner) readScheduler(
	ctx context.Context, query rules.QueryFunc, f *feed, steps rules.Steps,
) (*Input, error) {
	var only *labels.Matcher
	for _, name := range s.cfg.ClusterLabels {
		if only == nil && f.cluster != "" && f.rows[0].Get(name) == f.cluster {
			only = labels.MustNewMatcher(labels.MatchEqual, name, f.cluster)
		}
	}
	s.startRun()
	in := &Input{Steps: steps}
	for _, reader := range s.readers {
		for _, r := range reader.Reads {
			if isWanted := r.Traits&isFact != 0 || r.Field == FieldStartTime; !isWanted || r.schedulerName() != f.scheduler {
				continue
			}
			// The follow-up read ends the facts of an old list that has been served up to the comeback.
			for ; r != nil; r = r.Then {
				rows, err := s.read(ctx, query, r, steps, only)
				if err != nil {
					return nil, err
				}
				in.tables = append(in.tables, rows)
			}
		}
	}
	return in, nil
}

// confirm returns the workloads of an old feed that still run with GPUs at the first step of its successor.
func (s *Step) confirm(old, successor *feed) comeback {
	c := comeback{workloads: map[WorkloadKey]bool{}, nodes: map[string]bool{}}
	ofSuccessor := func(rows []*Row) []*Row { // Or of another shard.
		return keep(rows, func(r *Row) bool {
			return r.feed != nil && r.feed.job() == successor.job() && !r.feed.isElsewhereThan(successor)
		})
	}
	// A workload that has started in between only has the same name, as a requeued job or a StatefulSet's pod does.
	isRestart := func(r *Row) bool { return r.Field == FieldStartTime && Millis(r.Value) > old.lastWord() }
	// Kubernetes goes on listing the pods of a dead node.
	isOnDeadNode := func(demand *Row) bool {
		isDown := func(r *Row) bool { return r.Field == FieldNodeReady && r.Value == 0 }
		return slices.ContainsFunc(ofSuccessor(s.NodeFacts[s.nodeNamedBy(demand)]), isDown)
	}
	for _, r := range old.rows {
		if !isOfWorkload(r) || c.workloads[r.Claims().Key()] {
			continue
		}
		key := r.Claims().Key()
		isSamePod := func(now *Row) bool { return now.other("uid") == r.other("uid") }
		goesOn := slices.ContainsFunc(ofSuccessor(s.Running[key]), isSamePod)
		demands := ofSuccessor(s.Demands[key])
		if !goesOn || slices.ContainsFunc(ofSuccessor(s.Times[key]), isRestart) ||
			slices.ContainsFunc(demands, isOnDeadNode) {
			continue
		}
		for _, demand := range demands {
			c.workloads[key], c.nodes[s.nodeNamedBy(demand)] = true, true
		}
	}
	return c
}
