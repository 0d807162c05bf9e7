package report

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/tokens"
	"github.com/varvedb/varve/gpu/signal"
)

var tokenTables = []*Definition{{ID: "tokens", params: ofDividedList, build: tokenCosts, notes: costNotes}}

// tokenCosts lists what a million tokens take for each served model, and in each other workload that counts them.
func tokenCosts(r *reader) *table.Table {
	accounts, warnings, err := tokens.Read(r.ctx, r.query, r.book)
	r.check(err, warnings...)
	byRow := map[string]*tokens.Account{}
	var workloads []string
	for _, a := range accounts {
		labels := []string{a.Cluster, a.Namespace, a.Team, a.ServedModel, a.Workloads.List("workload")}
		byRow[strings.Join(labels, tally.KeySeparator)] = a
		workloads = append(workloads, keys(a.Workloads.Groups("workload"))...)
	}

	type account = *tokens.Account
	of := func(id, title, unit string, value func(account) float64) measure {
		return newMeasure(id, title, unit, func(key string) float64 { return value(byRow[key]) })
	}
	measures := slices.Concat([]measure{
		of("tokens", "Generated", "million", func(a account) float64 { return a.Generated / 1e6 }),
		of("promptTokens", "Prompts", "million", func(a account) float64 { return a.Prompt / 1e6 }),
	}, ifPriced(r,
		of("costPerMillion", "Per million generated", table.Currency, func(a account) float64 {
			return a.PerMillion(a.Seconds.Cost())
		}).withStyle(table.Fine),
		of("costPerMillionOfAll", "Per million of all", table.Currency, func(a account) float64 {
			return a.PerMillionOfAll(a.Seconds.Cost())
		}).withStyle(table.Fine),
	), []measure{
		of("uncountedRatio", "Time without counts", table.Ratio, func(a account) float64 { return a.Uncounted }),
		of("hoursPerMillion", "Time", unitHours, func(a account) float64 { return a.PerMillion(a.Seconds.Sum() / 3600) }),
		of("energyPerMillion", "Energy", "Wh", func(a account) float64 { return a.PerMillion(a.Joules / 3600) }),
	})
	by := []string{"cluster", "namespace", "team", signal.ServedModelLabel, "workload"}
	t := newTable("Cost and energy per million tokens", by, keys(byRow), measures, measures[0])
	t.Note = "A row is a served model with all its pools, or a workload that names no model, such as a trainer. Only " +
		"the GPU time that had token counts is divided by them, even if they were zero. Time and energy are per million " +
		"generated or trained tokens."

	names := jobNamesOf(r, r.book.Span(), workloads)
	return t.With(labelColumns("name")[0], func(row []any) any {
		var all tally.Amounts
		for _, w := range byRow[keyOf(t, row, by)].Workloads {
			all = append(all, names[w.Key(byJob...)]...)
		}
		return all.List("job_name")
	})
}
