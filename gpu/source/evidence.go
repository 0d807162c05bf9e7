package source

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// A step reads the current sample of each series, from one HA replica. That shows a state, but misses an error that
// another has overwritten, or that only one replica saw before the node died. So errors and faults are also read as
// evidence: the samples of all replicas since the previous step.

// evidenceFields leaves out the counters of recent errors, whose current sample includes all earlier ones, and the
// state of row remapping, which outlasts a reboot. Each field costs a scan at every step.
var evidenceFields = []Field{
	FieldXID, FieldUnhealthy, FieldFailedCheck, "uncorrected_ecc_errors", "power_brake", "hardware_slowdown",
}

// sampleSlot is the time in which a series has at most one sample.
const sampleSlot = time.Second

// IsEvidence reports whether the read's values are samples since the previous step. A label set can have several rows.
func (r *Read) IsEvidence() bool { return r.Scan.function == stepMaximum }

// hasEvidence excludes a read with a function, which has its own window.
func (r *Read) hasEvidence() bool {
	return r.Function == "" && slices.Contains(evidenceFields, r.Field)
}

// readField returns the rows of a read, followed by its evidence.
func (s *Scanner) readField(ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps) ([]Row, error) {
	rows, err := s.read(ctx, query, r, steps, nil)
	if err != nil || !r.hasEvidence() || hasFailed(rows) {
		return rows, err
	}
	evidence, err := s.readEvidence(ctx, query, r, steps)
	if len(evidence) == 0 {
		return rows, err
	}
	return slices.Concat(rows, evidence), err
}

func hasFailed(rows []Row) bool { return len(rows) > 0 && rows[len(rows)-1].Field == FieldFailedRead }

// readEvidence reads the largest sample of each series and step. If that can hide another one, it looks closer at the
// few steps in which a series has changed.
func (s *Scanner) readEvidence(ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps) ([]Row, error) {
	rows, err := s.read(ctx, query, r.with(stepMaximum), steps, nil)
	if err != nil || hasFailed(rows) {
		return rows, err
	}
	hasCodes := r.Field == FieldXID && len(r.Labels.XID) == 0 && len(rows) > 0
	// Bit masks change at most steps, so the largest must do. It can lack only the lower bits of a lesser slowdown.
	if isLowerBound := strings.HasPrefix(string(r.If), ">"); isLowerBound && !hasCodes {
		return rows, nil
	}

	changes := r.with(stepChanges)
	changes.Scan.bits, changes.Scan.condition = 0, isPositive
	changed, err := s.read(ctx, query, changes, steps, nil)
	if err != nil {
		return nil, err
	}
	if hasFailed(changed) {
		return append(rows, changed[len(changed)-1]), nil
	}
	for _, at := range timesOf(changed) {
		samples, err := s.readSamples(ctx, query, r, at, steps.Interval)
		if err != nil {
			return nil, err
		}
		rows = append(rows, samples...)
	}
	return rows, nil
}

// readSamples returns a row for each value that a series has had in the interval that ends with a step.
func (s *Scanner) readSamples(ctx context.Context, query rules.QueryFunc, r *Read, at, interval int64) ([]Row, error) {
	slot := sampleSlot.Milliseconds()
	slots := rules.Steps{Start: at - (interval-1)/slot*slot, End: at, Interval: slot}
	found, err := s.read(ctx, query, r.with(stepMaximum), slots, nil)
	var rows []Row
	for _, row := range found {
		for _, p := range slices.CompactFunc(row.Points, func(p, q promql.FPoint) bool { return p.F == q.F }) {
			row.Points = []promql.FPoint{{T: at, F: p.F}}
			rows = append(rows, row)
		}
	}
	return rows, err
}

// with returns a copy of the read whose scan has another function.
func (r *Read) with(f Function) *Read {
	clone := *r
	clone.Scan.function = f
	return &clone
}

// timesOf returns the sorted steps at which any row has a value.
func timesOf(rows []Row) (times []int64) {
	for _, r := range rows {
		for _, p := range r.Points {
			times = append(times, p.T)
		}
	}
	slices.Sort(times)
	return slices.Compact(times)
}
