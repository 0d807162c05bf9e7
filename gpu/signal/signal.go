// Package signal is the stage of the GPU model that records the readings of network ports, coolant loops and workloads,
// and finds their faults. It looks up the subject of each row, and combines the rows of one subject.
package signal

import (
	"cmp"
	"math"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// The series of this stage, besides the signals.
const (
	metricLossNotFinite = source.ReservedPrefix + "workload_loss_not_finite"
	metricStuckRequests = source.ReservedPrefix + "workload_stuck_requests"
	MetricUnmatched     = source.ModelPrefix + "model_unmatched_series"
	MetricFailedReads   = source.ModelPrefix + "model_failed_reads"
)

// Metrics returns the names of the series that this stage computes.
func Metrics() []string {
	return []string{metricLossNotFinite, metricStuckRequests, MetricUnmatched, MetricFailedReads, MetricServedTokens}
}

// recordLevel is the kind of the records in the model checkpoint that hold Tracker.fallen.
const recordLevel = "level"

// Tracker holds the state of the stage.
type Tracker struct {
	Faults  map[source.NodeKey][]inventory.Fault // The faults of the current step, in any order.
	Reports Reports                              // The reports of the current step.

	step   *source.Step
	fallen map[signalKey]float64 // The level to which a port has yet to return; see addPortLevel.
}

// New returns the state before the first step.
func New(step *source.Step) *Tracker {
	return &Tracker{step: step, fallen: map[signalKey]float64{}}
}

// Restore gives a new tracker the state of a model checkpoint.
func (t *Tracker) Restore(records output.Records) {
	for _, r := range records[recordLevel] {
		t.fallen[signalKey{
			metric: r.Get("metric"), cluster: r.Get("cluster"), rack: r.Get("rack"), node: r.Get("node"),
			device: r.Get("device"), port: r.Get("port"),
		}] = r.Value
	}
}

// signalKey identifies a recorded series by its metric and its workload. If workload is nil, the other fields are the
// labels.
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

// combination is the value of a series at one step.
type combination struct {
	*source.Read  // The first read that has given the series a value.
	value, weight float64
}

// combine adds the value of a row to the series with a key. A source file may have several entries (alternative
// metrics) for a field. The first entry that has a value takes precedence, unless both want the maximum.
// An entry is identified by Selector[0], the matcher of its metric name.
func combine(values map[signalKey]*combination, key signalKey, r *source.Row, v float64) {
	isMax := func(r *source.Read) bool {
		return r.Function != source.HistogramMean && cmp.Or(r.Combine, "max") == "max"
	}
	c := values[key]
	if c == nil {
		c = &combination{Read: r.Read}
		values[key] = c
		if isMax(r.Read) {
			c.value = v
		}
	}
	switch {
	case isMax(c.Read) && isMax(r.Read):
		c.value = max(c.value, v)
	case c.Selector[0] != r.Selector[0]: // The row is from a later entry of the field.
	case r.Weighs: // The row is the count of a histogram, by which Run divides the sum.
		c.weight += v
	case r.Combine == source.CombineMean:
		c.value += v
		c.weight++
	default:
		c.value += v
	}
}

// Run adds the signals of the current step and the stage's part of the model checkpoint to out.
func (t *Tracker) Run(rows []*source.Row, gpus []*allocation.GPU, out *output.Writer) {
	t.Faults = map[source.NodeKey][]inventory.Fault{}
	t.Reports = Reports{}
	lastFallen := t.fallen
	t.fallen = map[signalKey]float64{}
	if len(rows) == 0 {
		return
	}

	s := &signalStep{
		tracker:    t,
		out:        out,
		dir:        newDirectory(t.step, gpus, rows, out),
		values:     map[signalKey]*combination{},
		serving:    engines{},
		servers:    servers{},
		lastFallen: lastFallen,
		lastSum:    map[*source.LabelSet]*labels.Matcher{},
		wasDown:    map[*source.LabelSet]bool{},
	}
	for _, r := range rows {
		s.add(r)
	}

	for key, c := range s.values {
		if c.Function == source.HistogramMean || c.Combine == source.CombineMean {
			c.value /= c.weight
		}
		if source.IsFinite(c.value) {
			t.addSignal(out, gpus, key, c.value)
		}
	}
	s.serving.record(out, t.Reports)
	s.servers.record(out, t.Reports)
	for k, level := range t.fallen {
		node := source.NodeKey{Cluster: k.cluster, Node: k.node}
		out.SaveOfNode(node, recordLevel, level, append(k.labels(), "metric", k.metric)...)
	}
}

// signalStep collects the signals of one step. It relies on getting the rows in the order of their reads.
type signalStep struct {
	tracker *Tracker
	out     *output.Writer
	dir     *directory
	values  map[signalKey]*combination
	serving engines
	servers servers

	// lastFallen is Tracker.fallen of the last step.
	lastFallen map[signalKey]float64
	// lastSum has the name of the last histogram that had a usable sum. Its weights are read right after its sums.
	lastSum map[*source.LabelSet]*labels.Matcher
	// wasDown has the ports that had no link at the last step. Fields are read in alphabetical order, so port_active
	// fills the map before the other fields of a port need it.
	wasDown map[*source.LabelSet]bool
}

// add moves a row to the current step, and adds its value to the series of its subject.
func (s *signalStep) add(r *source.Row) {
	now := s.tracker.step.Time
	previous := math.NaN()
	if r.Advance(now - s.out.Steps.Interval) {
		previous = r.Value
	}
	if !r.Advance(now) || r.Traits&source.OfHost != 0 { // The rows of hosts serve only the directory.
		return
	}
	if !r.IsReading(r.Value) || (!source.IsFinite(r.Value) && r.Field != source.FieldLoss) {
		return
	}
	switch {
	case r.Field == source.FieldFailedRead:
		s.out.AddTotal(MetricFailedReads, 1, "source", r.Name, "error", r.Get("error"))
	case r.Weighs && s.lastSum[r.LabelSet] != r.Selector[0]:
		// The histogram's sum is NaN or has ended, so its weight must not count either.
	case r.Traits&source.OfWorkload != 0:
		s.addWorkloadSignal(r, previous)
	case r.Traits&source.OfLoop != 0:
		key := signalKey{metric: r.RecordedName}
		s.dir.locateLoop(&key, r)
		combine(s.values, key, r, r.Value)
	case source.Levels[r.Field] == "": // Only ports remain. Levels has their state and rate; the rest are counters.
		s.addPortCounter(r)
	default:
		s.addPortLevel(r, previous)
	}
}

func (s *signalStep) addWorkloadSignal(r *source.Row, previous float64) {
	if r.Function == source.HistogramMean {
		s.lastSum[r.LabelSet] = r.Selector[0]
	}
	key := signalKey{metric: r.RecordedName, workload: s.dir.workloadOf(r)}
	if key.workload == nil {
		// A sampled value can be minutes old, and its pod may have ended since. A serving counter is also read as a rate.
		if !r.IsSampled() && r.Traits&source.CountsServing == 0 {
			s.out.AddTotal(MetricUnmatched, 1, "source", r.Name)
		}
		return
	}
	if r.Traits&source.CountsServing != 0 {
		s.servers.add(key.workload, r, previous)
		return
	}
	if r.Traits&source.CountsProgress != 0 {
		s.tracker.Reports.of(key.workload.workload).counter(r.Field).add(r.Value, previous)
		return
	}
	if !source.IsFinite(r.Value) { // Recording NaN or Inf would spoil every average of the loss.
		key.metric = metricLossNotFinite
		s.values[key] = &combination{Read: r.Read, value: 1, weight: 1}
		return
	}
	s.serving.add(key.workload, r)
	combine(s.values, key, r, r.Value)
}

func (s *signalStep) addPortCounter(r *source.Row) {
	// A port without a link, such as an unused one, counts all kinds of errors while it tries to get a link.
	countsErrors := r.Kind != "" // A source file gives each counter of errors a kind.
	if countsErrors && s.wasDown[r.LabelSet] {
		return
	}
	key := signalKey{metric: r.RecordedName}
	if !s.dir.locatePort(&key, r) {
		return
	}
	combine(s.values, key, r, r.Value)
	if r.Field == source.FieldPortLinkDowns {
		s.tracker.notePort(key)
	}
}

// addPortLevel adds the level from which a port has fallen, for as long as the port stays below that level. For
// example, the rates 400, 200, 200, 400 give nothing, 400, 400, nothing. previous is the row's value at the last step,
// or NaN.
func (s *signalStep) addPortLevel(r *source.Row, previous float64) {
	if r.Field == source.FieldPortActive && previous == 0 {
		s.wasDown[r.LabelSet] = true
	} else if r.Value < previous && s.wasDown[r.LabelSet] { // Without a link, a port reports an arbitrary rate.
		previous = math.NaN()
	}
	mayHaveFallen := r.Value < previous || len(s.lastFallen) > 0 // This spares a healthy fleet the lookups.
	key := signalKey{metric: r.RecordedName}
	if !mayHaveFallen || !s.dir.locatePort(&key, r) {
		return
	}

	expected := s.lastFallen[key]
	if source.IsFinite(previous) {
		expected = max(expected, previous)
	}
	hasFallen := r.Value < expected
	if !hasFallen {
		return
	}
	s.tracker.fallen[key] = max(expected, s.tracker.fallen[key]) // Several rows may describe the same port.
	combine(s.values, key, r, expected)
	if r.Field == source.FieldPortActive {
		s.tracker.notePort(key)
	}
}

// notePort notes that a port is down, or has been since the last step.
func (t *Tracker) notePort(k signalKey) {
	node := source.NodeKey{Cluster: k.cluster, Node: k.node}
	t.Faults[node] = append(t.Faults[node], inventory.OwnFault(inventory.KindLink, "port "+k.device, t.step.Time))
}

// addSignal records a signal, and notes the thresholds that it exceeds.
func (t *Tracker) addSignal(out *output.Writer, gpus []*allocation.GPU, key signalKey, v float64) {
	pairs := key.labels()
	out.AddTotal(key.metric, v, pairs...)
	for _, warning := range t.step.Thresholds.Exceeded(key.metric, v, pairs) {
		for node := range nodesOf(key, gpus) {
			t.Faults[node] = append(t.Faults[node], inventory.Fault{Statement: warning, Kind: inventory.KindWarning})
		}
	}
}

// nodesOf returns the node of a port, or all nodes in the rack of a coolant loop.
func nodesOf(key signalKey, gpus []*allocation.GPU) map[source.NodeKey]bool {
	if key.node != "" {
		return map[source.NodeKey]bool{{Cluster: key.cluster, Node: key.node}: true}
	}
	nodes := map[source.NodeKey]bool{}
	for _, d := range gpus {
		if key.rack != "" && d.Rack == key.rack && d.Cluster == key.cluster {
			nodes[d.Host.NodeKey] = true
		}
	}
	return nodes
}
