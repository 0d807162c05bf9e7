package signal

import (
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// engineKey identifies one inference engine. A workload's sums would hide that one of its replicas has stopped.
type engineKey struct {
	workload            *subject
	pod, target, engine string
}

// engineState is what an inference engine reports at one step.
type engineState struct {
	requests       float64 // Running and waiting.
	countsRequests bool
	countsTokens   bool
	progresses     bool
}

func (e engineState) state() ServerState {
	switch {
	case e.requests == 0 || e.progresses:
		return Responsive
	case e.countsTokens:
		return Stuck
	}
	return Occupied
}

type engines map[engineKey]engineState

// add notes a signal of a workload.
func (all engines) add(workload *subject, r *source.Row) {
	key := engineKey{workload, r.Claims().Pod.Name, r.Claims().TargetPod.Instance, r.First(r.Labels.Engine)}
	e := all[key]
	switch r.Field {
	case source.FieldRunningRequests, source.FieldWaitingRequests:
		e.requests += r.Value
		e.countsRequests = true
	case source.FieldTokens, source.FieldPromptTokens: // An embedding model only reads tokens.
		// Without this flag, an engine that exports no token counter would look stuck.
		e.countsTokens = true
		// The value is a rate in tokens per second, not the counter itself.
		e.progresses = e.progresses || r.Value > 0
	default:
		return
	}
	all[key] = e
}

// record records the requests of the engines that have processed no token lately, and adds all engines to the reports.
func (all engines) record(out *output.Writer, reports Reports) {
	for key, e := range all {
		if e.countsRequests {
			servers := reports.of(key.workload.workload).Servers
			servers[key.pod] = max(servers[key.pod], e.state())
		}
		if e.state() == Stuck {
			out.AddTotal(metricStuckRequests, e.requests, append([]string{"pod", key.pod}, key.workload.labels...)...)
		}
	}
}
