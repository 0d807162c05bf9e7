package querier_test

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

// TestOracleWindows is like TestOracleVectors for range functions, which read the running states of projections. For
// each trait of the data, it requires that queries have read it from projections, and have had results.
func TestOracleWindows(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(testSeed(t), 4))
	data := windowData(rng)
	canonical, renamed := renamedData(rng)
	deduplicated, replicas := failoverData(rng)
	m := &oracleMatrix{t: t, oracle: newVectorOracle(t, slices.Concat(data, canonical, deduplicated))}
	m.projectsWindows = true
	sent := slices.Concat(data, renamed, replicas)
	today := newTodayServer(t, sent)
	m.addLayout("today", today)
	// In this layout, a fiftieth of the samples has arrived late.
	m.addLayout("compacted", newBucketServer(t, sent, runCompactor(t)))

	for _, trait := range slices.Sorted(maps.Keys(windowMetrics)) {
		m.checkWindows(rng, trait, windowMetrics[trait], size(25, 400))
	}
	today.requireCopiesRead(5 * minute)
}

// windowMetrics has the metrics of TestOracleWindows, by the trait that each is there for. Most also have gaps, stale
// markers, and a series from an HA pair; see withHAReplicas.
var windowMetrics = map[string]string{
	"gauge":                        "util",
	"decimals":                     "power_watts",
	"resets":                       "energy_total",
	"resets on boundaries":         "restarts",
	"scales that change":           "rescaled_total",
	"large values":                 "bytes_total",
	"floats":                       "seconds_total",
	"NaN and infinities":           "odd",
	"samples on boundaries":        "shift",
	"short-lived pods":             "pod_total",
	"scrapes once a minute":        "slow_total",
	"overflow on one day":          "overflow",
	"series that a period lacks":   "rare",
	"a switch between HA replicas": "failover_total",
	"a renamed metric":             "DCGM_FI_DEV_GPU_TEMP",
	"a converted unit":             "DCGM_FI_DEV_FB_USED_BYTES",
}

// checkWindows checks at least n random queries of a metric. It goes on until each layout has read a fifth of n from
// projections.
func (m *oracleMatrix) checkWindows(rng *rand.Rand, trait, metric string, n int) {
	projected := make([]int, len(m.layouts))
	for i := 0; i < n || slices.Min(projected) < n/5; i++ {
		if i == 20*n {
			m.t.Fatalf("VARVE_SEED=%d: %s: only %v queries have read projections", testSeed(m.t), trait, projected)
		}
		q := vectorTimes(rng)
		q.text = windowQuery(rng, metric)
		var before []float64
		for _, layout := range m.layouts {
			before = append(before, layout.projectedScans(m.t))
		}
		if want := m.check(q); !want.hasResult() {
			continue
		}
		for k, layout := range m.layouts {
			if layout.projectedScans(m.t) > before[k] {
				projected[k]++
			}
		}
	}
}

// projectedScans counts the scans that have been completed on projections.
func (l oracleLayout) projectedScans(t *testing.T) (n float64) {
	for _, s := range l.queriers {
		n += counterValue(t, s.Registry, "varve_query_scans_total", "projection")
	}
	return n
}

// windowQuery returns an aggregation whose only selectors are in range functions. Most keep the series apart, so that
// no error can hide in a sum.
func windowQuery(rng *rand.Rand, metric string) string {
	// The oracle has each DCGM series with both spellings of Hostname, so a query must select one of them.
	isDCGM := strings.HasPrefix(metric, "DCGM")
	host := pick(rng, "Hostname", "hostname")
	call := func() string {
		function := pick(rng, "rate", "rate", "increase", "delta", "avg_over_time", "sum_over_time", "count_over_time",
			"first_over_time", "last_over_time", "present_over_time", "ts_of_first_over_time", "ts_of_last_over_time")
		window := pick(rng, "30s", "1m", "5m", "5m1ms", "10m15s", "30m30s", "31m", "2h", "2h30s", "5h", "1d", "1d30s")
		matchers := pick(rng, "", "", "", `cluster="a",`, `gpu!="1",`)
		if isDCGM {
			matchers += host + `!=""`
		}
		offset := pick(rng, "", "", "", " offset 5m", " offset -2h", " offset 1d")
		return fmt.Sprintf("%s(%s{%s}[%s]%s)", function, metric, matchers, window, offset)
	}
	switch template := pick(rng, 0, 0, 0, 1, 2, 3); {
	case isDCGM:
		return fmt.Sprintf(`max by (%s, gpu) (%s)`, host, call())
	case template == 1:
		return "max without () (" + call() + " unless " + call() + " > bool 1)"
	case template == 2:
		return "count by (cluster) (" + call() + " or " + call() + ")"
	case template == 3:
		return "count by (cluster) (" + call() + " and " + metric + ")"
	}
	return "max without () (" + call() + ")"
}

func windowData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng}
	b.gauges()
	b.counters()
	small := func() float64 { return float64(rng.IntN(100)) }
	for i, pairs := range labelSets()[:3] {
		b.add(b.timestamps(i+2), b.counter(0, rng.Float64), "seconds_total", pairs...)
		b.add(b.scrapes(base, oracleEnd, minute), b.counter(0, small), "slow_total", pairs...)
		b.add(b.timestamps(i), func() point {
			if rng.IntN(300) == 0 {
				return point{v: pick(rng, math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), 1.0/3)}
			}
			return point{v: small()}
		}, "odd", pairs...)
		pod := func(n int) []string { return []string{"pod", fmt.Sprint(n)} }
		b.churn(b.scrapes(base, oracleEnd, 30*second), b.counter(0, small), i != 0, "pod_total", pairs, pod)
		b.add([]int64{base + rng.Int64N(day), midnight + day, lastMidnight - 1, lastMidnight + 3*hour},
			b.counter(0, small), "rare", pairs...)

		// The values of these series are functions of the time.
		timed := func(name string, interval int64, v func(at int64) float64) {
			times := b.scrapes(base, oracleEnd, interval)
			next := 0
			b.add(times, func() point {
				next++
				return point{v: v(times[next-1])}
			}, name, pairs...)
		}
		// The first sample of each day or two-hour range is a reset, or else the one before or after it.
		timed("restarts", 20*second, func(at int64) float64 { return float64((at + int64(i-1)*20*second) % (2 * hour)) })
		timed("rescaled_total", minute, func(at int64) float64 {
			return float64((at-base)/minute) + []float64{0, 0.5, 0.125, 1.0 / 3}[at/day%4]
		})
		timed("overflow", minute, func(at int64) float64 { return float64(at / minute % 7) })
	}
	// This series ends with its huge values. A fall from them would cancel the small increases that follow.
	huge := func() point { return point{v: math.MaxFloat64} }
	b.add(b.scrapes(midnight+5*hour, midnight+6*hour, minute), huge, "overflow", "cluster", "a", "gpu", "9")
	return slices.Concat(b.series, boundaryData(rng))
}

// failoverData returns a counter, and the HA replicas that send it. They scrape at the same times, and take turns being
// down for three hours, so that deduplication must switch between them. One outage spans midnight.
func failoverData(rng *rand.Rand) (deduplicated, replicas []oracleSeries) {
	whole := oracleSeries{labels: labels.FromStrings("__name__", "failover_total", "cluster", "a", "gpu", "2")}
	v := 0.
	for _, at := range alignedTimes(30 * second) {
		v += float64(rng.IntN(100))
		whole.samples = append(whole.samples, sample{at: at, point: point{v: v}})
	}
	for i, replica := range []string{"a", "b"} {
		isDown := func(p sample) bool { return (p.at+hour)/(3*hour)%4 == int64(2*i) }
		replicas = append(replicas, oracleSeries{
			labels:  labels.NewBuilder(whole.labels).Set("prometheus_replica", replica).Labels(),
			samples: slices.DeleteFunc(slices.Clone(whole.samples), isDown),
		})
	}
	return []oracleSeries{whole}, replicas
}

// windowServer has the three compacted days of windowData, and the lifecycle of a bucket.
type windowServer struct {
	*projectedServer
	data []oracleSeries // What queries should see.
	rng  *rand.Rand
}

func newWindowServer(t *testing.T) *windowServer {
	t.Parallel()
	s := &windowServer{projectedServer: &projectedServer{lifecycle: newLifecycle(t)}}
	s.rng = rand.New(rand.NewPCG(testSeed(t), 5))
	b := &oracleBuilder{rng: s.rng}
	for _, pairs := range labelSets() {
		// The samples are dense and noisy, so that their aggregates are smaller and they can expire.
		times := b.scrapes(midnight, midnight+threeDays, 10*second)
		b.add(times, b.counter(0, func() float64 { return float64(s.rng.IntN(1 << 30)) }), "c_total", pairs...)
		b.add(times, func() point { return point{v: float64(s.rng.IntN(1 << 20))} }, "g", pairs...)
	}
	s.data = b.series
	for _, backfilled := range []bool{false, true} { // Merging the two uploads shards the days.
		s.Upload(func(app storage.AppenderV2) {
			appendOracle(t, app, s.data, func(p sample) bool { return p.backfilled == backfilled })
		})
	}
	s.settle()
	return s
}

// remove makes the oracle forget the samples of a series in [mint, maxt].
func (s *windowServer) remove(matches func(labels.Labels) bool, mint, maxt int64) {
	for i, series := range s.data {
		if matches(series.labels) {
			isRemoved := func(p sample) bool { return mint <= p.at && p.at <= maxt }
			s.data[i].samples = slices.DeleteFunc(slices.Clone(series.samples), isRemoved)
		}
	}
}

// requireExact compares panels with the oracle, ignoring annotations. The panels must read projections at exactly the
// steps of the given ranges, in ms after midnight.
func (s *windowServer) requireExact(projected ...[2]int64) {
	t := s.T.(*testing.T)
	t.Helper()
	o := newVectorOracle(t, s.data)
	for _, operand := range []string{"rate(c_total[2h30s])", "avg_over_time(g[2h10s])"} {
		q := oracleQuery{"sum without () (" + operand + ")", midnight + 2*hour, midnight + threeDays - hour, 2 * time.Hour}
		want := o.execute(t, q, inputOrder)
		got := s.execute(q)
		got.Warnings, got.Infos = want.Warnings, want.Infos
		require.Empty(t, diffResponses(sortedByLabels(want), sortedByLabels(got)), "VARVE_SEED=%d: %s", testSeed(t), q)

		explained := s.explainPanel(q.text, "analyze", "true")
		const forms = 2 // The response has the plan as a tree and as text.
		require.Equal(t, forms*len(projected), strings.Count(explained, "Z: projections"), explained)
		for _, steps := range projected {
			require.Contains(t, explained, projectedRead(steps[0], steps[1]), operand)
		}
	}
}

var allWindows = [2]int64{4 * hour, threeDays - 2*hour}

// Each querier reads its share of the steps from projections. The cuts fall within days.
func TestWindowsSplitAmongQueriers(t *testing.T) {
	s := newWindowServer(t)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	members := startQueriers(t, s.server, nil)
	q := oracleQuery{"sum by (gpu) (rate(c_total[2h30s]))", midnight + 4*hour, midnight + allWindows[1], 2 * time.Hour}
	want := newVectorOracle(t, s.data).execute(t, q, inputOrder)
	require.Empty(t, diffResponses(sortedByLabels(want), sortedByLabels(members[0].execute(q))))
	require.Equal(t, len(members)-1, members[0].pieces("remote"))
	for i, m := range members {
		require.Equal(t, 1.0, counterValue(t, m.Registry, "varve_query_scans_total", "projection"), "querier %d", i)
	}
}

func TestWindowsAfterLateSamples(t *testing.T) {
	s := newWindowServer(t)
	s.requireExact(allWindows)

	// The sample resets the counter in the last seconds of the first day, which a window of the second day includes.
	late := sample{at: midnight + day - 7, point: point{v: 1}}
	i := slices.IndexFunc(s.data, func(s oracleSeries) bool { return s.labels.Get("__name__") == "c_total" })
	s.data[i].samples = append(s.data[i].samples, late)
	slices.SortFunc(s.data[i].samples, func(a, b sample) int { return int(a.at - b.at) })
	send := func(app storage.AppenderV2) { mustAppend(t, app, s.data[i].labels, late.at, late.v) }
	s.Upload(send)
	s.setRetention(400)
	s.requireExact([2]int64{day + 4*hour, allWindows[1]})
	s.settle()
	s.requireExact(allWindows)
}

func TestWindowsAfterDeletion(t *testing.T) {
	s := newWindowServer(t)
	const mint, maxt = midnight + day + 5*hour + 77*second, midnight + 2*day - 15*second
	s.delete(mint, maxt, "gpu", "1")
	s.remove(func(ls labels.Labels) bool { return ls.Get("gpu") == "1" }, mint, maxt)
	s.setRetention(400)
	s.requireExact([2]int64{4 * hour, day - 2*hour}, [2]int64{2*day + 4*hour, allWindows[1]})
	s.settle()
	s.requireExact(allWindows)
}

func TestWindowsAfterRetention(t *testing.T) {
	s := newWindowServer(t)
	const aggregatesOnly = "{} raw 1d, downsampled forever"
	s.settle(aggregatesOnly)
	raw := s.Get("/api/v1/query", url.Values{
		"query": {"count(irate(c_total[1h]))"}, "time": {queriertest.Seconds(midnight + day + hour)},
	})
	require.Contains(t, raw.Body, `"result":[]`, "the raw samples must have expired")
	s.requireExact(allWindows)

	// The series are hidden at first. The projections are then written again, from the aggregates of the others.
	rules := []string{`{cluster="b"} raw 1d`, aggregatesOnly}
	s.remove(func(ls labels.Labels) bool { return ls.Get("cluster") == "b" }, math.MinInt64, math.MaxInt64)
	s.setRetention(400, rules...)
	s.requireExact(allWindows)
	s.settle(rules...)
	s.requireExact(allWindows)
	require.Equal(t, 3*3, s.projectedSeries("g"))
}
