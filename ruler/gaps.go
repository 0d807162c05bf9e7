package ruler

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
)

const (
	// maxLookback is how long a sample can affect the steps after it, apart from the ranges in a rule. It is longest in
	// the GPU model.
	maxLookback = 30 * time.Minute
	// maxDistance is how much more than its gaps the GPU model computes in order to do them together, in milliseconds.
	maxDistance = int64(10 * time.Minute / time.Millisecond)
)

// gapKind says why there is a gap. A tenant has one job of each kind at a time, so no kind waits for another.
type gapKind int

const (
	ruleGap    gapKind = iota // Steps that a tenant's own rules have not recorded.
	modelGap                  // Steps of the GPU model that were missed, or evaluated before their inputs had arrived.
	laggingGap                // The same for senders that never catch up.
	numGapKinds
)

// waits returns how long a gap waits at least, after its last late sample, and at most. What a fill records is final,
// so it waits longest.
func (kind gapKind) waits(unit time.Duration) (minWait, quietPeriod, maxWait time.Duration) {
	switch kind {
	case ruleGap:
		return 5 * unit, 2 * unit, 30 * unit
	case modelGap:
		return unit, unit, 5 * unit
	default:
		return 5 * unit, 0, 5 * unit
	}
}

// gap is a late.Gap with the state of its wait, which starts over on another ruler.
type gap struct {
	late.Gap
	since, lastSample, retryAt time.Time
	failures                   int
	rewound                    bool // Its steps precede a rewind of live evaluation.
}

func (g *gap) kind() gapKind {
	switch {
	case g.Version != "":
		return ruleGap
	case g.Lagging:
		return laggingGap
	}
	return modelGap
}

// schedule decides which of a tenant's steps are computed, and when. It performs no I/O.
type schedule struct {
	modelID string
	model   *gpu.Spec               // Without alerts. It is nil if the model is disabled.
	groups  map[string]*rules.Group // By ID.
	aliases *alias.Table
	// unit scales the waits. It is a minute, or the default interval of rules if that is shorter.
	unit time.Duration

	gaps    []*gap // Those that are waiting.
	running []*gap
	senders []*lateSender
}

func (s *schedule) all() []*gap { return slices.Concat(s.gaps, s.running) }

// add takes in an object of the queue.
func (s *schedule) add(e late.Entries, now time.Time) {
	for _, g := range e.Gaps {
		s.addGap(&gap{Gap: g, since: now})
	}
	for _, samples := range e.Samples {
		s.addSamples(samples, now)
	}
}

// addGap merges g with the gaps that it continues. Those of a fill must not come to cover a recorded step.
func (s *schedule) addGap(g *gap) {
	if g.From > g.To {
		return
	}
	s.gaps = slices.DeleteFunc(s.gaps, func(o *gap) bool {
		adjoins := o.From <= g.To+maxDistance && g.From <= o.To+maxDistance
		if g.kind() == ruleGap {
			adjoins = o.Missed == g.Missed && o.Version == g.Version && slices.Equal(o.Rules, g.Rules)
		}
		if !adjoins || o.Group != g.Group || o.Cluster != g.Cluster || o.Lagging != g.Lagging {
			return false
		}
		g.From, g.To = min(g.From, o.From), max(g.To, o.To)
		g.since = slices.MinFunc([]time.Time{g.since, o.since}, time.Time.Compare)
		g.lastSample = slices.MaxFunc([]time.Time{g.lastSample, o.lastSample}, time.Time.Compare)
		if o.failures > g.failures {
			g.failures, g.retryAt = o.failures, o.retryAt
		}
		return true
	})
	s.gaps = append(s.gaps, g)
}

// addSamples makes a gap in the GPU model if that reads the samples, and postpones the gaps that they belong to.
func (s *schedule) addSamples(samples late.Samples, now time.Time) {
	lagging := s.trackSender(samples, now)
	var metrics rules.Selector
	if len(samples.Metrics) > 0 {
		metrics = rules.Named(withAliases(samples.Metrics, s.aliases)...)
	}
	reads := func(r *rules.Rule) bool { return r.ReadsSeries(metrics) }
	m := s.model
	if m != nil && (slices.ContainsFunc(m.Inputs, metrics.Overlaps) || slices.ContainsFunc(m.Group.Rules, reads)) {
		to := min(samples.To+reach(m.Group.Rules), samples.Stored-m.Group.Offset.Milliseconds())
		g := late.Gap{Group: s.modelID, From: samples.From, To: to, Cluster: samples.Cluster, Lagging: lagging}
		s.addGap(&gap{Gap: g, since: now, lastSample: now})
	}
	for _, g := range s.all() {
		switch kind := g.kind(); {
		case samples.To < g.From-maxDistance:
		case kind == modelGap && g.Cluster == "" && !lagging && samples.From <= g.To:
			g.lastSample = now
		case kind == ruleGap && max(g.From, samples.From) <= g.Missed && s.rulesOf(g) != nil:
			g.To = max(g.To, s.horizon(g, now.Add(2*s.unit))) // Live evaluation is still ahead of the backlog.
			if slices.ContainsFunc(s.rulesOf(g), reads) {
				g.lastSample = now
			}
		}
	}
}

// withAliases adds the other names under which rules read the metrics.
func withAliases(metrics []string, aliases *alias.Table) []string {
	metrics = slices.Clip(metrics)
	for _, name := range metrics {
		metrics = append(metrics, alias.Names(aliases.Aliases(name))...)
	}
	return metrics
}

// reach returns how many milliseconds after its time a sample can affect the results of any chain of the rules.
func reach(chain []*rules.Rule) int64 {
	total := maxLookback
	for _, r := range chain {
		if !r.BuiltIn {
			total += r.Reach()
		}
	}
	return total.Milliseconds()
}

// rulesOf returns the rules that a gap is about. There are none if its group has since been changed or deleted.
func (s *schedule) rulesOf(g *gap) (list []*rules.Rule) {
	group := s.groups[g.Group]
	switch {
	case group == nil:
	case g.Group == s.modelID:
		return group.Rules
	case group.Fingerprint() == g.Version:
		for i, r := range group.Rules {
			if slices.Contains(g.Rules, i) {
				list = append(list, r)
			}
		}
	}
	return list
}

// outputsOf selects the series that a gap lacks.
func (s *schedule) outputsOf(g *gap) (outputs []rules.Selector) {
	if g.Group == s.modelID && s.model != nil {
		outputs = append(outputs, s.model.Output)
	}
	for _, r := range s.rulesOf(g) {
		outputs = append(outputs, r.Output)
	}
	return outputs
}

// horizon returns the time up to which live evaluation of a gap's group has certainly been.
func (s *schedule) horizon(g *gap, now time.Time) int64 {
	if group := s.groups[g.Group]; group != nil {
		now = now.Add(-group.Offset)
	}
	return now.Add(-s.unit).UnixMilli()
}

func (s *schedule) isDue(g *gap, now time.Time) bool {
	minWait, quietPeriod, maxWait := g.kind().waits(s.unit)
	waited := now.Sub(g.since)
	settled := waited >= maxWait || now.Sub(g.lastSample) >= quietPeriod
	passed := g.From <= s.horizon(g, now) || s.rulesOf(g) == nil
	return waited >= minWait && settled && passed && !now.Before(g.retryAt)
}

// take starts the gaps of a kind to compute next, if any are due. Recent ones go first.
func (s *schedule) take(kind gapKind, now time.Time) (taken []*gap) {
	slices.SortStableFunc(s.gaps, func(a, b *gap) int { return cmp.Compare(b.To, a.To) })
	for _, g := range s.gaps {
		if g.kind() != kind || !s.isDue(g, now) {
			continue
		}
		if kind != ruleGap {
			taken = s.batch(g)
			break
		}
		if input := s.firstInput(g, s.all()); input.kind() == kind && s.isDue(input, now) {
			taken = []*gap{input}
			break
		}
	}
	s.gaps = slices.DeleteFunc(s.gaps, func(g *gap) bool { return slices.Contains(taken, g) })
	s.running = append(s.running, taken...)
	return taken
}

// firstInput follows the gaps whose results g reads to one that waits for no other. That may be g. It modifies others.
func (s *schedule) firstInput(g *gap, others []*gap) *gap {
	for g.kind() == ruleGap {
		others = slices.DeleteFunc(others, func(o *gap) bool { return o == g }) // This ends a cycle.
		readers := s.rulesOf(g)
		from := g.From - reach(readers)
		isRead := func(output rules.Selector) bool {
			return slices.ContainsFunc(readers, func(r *rules.Rule) bool { return r.ReadsSeries(output) })
		}
		i := slices.IndexFunc(others, func(o *gap) bool {
			return !o.Lagging && o.From <= g.Missed && o.To >= from && slices.ContainsFunc(s.outputsOf(o), isRead)
		})
		if i < 0 {
			break
		}
		g = others[i]
	}
	return g
}

// batch returns a gap of the model, and those of other clusters at about the same time. The model computes
// the whole fleet for any of them.
func (s *schedule) batch(g *gap) (list []*gap) {
	within := func(a, b *gap) bool { return a.From >= b.From-maxDistance && a.To <= b.To+maxDistance }
	for _, o := range s.gaps {
		if o.kind() == g.kind() && within(o, g) && (g.Cluster == "" || within(g, o)) {
			list = append(list, o)
		}
	}
	return list
}

// finish puts back what a job has left of its gaps.
func (s *schedule) finish(j *job, now time.Time) {
	s.running = slices.DeleteFunc(s.running, func(g *gap) bool { return slices.Contains(j.gaps, g) })
	for _, g := range j.gaps {
		g.From = max(g.From, j.next)
		if j.err != nil {
			g.retryAt = now.Add(s.unit / 6 << g.failures)
			g.failures = min(g.failures+1, maxFailures)
		} else {
			g.failures = max(g.failures-1, 0)
		}
		if j.staleUntil != 0 {
			g.followState(j, now)
		}
		if j.err == nil && j.next > j.horizon-j.group.Interval.Milliseconds() { // Do not follow live evaluation step by step.
			g.since, g.retryAt = now, now.Add(time.Duration(g.To-s.horizon(g, now))*time.Millisecond)
		}
		s.addGap(g)
	}
}

// followState extends a gap whose job has ended with another state of the model than was recorded. It goes on, in
// growing steps, until the states agree or live evaluation has taken over the new one.
func (g *gap) followState(j *job, now time.Time) {
	end := now.UnixMilli()
	if j.staleUntil < j.horizon-gpu.FollowWindow.Milliseconds() { // Imported history must not grow.
		end = j.staleUntil
	}
	g.From = j.next
	g.To = max(g.To, min(j.next+2*(j.next-j.From)+gpu.FollowWindow.Milliseconds(), end))
	if j.next >= j.horizon-gpu.FollowWindow.Milliseconds() {
		g.Lagging = g.Lagging || g.rewound // Live evaluation still sees less than a correction, and may always.
		g.Cluster, g.rewound = "", true    // It rewinds all clusters.
	}
}

// maxFailures caps the exponent of a gap's backoff, at about 40 minutes.
const maxFailures = 8

// lateSender stands for the late samples of a cluster that arrive with a steady lag.
type lateSender struct {
	late.Samples // The last ones.
	lag          time.Duration
	since, seen  time.Time
	reports      int
}

const (
	// A sender is lagging once it has not gained lagTolerance for laggingAfter. Both are in schedule.unit.
	lagTolerance = 2
	laggingAfter = 5
	// senderExpiry allows for the longest scrape interval.
	senderExpiry = 15 * time.Minute
	maxSenders   = 1000
)

// trackSender reports whether late samples come from a sender that is lagging, rather than catching up.
func (s *schedule) trackSender(samples late.Samples, now time.Time) bool {
	lagOf := func(t int64) time.Duration { return time.Duration(samples.Stored-t) * time.Millisecond }
	for _, o := range s.senders {
		deviation := max(lagOf(samples.From)-o.lag, o.lag-lagOf(samples.To))
		if o.Cluster == samples.Cluster && deviation <= lagTolerance*s.unit {
			o.Samples, o.seen = samples, now
			o.reports++
			return s.isLagging(o)
		}
	}
	if len(s.senders) < maxSenders {
		o := &lateSender{Samples: samples, lag: lagOf(samples.To), since: now, seen: now, reports: 1}
		s.senders = append(s.senders, o)
	}
	return false
}

func (s *schedule) isLagging(o *lateSender) bool {
	return o.reports >= 3 && o.seen.Sub(o.since) >= laggingAfter*s.unit
}

func (s *schedule) expireSenders(now time.Time) {
	s.senders = slices.DeleteFunc(s.senders, func(o *lateSender) bool { return now.Sub(o.seen) > senderExpiry })
}
