package querier_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// constantSeries has one sample per minute in [from, to), followed by a stale marker. Times are in ms after
// midnight.
type constantSeries struct {
	name, team string
	value      float64
	from, to   int64
}

const (
	threeDays       = 72 * hour
	downsampledOnly = "{} raw 1d, downsampled 1y" // retention rule: keep raw samples for a day and aggregates for a year
)

// newMonthServer returns a server with three days of data, and the monthly block that holds its 1h aggregates.
func newMonthServer(t *testing.T, series ...constantSeries) (*server, *block.Manifest) {
	s := newServer(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeBlock(midnight+from, midnight+from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for _, cs := range series {
				ls := labelSet("__name__", cs.name, "team", cs.team)
				for at := max(from, cs.from); at < from+24*hour && at <= cs.to; at += minute {
					if at == cs.to {
						cs.value = math.Float64frombits(value.StaleNaN)
					}
					mustAppend(t, app, ls, midnight+at+1000, cs.value)
				}
			}
		}))
	}
	s.downsampleAll()
	return s, s.compactMonth()
}

// queryAt runs an instant query at an offset in ms after midnight. params holds pairs of names and values.
func (s *server) queryAt(offset int64, query string, params ...string) response {
	return response{s.Query(query, midnight+offset, params...)}
}

type response struct{ queriertest.Response }

// requireValue checks that the response contains value and annotation. If annotation is empty, the response must have
// no info annotations.
func (r response) requireValue(t *testing.T, value, annotation string) {
	t.Helper()
	require.Contains(t, string(r.Data), `,"`+value+`"]`, r.Body)
	require.Contains(t, r.Body, annotation)
	if annotation == "" {
		require.NotContains(t, r.Body, "PromQL info")
	}
}

var twoTeams = []constantSeries{{"x", "a", 1, 0, threeDays}, {"x", "b", 2, 0, threeDays}}

// sumOfX is 12960 for twoTeams: 4320 minutes with the values 1 and 2.
const sumOfX = "sum(sum_over_time(x[3d]))"

// Series whose raw samples have expired remain visible on all endpoints.
func TestDownsampledOnly(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	// Query ten days after the data starts, when all raw samples have expired.
	s.setRetention(10, downsampledOnly)
	s.queryAt(threeDays, sumOfX).requireValue(t, "12960", "")
	s.queryAt(threeDays, sumOfX, "partial_response", "true").requireValue(t, "12960", "")
	s.queryAt(threeDays, "sum(avg_over_time((x * 2)[1d:1m]))").requireValue(t, "6", "no longer available")
	// Aggregates cannot answer stddev_over_time, so the result is the sum of the maxima, 1 + 2.
	s.queryAt(threeDays, "sum(max_over_time(x[1d]) or stddev_over_time(x[1d]))").requireValue(t, "3", "needs raw")
	s.queryAt(threeDays, "topk(scalar(count(x)) - 1, x)").requireValue(t, "2", "")
	require.Less(t, s.queryAt(threeDays, "double_exponential_smoothing(x[1d:1h], 2, 2)").Code, 500)
	s.queryAt(threeDays, `absent_over_time(x[1d]) or vector(7)`).requireValue(t, "7", "")
	for _, match := range [][]string{nil, {"x"}, {`{team=~".+"}`}} {
		form := queriertest.RangeParams(midnight, midnight+30*hour)
		form["match[]"] = match
		require.Equal(t, []string{"a", "b"}, s.Get("/api/v1/label/team/values", form).Strings(t))
		require.Equal(t, []string{"x"}, s.Get("/api/v1/label/__name__/values", form).Strings(t))
		require.Equal(t, []string{"__name__", "team"}, s.Get("/api/v1/labels", form).Strings(t))
		if match != nil {
			require.Equal(t, 2, strings.Count(s.Get("/api/v1/series", form).Body, `"team":`))
		}
	}
	s.setRetention(10, `{team="a"} raw 1d, downsampled 1y`, `{team="c"} raw 1d`, `{} raw 1y`)
	s.queryAt(30*hour+minute, "sum(x)").requireValue(t, "3", "no longer available")
	s.queryAt(threeDays, "sum(sum_over_time((x < bool 5)[3d:1m]))").requireValue(t, "8640", "expired")
	s.setRetention(10, "{} raw 1d, downsampled 9d") // the first day has expired at every resolution
	s.queryAt(threeDays, sumOfX).requireValue(t, "8640", "expired")
}

// leaveOnlyHourly replaces the raw and 5m blocks with empty ones, whose filter hides every series.
func (s *server) leaveOnlyHourly() {
	ctx := s.T.Context()
	listing, err := catalogtest.Load(ctx, s.Bucket, testTenant)
	require.NoError(s.T, err)
	for _, m := range slices.Concat(listing.Raw, listing.Downsampled) {
		if m.Resolution == hour {
			continue
		}
		require.NoError(s.T, catalogtest.Remove(ctx, s.Bucket, testTenant, m))
		empty := m.Without(block.Filter{{Hidden: true}})
		require.Empty(s.T, empty.Data)
		_, err := catalog.New(s.Bucket).Publish(ctx, testTenant, empty, catalog.Because(catalog.KindCompaction, ""))
		require.NoError(s.T, err)
	}
}

func TestHourlyOnlyDaysLastForDownsampledPeriod(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	s.leaveOnlyHourly()
	for _, daysLater := range []int64{10, 365} {
		s.setRetention(daysLater, downsampledOnly)
		s.queryAt(threeDays, sumOfX).requireValue(t, "12960", "")
		// This range is aligned to 5m, but the empty block must not answer it.
		s.queryAt(10*hour+5*minute, "sum(avg_over_time(x[5m]))").requireValue(t, "3", "widened to intervals of 1h")
	}
	s.setRetention(366, downsampledOnly) // The first day ended a year ago.
	s.queryAt(threeDays, sumOfX).requireValue(t, "8640", "expired")
}

// An instant selector finds a value anywhere in a downsampling interval, and a series that has ended is not counted
// alongside the series that replaces it.
func TestDownsampledOnlyInstantSelector(t *testing.T) {
	handover := 34*hour + 3*minute
	s, _ := newMonthServer(t, constantSeries{"x", "a", 1, 0, handover}, constantSeries{"x", "b", 2, handover, threeDays})
	s.setRetention(10, downsampledOnly)
	for at, want := range map[int64]string{
		17 * minute: "1", 24*hour + 17*minute: "1", handover - 2*minute: "1",
		handover + minute: "2", handover + 50*minute: "2",
	} {
		s.queryAt(at, "sum(x)").requireValue(t, want, "no longer available")
		s.queryAt(at, "sum(avg_over_time(x[1m]))").requireValue(t, want, "no longer available")
	}
	// Value distributions are daily, so the range (24h1m, 48h1m] is widened to (24h, 72h]. In that, x is below 2 for
	// the 603 minutes up to the handover.
	// The sum is scaled back to the one day that the query asks for, which gives 301.5.
	s.queryAt(48*hour+minute, "floor(sum(sum_over_time((x < bool (2))[1d:1m])))").requireValue(t, "301", "widened")
}

// A backfill or tombstone that the compactor has yet to apply must not hide a day that has only downsampled data.
func TestDownsampledOnlyPendingCompaction(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	s.Upload(func(app storage.AppenderV2) {
		mustAppend(t, app, labelSet("__name__", "y"), midnight+30*hour, 1)
	})
	s.setRetention(10, downsampledOnly)
	s.queryAt(threeDays, sumOfX).requireValue(t, "12960", "") // the raw samples have expired, but are still stored
	team := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", "b")}
	tombstone, err := block.NewTombstone(midnight+1, midnight+2*hour, time.Now(), team)
	require.NoError(t, err)
	require.NoError(t, catalogtest.Update(t.Context(), s.Bucket, testTenant, catalog.Delete(tombstone)))
	s.setRetention(10, downsampledOnly)
	// Team b has lost 120 samples of the value 2. The result is exact, because the raw samples are still stored.
	s.queryAt(threeDays, sumOfX).requireValue(t, "12720", "")
}

// Corruption of a day's only remaining block must cause an error, not an incomplete result.
func TestDownsampledOnlyCorruption(t *testing.T) {
	t.Run("data file", func(t *testing.T) { testDownsampledOnlyCorruption(t, false) })
	t.Run("manifest", func(t *testing.T) { testDownsampledOnlyCorruption(t, true) })
}

func testDownsampledOnlyCorruption(t *testing.T, corruptManifest bool) {
	s, month := newMonthServer(t, twoTeams...)
	written, err := catalogtest.Raw(t.Context(), s.Bucket, testTenant)
	require.NoError(t, err)
	object := month.Objects(testTenant)[0]
	if corruptManifest {
		object = month.Name()
		require.NoError(t, catalog.DeleteObjects(t.Context(), s.Bucket, []string{object})) // also removes its backup
	}
	require.NoError(t, s.Bucket.Upload(t.Context(), object, strings.NewReader("corrupt")))
	s.setRetention(10) // Restarts the querier without rules, so that nothing has expired.
	s.queryAt(threeDays, sumOfX).requireValue(t, "12960", "")

	// Remove the blocks that have just answered in place of the corrupt one.
	listing, _ := catalogtest.Load(t.Context(), s.Bucket, testTenant)
	for _, m := range append(written, listing.Downsampled...) {
		if m.Name() != month.Name() {
			require.NoError(t, catalogtest.Remove(t.Context(), s.Bucket, testTenant, m))
		}
		if m.Resolution == 0 { // what the compactor leaves after raw samples expire
			empty := m.Without(block.Filter{{Hidden: true}})
			_, err := catalog.New(s.Bucket).Publish(t.Context(), testTenant, empty, catalog.Because(catalog.KindUpload, ""))
			require.NoError(t, err)
		}
	}
	s.setRetention(10, downsampledOnly)
	for range 2 { // the second query finds the corruption already recorded
		resp := s.queryAt(threeDays, sumOfX)
		require.GreaterOrEqual(t, resp.Code, 500, resp.Body)
		require.Contains(t, resp.Error, path.Base(object))
	}
	require.NotEmpty(t, s.queryAt(threeDays, sumOfX, "partial_response", "true").Warnings)
}

// Aggregates stored under several aliases count each GPU once and are converted to the queried unit.
func TestDownsampledOnlyAliases(t *testing.T) {
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	upgrade := 30*hour + 20*minute
	s, _ := newMonthServer(t,
		constantSeries{percent, "upgraded", 50, 0, upgrade}, constantSeries{ratio, "upgraded", 0.5, upgrade, threeDays},
		constantSeries{percent, "on the hour", 50, 0, 30 * hour},
		constantSeries{ratio, "on the hour", 0.5, 30 * hour, threeDays},
		constantSeries{percent, "both", 50, 0, upgrade}, constantSeries{ratio, "both", 0.5, 10*hour + 20*minute, threeDays},
		constantSeries{percent, "old", 50, 0, threeDays}, constantSeries{ratio, "new", 0.5, 0, threeDays},
	)
	// Each of the five teams is one GPU at 50%, with one sample per minute: 4320 in three days, and 1441 in 1d1m.
	for _, rule := range []string{"{} raw 1y", downsampledOnly} {
		s.setRetention(10, rule)
		s.queryAt(threeDays, "sum(sum_over_time("+percent+"[3d])) / 4320").requireValue(t, "250", "per downsampling interval")
		s.queryAt(threeDays, "sum(count_over_time("+ratio+"[3d])) / 4320").requireValue(t, "5", percent)
		s.queryAt(30*hour, "sum(count_over_time("+percent+"[1d1m]))").requireValue(t, "7205", ratio)
		s.queryAt(31*hour, "sum("+percent+")").requireValue(t, "250", ratio)
		s.queryAt(threeDays, "sum(sum_over_time(("+percent+" == bool 50)[40d:1m])) / 4320").requireValue(t, "5", ratio)
	}
	s.setRetention(10, `{__name__="`+percent+`"} raw 1d`)
	// Only the teams "both" and "new" have samples under the remaining name by then.
	s.queryAt(30*hour, "count(count_over_time("+ratio+"[1d]))").requireValue(t, "2", "expired")
}

// Many Thanos users set partial_response=true on every request, so it must not rule out aggregates.
func TestDownsampledPartialResponse(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	s.setRetention(10)
	s.queryAt(threeDays, sumOfX, "partial_response", "true").requireValue(t, "12960", "")
	require.Positive(t, scanCount(t, s.Registry, "downsampled"))
	s.setRetention(10, downsampledOnly)
	s.Ingester.FailWith(errors.New("ingester is down"))
	s.queryAt(threeDays, sumOfX, "partial_response", "true").requireValue(t, "12960", "ingester is down")
	require.GreaterOrEqual(t, s.queryAt(threeDays, sumOfX).Code, 500)
}

func TestRemoteReadOfExpiredSamples(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	for rule, wantCode := range map[string]int{
		downsampledOnly:                     400,
		"{} raw 1d":                         400,
		`{team="a"} raw 1d, downsampled 1y`: 400,
		`{team="c"} raw 1d, downsampled 1y`: 200,
		"{} raw 1y":                         200,
	} {
		s.setRetention(10, rule)
		for _, kind := range queriertest.ReadResponseTypes {
			resp, body := s.RemoteRead(midnight, midnight+threeDays, kind)
			require.Equal(t, wantCode, resp.StatusCode, "%s, %s: %s", rule, kind, body)
			if wantCode == 400 {
				require.Contains(t, string(body), "expired before "+time.UnixMilli(midnight+threeDays).UTC().Format(time.RFC3339))
			}
			resp, _ = s.RemoteRead(midnight, midnight+threeDays, kind, "allow_expired", "true")
			require.Equal(t, 200, resp.StatusCode)
			resp, _ = s.RemoteRead(midnight+threeDays, midnight+2*threeDays, kind)
			require.Equal(t, 200, resp.StatusCode)
		}
	}
}

// Expired samples are noticed even if the aggregates lack a label of the selector, or have it under its other name.
func TestRemoteReadOfExpiredSamplesByOtherLabel(t *testing.T) {
	s := newServer(t, nil)
	const metric = "DCGM_FI_DEV_GPU_TEMP"
	s.writeBlock(midnight, midnight+24*hour, s.Upload(func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			ls := labelSet("__name__", metric, "Hostname", "n", "team", "a", "prometheus_replica", replica)
			for at := midnight + 1000; at < midnight+24*hour; at += minute {
				mustAppend(t, app, ls, at, 1)
			}
		}
	}))
	s.downsampleAll()
	s.setRetention(10, `{team="a"} raw 1d, downsampled 1y`)
	ctx := tenant.NewContext(t.Context(), testTenant)
	ctx = querier.WithRequestOptions(ctx, querier.RequestOptions{RequireComplete: true})
	q, err := s.Querier.Queryable().Querier(midnight, midnight+24*hour)
	require.NoError(t, err)
	defer q.Close()
	for name, value := range map[string]string{"Hostname": "n", "hostname": "n", "prometheus_replica": "a"} {
		matchers := append(block.MetricSelector(metric), labels.MustNewMatcher(labels.MatchEqual, name, value))
		assert.ErrorContains(t, q.Select(ctx, false, nil, matchers...).Err(), "have expired", name)
	}
}

func TestRemoteReadOfDeduplicatedReplica(t *testing.T) {
	s := newServer(t, nil)
	s.writeBlock(midnight, midnight+24*hour, s.Upload(func(app storage.AppenderV2) {
		for _, replica := range []string{"a", "b"} {
			mustAppend(t, app, labelSet("__name__", "x", "prometheus_replica", replica), midnight+hour, 1)
		}
	}))
	read := func(match labels.MatchType) error {
		require.NoError(t, s.Store.Sync(t.Context(), testTenant))
		ctx := tenant.NewContext(t.Context(), testTenant)
		ctx = querier.WithRequestOptions(ctx, querier.RequestOptions{RequireComplete: true})
		q, err := s.Querier.Queryable().Querier(midnight, midnight+24*hour)
		require.NoError(t, err)
		defer q.Close()
		return q.Select(ctx, false, nil, labels.MustNewMatcher(match, "prometheus_replica", "a")).Err()
	}
	require.NoError(t, read(labels.MatchEqual))
	blocks, err := catalogtest.Raw(t.Context(), s.Bucket, testTenant)
	require.NoError(t, err)
	for _, m := range blocks {
		if len(m.RemovedReplicaLabels) == 0 {
			require.NoError(t, catalogtest.Remove(t.Context(), s.Bucket, testTenant, m))
		}
	}
	for _, match := range []labels.MatchType{labels.MatchEqual, labels.MatchNotEqual} {
		require.ErrorContains(t, read(match), "HA deduplication has removed the label prometheus_replica")
	}
}

// A replica label is configured only after the raw samples have expired, so the aggregates were never deduplicated.
// They keep the label, and queries warn.
func TestDownsampledOnlyNewReplicaLabel(t *testing.T) {
	s := newServer(t, nil)
	for from := int64(0); from < threeDays; from += 24 * hour {
		s.writeBlock(midnight+from, midnight+from+24*hour, s.Upload(func(app storage.AppenderV2) {
			for _, replica := range []string{"a", "b"} {
				for at := from + 1000; at < from+24*hour; at += minute {
					lset := func(name string) labels.Labels {
						return labelSet("__name__", name, "instance", replica)
					}
					mustAppend(t, app, lset("x"), midnight+at, 2)
					mustAppend(t, app, lset("x_total"), midnight+at, float64(at/minute))
					_, err := app.Append(0, lset("h"), 0, midnight+at, 0, nil, testHistogram(1), storage.AppendV2Options{})
					require.NoError(t, err)
				}
			}
		}))
	}
	s.downsampleAll()
	s.compactMonth()
	s.replicaLabels = []string{"instance"}
	s.setRetention(10, downsampledOnly)
	// Both replicas count. Each has 1440 samples a day, at which x is 2 and x_total grows by 1.
	for query, want := range map[string]string{
		sumOfX: "17280", "count(x)": "2", "count(count without (team) (x))": "2",
		"round(sum(increase(x_total[2d])))": "5760", "sum(count_over_time(h[3d]))": "8640",
		"sum(quantile_over_time(0.5, x[3d]))": "4", "sum(sum_over_time((x < bool 5)[1d:1m]))": "2880",
	} {
		resp := s.queryAt(threeDays, query)
		resp.requireValue(t, want, "PromQL warning")
		require.Contains(t, fmt.Sprint(resp.Warnings), "HA replicas are separate series", query)
	}
	require.Equal(t, 2, strings.Count(s.queryAt(threeDays, "x").Body, `"instance":`))
}

// In Grafana, days begin at midnight in the user's time zone. Such ranges are read from raw samples, or widened to UTC
// days with an annotation once those have expired.
func TestIdleTimeInNonUTCDays(t *testing.T) {
	add := func(app storage.AppenderV2, from, to int64) {
		for gpu := range int64(4) {
			rng := rand.New(rand.NewPCG(uint64(from), uint64(gpu)))
			idle := gpu%2 == 0
			for at := from + gpu*1000; at < to; at += 30_000 {
				v := 85 + float64(rng.IntN(16))
				if rng.IntN(400) == 0 {
					idle = !idle
				}
				if idle || rng.IntN(100) == 0 { // even a busy GPU pauses briefly
					v = 0
				}
				mustAppend(t, app, labelSet("__name__", "util", "gpu", fmt.Sprint(gpu)), at, v)
			}
		}
	}
	s := newServer(t, nil)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	for from := int64(midnight); from < midnight+threeDays; from += 24 * hour {
		queriertest.Fill(t, db, func(app storage.AppenderV2) { add(app, from, from+24*hour) })
		s.writeBlock(from, from+24*hour, s.Upload(func(app storage.AppenderV2) { add(app, from, from+24*hour) }))
	}
	s.downsampleAll()
	s.compactMonth()
	ctx := tenant.NewContext(t.Context(), testTenant)
	for _, rule := range []string{"{} raw 1y", downsampledOnly} {
		s.setRetention(10, rule)
		for text, maxValue := range map[string]float64{
			"sum_over_time((util < bool 5)[1d:30s])": 2880, "count_over_time((util == 0)[1d:30s])": 2880,
			"avg_over_time((util >= bool 50)[1d:30s])": 1, "sum_over_time((util != bool 90)[1d:30s])": 2880,
		} {
			for _, zone := range size([]int64{15 * hour}, []int64{8 * hour, 15 * hour, 23 * hour}) {
				// The times of an evaluation are relative to base. zone is the time of the user's midnight in UTC.
				end := midnight - base + 48*hour + zone
				e := evaluation{start: end - 40*24*hour, end: end, step: 24 * time.Hour}
				want := evalFlat(ctx, t, referenceEngine(), db, corpusQuery{text: text}, e)
				got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), corpusQuery{text: text}, e)
				require.Equal(t, want.keys, got.keys, text)
				if rule == downsampledOnly {
					require.Contains(t, fmt.Sprint(got.annotations), "widened to intervals of 1d")
				} else {
					require.InDeltaSlice(t, want.values, got.values, 1e-9*maxValue, text)
				}
			}
		}
	}
}

// Tombstones are kept for a week. During that time, blocks without matching series must still be read directly.
func TestUnrelatedTombstoneKeepsAggregates(t *testing.T) {
	s, _ := newMonthServer(t, twoTeams...)
	for _, deletion := range []struct {
		team           string
		wantSum        string
		wantAggregates bool
	}{
		{team: "junk", wantSum: "12960", wantAggregates: true},
		{team: "b", wantSum: "4320", wantAggregates: false},
	} {
		matchers := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, "team", deletion.team)}
		tombstone, err := block.NewTombstone(0, math.MaxInt64, time.Now(), matchers)
		require.NoError(t, err)
		require.NoError(t, catalogtest.Update(t.Context(), s.Bucket, testTenant, catalog.Delete(tombstone)))
		s.setRetention(10)
		s.queryAt(threeDays, sumOfX).requireValue(t, deletion.wantSum, "")
		// setRetention has restarted the querier, so the count covers only the last query.
		require.Equal(t, deletion.wantAggregates, scanCount(t, s.Registry, "downsampled") > 0)
	}
}

// DCGM 4.6 sends percent under the name of a ratio. Other exporters of the fleet may send true ratios.
func TestPercentUnderARatiosName(t *testing.T) {
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	s, _ := newMonthServer(t,
		constantSeries{ratio, "percent", 90, 0, threeDays}, constantSeries{ratio, "ratio", 0.9, 0, threeDays},
		constantSeries{percent, "upgraded", 90, 0, 30 * hour}, constantSeries{ratio, "upgraded", 90, 30 * hour, threeDays},
	)
	for _, rule := range []string{"{} raw 1y", downsampledOnly} {
		s.setRetention(10, rule)
		for _, expr := range []string{
			"%s", "avg_over_time(%s[2d])", "max_over_time(%s[2d])", "min_over_time(%s[2d])", "sum_over_time(%s[1d]) / 1440",
			"quantile_over_time(0.5, %s[40d])",
		} {
			query := "count(abs(" + fmt.Sprintf(expr, percent) + " - 90) < 1e-9)"
			s.queryAt(2*day, query).requireValue(t, "3", ratio)
		}
		s.queryAt(2*day, "max("+ratio+")").requireValue(t, "90", "")
	}
}
