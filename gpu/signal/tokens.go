package signal

import (
	"strings"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// MetricServedTokens has the tokens of one step, by workload and served model. Its label "of" is Generated or Prompt.
// Servers that generate no answers have PhaseLabel, because a decode server may count their tokens again, in any step.
const MetricServedTokens = "varve:ledger_served_tokens"

// The label that names a model as its clients do, the kinds of tokens, and the mark of a prefill server.
const (
	ServedModelLabel = "served_model"
	Generated        = "generated"
	Prompt           = "prompt"
	PhaseLabel       = "phase"
	Prefill          = "prefill"
)

// serverKey identifies the engines of one model in a pod, or in a workload whose metrics name no pod.
type serverKey struct {
	workload   *subject
	pod, model string
}

type server struct {
	generated, prompt float64 // Since the previous step.
	// The totals since the server's start tell its role, which a quiet step would not.
	allGenerated, allRequests                      float64
	countsGenerated, countsPrompts, countsRequests bool
	// lacksTokens says that the increase of some counter is unknown, so the step's GPU time must not count either.
	lacksTokens bool
}

type servers map[serverKey]server

// add notes a counter of an engine. previous is its value at the previous step, or NaN.
func (all servers) add(workload *subject, r *source.Row, previous float64) {
	isCount := func(v float64) bool { return source.IsFinite(v) && v >= 0 }
	increase := r.Value
	if hasRestarted := r.Value < previous; !hasRestarted {
		increase -= previous
	}
	key := serverKey{workload, r.Claims().Pod.Name, r.First(r.Labels.ServedModel)}
	s := all[key]
	switch {
	case r.Field == source.FieldRequestsTotal:
		if isCount(r.Value) {
			s.allRequests, s.countsRequests = s.allRequests+r.Value, true
		}
	case !isCount(previous) || !isCount(r.Value):
		s.lacksTokens = true
	case r.Field == source.FieldGeneratedTotal:
		s.generated, s.allGenerated, s.countsGenerated = s.generated+increase, s.allGenerated+r.Value, true
	default:
		s.prompt, s.countsPrompts = s.prompt+increase, true
	}
	all[key] = s
}

// maxTokensOfPrefill allows for a request that a prefill server finishes just after a scrape.
const maxTokensOfPrefill = 1.5

// onlyPrefills reports whether a server generates no answers. A prefill server generates one token for each request.
func (s server) onlyPrefills(key serverKey) bool {
	if s.countsRequests {
		return s.allGenerated <= maxTokensOfPrefill*s.allRequests
	}
	return strings.Contains(strings.ToLower(key.workload.workload.Name+key.pod), Prefill)
}

// record books the tokens, and adds to the reports which pods have counted them.
func (all servers) record(out *output.Writer, reports Reports) {
	for key, s := range all {
		if s.lacksTokens || (!s.countsGenerated && !s.countsPrompts) {
			continue
		}
		pairs := append([]string{ServedModelLabel, key.model}, key.workload.labels...)
		if s.onlyPrefills(key) {
			pairs = append(pairs, PhaseLabel, Prefill)
		}
		out.AddTotal(MetricServedTokens, s.generated, append(pairs, "of", Generated)...)
		if s.countsPrompts {
			out.AddTotal(MetricServedTokens, s.prompt, append(pairs, "of", Prompt)...)
		}

		report := reports.of(key.workload.workload)
		report.Models = append(report.Models, Served{Pod: key.pod, Model: key.model})
	}
}
