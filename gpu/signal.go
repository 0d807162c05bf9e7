package gpu

import (
	"cmp"
	"math"

	"github.com/prometheus/prometheus/model/labels"
)

// A signal is a field of a network port, a coolant loop or a workload. This file finds the subject of each signal's
// row, combines the rows of one subject, and records the result. signalsource.go has the queries.

// signalKey identifies a recorded series: that of a workload, or else the one with the other labels.
type signalKey struct {
	metric                                             string
	workload                                           *subject
	cluster, rack, node, device, port, kind, cdu, loop string
}

func (k *signalKey) labels() []string {
	if k.workload != nil {
		return k.workload.labels
	}
	return []string{
		"cluster", k.cluster, "rack", k.rack, "node", k.node, "device", k.device, "port", k.port, "kind", k.kind,
		"cdu", k.cdu, "loop", k.loop,
	}
}

// ignorePrevious is the interval for a caller of row.advance that does not need the previous value.
const ignorePrevious = 0

// advance moves a row to a step, and reports whether it has a value there. previous is that of the step before, or NaN.
// It drops the earlier points, so a row cannot move back.
func (r *row) advance(t, interval int64) (previous float64, ok bool) {
	previous = math.NaN()
	for ; len(r.points) > 0 && r.points[0].T < t; r.points = r.points[1:] {
		if r.points[0].T == t-interval {
			previous = r.points[0].F
		}
	}
	if len(r.points) == 0 || r.points[0].T != t {
		return previous, false
	}
	r.value = r.points[0].F
	return previous, true
}

func isFinite(v float64) bool { return !math.IsNaN(v) && !math.IsInf(v, 0) }

// combination is the value of a series at one step.
type combination struct {
	*read         // The first read that has given the series a value.
	value, weight float64
}

// combine adds the value of a row to the series with a key. A source file may have several entries (alternative
// metrics) for a field. The first entry that has a value takes precedence, unless both want the maximum.
// An entry is identified by Selector[0], the matcher of its metric name.
func combine(values map[signalKey]*combination, key signalKey, r *row, v float64) {
	isMax := func(r *read) bool { return r.Function != histogramMean && cmp.Or(r.Combine, "max") == "max" }
	c := values[key]
	if c == nil {
		c = &combination{read: r.read}
		values[key] = c
		if isMax(r.read) {
			c.value = v
		}
	}
	switch {
	case isMax(c.read) && isMax(r.read):
		c.value = max(c.value, v)
	case c.Selector[0] != r.Selector[0]: // The row is from a later entry of the field.
	case r.weighs: // The row is the count of a histogram, by which recordSignals divides the sum.
		c.weight += v
	case r.Combine == combineMean:
		c.value += v
		c.weight++
	default:
		c.value += v
	}
}

// recordSignals adds the signals of the current step to out.
func (t *tracker) recordSignals(rows []*row, out *output) {
	lastFallen := t.fallen
	t.fallen = map[signalKey]float64{}
	if len(rows) == 0 {
		return
	}

	s := &signalStep{
		tracker:    t,
		out:        out,
		dir:        t.newDirectory(rows, out),
		values:     map[signalKey]*combination{},
		serving:    engines{},
		lastFallen: lastFallen,
		lastSum:    map[*labelSet]*labels.Matcher{},
		wasDown:    map[*labelSet]bool{},
	}
	for _, r := range rows {
		s.add(r)
	}

	for key, c := range s.values {
		if c.Function == histogramMean || c.Combine == combineMean {
			c.value /= c.weight
		}
		if isFinite(c.value) {
			t.addSignal(out, key, c.value)
		}
	}
	s.serving.record(out)
}

// signalStep collects the signals of one step. It relies on getting the rows in the order of their reads.
type signalStep struct {
	tracker *tracker
	out     *output
	dir     *directory
	values  map[signalKey]*combination
	serving engines

	// lastFallen is tracker.fallen of the last step: the level to which each port has yet to return; see addPortLevel.
	lastFallen map[signalKey]float64
	// lastSum has the name of the last histogram that had a usable sum. Its weights are read right after its sums.
	lastSum map[*labelSet]*labels.Matcher
	// wasDown has the ports that had no link at the last step. Fields are read in alphabetical order, so port_active
	// fills it before the other fields of a port need it.
	wasDown map[*labelSet]bool
}

// add moves a row to the current step, and adds its value to the series of its subject.
func (s *signalStep) add(r *row) {
	previous, ok := r.advance(s.tracker.time, s.out.steps.Interval)
	if !ok || r.traits&ofHost != 0 { // The rows of hosts serve only the directory.
		return
	}
	if !isFinite(r.value) && r.field != fieldLoss {
		return
	}
	switch {
	case r.field == fieldFailure: // The row stands in for a read that has failed.
		s.out.addTotal(metricFailedReads, 1, "lane", "0", "source", r.Name, "error", r.get("error"))
	case r.weighs && s.lastSum[r.labelSet] != r.Selector[0]:
	// The histogram's sum is NaN or has ended, so its weight must not count either.
	case r.traits&ofWorkload != 0:
		s.addWorkloadSignal(r)
	case r.traits&ofLoop != 0:
		key := signalKey{metric: r.name}
		s.dir.locateLoop(&key, r)
		combine(s.values, key, r, r.value)
	case levels[r.field] == "": // Only ports remain. levels lists their state and rate; the rest are counters.
		s.addPortCounter(r)
	default:
		s.addPortLevel(r, previous)
	}
}

func (s *signalStep) addWorkloadSignal(r *row) {
	if r.Function == histogramMean {
		s.lastSum[r.labelSet] = r.Selector[0]
	}
	key := signalKey{metric: r.name, workload: s.dir.workloadOf(r)}
	if key.workload == nil {
		if !r.isSampled() { // A sampled value can be minutes old, and its pod may have ended since.
			s.out.addTotal(metricUnmatched, 1, "source", r.Name)
		}
		return
	}
	if !isFinite(r.value) { // Recording it would spoil every average of the loss.
		key.metric = metricLossNotFinite
		s.values[key] = &combination{read: r.read, value: 1, weight: 1}
		return
	}
	s.serving.add(key.workload, r)
	combine(s.values, key, r, r.value)
}

func (s *signalStep) addPortCounter(r *row) {
	// A port without a link, such as an unused one, counts all kinds of errors while it tries to get one.
	countsErrors := r.Kind != "" // A source file gives each counter of errors a kind.
	if countsErrors && s.wasDown[r.labelSet] {
		return
	}
	key := signalKey{metric: r.name}
	if !s.dir.locatePort(&key, r) {
		return
	}
	combine(s.values, key, r, r.value)
	if r.field == fieldPortLinkDowns {
		s.tracker.notePort(key) // Records an incident on the node, which may explain why a job has stopped.
	}
}

// addPortLevel adds the level from which a port has fallen, for as long as it stays below it. For example, the rates
// 400, 200, 200, 400 give nothing, 400, 400, nothing. previous is the row's value at the last step, or NaN.
func (s *signalStep) addPortLevel(r *row, previous float64) {
	if r.field == fieldPortActive && previous == 0 {
		s.wasDown[r.labelSet] = true
	} else if r.value < previous && s.wasDown[r.labelSet] { // Without a link, a port reports an arbitrary rate.
		previous = math.NaN()
	}
	mayHaveFallen := r.value < previous || len(s.lastFallen) > 0 // This spares a healthy fleet the lookups.
	key := signalKey{metric: r.name}
	if !mayHaveFallen || !s.dir.locatePort(&key, r) {
		return
	}

	expected := s.lastFallen[key]
	if isFinite(previous) {
		expected = max(expected, previous)
	}
	hasFallen := r.value < expected
	if !hasFallen {
		return
	}
	s.tracker.fallen[key] = max(expected, s.tracker.fallen[key]) // Several rows may describe the same port.
	combine(s.values, key, r, expected)
	if r.field == fieldPortActive {
		s.tracker.notePort(key)
	}
}
