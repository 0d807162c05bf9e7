package gpu

import (
	"cmp"
	"math"

	"github.com/prometheus/prometheus/model/labels"
)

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

// advance moves a row to a step, and reports whether it has a value there. previous is that of the step before, or NaN.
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
	*read         // The first that has a value.
	value, weight float64
}

// combine adds the value of a row to the series with a key. The first entry of a field that has a value takes
// precedence, unless both want the maximum.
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
	case c.Selector[0] != r.Selector[0]:
	case r.weighs:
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
	fallen := t.fallen
	t.fallen = map[signalKey]float64{}
	if len(rows) == 0 {
		return
	}
	dir := t.newDirectory(rows, out)
	values := map[signalKey]*combination{}
	lastSum := map[*labelSet]*labels.Matcher{} // The name of a histogram. Its sums are read right before its weights.
	serving := engines{}
	wasDown := map[*labelSet]bool{} // By the labels of a port's rows. Fields are read in alphabetical order.
	for _, r := range rows {
		previous, ok := r.advance(t.time, out.steps.Interval)
		key := signalKey{metric: r.name}
		v, traits := r.value, r.traits
		switch {
		case !ok || traits&ofHost != 0 || (!isFinite(v) && r.field != fieldLoss):
			continue
		case r.field == fieldFailure:
			out.addTotal(metricFailedReads, 1, "lane", "0", "source", r.Name, "error", r.get("error"))
			continue
		case r.weighs && lastSum[r.labelSet] != r.Selector[0]: // The sum is NaN, or has ended.
			continue
		case traits&ofWorkload != 0:
			if r.Function == histogramMean {
				lastSum[r.labelSet] = r.Selector[0]
			}
			if key.workload = dir.workloadOf(r); key.workload == nil {
				if !r.isSampled() { // Its pod may have ended since.
					out.addTotal(metricUnmatched, 1, "source", r.Name)
				}
				continue
			}
			if !isFinite(v) { // Recording it would spoil every average of the loss.
				key.metric = metricLossNotFinite
				values[key] = &combination{read: r.read, value: 1, weight: 1}
				continue
			}
			serving.add(key.workload, r)
		case traits&ofLoop != 0:
			dir.locateLoop(&key, r)
		case levels[r.field] == "":
			// A port without a link, such as an unused one, counts all kinds of errors while it tries to get one.
			ok = (r.Kind == "" || !wasDown[r.labelSet]) && dir.locatePort(&key, r)
		default:
			if r.field == fieldPortActive && previous == 0 {
				wasDown[r.labelSet] = true
			} else if v < previous && wasDown[r.labelSet] { // Without a link, a port reports an arbitrary rate.
				previous = math.NaN()
			}
			fell := v < previous || len(fallen) > 0
			if !fell || !dir.locatePort(&key, r) {
				continue
			}
			v = fallen[key]
			if isFinite(previous) {
				v = max(v, previous)
			}
			ok = r.value < v
			if ok {
				t.fallen[key] = max(v, t.fallen[key])
			}
		}
		if ok {
			combine(values, key, r, v)
		}
		if ok && (r.field == fieldPortActive || r.field == fieldPortLinkDowns) {
			t.notePort(key)
		}
	}
	for key, c := range values {
		if c.Function == histogramMean || c.Combine == combineMean {
			c.value /= c.weight
		}
		if isFinite(c.value) {
			t.addSignal(out, key, c.value)
		}
	}
	serving.record(out)
}
