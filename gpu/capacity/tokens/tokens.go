// Package tokens says what a million tokens take, for each served model and for each other workload that counts tokens.
// Reports and the ruler's series share it. See docs/guides/capacity.md.
package tokens

import (
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/pkg/rules"
)

// The tokens of any workload, and its time and energy while it counted them; see rules/ledger.yml in package gpu.
const (
	metricTokens  = "varve:ledger_tokens"
	metricSeconds = "varve:ledger_token_seconds"
	metricJoules  = "varve:ledger_token_joules"
)

// Account has the totals of a model that a team serves in a namespace, or of a workload that names no model.
type Account struct {
	Cluster, Namespace, Team, ServedModel string
	// Workloads has an amount with the labels of each. A model can have several, such as its prefill and decode pools.
	Workloads tally.Amounts
	// Generated includes the tokens that a job has trained on. Prompt is NaN if prompts are not counted.
	Generated, Prompt float64
	// Seconds has the GPU time that the counted tokens took, with its prices, and Joules its energy, or NaN.
	Seconds tally.Amounts
	Joules  float64
	// Uncounted is the share of the workloads' charged time that had no token counts.
	Uncounted float64
}

// PerMillion divides an amount by the generated tokens. It is NaN if there are none, as for embeddings.
func (a *Account) PerMillion(amount float64) float64 { return perMillion(amount, a.Generated) }

// PerMillionOfAll divides an amount by the generated and the prompt tokens.
func (a *Account) PerMillionOfAll(amount float64) float64 {
	return perMillion(amount, a.Generated+a.Prompt)
}

func perMillion(amount, tokens float64) float64 {
	if tokens == 0 {
		return math.NaN()
	}
	return 1e6 * amount / tokens
}

// totals are those of one family of metrics, by workload and served model.
type totals struct {
	tokens, joules tally.Amounts
	seconds        tally.Timeline
}

var byModel = append(slices.Clip(tally.ByWorkload), signal.ServedModelLabel)

// Read returns the accounts of a loaded book's range, in no particular order, and the warnings of its queries.
func Read(ctx context.Context, query rules.QueryFunc, book *billing.Book) ([]*Account, []string, error) {
	rd := tally.NewReader(ctx, query)
	served := start(rd, book, signal.MetricServedTokens, ledger.ServedSeconds, ledger.ServedJoules)
	others := start(rd, book, metricTokens, metricSeconds, metricJoules)
	warnings, err := rd.Wait()
	if err != nil {
		return nil, nil, err
	}

	var charged, pools tally.Amounts
	rd = tally.NewReader(ctx, query, warnings...)
	for _, part := range book.Parts(book.Span()) {
		if len(served.tokens) > 0 {
			rd.StartInstant(&pools, part.Total(ledger.WorkloadSeconds, tally.ByWorkload, isNamedLikePool), part.End)
		}
	}
	names := slices.Sorted(maps.Keys(slices.Concat(served.tokens, others.tokens).Groups("workload")))
	for chunk := range slices.Chunk(names, tally.NamesPerQuery) {
		matchers := []string{tally.IsOneOf("workload", chunk), tally.InState(tally.ChargedStates...)}
		for _, part := range book.Parts(book.Span()) {
			rd.StartInstant(&charged, part.Total(ledger.WorkloadSeconds, tally.ByWorkload, matchers...), part.End)
		}
	}
	if warnings, err = rd.Wait(); err != nil {
		return nil, nil, err
	}

	// The series of a served model are exact, so they replace those that every workload has.
	isServing := served.tokens.Groups(tally.ByWorkload...)
	others.tokens = slices.DeleteFunc(others.tokens, func(x tally.Amount) bool {
		return isServing[x.Key(tally.ByWorkload...)] != nil
	})
	warnings = append(warnings, describeSilentPools(pools, served.tokens)...)
	return slices.Concat(served.accounts(book, charged), others.accounts(book, charged)), warnings, nil
}

// start starts to read the totals of some metrics. They are complete only after rd.Wait.
func start(rd *tally.Reader, book *billing.Book, tokens, seconds, joules string) *totals {
	t := &totals{seconds: tally.Timeline{}}
	for _, part := range book.Parts(book.Span()) {
		rd.StartInstant(&t.tokens, part.Total(tokens, append(slices.Clip(byModel), "of", signal.PhaseLabel)), part.End)
		rd.StartInstant(&t.joules, part.Total(joules, byModel), part.End)
		rd.StartSpans(t.seconds, part.Span().Split(book.PriceChanges()), func(length time.Duration) string {
			return part.SumOver(seconds, length, append(slices.Clip(byModel), "model"))
		})
	}
	return t
}

func (t *totals) accounts(book *billing.Book, charged tally.Amounts) (all []*Account) {
	var priced tally.Amounts
	for _, from := range slices.Sorted(maps.Keys(t.seconds)) {
		book.SetPrices(t.seconds[from], time.Unix(from, 0))
		priced = append(priced, t.seconds[from]...)
	}
	seconds, joules := priced.Groups(byModel...), t.joules.Groups(byModel...)
	allCounted, allCharged := priced.Groups(tally.ByWorkload...), charged.Groups(tally.ByWorkload...)

	services := map[string]*service{}
	groups := t.tokens.Groups(byModel...)
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		if len(seconds[key]) == 0 { // Tokens without any time, as of a workload that only was blocked, would seem free.
			continue
		}
		x, name := groups[key][0], key
		if x.Has(signal.ServedModelLabel) {
			name = x.Key("cluster", "namespace", "team", signal.ServedModelLabel)
		}
		if services[name] == nil {
			services[name] = &service{}
		}
		// A workload with several models divides its charged time as it does its counted time.
		workload := x.Key(tally.ByWorkload...)
		services[name].add(pool{
			tokens: groups[key], seconds: seconds[key], joules: sumOrNaN(joules[key]),
			charged: allCharged[workload].Sum() * seconds[key].Sum() / allCounted[workload].Sum(),
		})
	}
	for s := range maps.Values(services) {
		all = append(all, s.account())
	}
	return all
}

func sumOrNaN(a tally.Amounts) float64 {
	if len(a) == 0 {
		return math.NaN()
	}
	return a.Sum()
}
