package billing

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// Only the ruler knows why it computes a closed month again. So it records what it changes, and why, in the same block
// as the new ledger. A correction names those causes only if their changes add up to it.

// MetricChanges is what one recomputation has added to a series of ledger.TeamSeconds in a closed month. Unlike the
// model's series, it is never replaced.
const MetricChanges = "varve:ledger_team_changed_seconds"

// The labels that MetricChanges has besides those of its series.
const (
	CauseLabel         = "cause"
	statementLabel     = "statement" // The number of the last statement in force when the change was made.
	recomputationLabel = "recomputation"
)

// UnknownCause is the cause of a correction that no recomputation accounts for, as after an undo.
const UnknownCause = "unknown"

// Closing is the last statement in force.
type Closing struct{ number int }

// FindClosing returns the last closing, or nil unless it includes the step at t.
func FindClosing(ctx context.Context, bkt objstore.Bucket, tenant string, t, now time.Time) (*Closing, error) {
	if now.Sub(t) < closeDelay { // Most late samples are recent, and need no request.
		return nil, nil
	}
	j := journal{bucket: bkt, tenant: tenant}
	statements, err := j.load(ctx, tally.Span{Start: now, End: now})
	if err != nil || len(statements) == 0 {
		return nil, err
	}
	last := statements[len(statements)-1]
	if t.After(last.End) {
		return nil, nil
	}
	return &Closing{number: last.Number}, nil
}

// ChangeOf returns the labels of MetricChanges for a series of ledger.TeamSeconds that has changed after the closing.
func (c *Closing) ChangeOf(series labels.Labels, recomputation ulid.ULID, cause string) labels.Labels {
	b := labels.NewBuilder(series)
	b.Set(model.MetricNameLabel, MetricChanges)
	b.Set(CauseLabel, cause)
	b.Set(statementLabel, strconv.Itoa(c.number))
	b.Set(recomputationLabel, recomputation.String())
	return b.Labels()
}

// addCauses replaces each line of the pending corrections with one for each of its causes.
func (bk *Book) addCauses(ctx context.Context, query rules.QueryFunc, pending []billedDay) error {
	rd := tally.NewReader(tenant.Unrestrict(ctx), query)
	changes := make([]tally.Amounts, len(pending))
	for i, day := range pending {
		expr := fmt.Sprintf("sum_over_time(%s[%dms])", MetricChanges, day.Length().Milliseconds())
		rd.StartInstant(&changes[i], expr, day.End)
	}
	if _, err := rd.Wait(); err != nil { // After a warning, the changes do not add up.
		return fmt.Errorf("read the causes of billing corrections: %w", err)
	}

	for i, day := range pending {
		bySeries := unbilledChanges(changes[i], bk.lastStatement().Number)
		pending[i].Lines = nil
		for _, l := range day.Lines {
			byCause := bySeries[labels.FromMap(l.Labels.pairs()).String()]
			pending[i].Lines = append(pending[i].Lines, l.splitByCause(byCause)...)
		}
	}
	return nil
}

// unbilledChanges adds up the changes made since a statement, by series and by cause. A higher number belongs to a
// statement that has been reopened, so its changes are unbilled too.
func unbilledChanges(changes tally.Amounts, statement int) map[string]map[string]float64 {
	bySeries := map[string]map[string]float64{}
	for _, x := range changes {
		if after, err := strconv.Atoi(x.Get(statementLabel)); err != nil || after < statement {
			continue
		}
		key := labels.NewBuilder(x.Labels).Del(CauseLabel, statementLabel, recomputationLabel).Labels().String()
		if bySeries[key] == nil {
			bySeries[key] = map[string]float64{}
		}
		bySeries[key][x.Get(CauseLabel)] += x.Value
	}
	return bySeries
}

// splitByCause returns a line for each cause, given their seconds. If the seconds do not add up to l, something else
// has changed the ledger too, and may have reverted any of the recorded changes. No cause is then named.
func (l lineItem) splitByCause(seconds map[string]float64) (lines []lineItem) {
	unexplained := l.Seconds
	for _, cause := range slices.Sorted(maps.Keys(seconds)) {
		unexplained -= seconds[cause]
		lines = append(lines, lineItem{Labels: l.Labels, Seconds: seconds[cause], PerHour: l.PerHour, Cause: cause})
	}
	if math.Abs(unexplained) > Tolerance {
		l.Cause = UnknownCause
		return []lineItem{l}
	}
	return lines
}
