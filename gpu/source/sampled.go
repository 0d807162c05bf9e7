package source

import (
	"context"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// Some fields are costly to read, and need not be fresh: percentiles take dozens of series for each replica. They are
// sampled every few steps, and keep their value in between. The sampled steps follow the clock, so the results do not
// depend on when a ruler started.
const (
	stepsPerSample  = 5
	maxSamplePeriod = 5 * time.Minute
)

// IsSampled reports whether the read runs only every few steps.
func (r *Read) IsSampled() bool { return r.Function.isPercentile() || r.Traits&SumsByNode != 0 }

// sample holds the rows of a read at some sampled steps.
type sample struct {
	steps rules.Steps
	rows  []Row
}

// read returns one row for each label set of a read. only, unless it is nil, leaves out some series.
func (s *Scanner) read(
	ctx context.Context, query rules.QueryFunc, r *Read, steps rules.Steps, only *labels.Matcher,
) ([]Row, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	period := steps.Interval * min(stepsPerSample, maxSamplePeriod.Milliseconds()/steps.Interval)
	if !r.IsSampled() || period <= steps.Interval {
		return s.readSteps(ctx, query, r, steps, only)
	}

	// Round down to multiples of the period. With five minutes, the steps from 10:05 to 10:09 share one query.
	sampled := rules.Steps{Start: steps.Start / period * period, End: steps.End / period * period, Interval: period}
	if s.samples[r].steps != sampled {
		delete(s.samples, r) // The read reuses its memory.
		rows, err := s.readSteps(ctx, query, r, sampled, only)
		if err != nil {
			return nil, err
		}
		s.samples[r] = sample{sampled, rows}
	}
	return s.samples[r].holdFor(steps), nil
}

// holdFor returns rows that repeat each sampled value at the steps up to the next.
func (s sample) holdFor(steps rules.Steps) []Row {
	rows := slices.Clone(s.rows)
	points := make([]promql.FPoint, 0, len(rows))
	for i, r := range rows {
		first := len(points)
		for _, p := range r.Points {
			last := min(steps.End, p.T+s.steps.Interval-1)
			for t := max(steps.Start, p.T); t <= last; t += steps.Interval {
				points = append(points, promql.FPoint{T: t, F: p.F})
			}
		}
		rows[i].Points = points[first:]
	}
	return rows
}
