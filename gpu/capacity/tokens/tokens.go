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
	// Seconds has the GPU time in which tokens were counted, with its prices, and Joules its energy, or NaN.
	Seconds tally.Amounts
	Joules  float64
	// Charged is all GPU time of the workloads, in seconds. A workload with several models divides it as it does Seconds.
	Charged float64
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

// Uncounted returns the share of the charged time that had no token counts.
func (a *Account) Uncounted() float64 { return max(0, 1-a.Seconds.Sum()/a.Charged) }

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

	var charged tally.Amounts
	rd = tally.NewReader(ctx, query, warnings...)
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
	return slices.Concat(served.accounts(book, charged), others.accounts(book, charged)), warnings, nil
}

// start starts to read the totals of some metrics. They are complete only after rd.Wait.
func start(rd *tally.Reader, book *billing.Book, tokens, seconds, joules string) *totals {
	t := &totals{seconds: tally.Timeline{}}
	for _, part := range book.Parts(book.Span()) {
		rd.StartInstant(&t.tokens, part.Total(tokens, append(slices.Clip(byModel), "of")), part.End)
		rd.StartInstant(&t.joules, part.Total(joules, byModel), part.End)
		rd.StartSpans(t.seconds, part.Span().Split(book.PriceChanges()), func(length time.Duration) string {
			return part.SumOver(seconds, length, append(slices.Clip(byModel), "model"))
		})
	}
	return t
}

func (t *totals) accounts(book *billing.Book, charged tally.Amounts) []*Account {
	var priced tally.Amounts
	for _, from := range slices.Sorted(maps.Keys(t.seconds)) {
		book.SetPrices(t.seconds[from], time.Unix(from, 0))
		priced = append(priced, t.seconds[from]...)
	}
	seconds, joules := priced.Groups(byModel...), t.joules.Groups(byModel...)
	allCounted, allCharged := priced.Groups(tally.ByWorkload...), charged.Groups(tally.ByWorkload...)

	accounts := map[string]*Account{}
	groups := t.tokens.Groups(byModel...)
	for _, key := range slices.Sorted(maps.Keys(groups)) {
		tokens := groups[key]
		x := tokens[0]
		name := key
		if x.Has(signal.ServedModelLabel) {
			name = x.Key("cluster", "namespace", "team", signal.ServedModelLabel)
		}
		if accounts[name] == nil {
			accounts[name] = &Account{
				Cluster: x.Get("cluster"), Namespace: x.Get("namespace"), Team: x.Get("team"),
				ServedModel: x.Get(signal.ServedModelLabel),
			}
		}
		a, workload := accounts[name], x.Key(tally.ByWorkload...)
		a.Workloads, a.Seconds = append(a.Workloads, x), append(a.Seconds, seconds[key]...)
		a.Generated += tokens.Where("of", signal.Generated, "").Sum()
		a.Prompt += sumOrNaN(tokens.Where("of", signal.Prompt))
		if len(seconds[key]) > 0 {
			a.Joules += sumOrNaN(joules[key])
			a.Charged += allCharged[workload].Sum() * seconds[key].Sum() / allCounted[workload].Sum()
		}
	}
	// Tokens without any time, as of a workload that only was blocked, would seem to be free.
	return slices.DeleteFunc(slices.Collect(maps.Values(accounts)), func(a *Account) bool { return len(a.Seconds) == 0 })
}

func sumOrNaN(a tally.Amounts) float64 {
	if len(a) == 0 {
		return math.NaN()
	}
	return a.Sum()
}
