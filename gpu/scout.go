package gpu

import (
	"cmp"
	"context"
	"fmt"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/pkg/rules"
)

// scout computes the model ahead of a recorder of past steps, and records nothing. It supplies what later steps find
// about the recorder's steps; see package finding. Live evaluation has no scout, so its findings need a correction.
type scout struct {
	*Recorder
	next int64 // The first step that it has not computed, or 0.
}

func newScout(spec *Spec, opts Options) *scout {
	r := &Recorder{spec: spec, opts: opts, out: output.New(), onlyFinds: true}
	r.out.Discards = true
	return &scout{Recorder: r}
}

// minScoutBatch is how many steps a scout may read at once, even if its recorder reads fewer.
const minScoutBatch = 16

// pass goes on until it has seen every step up to the horizon that can make a finding about the given steps.
func (s *scout) pass(ctx context.Context, query rules.QueryFunc, steps rules.Steps, horizon int64) error {
	s.next = max(s.next, steps.Start)
	last := min(steps.End+finding.Reach.Milliseconds(), horizon)
	batch := int64(max(steps.Len(), minScoutBatch)) * steps.Interval
	discard := func(context.Context, promql.Matrix) error { return nil }
	for s.next <= last {
		ahead := rules.StepsIn(s.next, min(s.next+batch-1, last), s.spec.cfg.Interval)
		if _, err := s.Record(ctx, query, ahead, discard); err != nil {
			return fmt.Errorf("look ahead for findings: %w", err)
		}
		s.next = ahead.End + steps.Interval
	}
	return nil
}

// TakeFindings returns what the steps since the last call have found about earlier ones.
func (r *Recorder) TakeFindings() (made []finding.Finding) {
	made, r.made = r.made, nil
	return made
}

// OutdatedSince checks the recorder's first step, which must be the given one, against the stored step. If they have
// applied different findings in a cluster that scope selects, it returns the first step that those cover, or else 0.
// A finding covers all steps from its start to its discovery, so no earlier step can be out of date without that one.
func (r *Recorder) OutdatedSince(
	ctx context.Context, query rules.QueryFunc, step int64, scope rules.Selector,
) (since int64, _ error) {
	if r.pipeline == nil || r.pipeline.first != step {
		return 0, nil
	}
	if links, err := readLinks(ctx, query, rules.At(step)); err != nil || len(links) == 0 {
		return 0, err // The step has not been recorded.
	}
	ofFindings := labels.MustNewMatcher(labels.MatchEqual, "record", finding.RecordKind)
	selector := append(versioned(output.MetricCheckpoint, output.CheckpointVersion), ofFindings)
	records, err := readRecords(ctx, query, step, selector)
	stored := map[string]finding.Stamp{}
	for _, record := range records {
		stored[record.Get("cluster")] = finding.StampIn(record)
	}
	computed := r.pipeline.firstStamps
	for _, stamps := range []map[string]finding.Stamp{stored, computed} {
		for cluster, s := range stamps {
			if stored[cluster] != computed[cluster] && scope.Matches(labels.FromStrings("cluster", cluster)) {
				since = min(cmp.Or(since, s.From), s.From)
			}
		}
	}
	return since, err
}
