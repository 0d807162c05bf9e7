package querier_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/url"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// The tests in this file cover backfills and deletions for days whose raw samples have expired. Such a day has only
// downsampled data: aggregates (sum, count and so on per interval), and a value distribution that counts how often each
// series had each value. Distributions answer quantile and threshold queries. A purge is the compactor's rewrite of a
// block without the deleted series. All data lies just after the midnight constant, and queries run 400 days later.

const (
	aggregatesForever = "{} raw 1d, downsampled forever"     // retention: raw samples for a day, aggregates forever
	idleMinutes       = "sum_over_time((x < bool 5)[2d:1m])" // minutes in which x is below 5
)

func newLifecycle(t *testing.T, rules ...string) *lifecycle {
	return &lifecycle{server: newServer(t, nil), rng: rand.New(rand.NewPCG(1, 17)), now: time.Now(), rules: rules}
}

// Special values for lifecycle.upload that select a pattern instead of a constant.
const (
	nativeHistograms = -1 - iota
	monotonic
	cycleZeroToTwo
)

// upload uploads one series with the value v in [from, to), given in ms after midnight.
func (l *lifecycle) upload(from, to, step int64, v float64, name string, ls ...string) {
	l.Upload(func(app storage.AppenderV2) {
		lset := labels.FromStrings(append([]string{"__name__", name}, ls...)...)
		for at := from + uploadOffset; at < to; at += step {
			switch v {
			case nativeHistograms:
				_, err := app.Append(0, lset, 0, midnight+at, 0, nil, testHistogram(1), storage.AppendV2Options{})
				require.NoError(l.T, err)
			case monotonic:
				mustAppend(l.T, app, lset, midnight+at, float64(at/step))
			case cycleZeroToTwo:
				mustAppend(l.T, app, lset, midnight+at, float64(at/step%3))
			default:
				mustAppend(l.T, app, lset, midnight+at, v)
			}
		}
	})
}

// compactAll runs the compactor to completion and makes its output visible to queries.
func (l *lifecycle) compactAll() {
	l.compact(unlimitedUploads, 0)
	l.setRetention(400, l.rules...)
}

// requireSum checks the sum of a query's result at the end of the second day.
func (l *lifecycle) requireSum(query string, want float64) {
	l.T.Helper()
	got, err := strconv.ParseFloat(l.Value("sum("+query+") or vector(0)", midnight+48*hour), 64)
	require.NoError(l.T, err)
	tolerance := 0.
	if strings.Contains(query, "bool") { // lookback makes a series last about five steps past each upload's end
		tolerance = 12
	}
	require.InDelta(l.T, want, got, tolerance, query)
}

// Samples that arrive after the raw samples of their series have expired do not change its aggregates. Queries say so,
// and can read them as raw samples.
func TestBackfillExpiredSeries(t *testing.T) {
	l := newLifecycle(t, aggregatesForever)
	l.upload(0, 12*hour, minute, 0, "x", "node", "a", "prometheus_replica", "1")
	l.compactAll()
	// The compactor's holdBackLateSamples keeps these uploads out of the day, however often it runs.
	l.upload(6*hour, 24*hour, minute, 0, "x", "node", "a", "prometheus_replica", "2")
	l.upload(0, 24*hour, minute, 0, "x", "node", "b")
	for range 2 {
		l.compactAll()
		l.requireSum(`count_over_time(x{node="a"}[2d])`, 720) // The first 12 hours, in minutes.
		l.requireSum(`count_over_time(x{node="b"}[2d])`, 0)   // It matches the expired selector too.
		require.Contains(t, fmt.Sprint(l.queryAt(48*hour, "count_over_time(x[2d])").Warnings), "predates a backfill")
		form := url.Values{
			"query": {`count_over_time(x{node="a"}[2d])`}, "time": {strconv.FormatInt((midnight+48*hour)/1000, 10)},
			"max_source_resolution": {"0s"},
		}
		require.Contains(t, l.Get("/api/v1/query", form).Body, `"1080"`) // The 18 late hours.
	}
}

// A series whose selector has not expired can be backfilled. Until it is compacted, queries that also select expired
// series warn that they may lack it.
func TestBackfillBesideExpiredSeries(t *testing.T) {
	l := newLifecycle(t, `{cluster="a"} raw 1d, downsampled forever`)
	l.upload(0, 48*hour, minute, 1, "x", "cluster", "a")
	l.compactAll()
	l.upload(0, 12*hour, minute, 7, "x", "cluster", "b")
	l.setRetention(400, l.rules...)
	l.requireSum(`count_over_time(x{cluster="b"}[2d])`, 720)
	// Cluster a has only aggregates, so this query reads those, and they lack cluster b so far.
	l.requireSum("count_over_time(x[2d])", 2880)
	require.Contains(t, fmt.Sprint(l.queryAt(48*hour, "count_over_time(x[2d])").Warnings), "predates a backfill")
	l.compactAll()
	l.requireSum("count_over_time(x[2d])", 2880+720)
	require.Empty(t, l.queryAt(48*hour, "count_over_time(x[2d])").Warnings)
}

// Uploading expired samples again must not count them twice.
func TestBackfillDuplicates(t *testing.T) {
	l := newLifecycle(t, aggregatesForever)
	l.upload(0, 10*hour, minute, 0, "x")
	l.upload(10*hour, 24*hour, minute, 100, "x")
	l.compactAll()
	// x is 0 for 10 hours and 100 for 14. Counting the zeros twice would make the median 0.
	l.requireSum(idleMinutes, 600)
	l.requireSum("quantile_over_time(0.5, x[2d])", 100)
	l.upload(0, 10*hour, minute, 0, "x")
	l.compactAll()
	l.requireSum(idleMinutes, 600)
	l.requireSum("quantile_over_time(0.5, x[2d])", 100)
}

// Deleting by a replica label must hide the series even in a monthly block. Such blocks have no replica labels, so the
// tombstone cannot be matched against their series.
func TestDeleteByReplicaLabel(t *testing.T) {
	l := newLifecycle(t)
	l.upload(0, 48*hour, minute, 1, "x", "prometheus_replica", "a")
	l.compactAll()
	l.delete(0, math.MaxInt64, "prometheus_replica", "a")
	l.setRetention(400)
	l.requireSum("count_over_time(x[2d])", 0)
	l.compactAll()
	l.requireSum("count_over_time(x[2d])", 0)
}

// A backfill while "node" is mistakenly a replica label must not merge the aggregates of different nodes.
func TestBackfillWrongReplicaLabel(t *testing.T) {
	l := newLifecycle(t, "x raw 1d, downsampled forever")
	for _, n := range []string{"a", "b", "c"} {
		l.upload(0, 24*hour, minute, 1, "x", "node", n)
	}
	l.compactAll()
	l.replicaLabels = []string{"node"}
	l.upload(0, minute, minute, 1, "other", "node", "a")
	l.compactAll()
	l.replicaLabels = nil
	l.compactAll()
	l.requireSum("count_over_time(x[2d])", 4320) // Three nodes with 1440 samples each.
}

// A stale marker is a float. The only raw sample of h is thus a float, while its aggregates are those of expired
// histograms. That must not keep the rest of the backfill from being read.
func TestBackfillHistogramStaleMarker(t *testing.T) {
	l := newLifecycle(t, `{__name__!="x",node!="b"} raw 1d, downsampled forever`)
	l.upload(0, 12*hour, minute, nativeHistograms, "h")
	l.upload(0, 12*hour, minute, 1, "secret")
	l.compactAll()
	l.upload(12*hour, 12*hour+minute, minute, math.Float64frombits(value.StaleNaN), "h", "node", "b")
	l.upload(0, 24*hour, minute, 1, "x")
	l.compactAll()
	l.requireSum("count_over_time(x[2d])", 1440)
}

// A purge must also rewrite the downsampled blocks, so that queries no longer warn that they predate a deletion.
func TestPurgeAfterHistogramsExpire(t *testing.T) {
	l := newLifecycle(t, `{team="a"} raw 1d, downsampled forever`)
	l.upload(0, 24*hour, minute, nativeHistograms, "h", "team", "a")
	l.upload(0, 24*hour, minute, 1, "h", "team", "b")
	l.upload(0, 24*hour, minute, 1, "secret", "team", "b")
	l.compactAll()
	l.delete(0, math.MaxInt64, "__name__", "secret")
	l.compactAll()
	require.NotContains(t, l.queryAt(48*hour, `count_over_time(h{team="a"}[2d])`).Body, "predates")
}

// Metrics that only increase are treated as counters and get no value distribution. Team a's series is a gauge whose
// raw samples have expired, and team b's only increases. A purge sees only b's raw samples, but must keep a's
// distribution.
func TestPurgeWithOnlyMonotonicRawSeries(t *testing.T) {
	l := newLifecycle(t, `{team="a"} raw 1d, downsampled forever`)
	l.upload(0, 24*hour, 15000, cycleZeroToTwo, "x", "team", "a")
	l.upload(0, 24*hour, 15000, monotonic, "x", "team", "b")
	l.upload(0, 24*hour, minute, 1, "secret", "team", "b")
	l.compactAll()
	l.requireSum(`quantile_over_time(0.9, x{team="a"}[2d])`, 2)
	l.delete(0, math.MaxInt64, "__name__", "secret")
	l.compactAll()
	l.requireSum(`quantile_over_time(0.9, x{team="a"}[2d])`, 2)
}

// If the manifest of a day's only remaining block is corrupt, the compactor must keep its files and queries must fail.
func TestBackfillCorruptDownsampledBlock(t *testing.T) {
	l := newLifecycle(t, aggregatesForever)
	l.upload(0, 24*hour, minute, 1, "x")
	l.compactAll()
	l.compactAll()
	listing, err := catalogtest.Load(t.Context(), l.Bucket, testTenant)
	require.NoError(t, errors.Join(err, listing.RawDamage, listing.DownsampledDamage))
	var objects []string
	for _, m := range listing.Downsampled {
		if m.Resolution == hour {
			objects = m.Objects(testTenant)
			require.NoError(t, catalog.DeleteObjects(t.Context(), l.Bucket, []string{m.Name()})) // And its backup copy.
			require.NoError(t, l.Bucket.Upload(t.Context(), m.Name(), strings.NewReader("corrupt")))
		}
	}
	l.upload(0, 24*hour, minute, 1, "y")
	l.compactAll()
	l.compactAll()
	for _, o := range objects {
		ok, _ := l.Bucket.Exists(t.Context(), o)
		require.True(t, ok, o)
	}
	resp := l.queryAt(48*hour, "count_over_time(x[2d])")
	require.GreaterOrEqual(t, resp.Code, 400, resp.Body)
}

// After the replica labels change, one day keeps aggregates that are not deduplicated. The other days must still be
// compacted into a monthly block.
func TestMonthlyBlockMixedDeduplication(t *testing.T) {
	l := newLifecycle(t, `{__name__="x"} raw 1d, downsampled forever`)
	l.upload(0, 24*hour, minute, 1, "x", "node", "a")
	l.upload(0, 24*hour, minute, 1, "x", "node", "b")
	l.compactAll()
	l.replicaLabels = []string{"node"}
	l.upload(24*hour, 96*hour, minute, 1, "y")
	l.compactAll()
	l.compactAll()
	listing, err := catalogtest.Load(t.Context(), l.Bucket, testTenant)
	require.NoError(t, errors.Join(err, listing.RawDamage, listing.DownsampledDamage))
	for _, m := range listing.Downsampled {
		if m.Resolution == hour && m.From > midnight {
			require.True(t, m.IsPartOfMonth())
		}
	}
}

// The first day is compacted without "node" or "replica" as replica labels, and the second with both, "node" by
// mistake. Once only "replica" remains, neither day counts as deduplicated, and the monthly block must keep the node
// label.
func TestMonthlyBlockWrongReplicaLabel(t *testing.T) {
	l := newLifecycle(t, aggregatesForever)
	l.upload(0, 24*hour, minute, 1, "x", "node", "a", "replica", "1")
	l.upload(0, 24*hour, minute, 1, "x", "node", "b", "replica", "1")
	l.compactAll()
	l.replicaLabels = []string{"node", "replica"}
	l.upload(24*hour, 48*hour, minute, 1, "y", "node", "a")
	l.compactAll()
	l.replicaLabels = []string{"replica"}
	l.compactAll()
	l.requireSum(`count_over_time(x{node="b"}[2d])`, 1440)
	l.requireSum(`count_over_time(x[2d])`, 2880)
}

// Remote writes for an expired day are visible, or reported, while only the ingester has them.
func TestBackfillInIngester(t *testing.T) {
	l := newLifecycle(t, `{cluster="a"} raw 1d, downsampled forever`)
	l.upload(0, 24*hour, minute, 1, "x", "cluster", "a")
	l.compactAll()
	queriertest.Fill(t, l.Ingester.DB, combine(
		queriertest.Sample(midnight+hour, 1, nil, "x", "cluster", "a"),
		queriertest.Sample(midnight+hour, 1, nil, "x", "cluster", "b"),
	))
	l.requireSum(`count_over_time(x{cluster="b"}[2d])`, 1)
	l.requireSum("count_over_time(x[2d])", 1440)
	require.Contains(t, fmt.Sprint(l.queryAt(48*hour, "count_over_time(x[2d])").Warnings), "predates a backfill")
}
