package source

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// A step reads the current sample of each series, from one HA replica. That shows a state, but misses an error that
// another has overwritten, or that only one replica saw before the node died. So errors and faults are also read as
// evidence: the samples of all replicas since the previous step.

// evidenceFields leaves out the counters of recent errors, whose current sample includes all earlier ones.
var evidenceFields = []Field{
	FieldXID, FieldUnhealthy, FieldFailedCheck, FieldRemapFailed, "row_remap_pending", "uncorrected_ecc_errors",
	"power_brake", "hardware_slowdown",
}

// sampleSlot is the time in which a series has at most one sample.
const sampleSlot = time.Second

// IsEvidence reports whether the read's values are samples since the previous step. A label set can have several rows.
func (r *Read) IsEvidence() bool { return r.Scan.function == stepMaximum }

// hasEvidence excludes a read with a function, which has its own window.
func (r *Read) hasEvidence() bool {
	return r.Function == "" && slices.Contains(evidenceFields, r.Field)
}

// readField returns the rows of a read, followed by its evidence. Few GPUs have an error, so one scan finds those that
// may, and only they are read in full.
func (s *Scanner) readField(ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps) ([]Row, error) {
	if !r.hasEvidence() {
		return s.read(ctx, query, r, steps, nil)
	}
	suspects, err := s.read(ctx, query, r.suspects(steps.Interval), steps, nil)
	if err != nil || len(suspects) == 0 {
		return nil, err
	}
	only := matchGPUs(suspects)
	rows, err := s.read(ctx, query, r, steps, only)
	if err != nil || hasFailed(rows) {
		return rows, err
	}
	evidence, err := s.readEvidence(ctx, query, r, steps, only)
	return slices.Concat(rows, evidence), err
}

func hasFailed(rows []Row) bool { return len(rows) > 0 && rows[len(rows)-1].Field == FieldFailedRead }

// suspects returns a read that finds at least the series for which r has a current value or evidence.
func (r *Read) suspects(interval int64) *Read {
	found := r.with(stepMaximum)
	sc := &found.Scan
	sc.window = max(0, Lookback-time.Duration(interval)*time.Millisecond)
	sc.bits = 0
	switch {
	case r.Bits != 0 && r.If == isPositive: // No smaller number has any of the bits.
		sc.condition = condition(fmt.Sprint(">= ", r.Bits&-r.Bits))
	case r.isMonotonic():
	case r.If == "== 0":
		sc.function, sc.condition = stepMinimum, "<= 0"
	default:
		sc.condition = ""
	}
	return found
}

// isMonotonic reports whether the largest of some samples gives a result if any of them does.
func (r *Read) isMonotonic() bool { return r.Bits == 0 && strings.HasPrefix(string(r.If), ">") }

// matchGPUs returns a matcher for at least the GPUs of some rows, or nil for all GPUs.
func matchGPUs(rows []Row) *labels.Matcher {
	if len(rows) > maxNamed || hasFailed(rows) {
		return nil
	}
	for _, name := range rows[0].Labels.ID {
		var ids []string
		for _, r := range rows {
			ids = append(ids, r.Get(name))
		}
		if !slices.Contains(ids, "") {
			only, _ := labels.NewMatcher(labels.MatchRegexp, name, series.AnyOf(ids))
			return only
		}
	}
	return nil
}

// readEvidence reads the largest sample of each series and step. If that can hide another one, it looks closer at the
// few steps in which a series has changed.
func (s *Scanner) readEvidence(
	ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps, only *labels.Matcher,
) ([]Row, error) {
	rows, err := s.read(ctx, query, r.with(stepMaximum), steps, only)
	hasCodes := r.Field == FieldXID && len(r.Labels.XID) == 0
	if err != nil || hasFailed(rows) || (r.isMonotonic() && !hasCodes) {
		return rows, err
	}

	changes := r.with(stepChanges)
	changes.Scan.bits, changes.Scan.condition = 0, isPositive
	changed, err := s.read(ctx, query, changes, steps, only)
	if err != nil {
		return nil, err
	}
	if hasFailed(changed) {
		return append(rows, changed[len(changed)-1]), nil
	}
	for _, at := range timesOf(changed) {
		samples, err := s.readSamples(ctx, query, r, at, steps.Interval, only)
		if err != nil {
			return nil, err
		}
		rows = append(rows, samples...)
	}
	return rows, nil
}

// readSamples returns a row for each value that a series has had in the interval that ends with a step.
func (s *Scanner) readSamples(
	ctx context.Context, query rules.QueryFunc, r *Read, at, interval int64, only *labels.Matcher,
) ([]Row, error) {
	slot := sampleSlot.Milliseconds()
	slots := rules.Steps{Start: at - (interval-1)/slot*slot, End: at, Interval: slot}
	found, err := s.read(ctx, query, r.with(stepMaximum), slots, only)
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
