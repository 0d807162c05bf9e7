package signal

import (
	"math"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// Report is what a workload says about its own progress at one step.
type Report struct {
	// GlobalStep resumes from a training checkpoint. Steps may begin at zero in each process.
	GlobalStep, Steps              Counter
	Checkpoints, CheckpointSeconds Counter
	// Servers has an entry for each pod that serves requests, or for "" if its metrics name none.
	Servers map[string]ServerState
	// Models says which pods have counted the tokens of which models, in any order.
	Models []Served
}

// Served is a model as its clients name it, in a pod. The pod is "" if the metrics name none.
type Served struct{ Pod, Model string }

// ServerState says how a server gets on with its requests. The state of several servers is the highest of their states.
type ServerState int

// The states of a server.
const (
	Responsive ServerState = iota + 1 // It has no requests, or processes tokens.
	Occupied                          // It has requests, and does not count its tokens.
	Stuck                             // It has requests, and has processed no token lately.
)

// Counter combines the series that the ranks of a job have for one counter.
type Counter struct {
	Exists   bool
	Max, min float64

	HasFallen  bool // A series is lower than at the previous step.
	HasNew     bool // A series above zero had no value at the previous step.
	hasChanged bool
	maxChanged float64
}

// plausible limits the range and the precision of a count, so that dividing by a difference gives a finite result.
func plausible(count float64) float64 { return math.Round(min(max(0, count), 1<<53)*1e6) / 1e6 }

// add adds a series. previous is its value at the previous step, or NaN.
func (c *Counter) add(value, previous float64) {
	value, previous = plausible(value), plausible(previous)
	if !c.Exists || value < c.min {
		c.min = value
	}
	c.Exists = true
	c.Max = max(c.Max, value)
	if value == source.Known(previous, 0) { // Often only one rank counts, so a new series of zero says nothing.
		return
	}
	c.HasFallen = c.HasFallen || value < previous
	c.HasNew = c.HasNew || math.IsNaN(previous)
	c.hasChanged = true
	c.maxChanged = max(c.maxChanged, value)
}

// Value returns the highest of the series that have just changed. last is the previous result of Value. Series that
// stand still may belong to an earlier process, as in a Pushgateway, or with OTLP, which has no stale markers.
func (c Counter) Value(last float64) float64 {
	switch {
	case c.hasChanged:
		return c.maxChanged
	case c.Exists && (last < c.min || c.Max == 0): // The change was in a skipped step, or its sample arrived late.
		return c.Max
	}
	return last
}

// counter returns the counter of a field with the trait source.CountsProgress.
func (r *Report) counter(f source.Field) *Counter {
	switch f {
	case source.FieldGlobalStep:
		return &r.GlobalStep
	case source.FieldSteps:
		return &r.Steps
	case source.FieldCheckpoints:
		return &r.Checkpoints
	}
	return &r.CheckpointSeconds
}

// Reports holds the reports of the workloads that have any.
type Reports map[allocation.Workload]*Report

func (all Reports) of(w allocation.Workload) *Report {
	if all[w] == nil {
		all[w] = &Report{Servers: map[string]ServerState{}}
	}
	return all[w]
}
