package recompute

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/host"
)

// ruleSubject is the Subject of a backfill that computes a tenant's own recording rules.
type ruleSubject struct {
	host   *host.Host
	tenant string
	mode   Mode
	groups []*rules.Group // Without alerts.
	rules  []*rules.Rule  // Those of all groups.
}

// ofRules returns a backfill of the recording rules of some groups.
func (f *Backfiller) ofRules(tenant string, mode Mode, groups []*rules.Group) *Backfill {
	b := &Backfill{env: f.env, tenant: tenant, mode: mode, partGate: f.rules}
	var recordingRules []*rules.Rule
	for _, g := range groups {
		if recording := g.Recording(); len(recording.Rules) > 0 {
			b.addGroup(recording)
			recordingRules = append(recordingRules, recording.Rules...)
		}
	}
	b.subject = &ruleSubject{host: f.env.host, tenant: tenant, mode: mode, groups: b.groups, rules: recordingRules}
	return b
}

func (s *ruleSubject) String() string {
	return fmt.Sprintf("%s, starting with %s,", cliutil.Plural(len(s.rules), "rule"), s.rules[0].Name)
}

// ReasonToSkip, Plan and AfterPublish implement Subject. Only the GPU model needs them.
func (*ruleSubject) ReasonToSkip([]*block.Manifest, block.TimeRange) Reason { return Reason{} }
func (*ruleSubject) Plan(context.Context, *Part) (bool, error)              { return true, nil }
func (*ruleSubject) AfterPublish(context.Context, *Part) error              { return nil }

// computeTimeout limits how long a tenant's own rules keep the other backfills waiting, for one day of results.
const computeTimeout = time.Hour

// Compute implements Subject. It evaluates the rules over p, a range within one day, adds the results to made, and
// returns selectors for the stored series that they replace. In the mode Adding, existing results stay, so it returns
// none.
func (s *ruleSubject) Compute(ctx context.Context, p *Part, made *Results) (replaced []block.Selector, _ error) {
	ctx, cancel := context.WithTimeoutCause(ctx, computeTimeout,
		host.Invalid("computing one day takes longer than %s", computeTimeout))
	defer cancel()
	hasResults := map[*rules.Rule]bool{} // Not by name, because another rule may record the same one.
	replay := rules.Replay{
		Groups: s.groups, MinTime: p.From, MaxTime: p.MaxTime(),
		Query: s.host.QueryInTurn, Append: made.Append, MaxBytes: s.host.MaxResultBytes(),
		OnResult: func(r *rules.Rule, m promql.Matrix) {
			if slices.ContainsFunc(m, func(s promql.Series) bool { return CountValues(s) > 0 }) {
				hasResults[r] = true
			}
		},
		// When replacing, any failure ends the replay, because nothing would take the place of the old results.
		OnError: func(_ *rules.Rule, _ rules.Steps, err error) error { return err },
	}
	if s.mode == Adding {
		replay.Preserve = true
		replay.OnError = p.Tolerate
		replay.ReplicaLabels = s.host.ReplicaLabels(s.tenant)
	}
	if _, err := replay.Run(ctx); err != nil {
		return nil, host.CauseOr(ctx, err)
	}
	if s.mode == Adding {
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
