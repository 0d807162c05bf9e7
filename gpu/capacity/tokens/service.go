package tokens

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/pkg/cliutil"
)

// pool is what some workloads have done for one model.
type pool struct {
	tokens  tally.Amounts
	seconds tally.Amounts // The time with counts.
	joules  float64       // Of that time.
	charged float64       // All seconds.
}

func (p pool) plus(o pool) pool {
	return pool{append(p.tokens, o.tokens...), append(p.seconds, o.seconds...), p.joules + o.joules, p.charged + o.charged}
}

// coverage returns the share of the time that had counts.
func (p pool) coverage() float64 { return min(1, p.seconds.Sum()/p.charged) }

// scaled returns the pool as if it had had counts for factor times as long.
func (p pool) scaled(factor float64) pool {
	p.tokens, p.seconds, p.joules = slices.Clone(p.tokens), slices.Clone(p.seconds), factor*p.joules
	for _, amounts := range []tally.Amounts{p.tokens, p.seconds} {
		for i := range amounts {
			amounts[i].Value *= factor
		}
	}
	return p
}

// service has the workloads of an account. prefill has those that generate no answers.
type service struct {
	workloads       tally.Amounts
	prefill, others pool
}

func (s *service) add(workload pool) {
	s.workloads = append(s.workloads, workload.tokens[0])
	if onlyPrefills := len(workload.tokens.Where(signal.PhaseLabel, "")) == 0; onlyPrefills {
		s.prefill = s.prefill.plus(workload)
	} else {
		s.others = s.others.plus(workload)
	}
}

func (s *service) account() *Account {
	x := s.workloads[0]
	a := &Account{
		Cluster: x.Get("cluster"), Namespace: x.Get("namespace"), Team: x.Get("team"),
		ServedModel: x.Get(signal.ServedModelLabel), Workloads: s.workloads,
	}
	all := s.prefill.plus(s.others)
	a.Uncounted = 1 - all.coverage()
	// Each answer takes both pools, whichever of them is scraped. So the answers that the decode pool has counted took
	// the same share of the prefill pool's time as of its own.
	if isDisaggregated := s.prefill.charged > 0 && s.others.charged > 0; isDisaggregated {
		all = s.prefill.scaled(s.others.coverage() / s.prefill.coverage()).plus(s.others)
	}
	a.Seconds, a.Joules = all.seconds, all.joules
	a.Generated, a.Prompt = countOnce(all.tokens)
	return a
}

// countOnce adds up the tokens of an account. Separate servers for prefill and decode both count the first token of
// each answer, and most decode servers count each prompt again.
func countOnce(tokens tally.Amounts) (generated, prompt float64) {
	prefill, decode := tokens.Where(signal.PhaseLabel, signal.Prefill), tokens.Where(signal.PhaseLabel, "")
	generated = cmp.Or(decode.Where("of", signal.Generated, "").Sum(), prefill.Where("of", signal.Generated).Sum())
	if len(tokens.Where("of", signal.Prompt)) == 0 {
		return generated, math.NaN()
	}
	return generated, max(decode.Where("of", signal.Prompt).Sum(), prefill.Where("of", signal.Prompt).Sum())
}

const isNamedLikePool = `workload=~"(?i).*(prefill|decode).*"`

// describeSilentPools names the pools without any counts that run beside a served model. Nothing says which model they
// serve, so no account has their time.
func describeSilentPools(pools, served tally.Amounts) (notes []string) {
	byPlace := []string{"cluster", "namespace", "team"}
	hasCounts, hasModel, all := served.Groups(tally.ByWorkload...), served.Groups(byPlace...), pools.Groups(byPlace...)
	for _, place := range slices.Sorted(maps.Keys(all)) {
		silent := slices.DeleteFunc(all[place], func(x tally.Amount) bool {
			return hasCounts[x.Key(tally.ByWorkload...)] != nil
		})
		if len(silent) > 0 && hasModel[place] != nil {
			notes = append(notes, cliutil.Printable(fmt.Sprintf("No tokens were counted for %s. If that is a pool of %s, "+
				"the model's costs are wrong until the pool is scraped.",
				silent.List("workload"), hasModel[place].List(signal.ServedModelLabel))))
		}
	}
	return notes
}
