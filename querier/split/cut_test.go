package split

import (
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/querier/plan"
)

const hour, day = plan.DayMillis / 24, plan.DayMillis

// estimate returns the work for the steps in r on daily blocks, in which metric x has the given numbers of samples.
func estimate(r plan.Steps, window int64, samples []int64, extra ...*labels.Matcher) []Work {
	var raw []*block.Manifest
	for i, n := range samples {
		raw = append(raw, &block.Manifest{
			From: int64(i) * day, To: int64(i+1) * day,
			Shard: block.Shard{Samples: 10 * n, LargeMetrics: map[string]int64{"x": n}},
			Data:  []block.File{{Metrics: block.NewMetricSet("x", "y")}},
		})
	}
	blocks := catalogtest.Periods(raw)
	sc := plan.Select(append(block.MetricSelector("x"), extra...), plan.Usage{}, nil)
	sc.Window = plan.Window{Func: "rate", Steps: plan.Steps(r), Range: window}
	w := Estimate(plan.Request{Scan: sc, MaxResolution: hour}, blocks, false)
	// The present is an hour after the last block. If the query reaches into that hour, it finds 10 series in the
	// ingesters.
	if r := w.RecentRange(blocks, int64(len(samples))*day+hour); r.To-r.From > 1 {
		w.AddRecent(r, 10)
	}
	return []Work{w}
}

func TestCount(t *testing.T) {
	r := plan.Steps{Start: hour, End: 4 * day, Step: hour}
	days := []int64{1000, 1000, 1000, 1000}
	work := estimate(r, hour, days)
	require.InDelta(t, 4000, work[0].Total(), 1)
	// Count divides the total by the minimum size of a piece, rounds down, and caps the result at the 8 queriers.
	require.Equal(t, 1, Count(work, 2100, 8))
	require.Equal(t, 3, Count(work, 1100, 8))
	require.Equal(t, 8, Count(work, 1, 8))
	// An equality matcher is assumed to select a quarter of the series, here 1,000 samples; see selectivity.
	require.Equal(t, 1, Count(estimate(r, hour, days, labels.MustNewMatcher(labels.MatchEqual, "node", "a")), 1100, 8))

	r.End = 10 * day // An hour is still in the ingesters, and the rest is in the future.
	// estimate puts 10 series in the ingesters. At the defaultInterval of 30s, each has 120 samples in that hour.
	require.InDelta(t, 4000+10*(recentSeriesCost+120), estimate(r, hour, days)[0].Total(), 1)
}

func TestByTime(t *testing.T) {
	r := plan.Steps{Start: hour, End: 4 * day, Step: hour}
	days := []int64{1000, 1000, 1000, 3000}
	// Each piece gets 2,000 samples: two days, then a day and 8 hours, and then the last 16 hours.
	require.Equal(t, []plan.Steps{r.Slice(0, 48), r.Slice(48, 80), r.Slice(80, 96)},
		ByTime(r, estimate(r, hour, days), 3))
	// Each cut rereads 11 hours (the window minus a step) of 106 (those 11, plus 95 from the first step to the last).
	// maxOverlap, which is 15%, thus allows only one. With a window of two days, it allows none.
	require.Len(t, ByTime(r, estimate(r, 12*hour, days), 4), 2, "windows overlap too much for more")
	require.Equal(t, []plan.Steps{r}, ByTime(r, estimate(r, 2*day, days), 4))
	// Windows that are no longer than the step do not overlap, but there cannot be more pieces than steps.
	r.Step = 2 * day
	r = r.Slice(0, 2)
	require.Equal(t, []plan.Steps{r.Slice(0, 1), r.Slice(1, 2)}, ByTime(r, estimate(r, 2*day, []int64{1, 1, 1}), 100))
}

func TestAssign(t *testing.T) {
	queriers := []Querier{{Name: "a"}, {Name: "b"}, {Name: "c"}, {Name: "d"}}
	used := map[string]bool{}
	for _, query := range []string{"u", "v", "w", "x", "y", "z", "1", "2", "3"} {
		names := func(n int) (s string) {
			pieces := make([]*Piece, n)
			for i := range pieces {
				pieces[i] = &Piece{Query: []byte(query)}

			}
			for _, task := range Assign(pieces, queriers) {
				s += task.Querier.Name
			}
			return s
		}
		require.Equal(t, "abcd", names(4))
		used[names(2)] = true
	}
	// Two pieces are spread evenly over the queriers, and the query's hash picks one of the two ways to do so.
	require.Equal(t, map[string]bool{"ac": true, "bd": true}, used)
}

func TestEstimateFollowsChurnAndProjections(t *testing.T) {
	const samples = 10 * 2880 // Of ten targets that are scraped every 30s.
	// total estimates a query of one day at 5m steps. With churn, the same samples belong to more series. An empty
	// function means a plain selector, and vectorized lets it read the projection, which has a value per series and
	// step.
	total := func(metric string, series int, function string, vectorized bool) float64 {
		m := &block.Manifest{
			To: day, Resolution: encoding.InstantInterval, Data: []block.File{{Metrics: block.NewMetricSet("x")}},
			Shard: block.Shard{Samples: samples, Series: series, LabelSets: series},
		}
		m.Projection = m.Data[0]
		raw := &block.Manifest{To: day, Shard: block.Shard{Samples: samples, Series: 10}, Data: m.Data}
		blocks := catalogtest.Periods([]*block.Manifest{raw, m})
		sc := plan.Select(block.MetricSelector(metric), plan.Usage{}, nil)
		steps := plan.Steps{Start: encoding.InstantInterval, End: day, Step: encoding.InstantInterval}
		sc.Window = plan.Window{Func: function, Steps: steps, Range: encoding.InstantInterval}
		return Estimate(plan.Request{Scan: sc, MaxResolution: hour}, blocks, vectorized).Total()
	}

	costOfChurn := total("x", 100, "max_over_time", false) - total("x", 10, "max_over_time", false)
	require.InDelta(t, 90*seriesCost, costOfChurn, 1)

	const stepsPerDay = 288
	projected := total("x", 100, "", true)
	require.InDelta(t, stepsPerDay*100*projectedCost, projected, 1)
	require.Greater(t, total("x", 100, "", false), 2*projected)
	require.InDelta(t, stepsPerDay*10*windowCost, total("x", 10, "rate", true), 1)
	require.Zero(t, total("missing", 100, "", true))
}
