package querier_test

import (
	"math"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

// These tests are about samples and deletions that come for days of which only windows are left.

const (
	hoursForever = "{} raw 1d, 1h forever"
	idleX        = "sum_over_time((x < bool 5)[2d:1m])"
)

func newLife(t *testing.T, rules ...string) *life {
	return &life{server: serve(t, nil), random: rand.New(rand.NewPCG(1, 17)), now: time.Now(), rules: rules}
}

// What put takes in place of a value that stays the same.
const (
	nativeHistograms = -1 - iota
	rising
	zeroOneTwo
)

// put uploads samples of a series. Times are ms after midnight.
func (l *life) put(from, to, step int64, v float64, name string, ls ...string) {
	l.Upload(func(app storage.AppenderV2) {
		of := labels.FromStrings(append([]string{"__name__", name}, ls...)...)
		for at := from + 1000; at < to; at += step {
			switch v {
			case nativeHistograms:
				_, err := app.Append(0, of, 0, midnight+at, 0, nil, wildHistogram(1), storage.AppendV2Options{})
				require.NoError(l.T, err)
			case rising:
				check(l.T, app, of, midnight+at, float64(at/step))
			case zeroOneTwo:
				check(l.T, app, of, midnight+at, float64(at/step%3))
			default:
				check(l.T, app, of, midnight+at, v)
			}
		}
	})
}

// run lets a compactor do all its work, and shows that to queries.
func (l *life) run() {
	l.compact(1<<30, 0)
	l.keep(400, l.rules...)
}

// want checks the sum of an answer at the end of the second day.
func (l *life) want(query string, want float64) {
	l.T.Helper()
	got, err := strconv.ParseFloat(l.Value("sum("+query+") or vector(0)", midnight+48*hour), 64)
	require.NoError(l.T, err)
	within := 0.
	if strings.Contains(query, "bool") { // the last sample of each upload holds for five minutes
		within = 12
	}
	require.InDelta(l.T, want, got, within, query)
}

func TestLateSamplesThatOverlapInPart(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 12*hour, minute, 0, "x")
	l.run()
	l.put(6*hour, 24*hour, minute, 0, "x")
	l.run()
	l.want(idleX, 1440)
	require.Contains(t, l.at(48*hour, idleX).Body, "is estimated")
}

func TestLateSamplesThatWereThereBefore(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 10*hour, minute, 0, "x")
	l.put(10*hour, 24*hour, minute, 100, "x")
	l.run()
	l.want(idleX, 600)
	l.want("quantile_over_time(0.5, x[2d])", 100)
	l.put(0, 10*hour, minute, 0, "x")
	l.run()
	l.want(idleX, 600)
	l.want("quantile_over_time(0.5, x[2d])", 100)
}

func TestLateSamplesCountOnceInEachNewVersion(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(12*hour, 24*hour, minute, 100, "x")
	l.run()
	l.rules = nil
	l.put(0, 12*hour, minute, 0, "x")
	l.run()
	for i := range int64(3) {
		l.put(i*hour, i*hour+minute, minute, 1, "other")
		l.run()
		l.want(idleX, 720)
	}
}

func TestLateSamplesWithAnotherInterval(t *testing.T) {
	for _, to := range []int64{24 * hour, 23*hour + minute} {
		l := newLife(t, hoursForever)
		l.put(0, 23*hour, 15000, 0, "x")
		l.run()
		l.put(23*hour, to, minute, 100, "x")
		l.run()
		l.want(idleX, 1380)
	}
}

func TestLateSamplesWithMoreDecimals(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 12*hour, minute, 1, "x")
	l.run()
	l.put(12*hour, 24*hour, minute, 1.5, "x")
	l.run()
	l.want("count_over_time(x[2d])", 1440)
	l.want("sum_over_time(x[1d] offset 11h)", 660*1.5)
	l.want("sum_over_time((x > bool 1)[1d:1m] offset 1d)", 720)
	l.put(0, 12*hour, minute, 1, "x")
	l.run()
	l.want(idleX, 1440)
}

// A month has no replica labels, so it cannot tell that nothing of a twin is left.
func TestDeletionOfOneTwin(t *testing.T) {
	l := newLife(t)
	l.put(0, 48*hour, minute, 1, "x", "prometheus_replica", "a")
	l.run()
	l.delete(0, math.MaxInt64, "prometheus_replica", "a")
	l.keep(400)
	l.want("count_over_time(x[2d])", 0)
	l.run()
	l.want("count_over_time(x[2d])", 0)
}

func TestLateSampleUnderAWrongReplicaLabel(t *testing.T) {
	l := newLife(t, hoursForever)
	for _, n := range []string{"a", "b", "c"} {
		l.put(0, 24*hour, minute, 1, "x", "node", n)
	}
	l.run()
	l.replicaLabels = []string{"node"}
	l.put(0, minute, minute, 1, "other", "node", "a")
	l.run()
	l.replicaLabels = nil
	l.run()
	l.want("count_over_time(x[2d])", 4320)
}

func TestLateStaleMarkerOfAHistogram(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 12*hour, minute, nativeHistograms, "h")
	l.put(0, 12*hour, minute, 1, "secret")
	l.run()
	l.put(12*hour, 12*hour+minute, minute, math.Float64frombits(value.StaleNaN), "h")
	l.put(0, 24*hour, minute, 1, "x")
	l.run()
	l.want("count_over_time(x[2d])", 1440)
}

func TestFloatsAreLeftOfAMetricWithHistograms(t *testing.T) {
	l := newLife(t, `{team="a"} raw 1d, 1h forever`)
	l.put(0, 24*hour, minute, nativeHistograms, "h", "team", "a")
	l.put(0, 24*hour, minute, 1, "h", "team", "b")
	l.put(0, 24*hour, minute, 1, "secret", "team", "b")
	l.run()
	l.delete(0, math.MaxInt64, "__name__", "secret")
	l.run()
	require.NotContains(t, l.at(48*hour, `count_over_time(h{team="a"}[2d])`).Body, "predates")
}

func TestRisingSeriesAreLeftOfAGauge(t *testing.T) {
	l := newLife(t, `{team="a"} raw 1d, 1h forever`)
	l.put(0, 24*hour, 15000, zeroOneTwo, "x", "team", "a")
	l.put(0, 24*hour, 15000, rising, "x", "team", "b")
	l.put(0, 24*hour, minute, 1, "secret", "team", "b")
	l.run()
	l.want(`quantile_over_time(0.9, x{team="a"}[2d])`, 2)
	l.delete(0, math.MaxInt64, "__name__", "secret")
	l.run()
	l.want(`quantile_over_time(0.9, x{team="a"}[2d])`, 2)
}

func TestLateDayBesideADamagedLevel(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 24*hour, minute, 1, "x")
	l.run()
	l.run()
	all, err := catalog.ListDownsampled(t.Context(), l.Bucket, fleet, nil)
	require.NoError(t, err)
	var objects []string
	for _, m := range all {
		if m.Resolution == hour {
			objects = m.Objects(fleet)
			require.NoError(t, l.Bucket.Upload(t.Context(), m.Name(), strings.NewReader("damaged")))
		}
	}
	l.put(0, 24*hour, minute, 1, "y")
	l.run()
	l.run()
	for _, o := range objects {
		ok, _ := l.Bucket.Exists(t.Context(), o)
		require.True(t, ok, o)
	}
	a := l.at(48*hour, "count_over_time(x[2d])")
	require.GreaterOrEqual(t, a.Code, 400, a.Body)
}

// One day of a month keeps unmerged windows, the other one is merged anew.
func TestMonthWithTwinsOnOneDay(t *testing.T) {
	l := newLife(t, `{__name__="x"} raw 1d, 1h forever`)
	l.put(0, 24*hour, minute, 1, "x", "node", "a")
	l.put(0, 24*hour, minute, 1, "x", "node", "b")
	l.run()
	l.replicaLabels = []string{"node"}
	l.put(24*hour, 96*hour, minute, 1, "y")
	l.run()
	l.run()
	all, err := catalog.ListDownsampled(t.Context(), l.Bucket, fleet, nil)
	require.NoError(t, err)
	for _, m := range all {
		if m.Resolution == hour && m.From > midnight {
			require.True(t, m.InMonth())
		}
	}
}

// Both days count as unmerged after the setting is corrected; their month must keep the label.
func TestMonthUnderAWrongReplicaLabel(t *testing.T) {
	l := newLife(t, hoursForever)
	l.put(0, 24*hour, minute, 1, "x", "node", "a", "twin", "1")
	l.put(0, 24*hour, minute, 1, "x", "node", "b", "twin", "1")
	l.run()
	l.replicaLabels = []string{"node", "twin"}
	l.put(24*hour, 48*hour, minute, 1, "y", "node", "a")
	l.run()
	l.replicaLabels = []string{"twin"}
	l.run()
	l.want(`count_over_time(x{node="b"}[2d])`, 1440)
	l.want(`count_over_time(x[2d])`, 2880)
}
