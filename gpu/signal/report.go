package signal

import (
	"math"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// Report is what a workload says about its own progress at one step.
type Report struct {
	Steps, Checkpoints, CheckpointSeconds Counter
	// Servers has an entry for each pod that serves requests, or for "" if its metrics name none.
	Servers map[string]ServerState
}

// ServerState says how a server gets on with its requests. That of several is the highest.
type ServerState int

// The states of a server.
const (
	Responsive ServerState = iota + 1 // It has no requests, or processes tokens.
	Occupied                          // It has requests, and does not count its tokens.
	Stuck                             // It has requests, and has processed no token lately.
)

// Counter combines the series that the ranks of a job have for one counter.
type Counter struct {
	Exists bool
	Max    float64

	// These cover the series that had a value at the previous step too.
	continued int // Those that are still zero are left out, because often only one rank counts.
	risen     int
	increase  float64
	risenTo   float64 // The highest value of those that have risen.
	hasFallen bool

	// These cover the others.
	hasNew   bool
	maxOfNew float64
}

func (c *Counter) add(value, previous float64) {
	c.Exists = true
	c.Max = max(c.Max, value)
	if math.IsNaN(previous) {
		c.hasNew = true
		c.maxOfNew = max(c.maxOfNew, value)
		return
	}
	if max(value, previous) == 0 {
		return
	}
	c.continued++
	c.increase += max(0, value-previous)
	c.hasFallen = c.hasFallen || value < previous
	if value > previous {
		c.risen++
		c.risenTo = max(c.risenTo, value)
	}
}

// Change returns by how much the counter has risen, or else whether it was reset. last is its last known Max, which
// bridges missed scrapes and new pods. While any rank goes on counting, the job has not started again.
func (c Counter) Change(last float64) (increase float64, wasReset bool) {
	switch {
	case !c.Exists:
		return 0, false
	case c.continued == 0:
		return max(0, c.Max-last), c.Max < last
	case c.increase > 0 && c.risenTo == last:
		// Each rank is scraped at its own time, so this one only repeats what another has shown a step ago.
		return 0, false
	case c.increase > 0 && c.risenTo < last:
		// A Pushgateway keeps the series of an earlier attempt, which must not dilute the speed of this one.
		return c.increase / float64(c.risen), false
	case c.increase > 0:
		return max(c.risenTo-last, c.increase/float64(c.continued)), false
	case c.Max > last && !c.hasFallen: // It rose in a step that was skipped, or whose sample arrived late.
		return c.Max - last, false
	}
	// Without stale markers, as with OTLP, the series of the old process stands still beside that of the new one.
	isReplaced := c.hasNew && c.maxOfNew > 0 && c.maxOfNew < last
	return 0, c.hasFallen || isReplaced
}

// counter returns the counter of a field with the trait source.CountsProgress.
func (r *Report) counter(f source.Field) *Counter {
	switch f {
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
