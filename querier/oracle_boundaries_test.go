package querier_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

// twoBuckets returns a counter histogram with the given bucket counts, after applying edits to it.
func twoBuckets(first, second float64, edits ...func(*histogram.FloatHistogram)) point {
	h := &histogram.FloatHistogram{
		Count:           first + second,
		Sum:             first + 2*second,
		PositiveSpans:   []histogram.Span{{Length: 2}},
		PositiveBuckets: []float64{first, second},
	}
	for _, edit := range edits {
		edit(h)
	}
	return point{fh: h}
}

// boundaryChange describes a series that changes from one value to another at midnight.
type boundaryChange struct {
	name          string
	before, after point
	stale         bool // The last sample before midnight is a stale marker.
}

func boundaryChanges() []boundaryChange {
	finer := func(h *histogram.FloatHistogram) { h.Schema = 1 }
	gauge := func(h *histogram.FloatHistogram) { h.CounterResetHint = histogram.GaugeType }
	wideZero := func(h *histogram.FloatHistogram) { h.ZeroThreshold = 0.25 }
	custom := func(bounds ...float64) func(*histogram.FloatHistogram) {
		return func(h *histogram.FloatHistogram) {
			h.Schema = histogram.CustomBucketsSchema
			h.CustomValues = bounds
		}
	}
	// Integer buckets are deltas, so this equals twoBuckets(100, 1).
	integer := point{h: &histogram.Histogram{
		Count: 101, Sum: 102, PositiveSpans: []histogram.Span{{Length: 2}}, PositiveBuckets: []int64{100, -99},
	}}
	return []boundaryChange{
		{name: "growth", before: twoBuckets(100, 1), after: twoBuckets(101, 2)},
		{name: "count_reset", before: twoBuckets(100, 1), after: twoBuckets(1, 1)},
		// From (100, 1) to (1, 101), the count grows, so only a comparison of the buckets reveals the reset.
		{name: "bucket_reset", before: twoBuckets(100, 1), after: twoBuckets(1, 101)},
		{name: "reset_after_stale", before: twoBuckets(100, 1), after: twoBuckets(1, 101), stale: true},
		{name: "from_integer", before: integer, after: twoBuckets(1, 101)},
		{name: "finer_schema", before: twoBuckets(100, 1), after: twoBuckets(101, 2, finer)},
		{name: "coarser_schema", before: twoBuckets(100, 1, finer), after: twoBuckets(101, 2)},
		{name: "narrower_zero", before: twoBuckets(100, 1, wideZero), after: twoBuckets(101, 2)},
		{name: "to_custom", before: twoBuckets(100, 1), after: twoBuckets(101, 2, custom(1, 2))},
		{name: "other_bounds", before: twoBuckets(100, 1, custom(1, 2)), after: twoBuckets(1, 101, custom(1, 3))},
		{name: "grown_bounds", before: twoBuckets(100, 1, custom(1, 2)), after: twoBuckets(101, 2, custom(1, 3))},
		{name: "to_gauge", before: twoBuckets(100, 1), after: twoBuckets(1, 101, gauge)},
		{name: "from_gauge", before: twoBuckets(100, 1, gauge), after: twoBuckets(1, 101)},
		{name: "to_float", before: twoBuckets(100, 1), after: point{v: 5}},
		{name: "from_float", before: point{v: 5}, after: twoBuckets(1, 101)},
		{name: "float_reset", before: point{v: 5}, after: point{v: 2}},
	}
}

// series returns samples around each midnight. The first one of a day is offset ms after its start.
func (c boundaryChange) series(midnights []int64, offset int64, pairs []string) oracleSeries {
	s := oracleSeries{labels: labels.FromStrings(append([]string{"__name__", c.name}, pairs...)...)}
	for _, midnight := range midnights {
		for i := int64(-20); i < 20; i++ {
			p := c.before
			if i >= 0 {
				p = c.after
			} else if i == -1 && c.stale {
				p = point{v: staleMarker}
			}
			// The backfilled samples give each day the second block that newOverlappingServer uploads.
			s.samples = append(s.samples, sample{at: midnight + i*minute + offset, point: p, backfilled: i == -15 || i == 15})
		}
	}
	return s
}

// TestOracleAtBlockBoundaries puts resets and changes of type or schema exactly between two blocks, and between the
// last block and the ingester. Random data almost never has them there.
func TestOracleAtBlockBoundaries(t *testing.T) {
	t.Parallel()
	midnights := []int64{lastMidnight - 2*day, lastMidnight - day, lastMidnight}
	var data []oracleSeries
	for _, c := range boundaryChanges() {
		// Midnight falls halfway between two samples, exactly on the first new one, and 1 ms after the last old one.
		for i, offset := range []int64{30 * second, 0, minute - 1} {
			data = append(data, c.series(midnights, offset, labelSets()[i]))
		}
	}
	m := newOracleMatrix(t, data, data)
	// In the other layouts with blocks, the ingester overlaps the last one. Here they meet exactly at midnight.
	m.addLayout("adjacent", newOverlappingServer(t, data, runCompactor(t), 0))
	for _, c := range boundaryChanges() {
		t.Run(c.name, func(t *testing.T) {
			m.t = t
			for _, format := range []string{
				`histogram_count(increase(%s[%s]))`, `histogram_sum(irate(%s[%s]))`, `histogram_avg(sum(rate(%s[%s])))`,
				`sum_over_time(%s[%s])`, `increase(%s[%s])`, `resets(%s[%s])`,
			} {
				for _, midnight := range midnights[1:] {
					m.check(oracleQuery{fmt.Sprintf(format, c.name, "3m"), midnight - minute, midnight + 3*minute, time.Minute})
				}
				// These steps are aligned with the aggregates.
				m.check(oracleQuery{fmt.Sprintf(format, c.name, "2h"), midnights[0], lastMidnight + hour, time.Hour})
			}
		})
	}
	// m.check compares Varve with Prometheus. Make sure that it has not mostly compared empty results.
	require.Greater(t, m.results, m.queries/2)
}
