package capacity

import (
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// The tokens of workloads, and their time and energy while they counted tokens; see rules/ledger.yml in package gpu.
const (
	tokensMetric       = "varve:ledger_tokens"
	tokenSecondsMetric = "varve:ledger_token_seconds"
	tokenJoulesMetric  = "varve:ledger_token_joules"

	tokensTable = "tokens"
)

// tokenTotals holds the sums of those metrics over the report's range.
type tokenTotals struct{ tokens, seconds, joules tally.Amounts }

func (r *Request) readTokens(rd *tally.Reader, dst *tokenTotals) error {
	if err := rd.Instant(&dst.tokens, r.Total(tokensMetric, byWorkload), r.End); err != nil {
		return err
	}
	if err := rd.Instant(&dst.joules, r.Total(tokenJoulesMetric, byWorkload), r.End); err != nil {
		return err
	}
	// Prices depend on the GPU model and the time, so the seconds are read by model, for each span of constant prices.
	return r.ReadPriced(rd, &dst.seconds, tokenSecondsMetric, append(slices.Clip(byWorkload), "model"))
}

// tokenCosts lists what a million tokens take in each workload that counts them.
// Each measure is a column, with a function that computes its value from the key of a row, here a workload.
func (b builder) tokenCosts() *Table {
	tokens := b.tokens.tokens.Groups(byWorkload...)
	column := Column{ID: "tokens", Title: "Tokens", Unit: "million", Query: b.Total(tokensMetric, byWorkload) + " / 1e6"}
	millions := sumOf(column, tokens, 1e6)
	perMillion := func(m measure) measure {
		return measure{m.Column, func(key string) float64 { return m.value(key) / millions.value(key) }}
	}
	seconds := b.tokens.seconds.Groups(byWorkload...)
	joules := b.tokens.joules.Groups(byWorkload...)
	energy := measure{
		Column{ID: "energyPerMillion", Title: "Energy", Unit: "Wh"},
		// The query gives one sum for each workload, and peak returns it.
		func(key string) float64 { return joules[key].Peak() / 3600 }, // That is NaN if the GPUs report no power.
	}
	measures := slices.Concat(
		[]measure{millions},
		b.ifPriced(perMillion(costOf("costPerMillion", "Cost", seconds))),
		[]measure{perMillion(hoursOf("hoursPerMillion", "Time", seconds)), perMillion(energy)},
	)
	t := table(tokensTable, "Cost and energy per million tokens", byWorkload, keys(tokens), measures, millions)
	t.Note = "These are the tokens that a workload trained on or generated. Only the time in which it reported its " +
		"throughput counts, even if that was zero."
	return b.otherJobNames.addColumn(t)
}
