package failure_test

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

const pairMinutes = 90

// pair holds the samples that each of two servers has of a series.
type pair struct {
	labels  labels.Labels
	samples [2][]promql.FPoint
}

// scrapePods returns the series of a node with sound GPUs, whose pods last for four to ten scrapes. The second server
// scrapes two thirds of an interval after the first. Each fails a tenth of its scrapes, but not beside the other's.
func scrapePods(random *rand.Rand, interval int64) (all []pair) {
	start, end := gputest.Minute(0)-interval/4, gputest.Minute(pairMinutes)
	failingServer := map[int64]int{}
	for at := start; at < end; at += 2 * interval {
		failingServer[at] = random.IntN(5)
	}
	for index := range 16 {
		for from := start; from < end; {
			to := from + 4*interval + random.Int64N(6*interval)
			p := pair{labels: labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL", "Hostname", "n1",
				"UUID", fmt.Sprint("GPU-", index), "gpu", fmt.Sprint(index), "namespace", "ml", "pod", fmt.Sprint("p", from))}
			for server := range p.samples {
				wasScraped := false
				for round := start; round < to+interval; round += interval {
					at := round + int64(server)*interval*2/3
					failing, mayFail := failingServer[round]
					isScraped := from <= at && at < to && (!mayFail || failing != server)
					if isScraped {
						p.samples[server] = append(p.samples[server], promql.FPoint{T: at, F: 99})
					} else if wasScraped {
						stale := promql.FPoint{T: at, F: math.Float64frombits(value.StaleNaN)}
						p.samples[server] = append(p.samples[server], stale)
					}
					wasScraped = isScraped
				}
			}
			all = append(all, p)
			from = to
		}
	}
	return all
}

// deduplicate returns what a query sees at a time, if each sender is behind by its lag.
func (p pair) deduplicate(t *testing.T, now int64, lags [2]int64) promql.Series {
	in := dedup.Series{MinTime: gputest.Minute(-60), MaxTime: now, Now: now}
	for server, samples := range p.samples {
		sent := slices.DeleteFunc(slices.Clone(samples), func(s promql.FPoint) bool { return s.T > now-lags[server] })
		stored := promql.NewStorageSeries(promql.Series{Floats: sent})
		in.Replicas = append(in.Replicas, dedup.Replica{ID: fmt.Sprint(server), Samples: stored})
	}
	out := promql.Series{Metric: p.labels}
	it := in.Iterator(nil)
	for it.Next() != chunkenc.ValNone {
		at, v := it.At()
		out.Floats = append(out.Floats, promql.FPoint{T: at, F: v})
	}
	require.NoError(t, it.Err())
	return out
}

func TestPodChangesBehindAnHAPair(t *testing.T) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	for _, c := range []struct {
		name            string
		interval, delay time.Duration // Of the scrapes, and of the model.
	}{
		{"live", 30 * time.Second, time.Minute},
		{"backfill", 30 * time.Second, 2 * time.Hour},
		{"scrapes that drift against the steps", 45 * time.Second, 2 * time.Hour},
		{"a scrape at each step", time.Minute, 2 * time.Hour},
		{"scrapes every 100 seconds", 100 * time.Second, 2 * time.Hour},
		{"scrapes every five minutes", 5 * time.Minute, 2 * time.Hour},
	} {
		t.Run(c.name, func(t *testing.T) {
			random := rand.New(rand.NewPCG(1, 1))
			pairs := scrapePods(random, c.interval.Milliseconds())
			recorder := gpu.NewRecorder(m.Spec(nil, nil), gpu.Options{})
			recorded := gputest.DB{}
			for minute := range pairMinutes {
				scraped := gputest.DB{}
				lags := [2]int64{random.Int64N(30_000), random.Int64N(30_000)}
				for _, p := range pairs {
					scraped.Insert(p.deduplicate(t, gputest.Minute(minute)+c.delay.Milliseconds(), lags))
				}
				query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
					if q.Internal {
						return recorded.Query(ctx, q)
					}
					return scraped.Query(ctx, q)
				}
				recorded.Insert(gputest.Record(t, recorder, query, minute, minute)...)
			}

			count := func(metric string) (n int) {
				for _, s := range recorded.Matrix(rules.Named(metric)...) {
					n += len(s.Floats)
				}
				return n
			}
			require.Less(t, count(inventory.MetricUtilization), count(inventory.MetricInfo), "the input must have gaps")
			require.Zero(t, count(inventory.MetricFault))
			require.Zero(t, count(failure.MetricRecords))
			if c.interval >= source.MinSilence {
				return // Without a scheduler, a lease ends when its GPU is overdue.
			}
			for _, s := range recorded.Matrix(rules.Named(ledger.GPUSeconds)...) {
				require.Equal(t, "ml", s.Metric.Get("team"), "the owner pays for a gap: %s", s)
			}
		})
	}
}

// A GPU is free for a minute between two pods. Each of the two changes leaves a gap, and each gap falls on a step.
// Later, the node returns from a silence, and the same happens to that GPU before a step has seen it again.
func TestGapsAtBothLooks(t *testing.T) {
	m, err := gpu.New(gpu.DefaultConfig())
	require.NoError(t, err)
	scraped := gputest.DB{}
	scrape := func(gpu, pod string, fromMinute, toMinute int) {
		s := promql.Series{Metric: labels.FromStrings("__name__", "DCGM_FI_DEV_POWER_USAGE", "Hostname", "n1",
			"UUID", "GPU-"+gpu, "gpu", gpu, "namespace", "ml", "pod", pod)}
		for at := gputest.Minute(fromMinute) + 10_000; at < gputest.Minute(toMinute); at += 30_000 {
			s.Floats = append(s.Floats, promql.FPoint{T: at, F: 100})
		}
		stale := promql.FPoint{T: gputest.Minute(toMinute) - 4000, F: math.Float64frombits(value.StaleNaN)}
		s.Floats = append(s.Floats, stale)
		scraped.Insert(s)
	}
	scrape("0", "steady", 0, 30)
	scrape("1", "first", 0, 15)
	scrape("1", "", 15, 16)
	scrape("1", "second", 16, 30)
	scrape("0", "steady", 40, 60)
	scrape("1", "", 41, 42)
	scrape("1", "third", 42, 60)

	for name, stepsAtOnce := range map[string]int{"live": 1, "backfill": 10} {
		t.Run(name, func(t *testing.T) {
			recorder := gpu.NewRecorder(m.Spec(nil, nil), gpu.Options{})
			recorded := gputest.DB{}
			for minute := 1; minute <= 50; minute += stepsAtOnce {
				recorded.Insert(gputest.Record(t, recorder, scraped.Query, minute, minute+stepsAtOnce-1)...)
			}
			require.Len(t, recorded.Matrix(rules.Named(inventory.MetricInfo)...), 2)
			require.Empty(t, recorded.Matrix(rules.Named(failure.MetricRecords)...))
			for _, fault := range recorded.Matrix(rules.Named(inventory.MetricFault)...) {
				require.Greater(t, fault.Floats[0].T, gputest.Minute(30), "only the silence is a fault")
			}
		})
	}
}
