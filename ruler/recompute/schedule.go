package recompute

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/rules"
)

// Gaps and reports of late samples arrive in the tenant's queue in the bucket, from which a worker adds them to its
// schedule. There, a gap waits for its late samples to stop coming. take hands it to a job, and finish puts back what
// the job has left. Times of steps are Unix milliseconds.

const (
	// maxLookback is how long a sample can affect the steps after it, apart from the ranges in a rule. It is longest in
	// the GPU model.
	maxLookback = 30 * time.Minute
	// maxDistance is how far apart, in milliseconds, two gaps of the GPU model may be and still be computed as one.
	maxDistance = int64(10 * time.Minute / time.Millisecond)
)

// gapKind says why there is a gap. A tenant has one job of each kind at a time. They run side by side, except
// that a fill waits for the gaps in its inputs, a check for the fill of its rule, and a laggingGap gives way to an
// urgent modelGap.
type gapKind int

const (
	ruleGap    gapKind = iota // Steps that a tenant's own rules have not recorded.
	modelGap                  // Steps of the GPU model that were missed, or evaluated before their inputs had arrived.
	laggingGap                // The same for senders that never catch up.
	checkGap                  // Steps that a tenant's own rules may have evaluated before their inputs had arrived.
	numGapKinds
)

func (kind gapKind) ofModel() bool { return kind == modelGap || kind == laggingGap }

// waits returns the delays of a gap. It waits for minWait in any case. It also waits until no late sample has come for
// quietPeriod, but not beyond maxWait. What a fill records is final, so a ruleGap waits longest.
func (kind gapKind) waits(unit time.Duration) (minWait, quietPeriod, maxWait time.Duration) {
	switch kind {
	case ruleGap:
		return 5 * unit, 2 * unit, 30 * unit
	case modelGap, checkGap:
		return unit, unit, 5 * unit
	default:
		return 5 * unit, 0, 5 * unit
	}
}

// gap is a late.Gap with the state of its wait, which starts over on another ruler.
// In a ruleGap, the steps from MinTime to Missed have no results. The rest, up to MaxTime, were evaluated live, but
// possibly before their inputs were back.
type gap struct {
	late.Gap
	since      time.Time // When the wait began.
	lastSample time.Time // When late samples for its steps were last reported.
	retryAt    time.Time // The gap is not due before this time.
	failures   int       // Raised by each job that fails, and lowered by each that succeeds.
	rewound    bool      // Its steps precede a rewind of live evaluation; see Model.FollowWindow.
}

func (g *gap) kind() gapKind {
	switch {
	case g.Check != "":
		return checkGap
	case g.Version != "": // Only the gaps of a tenant's own groups carry a fingerprint.
		return ruleGap
	case g.Lagging:
		return laggingGap
	}
	return modelGap
}

// isUrgent reports whether a laggingGap gives way to g. A large fleet has findings so often that it would never finish.
func (g *gap) isUrgent() bool {
	onlyForFindings := len(g.Verdicts) == 0 && slices.Equal(g.Causes, []string{CauseFinding})
	return g.kind() == modelGap && !onlyForFindings
}

// schedule decides which of a tenant's steps are computed, and when. It performs no I/O.
type schedule struct {
	Rules
	modelID string
	aliases *alias.Table
	// unit scales the waits. It is a minute, or the default interval of rules if that is shorter.
	unit time.Duration

	gaps    []*gap // The gaps that are waiting.
	running []*gap // The gaps that jobs have taken.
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
	for _, samples := range joinSamples(e.Samples) {
		// A selector also finds a sample at the steps after it.
		tr := block.Inclusive(samples.MinTime, samples.MaxTime+maxLookback.Milliseconds())
		s.addChecks(s.selectorOf(samples), tr, samples.Stored, now)
	}
}

// addUnknown makes gaps of all steps that can be computed, because any of them may have been due; see late.Unknown.
// They begin with the tenant's raw blocks, or with the samples that ingesters may have yet to upload. The model's gap
// names no cause, since that may have been a verdict. A fill that was due is not made, but the check names its steps.
func (s *schedule) addUnknown(blocks []catalog.Ref, now time.Time) {
	tr := block.Inclusive(now.Add(-maxFillAge).UnixMilli(), now.UnixMilli())
	for _, b := range blocks {
		if b.Resolution == 0 {
			tr.From = min(tr.From, b.From)
		}
	}
	if s.Model != nil {
		s.addGap(&gap{Gap: late.Gap{Group: s.modelID, MinTime: tr.From, MaxTime: tr.MaxTime()}, since: now})
	}
	s.addChecks(nil /* Any metric. */, tr, now.UnixMilli(), now)
}

// selectorOf selects the metrics of late samples, under all their names.
func (s *schedule) selectorOf(samples late.Samples) rules.Selector {
	if len(samples.Metrics) == 0 {
		return nil // It overlaps every selector.
	}
	return rules.Named(s.aliases.Expand(samples.Metrics...)...)
}

// joinSamples sums up the reports that are close in time, of any cluster. A backlog has many, and a tenant many rules.
func joinSamples(list []late.Samples) (joined []late.Samples) {
	const distance = int64(2 * time.Hour / time.Millisecond)
	byTime := func(a, b late.Samples) int { return cmp.Compare(a.MinTime, b.MinTime) }
	for _, o := range slices.SortedFunc(slices.Values(list), byTime) {
		if len(joined) == 0 || o.MinTime > joined[len(joined)-1].MaxTime+distance {
			joined = append(joined, o)
			continue
		}
		s := &joined[len(joined)-1]
		s.MaxTime, s.Stored = max(s.MaxTime, o.MaxTime), max(s.Stored, o.Stored)
		if len(s.Metrics) == 0 || len(o.Metrics) == 0 {
			s.Metrics = nil
		} else {
			s.Metrics = union(s.Metrics, o.Metrics)
		}
	}
	return joined
}

// addGap adds g to the waiting gaps, and merges those into it that it continues.
func (s *schedule) addGap(g *gap) {
	if g.MinTime > g.MaxTime {
		return
	}
	s.gaps = slices.DeleteFunc(s.gaps, func(o *gap) bool {
		if !g.continues(o) {
			return false
		}
		g.absorb(o)
		return true
	})
	s.gaps = append(s.gaps, g)
}

// continues reports whether g and o can be computed as one gap.
func (g *gap) continues(o *gap) bool {
	if o.Group != g.Group || o.Cluster != g.Cluster || o.kind() != g.kind() || o.Check != g.Check {
		return false
	}
	if g.kind() == ruleGap {
		// Being close is not enough, because a fill would take the recorded steps between the two for missed ones.
		return o.Missed == g.Missed && o.Version == g.Version && slices.Equal(o.Rules, g.Rules)
	}
	return o.MinTime <= g.MaxTime+maxDistance && g.MinTime <= o.MaxTime+maxDistance
}

// absorb extends g to cover o.
func (g *gap) absorb(o *gap) {
	g.MinTime = min(g.MinTime, o.MinTime)
	g.MaxTime = max(g.MaxTime, o.MaxTime)
	g.Verdicts = union(g.Verdicts, o.Verdicts)
	g.Causes = union(g.Causes, o.Causes)
	if o.since.Before(g.since) {
		g.since = o.since
	}
	if o.lastSample.After(g.lastSample) {
		g.lastSample = o.lastSample
	}
	if o.failures > g.failures {
		g.failures = o.failures
		g.retryAt = o.retryAt
	}
}

// union returns the distinct elements of both lists in order, and modifies neither.
func union[T cmp.Ordered](a, b []T) []T {
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Compact(all)
}

// addSamples makes a gap in the GPU model if that reads the samples, and postpones the gaps that they belong to.
func (s *schedule) addSamples(samples late.Samples, now time.Time) {
	lagging := s.trackSender(samples, now)
	metrics := s.selectorOf(samples)
	reads := func(r *rules.Rule) bool { return r.ReadsSeries(metrics) }
	m := s.Model
	if m != nil && (slices.ContainsFunc(m.Inputs, metrics.Overlaps) || slices.ContainsFunc(m.Group.Rules, reads)) {
		lastAffected := samples.MaxTime + m.Reach(samples.Stored)
		lastEvaluated := samples.Stored - m.Group.Offset.Milliseconds() // Later steps have seen the samples live.
		maxt := min(lastAffected, lastEvaluated)
		g := late.Gap{Group: s.modelID, MinTime: samples.MinTime, MaxTime: maxt, Cluster: samples.Cluster, Lagging: lagging}
		g.Causes = []string{causeLateSamples}
		s.addGap(&gap{Gap: g, since: now, lastSample: now})
	}

	for _, g := range s.all() {
		if samples.MaxTime < g.MinTime-maxDistance {
			continue
		}
		coversAllClusters := g.kind() == modelGap && g.Cluster == ""
		feedsMissedSteps := g.kind() == ruleGap && max(g.MinTime, samples.MinTime) <= g.Missed
		switch {
		case coversAllClusters && !lagging && samples.MinTime <= g.MaxTime:
			// The gap of the samples' own cluster was postponed by addGap above.
			g.lastSample = now
		case feedsMissedSteps && s.rulesOf(g) != nil:
			// horizon subtracts one unit, so this extends the gap to one unit past the step that is due now.
			g.MaxTime = max(g.MaxTime, s.horizon(g, now.Add(2*s.unit))) // Live evaluation is still ahead of the backlog.
			if slices.ContainsFunc(s.rulesOf(g), reads) {
				g.lastSample = now
			}
		}
	}
}

// addChecks makes a gap for each of the tenant's own recording rules that reads some series in tr, and may have been
// evaluated before they were stored.
func (s *schedule) addChecks(input rules.Selector, tr block.TimeRange, stored int64, now time.Time) {
	for id, group := range s.own() {
		for _, r := range group.Rules {
			if r.Alerting || !r.ReadsSeries(input) {
				continue
			}
			maxt := min(tr.MaxTime()+r.Reach(stored).Milliseconds(), stored-group.Offset.Milliseconds())
			g := late.Gap{Group: id, Check: r.Name, MinTime: tr.From, MaxTime: maxt}
			s.addGap(&gap{Gap: g, since: now, lastSample: now})
		}
	}
}

// reach returns how many milliseconds after its time a sample can affect the results of any chain of the rules,
// at the steps up to t.
func reach(chain []*rules.Rule, t int64) int64 {
	total := maxLookback.Milliseconds()
	for _, r := range chain {
		if !r.BuiltIn {
			total += r.Reach(t).Milliseconds()
		}
	}
	return total
}

// rulesOf returns the rules that a gap is about. There are none if its group has since been changed or deleted.
func (s *schedule) rulesOf(g *gap) (list []*rules.Rule) {
	group := s.Groups[g.Group]
	if group == nil {
		return nil
	}
	if g.Group == s.modelID {
		return group.Rules
	}
	if g.kind() == checkGap {
		return slices.DeleteFunc(group.Recording().Rules, func(r *rules.Rule) bool { return r.Name != g.Check })
	}
	if group.Fingerprint() != g.Version {
		return nil
	}
	for i, r := range group.Rules {
		if slices.Contains(g.Rules, i) {
			list = append(list, r)
		}
	}
	return list
}

// outputsOf selects the series that a gap lacks.
func (s *schedule) outputsOf(g *gap) (outputs []rules.Selector) {
	if g.Group == s.modelID && s.Model != nil {
		return s.Model.Outputs()
	}
	for _, r := range s.rulesOf(g) {
		outputs = append(outputs, r.Output)
	}
	return outputs
}

// horizon returns a time that live evaluation of a gap's group has certainly passed.
func (s *schedule) horizon(g *gap, now time.Time) int64 {
	if group := s.Groups[g.Group]; group != nil {
		now = now.Add(-group.Offset)
	}
	return now.Add(-s.unit).UnixMilli()
}

func (s *schedule) isDue(g *gap, now time.Time) bool {
	minWait, quietPeriod, maxWait := g.kind().waits(s.unit)
	waited := now.Sub(g.since)
	settled := waited >= maxWait || now.Sub(g.lastSample) >= quietPeriod
	// A gap without rules is only dropped, so it need not wait for live evaluation to pass it.
	passed := g.MinTime <= s.horizon(g, now) || s.rulesOf(g) == nil
	return waited >= minWait && settled && passed && !now.Before(g.retryAt)
}

// recentAge is the age up to which a gap goes before the older ones, such as those of an import.
const recentAge = 24 * time.Hour

// take starts the gaps of a kind to compute next, if any are due, and returns the last time to compute of them.
//
// Recent gaps go first. Apart from that, the order is that of time, because the GPU model carries state forward: a
// correction runs on through whatever is recorded after it, until the states agree. In any other order, each of many
// gaps could repeat the work of all later ones.
func (s *schedule) take(kind gapKind, now time.Time) (taken []*gap, last int64) {
	isOld := func(g *gap) bool { return g.MinTime < now.Add(-recentAge).UnixMilli() }
	slices.SortStableFunc(s.gaps, func(a, b *gap) int {
		if isOld(a) != isOld(b) {
			return cmp.Compare(b.MinTime, a.MinTime)
		}
		return cmp.Compare(a.MinTime, b.MinTime)
	})
	last = math.MaxInt64
	for _, g := range s.gaps {
		if g.kind() != kind {
			continue
		}
		isDue := s.isDue(g, now)
		if kind.ofModel() && isOld(g) && !isDue && g.failures == 0 {
			break // Its wait is short, and keeps the order.
		}
		if !isDue || (kind == checkGap && s.awaitsResults(g)) {
			continue
		}
		if kind.ofModel() {
			taken, last = s.batch(g)
			break
		}
		// A fill is final, so the gaps in the series that it reads must be closed first.
		input := s.firstInput(g, s.all())
		if input.kind() == kind && s.isDue(input, now) {
			taken = []*gap{input}
			break
		}
	}
	s.gaps = slices.DeleteFunc(s.gaps, func(g *gap) bool { return slices.Contains(taken, g) })
	s.running = append(s.running, taken...)
	return taken, last
}

// awaitsResults reports whether a fill has yet to add to the results that a check would compare.
func (s *schedule) awaitsResults(g *gap) bool {
	return slices.ContainsFunc(s.all(), func(o *gap) bool {
		isChecked := func(r *rules.Rule) bool { return r.Name == g.Check }
		overlaps := o.MinTime <= g.MaxTime && g.MinTime <= o.MaxTime
		return o.kind() == ruleGap && overlaps && slices.ContainsFunc(s.rulesOf(o), isChecked)
	})
}

// firstInput follows the gaps whose results g reads to one that waits for no other. That may be g. It modifies others.
//
// For example, if group C reads B, B reads A, and all three have missed the same steps, it returns A's gap for C's.
func (s *schedule) firstInput(g *gap, others []*gap) *gap {
	for g.kind() == ruleGap {
		others = slices.DeleteFunc(others, func(o *gap) bool { return o == g }) // This ends a cycle.
		readers := s.rulesOf(g)
		from := g.MinTime - reach(readers, g.MinTime)
		isRead := func(output rules.Selector) bool {
			return slices.ContainsFunc(readers, func(r *rules.Rule) bool { return r.ReadsSeries(output) })
		}
		i := slices.IndexFunc(others, func(o *gap) bool {
			// A check adds nothing, and a lagging sender keeps making gaps, so the wait might never end.
			if o.kind() == checkGap || o.Lagging {
				return false
			}
			overlaps := o.MinTime <= g.Missed && o.MaxTime >= from
			return overlaps && slices.ContainsFunc(s.outputsOf(o), isRead)
		})
		if i < 0 {
			break
		}
		g = others[i]
	}
	return g
}

// batch returns a gap of the model, and those of other clusters that begin at about the same time. The model computes
// the whole fleet for any of them. The batch ends at last, where another gap begins or one of these ends, so that no
// step is computed twice, and no cluster is replaced far beyond its gap.
func (s *schedule) batch(g *gap) (list []*gap, last int64) {
	last = g.MaxTime + maxDistance
	coversAll := g.Cluster == ""
	for _, o := range s.gaps {
		switch {
		case o.kind() != g.kind() || o.MinTime < g.MinTime-maxDistance:
		case coversAll && o.MinTime <= g.MaxTime:
			list = append(list, o)
		case o.MinTime <= g.MinTime+maxDistance:
			list = append(list, o)
			last = min(last, o.MaxTime+maxDistance)
		default:
			last = min(last, o.MinTime-1)
		}
	}
	return list, max(last, g.MinTime)
}

// finish puts back what a job has left of its gaps.
func (s *schedule) finish(j *job, now time.Time) {
	s.running = slices.DeleteFunc(s.running, func(g *gap) bool { return slices.Contains(j.gaps, g) })
	if j.written.From < j.written.To { // To the rules that have read them, new results are late samples.
		for _, output := range s.outputsOf(j.gaps[0]) {
			s.addChecks(output, j.written, now.UnixMilli(), now)
		}
	}
	for _, g := range j.gaps {
		// The steps before j.next are done. If that empties the gap, addGap drops it.
		g.MinTime = max(g.MinTime, j.next)
		if j.err != nil {
			firstBackoff := s.unit / 6 // 10 s by default.
			g.retryAt = now.Add(loop.Backoff(firstBackoff, firstBackoff<<maxFailures, g.failures))
			g.failures = min(g.failures+1, maxFailures)
		} else {
			g.failures = max(g.failures-1, 0)
		}
		if j.staleUntil != 0 && g.MinTime == j.next { // A later gap of the batch has not been reached yet.
			g.followState(j, now)
		}
		caughtUp := j.next > j.horizon-j.group.Interval.Milliseconds()
		if j.err == nil && caughtUp {
			// Rather than follow live evaluation step by step, wait until it has passed the rest of the gap.
			remaining := time.Duration(g.MaxTime-s.horizon(g, now)) * time.Millisecond
			g.since = now
			g.retryAt = now.Add(remaining)
		}
		s.addGap(g)
	}
}

// followState extends a gap of the GPU model, which carries state from step to step. The job has ended in a different
// state than was recorded, so the later results, up to j.staleUntil, are wrong too. The gap keeps growing until the
// states agree, or until it is within the FollowWindow of live evaluation, which then rewinds to adopt the new state.
func (g *gap) followState(j *job, now time.Time) {
	window := j.rules.Model.FollowWindow.Milliseconds()
	nearLive := j.horizon - window
	end := now.UnixMilli()
	if j.staleUntil < nearLive { // The stale results end in the past, as imported history does, which must not grow.
		end = j.staleUntil
	}

	// The range doubles each round, so a long divergence takes few jobs: after one hour, the next has two and a window.
	done := j.next - j.From
	ahead := max(2*done+window, j.interval.Milliseconds())
	g.MinTime = j.next
	g.MaxTime = max(g.MaxTime, min(j.next+ahead, end))

	if j.next >= nearLive {
		if g.rewound { // Even after a rewind, live evaluation sees less than a correction, and may always.
			g.Lagging = true
		}
		g.Cluster = "" // Live evaluation rewinds all clusters.
		g.rewound = true
	}
}

// maxFailures caps the exponent of a gap's backoff, at about 40 minutes.
const maxFailures = 8

// lateSender stands for the late samples of a cluster that arrive with a steady lag.
type lateSender struct {
	late.Samples               // The latest report.
	lag          time.Duration // As of the first report.
	since, seen  time.Time     // The times of the first and the latest report.
	reports      int
}

const (
	// A sender is lagging once it has not gained lagTolerance for laggingAfter. Both are in schedule.unit.
	lagTolerance = 2
	laggingAfter = 5
	// minLaggingReports is how many reports must show the same lag.
	minLaggingReports = 3
	// senderExpiry allows for the longest scrape interval.
	senderExpiry = 15 * time.Minute
	maxSenders   = 1000
)

// trackSender reports whether late samples come from a sender that is lagging, rather than catching up.
//
// Reports do not name their sender, so it is recognized by its cluster and its lag. Reports that are 20, 21 and 20
// minutes late add up to one lateSender. Those that are 60, 40 and 20 minutes late make three, none of which lags.
func (s *schedule) trackSender(samples late.Samples, now time.Time) bool {
	lagOf := func(t int64) time.Duration { return time.Duration(samples.Stored-t) * time.Millisecond }
	for _, o := range s.senders {
		// The oldest sample has the largest lag, and the newest the smallest. Both must be near the sender's.
		deviation := max(lagOf(samples.MinTime)-o.lag, o.lag-lagOf(samples.MaxTime))
		if o.Cluster == samples.Cluster && deviation <= lagTolerance*s.unit {
			o.Samples = samples
			o.seen = now
			o.reports++
			return s.isLagging(o)
		}
	}
	if len(s.senders) < maxSenders {
		o := &lateSender{Samples: samples, lag: lagOf(samples.MaxTime), since: now, seen: now, reports: 1}
		s.senders = append(s.senders, o)
	}
	return false
}

func (s *schedule) isLagging(o *lateSender) bool {
	return o.reports >= minLaggingReports && o.seen.Sub(o.since) >= laggingAfter*s.unit
}

func (s *schedule) expireSenders(now time.Time) {
	s.senders = slices.DeleteFunc(s.senders, func(o *lateSender) bool { return now.Sub(o.seen) > senderExpiry })
}
