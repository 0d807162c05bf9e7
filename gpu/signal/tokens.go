package signal

import (
	"maps"
	"strings"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// MetricServedTokens has the tokens of one step, by workload and served model. Its label "of" is Generated or Prompt.
const MetricServedTokens = "varve:ledger_served_tokens"

// The label that names a model as its clients do, and the kinds of tokens.
const (
	ServedModelLabel = "served_model"
	Generated        = "generated"
	Prompt           = "prompt"
)

// serverKey identifies the engines of one model in a pod, or in a workload whose metrics name no pod.
type serverKey struct {
	workload   *subject
	pod, model string
}

// server has the increases of a server's counters since the previous step.
type server struct {
	generated, prompt, requests  float64
	countsTokens, countsRequests bool
}

type servers map[serverKey]server

// add notes a counter of an engine. previous is its value at the previous step, or NaN. Without that, the step's tokens
// are unknown, and so its GPU time must not count either.
func (all servers) add(workload *subject, r *source.Row, previous float64) {
	if !source.IsFinite(previous) || r.Value < 0 {
		return
	}
	increase := r.Value
	if hasRestarted := r.Value < previous; !hasRestarted {
		increase -= previous
	}
	key := serverKey{workload, r.Claims().Pod.Name, r.First(r.Labels.ServedModel)}
	s := all[key]
	switch r.Field {
	case source.FieldRequestsTotal:
		s.requests, s.countsRequests = s.requests+increase, true
	case source.FieldGeneratedTotal:
		s.generated, s.countsTokens = s.generated+increase, true
	default:
		s.prompt, s.countsTokens = s.prompt+increase, true
	}
	all[key] = s
}

// maxTokensOfPrefill allows for a request that a prefill server finishes just after a scrape.
const maxTokensOfPrefill = 1.5

// decodes reports whether a server has generated answers. A prefill server generates one token for each request.
func (s server) decodes(key serverKey) bool {
	if s.countsRequests {
		return s.generated > maxTokensOfPrefill*s.requests
	}
	return s.generated > 0 && !strings.Contains(strings.ToLower(key.workload.workload.Name+key.pod), "prefill")
}

// record books the tokens, and adds to the reports which pods have counted them.
//
// If a model has separate servers for prefill and decode, both count each prompt, and a decode server counts the first
// token of the answer again. So the generated tokens are those of the decode servers, and the prompts those of the side
// that has counted more of them, because the other may have a server without counts.
func (all servers) record(out *output.Writer, reports Reports) {
	type service struct{ cluster, namespace, team, model string }
	type sides struct {
		hasDecoded                    bool
		decodePrompts, prefillPrompts float64
	}
	serviceOf := func(key serverKey) service {
		w := key.workload
		return service{w.cluster, w.workload.Namespace, w.label("team"), key.model}
	}
	maps.DeleteFunc(all, func(_ serverKey, s server) bool { return !s.countsTokens })
	services := map[service]sides{}
	for key, s := range all {
		both := services[serviceOf(key)]
		if s.decodes(key) {
			both.hasDecoded, both.decodePrompts = true, both.decodePrompts+s.prompt
		} else {
			both.prefillPrompts += s.prompt
		}
		services[serviceOf(key)] = both
	}

	for key, s := range all {
		both, decodes := services[serviceOf(key)], s.decodes(key)
		if both.hasDecoded && !decodes {
			s.generated = 0
		}
		if prefillHasMore := both.prefillPrompts > both.decodePrompts; decodes == prefillHasMore {
			s.prompt = 0
		}
		pairs := append([]string{ServedModelLabel, key.model}, key.workload.labels...)
		out.AddTotal(MetricServedTokens, s.generated, append(pairs, "of", Generated)...)
		out.AddTotal(MetricServedTokens, s.prompt, append(pairs, "of", Prompt)...)

		report := reports.of(key.workload.workload)
		report.Models = append(report.Models, Served{Pod: key.pod, Model: key.model})
	}
}
