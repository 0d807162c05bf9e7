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
	tenant string
	mode   mode
	groups []*rules.Group // Without alerts.
	rules  []*rules.Rule  // Those of all groups.

	query          rules.QueryFunc
	maxResultBytes func() int64
	replicaLabels  func(tenant string) []string
}

// newRuleBackfill returns a backfill of the recording rules of some groups.
func (r *Ruler) newRuleBackfill(tenant string, m mode, groups []*rules.Group) *backfill {
	b := &backfill{env: r.backfillEnv(), tenant: tenant, mode: m, partGate: r.backfills}
	var recordingRules []*rules.Rule
	for _, g := range groups {
		if recording := g.Recording(); len(recording.Rules) > 0 {
			b.addGroup(recording)
			recordingRules = append(recordingRules, recording.Rules...)
		}
	}
	b.subject = &ruleSubject{
		tenant:         tenant,
		mode:           m,
		groups:         b.groups,
		rules:          recordingRules,
		query:          r.query,
		maxResultBytes: r.maxResultBytes,
		replicaLabels:  r.opts.ReplicaLabels,
	}
	return b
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
		Groups: s.groups, MinTime: p.From, MaxTime: p.MaxTime(),
		Query: s.query, Append: made.append, MaxBytes: s.maxResultBytes(),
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
		replay.ReplicaLabels = s.replicaLabels(s.tenant)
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
