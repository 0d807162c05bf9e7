package demand

import (
	"fmt"
	"math"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/simulator/fleet"
)

// These tests print the figures of benchmarks/results/operations.md.

var horizons = []int{7, 28, 90}

// score adds up the outcomes of plans. The errors are in GPUs.
type score struct {
	plans, inRange                     float64
	actual, width                      float64
	planError, flatError               float64
	hours, hoursMet, hoursMetByHighest float64
}

// add makes a plan on each day that has enough history, for the weeks from the day firstWeek on.
func (s *score) add(days []load, horizon, firstWeek int) {
	all := newPredictor(days, defaultShare)
	for known := minDays; known+horizon <= len(all.peaks); known++ {
		first := known + horizon - 1
		if days[first].index < firstWeek {
			continue
		}
		then := predictor{days: days[:known], lines: all.lines[:known+1], peaks: all.peaks[:known-weekDays+1]}
		peak, actual := then.predict(days[first].index).peak, all.peaks[first]
		s.plans++
		s.inRange += count(peak.Low <= actual && actual <= peak.High)
		s.actual += actual
		s.width += peak.High - peak.Value
		s.planError += math.Abs(peak.Value - actual)
		s.flatError += math.Abs(peakOf(last(then.days, monthDays), 0, 0, defaultShare) - actual)
		for _, d := range days[first:][:weekDays] {
			for _, demand := range d.hours {
				s.hours++
				s.hoursMet += count(demand <= peak.Value)
				s.hoursMetByHighest += count(demand <= peak.High)
			}
		}
	}
}

func count(holds bool) float64 {
	if holds {
		return 1
	}
	return 0
}

func (s score) String() string {
	return fmt.Sprintf("%.0f plans; error %.1f%%, as last month %.1f%%; "+
		"%.0f%% within ±%.0f%%; hours without a queue %.1f%%, at the high end %.1f%%",
		s.plans, 100*s.planError/s.actual, 100*s.flatError/s.actual,
		100*s.inRange/s.plans, 100*s.width/s.actual, 100*s.hoursMet/s.hours, 100*s.hoursMetByHighest/s.hours)
}

func daysOf(hours []float64, perDay int) (days []load) {
	for day := range slices.Chunk(hours, perDay) {
		days = append(days, load{index: len(days), hours: day})
	}
	return days
}

// queue adds up the GPUs that pending pods request.
type queue struct{ gpus float64 }

func (q *queue) Sample(ls series.LabelBytes, _ int64, v float64) {
	if string(ls.Get("__name__")) == "kube_pod_container_resource_requests" {
		q.gpus += v
	}
}

func (*queue) Histogram(series.LabelBytes, int64, *histogram.Histogram) {}

// simulate returns the demand of a fleet in half a year, at every fourth hour, without and with its queue. Without a
// fleet.Demand, the load is steady, and there is no queue.
func simulate(t *testing.T, seed uint64, demand *fleet.Demand) map[string][]load {
	const perDay = 6
	cfg := fleet.DefaultConfig()
	cfg.Seed = seed
	cfg.Demand = demand
	f, err := fleet.New(cfg)
	require.NoError(t, err)
	allocated := make([]float64, 182*perDay)
	wanted := make([]float64, len(allocated))
	for i := range allocated {
		at := simulationStart.Add(time.Duration(i) * 24 * time.Hour / perDay).UnixMilli()
		for _, gpu := range f.GPUs(at) {
			for _, owner := range gpu.Owners {
				allocated[i] += owner.Share
			}
		}
		var q queue
		if demand != nil {
			pendingPods := slices.IndexFunc(f.Targets(), func(tg fleet.Target) bool { return tg.Kind == "queue" })
			f.NewScraper(&f.Targets()[pendingPods], 0, at).Scrape(&q)
			require.Positive(t, q.gpus)
		}
		wanted[i] = allocated[i] + q.gpus
	}
	views := map[string][]load{"without a queue": daysOf(allocated, perDay)}
	if demand != nil {
		views["with its queue"] = daysOf(wanted, perDay)
	}
	return views
}

var simulationStart = time.Date(2026, 1, 5, 0, 0, 0, 0, time.UTC)

var scenarios = []struct {
	name   string
	demand *fleet.Demand
}{
	{"steady", nil},
	{"growing", &fleet.Demand{At: simulationStart, Level: 0.3, PerWeek: 0.025}},
	{"shrinking", &fleet.Demand{At: simulationStart, Level: 0.95, PerWeek: -0.025}},
}

func TestBacktestOnSimulator(t *testing.T) {
	if testing.Short() {
		t.Skip("simulates years")
	}
	for _, scenario := range scenarios {
		views := map[string][][]load{}
		for seed := uint64(101); seed <= 104; seed++ {
			for view, days := range simulate(t, seed, scenario.demand) {
				views[view] = append(views[view], days)
			}
		}
		for view, sites := range views {
			for _, horizon := range horizons {
				var s score
				for _, days := range sites {
					s.add(days, horizon, 0)
				}
				t.Logf("%s, %s, %d days ahead: %s", scenario.name, view, horizon, s)
				assert.Greater(t, s.hoursMetByHighest, 0.9*s.hours)
			}
		}
	}
}

func readTrace(t *testing.T) []load {
	path := os.Getenv("VARVE_HELIOS_TRACE")
	if path == "" {
		t.Skip("needs VARVE_HELIOS_TRACE; see benchmarks/realdata/README.md")
	}
	hours, err := realdata.ReadHelios(path)
	require.NoError(t, err)
	var demand []float64
	for _, h := range hours {
		demand = append(demand, h.Allocated+h.Queued)
	}
	return daysOf(demand, 24)
}

func TestBacktestOnHelios(t *testing.T) {
	const july = 91
	days := readTrace(t)
	for _, horizon := range horizons {
		var s score
		s.add(days, horizon, july)
		t.Logf("%d days ahead: %s", horizon, s)
		assert.Greater(t, s.hoursMetByHighest, 0.9*s.hours)
	}
}
