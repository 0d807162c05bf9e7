package report

import (
	"slices"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
)

// The tokens of workloads, and their time and energy while they counted tokens; see rules/ledger.yml in package gpu.
const (
	tokensMetric       = "varve:ledger_tokens"
	tokenSecondsMetric = "varve:ledger_token_seconds"
	tokenJoulesMetric  = "varve:ledger_token_joules"
)

var tokenTables = []*Definition{{ID: "tokens", params: ofDividedList, build: tokenCosts, notes: costNotes}}

// tokenCosts lists what a million tokens take in each workload that counts them.
func tokenCosts(r *reader) *table.Table {
	tokens := r.total(tokensMetric, tally.ByWorkload).Groups(tally.ByWorkload...)
	joules := r.total(tokenJoulesMetric, tally.ByWorkload).Groups(tally.ByWorkload...)
	seconds := r.priced(tokenSecondsMetric, append(slices.Clip(tally.ByWorkload), "model")).Groups(tally.ByWorkload...)
	millions := sumOf("tokens", "Tokens", "million", tokens, 1e6).withQuery(r.book.Total(tokensMetric, tally.ByWorkload) + " / 1e6")
	perMillion := func(m measure) measure {
		total := m.value
		m.value = func(key string) float64 { return total(key) / millions.value(key) }
		return m
	}
	energy := newMeasure("energyPerMillion", "Energy", "Wh", func(key string) float64 { return joules[key].Peak() / 3600 })
	measures := slices.Concat(
		[]measure{millions},
		ifPriced(r, perMillion(costOf("costPerMillion", "Cost", seconds)).withStyle(table.Fine)),
		[]measure{perMillion(hoursOf("hoursPerMillion", "Time", seconds)), perMillion(energy)},
	)
	t := newTable("Cost and energy per million tokens", tally.ByWorkload, keys(tokens), measures, millions)
	t.Note = "These are the tokens that a workload trained on or generated. Only the time in which it reported its " +
		"throughput counts, even if that was zero."
	return withJobNames(r, r.book.Span(), t)
}
