package ruler

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// ruleSubject is the subject of a backfill that computes a tenant's own recording rules.
type ruleSubject struct {
	*backfill
	rules []*rules.Rule
}

// ofRules returns a backfill like b for the recording rules of some groups.
func (b backfill) ofRules(groups []*rules.Group) *backfill {
	s := &ruleSubject{backfill: &b}
	for _, g := range groups {
		if recording := g.Recording(); len(recording.Rules) > 0 {
			b.addGroup(recording)
			s.rules = append(s.rules, recording.Rules...)
		}
	}
	b.subject = s
	// All backfills of rules share this gate, which limits how many parts are computed at once.
	b.partGate = b.backfills
	return &b
}

func (s *ruleSubject) String() string {
	return fmt.Sprintf("%s, starting with %s,", cliutil.Plural(len(s.rules), "rule"), s.rules[0].Name)
}

// reasonToSkip, plan and afterPublish implement subject. Only the GPU model needs them.
func (*ruleSubject) reasonToSkip([]*block.Manifest, block.TimeRange) string { return "" }
func (*ruleSubject) plan(context.Context, *part) (bool, error)              { return true, nil }
func (*ruleSubject) afterPublish(context.Context, *part) error              { return nil }

// computeTimeout limits how long a tenant's own rules keep the other backfills waiting, for one day of results.
const computeTimeout = time.Hour

// compute implements subject. It evaluates the rules over p, a range within one day, adds the results to made, and
// returns selectors for the stored series that they replace. In the mode adding, existing results stay, so it returns
// none.
func (s *ruleSubject) compute(ctx context.Context, p *part, made *results) (replaced []block.Selector, _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, computeTimeout,
		invalid("computing one day takes longer than %s", computeTimeout))
	defer cancel()
	hasResults := map[*rules.Rule]bool{} // Not by name, because another rule may record the same one.
	replay := rules.Replay{
		Groups: s.groups, From: p.From, To: p.To - 1, Query: s.query, Append: made.append, MaxBytes: s.maxResultBytes(),
		OnResult: func(r *rules.Rule, m promql.Matrix) {
			if slices.ContainsFunc(m, func(s promql.Series) bool { return countValues(s) > 0 }) {
				hasResults[r] = true
			}
		},
		// When replacing, any failure ends the replay, because nothing would take the place of the old results.
		OnError: func(_ *rules.Rule, _ rules.Steps, err error) error { return err },
	}
	if s.mode == adding {
		replay.Preserve = true
		replay.OnError = p.failures.add
		replay.ReplicaLabels = s.opts.ReplicaLabels(s.tenant)
	}
	if _, err := replay.Run(ctx); err != nil {
		return nil, causeOr(ctx, err)
	}
	if s.mode == adding {
		return nil, context.Cause(ctx)
	}

	for _, r := range s.rules {
		if hasResults[r] {
			replaced = append(replaced, block.Selector(r.Output))
		} else { // A typo in its expression must erase nothing.
			p.empty = append(p.empty, r.Name)
		}
	}
	return replaced, nil
}
