package querier_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// projectedServer has three compacted days of the metrics x and y. They are too sparse to get 5m aggregates, so the 5m
// blocks have nothing but their projections. The tests call setRetention(400) without rules to restart the querier,
// which then sees the current bucket with empty caches.
type projectedServer struct {
	*lifecycle
	days []*block.Manifest // the 5m blocks
}

// newProjectedServer marks t as parallel. Each metric has 100 series in three teams, with a sample every two hours.
func newProjectedServer(t *testing.T) *projectedServer {
	t.Parallel()
	s := &projectedServer{lifecycle: newLifecycle(t)}
	rng := rand.New(rand.NewPCG(1, 2))
	for _, name := range []string{"x", "y"} { // Merging the two uploads shards the days.
		s.Upload(func(app storage.AppenderV2) {
			for node := range 100 {
				ls := labelSet("__name__", name, "node", fmt.Sprint("n", node), "team", fmt.Sprint(node%3))
				for at := midnight + 2*hour; at < midnight+threeDays; at += 2 * hour { // Some are at midnight.
					mustAppend(t, app, ls, at-int64(node%2)*minute, float64(rng.IntN(100)))
				}
			}
		})
	}
	s.settle()
	require.Len(t, s.days, 3)
	for _, m := range s.days {
		require.True(t, m.Projects("x"))
		require.Empty(t, m.Data)
	}
	return s
}

// settle compacts with the given retention rules, and restarts the querier.
func (s *projectedServer) settle(rules ...string) {
	s.compactFully(&s.now, rules...)
	listing, err := catalogtest.Load(s.T.Context(), s.Bucket, testTenant)
	require.NoError(s.T, err)
	s.days = slices.DeleteFunc(listing.Downsampled, func(m *block.Manifest) bool { return m.Resolution != 5*minute })
}

func (s *server) panel(path, query string, params ...string) queriertest.Response {
	s.T.Helper()
	params = append(params, "query", query, "step", "2h")
	resp := s.Get(path, queriertest.RangeParams(midnight+2*hour, midnight+threeDays-hour, params...))
	require.Equal(s.T, http.StatusOK, resp.Code, resp.Body)
	return resp
}

// check returns the response for "sum by (team) (operand)", which must be the same as without projections.
func (s *projectedServer) check(operand string) string {
	s.T.Helper()
	got := s.panel("/api/v1/query_range", "sum by (team) ("+operand+")").Body
	// No series has __unit__, so the groups are the same. But a query that names a metadata label is never vectorized.
	want := s.panel("/api/v1/query_range", "sum by (team, __unit__) ("+operand+")").Body
	require.JSONEq(s.T, want, got)
	return got
}

// requireProjected checks that a query reads projections at the steps from 2h to the given time.
func (s *server) requireProjected(query string, until int64) {
	s.T.Helper()
	require.Contains(s.T, s.explainPanel(query, "analyze", "true"), projectedRead(2*hour, until), query)
}

func (s *server) explainPanel(query string, params ...string) string {
	return s.panel("/api/v1/explain", query, params...).Body
}

func projectedRead(from, to int64) string {
	return fmt.Sprintf("read %s to %s: projections", rfc3339(from), rfc3339(to))
}

// projectedSeries returns how many series of a metric the projection files hold, whether they are visible or not.
func (s *projectedServer) projectedSeries(metric string) (n int) {
	for _, m := range s.days {
		m.Expired = nil
		req := scan.VectorRequest{Tenant: testTenant, Metric: metric, Selectors: [][]*labels.Matcher{nil}, Block: m}
		v, err := s.Store.Reader().Vectors(s.T.Context(), req)
		require.NoError(s.T, err)
		n += v.Len()
	}
	return n
}

func TestExplainProjections(t *testing.T) {
	s := newProjectedServer(t)
	s.requireProjected("avg(x / y)", threeDays-2*hour)
	require.Contains(t, s.explainPanel("avg(x / y)", "analyze", "true"), `"samplesRead":7000`) // 200 series, 35 steps
	for query, reason := range map[string]string{
		`sum(irate(x[1h]))`:                "irate cannot be computed from projections",
		`sum(max_over_time(x[1h]))`:        "max_over_time cannot be computed from projections",
		`sum(rate(x[1h]))`:                 "the projections of this metric do not support rate", // x is sparse.
		`sum(rate(x[62m]))`:                "a range exceeds a multiple of 5m by more than 1m",
		`sum(rate(x[2d]))`:                 "a range is longer than a day",
		`sum(x offset 1m)`:                 "the start, the step or an offset is not a multiple of 5m",
		`sum({team="1"})`:                  "a selector has no single metric name",
		`sum(x{node="n1"})`:                "a selector matches too few series",
		`sum(other)`:                       "no projection of other is stored",
		`sum by (__name__) (x)`:            "the query names the label __name__",
		`topk(1, x or y)`:                  "topk breaks ties by the order of",
		`sum(sort(x))`:                     "sort has no vectorized operator",
		`sum(x{prometheus_replica=~".+"})`: "the query keeps HA replicas separate",
	} {
		require.Contains(t, s.explainPanel(query), "not vectorized: "+reason, query)
	}
	for _, query := range []string{`sum(x * time())`, `sum(x or other)`, `sum(x / on (node) max_over_time(y[4h]))`} {
		s.requireProjected(query, threeDays-2*hour)
	}
	require.Contains(t, s.explainPanel("sum(x or other)"), "not vectorized in input 1: no projection of other")
	require.Contains(t, s.explainPanel("sum(x offset 1d)"), "evaluates the steps that have no projection")
	require.Contains(t, s.explainPanel("sum(x)", "lookback_delta", "10m"), "the lookback delta is not 5m")
	require.NotContains(t, s.explainPanel("sum(x)", "max_source_resolution", "0s"), ": projections")
}

// An operand without a projection, such as the rate of a sparse metric, must be transposed from series order to time
// order. If it is as large as the projected operand, that takes three times the CPU of joining their streams, and
// memory for the whole range. In the second list, it is aggregated, a single series, or the "one" side of the join.
func TestLargeOperandsAreNotTransposed(t *testing.T) {
	s := newProjectedServer(t)
	for _, operand := range []string{
		`x * rate(y[4h])`, `x > 1 and rate(y[4h]) > 0`, `x or on (node) rate(y[4h])`,
		`rate(y[4h]) * on (node) group_left x`, `x * on (node) group_right rate(y[4h])`, `x + (x + -rate(y[4h]))`,
	} {
		require.Contains(t, s.explainPanel("sum("+operand+")"), "not vectorized: the projections of this", operand)
	}
	for _, operand := range []string{
		`x * on (node) group_left rate(y[4h])`, `rate(y[4h]) * on (node) group_right x`, `x and topk(3, rate(y[4h]))`,
		`sum by (team) (rate(y[4h])) / sum by (team) (x)`, `x or vector(0)`,
	} {
		s.requireProjected("sum("+operand+")", threeDays-2*hour)
	}
}

func TestProjectionsOfRestrictedCredential(t *testing.T) {
	s := newProjectedServer(t)
	restricted := s.view(`{team="1"}`, testTenant)
	want := s.check(`x{team="1"}`)
	before := scanCount(t, s.Registry, "projection")
	require.JSONEq(t, want, restricted.panel("/api/v1/query_range", "sum by (team) (x)").Body)
	require.Equal(t, before+1, scanCount(t, s.Registry, "projection"))

	for _, restriction := range []string{`{__name__="y"}`, `{__name__=~"y|z",team="1"}`} {
		for _, query := range []string{`sum(x)`, `sum(x{team="1"})`} {
			require.Contains(t, s.view(restriction, testTenant).panel("/api/v1/query_range", query).Body, `"result":[]`)
		}
	}
	require.Equal(t, before+1, scanCount(t, s.Registry, "projection"), "statistics would tell which label values x has")

	// Any label but team hides the sums of teams, by another matcher, which must not rule out projections either.
	byNode := s.view(`{team="1",node=~"n.+"}`, testTenant)
	require.JSONEq(t, want, byNode.panel("/api/v1/query_range", "sum by (team) (x)").Body)
	require.Equal(t, before+2, scanCount(t, s.Registry, "projection"))

	// The plan must not tell whether a metric exists for others.
	for _, query := range []string{"sum(x)", "sum(other)"} {
		require.Contains(t, restricted.explainPanel(query), "not vectorized: a restricted credential is shown the plan")
		require.NotContains(t, restricted.explainPanel(query), "varve_sum_of")
	}
}

// A proxy may enforce access by adding a matcher on the metric name.
func TestProjectionsWithSeveralNameMatchers(t *testing.T) {
	s := newProjectedServer(t)
	for _, selector := range []string{`{__name__="x",__name__!="x"}`, `{__name__="y",__name__="x"}`} {
		require.Contains(t, s.check(selector), `"result":[]`, selector)
	}
	require.Equal(t, s.check("x"), s.check(`{__name__="x",__name__=~"x|y"}`))
}

// Series can be equal although they are stored with different names of a label, and so in different rows.
func TestProjectionsOfRenamedLabels(t *testing.T) {
	s := newProjectedServer(t)
	s.Upload(func(app storage.AppenderV2) {
		for _, pairs := range [][]string{
			{"__name__", "DCGM_FI_A", "Hostname", "n", "DCGM_FI_SYSTEM_DRIVER_VERSION", "1"},
			{"__name__", "DCGM_FI_B", "hostname", "n", "DCGM_FI_DRIVER_VERSION", "1"},
		} {
			mustAppend(t, app, labelSet(pairs...), midnight+4*hour, 2)
		}
	})
	s.settle()
	s.requireProjected("sum(DCGM_FI_A + DCGM_FI_B)", threeDays-2*hour)
	require.Contains(t, s.check("DCGM_FI_A + DCGM_FI_B"), `"result":[]`)
	// Naming the labels in a matcher makes both spellings equal, so the two series of value 2 now match.
	const named = `DCGM_FI_A{Hostname=~".*",DCGM_FI_DRIVER_VERSION=~".*"}`
	require.Contains(t, s.check(named+" + DCGM_FI_B"), `"4"`)
	require.Contains(t, s.check(named+" or DCGM_FI_B"), `"2"`)
}

// A dashboard keeps the old name of a metric after its exporter has been upgraded, or uses the new one for the past.
func TestProjectionsOfAliases(t *testing.T) {
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	s := newProjectedServer(t)
	upload := func(name string, from, to int64, divisor float64) {
		s.Upload(func(app storage.AppenderV2) {
			for node := range 10 {
				ls := labelSet("__name__", name, "node", fmt.Sprint("n", node), "team", fmt.Sprint(node%3))
				for at := midnight + from; at < midnight+to; at += 2 * hour {
					mustAppend(t, app, ls, at, float64(57+node)/divisor)
				}
			}
		})
	}
	upload(percent, 2*hour, day, 1)
	upload(ratio, day, threeDays, 100)
	s.settle()
	for _, name := range []string{percent, ratio} {
		require.Contains(t, s.check(name), `"infos"`)
		analyzed := s.explainPanel("sum("+name+")", "analyze", "true")
		require.Contains(t, analyzed, projectedRead(2*hour, day-2*hour))
		require.Contains(t, analyzed, projectedRead(day+2*hour, threeDays-2*hour))
	}
	// The ratio 0.57 must convert to exactly 57, which a plain multiplication by 100 misses.
	require.Contains(t, s.check(percent+`{node=~"n0"}`), `"57"`)
	require.Contains(t, s.panel("/api/v1/query_range", "topk(1, "+percent+")").Body, `"__name__":"`+percent+`"`)

	// A restriction applies to the stored name.
	restricted := s.view(`{__name__="`+percent+`"}`, testTenant)
	require.JSONEq(t, restricted.panel("/api/v1/query_range", "sum by (__unit__) ("+percent+")").Body,
		restricted.panel("/api/v1/query_range", "sum("+percent+")").Body)

	before := s.check(percent)
	s.delete(midnight+2*day, midnight+threeDays, "__name__", ratio)
	s.setRetention(400)
	require.NotEqual(t, before, s.check(percent))

	upload(percent, day+hour, day+2*hour, 1)
	s.settle()
	s.check(percent)
	require.Contains(t, s.explainPanel("sum("+percent+")"), "at some steps: a series is stored under several names")
}

func TestProjectionsOfPercentUnderARatiosName(t *testing.T) {
	s := newProjectedServer(t)
	s.Upload(func(app storage.AppenderV2) {
		for node := range 10 {
			ls := labelSet("__name__", utilRatio, "node", fmt.Sprint("n", node))
			for at := midnight; at < midnight+threeDays; at += 10 * minute {
				mustAppend(t, app, ls, at, []float64{90, 0.9}[node%2])
			}
		}
	})
	s.settle()
	for _, expr := range []string{util, "avg_over_time(" + util + "[6h])"} {
		require.Contains(t, s.check("sum(round("+expr+"))"), `"900"`)
		require.NotContains(t, s.check("max(round("+expr+"))"), `"9000"`)
	}
	require.Contains(t, s.explainPanel("sum("+util+")"), projectedRead(2*hour, threeDays-2*hour))
}

// A monthly block has both names of a metric that was renamed in that month, but each day has only one.
func TestProjectionsOfAliasesInOneMonth(t *testing.T) {
	t.Parallel()
	const percent, ratio = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_GPU_UTIL_RATIO"
	s := &projectedServer{lifecycle: newLifecycle(t)}
	for _, team := range []string{"0", "1"} {
		s.uploadDense(0, day, percent, team)
		s.uploadDense(day, threeDays, ratio, team)
	}
	s.settle("{} raw 1d, downsampled forever")
	listing, err := catalogtest.Load(t.Context(), s.Bucket, testTenant)
	require.NoError(t, err)
	require.True(t, slices.ContainsFunc(listing.Downsampled, (*block.Manifest).IsPartOfMonth))
	s.check(percent)
	require.Contains(t, s.explainPanel("sum("+percent+")"), projectedRead(day+2*hour, threeDays-2*hour))
}

// uploadDense uploads a series whose samples take more space than their aggregates, so that they can expire. from and
// to are in ms after midnight.
func (s *projectedServer) uploadDense(from, to int64, metric, team string) {
	s.Upload(func(app storage.AppenderV2) {
		ls := labelSet("__name__", metric, "team", team)
		for at := midnight + from; at < midnight+to; at += 10 * second {
			mustAppend(s.T, app, ls, at, float64(s.rng.IntN(1<<20)))
		}
	})
}

// Each label that a query adds is a column for all rows, in each operator. The 2,000 columns exceed the limit, so the
// query starts again without projections.
func TestLabelColumnsCountAgainstMemoryLimit(t *testing.T) {
	s := newProjectedServer(t)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	s.Registry = prometheus.NewRegistry()
	s.Listen(func(c *querier.Config, _ *querier.Options) { c.MaxMemory = 8 << 20 })
	names := make([]string, 2000)
	for i := range names {
		names[i] = fmt.Sprint("l", i)
	}
	operand := "x * on () group_left (" + strings.Join(names, ",") + ") vector(1)" + strings.Repeat(" or on () y", 12)
	s.QueryRange("count(sum without () ("+operand+"))", midnight+2*hour, midnight+6*hour, "2h")
	require.Equal(t, 1.0, counterValue(t, s.Registry, "varve_query_vectorized_restarts_total", ""))
}

func TestProjectionsAfterLateSamples(t *testing.T) {
	s := newProjectedServer(t)
	before := s.check("x")
	// A sample at midnight also changes the last step of the day before.
	late := queriertest.Sample(midnight+2*day, 1000, nil, "x", "node", "n1", "team", "1")
	queriertest.Fill(t, s.Ingester.DB, late)
	after := s.check("x")
	require.NotEqual(t, before, after)
	s.requireProjected("sum(x)", 2*day-2*hour)

	s.Upload(late)
	s.Ingester.DB = queriertest.OpenDB(t, chunkenc.EncXOR2)
	s.setRetention(400)
	require.Equal(t, after, s.check("x"))
	s.settle()
	require.Equal(t, after, s.check("x"))
	s.requireProjected("sum(x)", threeDays-2*hour)
}

func TestDeletionErasesProjections(t *testing.T) {
	s := newProjectedServer(t)
	before := s.check("x")
	s.enableDeletion(func() time.Time { return s.now })
	id := s.admin("delete_series", 204, "match[]", `x{node="n4"}`).Header.Get("X-Varve-Deletion-Id")
	deleted := s.check("x")
	require.NotEqual(t, before, deleted)
	s.admin("cancel_deletion", 204, "id", id)
	require.Equal(t, before, s.check("x"))
	s.requireProjected("sum(x)", threeDays-2*hour)

	s.admin("delete_series", 204, "match[]", `x{node="n4"}`) // The other shard is reused.
	s.settle()
	require.Empty(t, s.tombstones())
	require.Equal(t, deleted, s.check("x"))
	s.requireProjected("sum(x)", threeDays-2*hour)
	require.Equal(t, 3*99, s.projectedSeries("x"))
	require.Equal(t, 3*100, s.projectedSeries("y"))
}

func TestRetentionErasesProjections(t *testing.T) {
	s := newProjectedServer(t)
	const rule = `{__name__="x",team="0"} raw 1d`
	y := s.check("y")
	s.setRetention(400, rule)
	expired := s.check("x")
	require.NotContains(t, expired, `"team":"0"`)
	require.Contains(t, expired, "have expired")

	s.settle(rule)
	require.Equal(t, expired, s.check("x"))
	require.Equal(t, y, s.check("y"))
	s.requireProjected("sum(x)", threeDays-2*hour)
	require.Equal(t, 3*66, s.projectedSeries("x")) // Team 0 had 34 of each day's 100 series.
}

// A flipped byte in a projection changes no result, and the block stays in use. The test tries evenly spaced bytes.
func TestCorruptProjection(t *testing.T) {
	s := newProjectedServer(t)
	want := s.check("x + y")
	name := path.Join(block.TenantPrefix(testTenant), s.days[1].Projections()[0].Name)
	intact := s.readObject(name)
	unreadable := func() float64 { return counterValue(t, s.Registry, "varve_query_unreadable_projections_total", "") }
	noticed := 0
	for i := len(intact) - 1; i >= 0; i -= len(intact) / size(12, 200) {
		corrupt := append([]byte(nil), intact...)
		corrupt[i] ^= 1 << (i % 8)
		s.writeObject(name, corrupt)
		s.setRetention(400) // empties the caches
		require.Equal(t, want, s.check("x + y"), "byte %d", i)
		if unreadable() > 0 {
			noticed++
		}
	}
	// A flip goes unnoticed if the query does not read that byte. The bound is loose: at least 12 bytes are flipped.
	require.Greater(t, noticed, 5)

	require.NoError(t, s.Bucket.Delete(t.Context(), name))
	s.setRetention(400)
	require.Equal(t, want, s.check("x + y"))
	analyzed := s.explainPanel("sum(x)", "analyze", "true")
	require.Contains(t, analyzed, projectedRead(2*day+2*hour, threeDays-2*hour))
	require.Contains(t, analyzed, "not vectorized at some steps: the projections are unreadable")

	s.settle() // The raw samples still exist, so the compactor rebuilds it.
	require.Equal(t, want, s.check("x + y"))
	s.requireProjected("sum(x)", threeDays-2*hour)
}

// Without raw samples, a lost projection cannot be rebuilt. It must not keep retention from removing the block.
func TestRetentionWithLostProjection(t *testing.T) {
	t.Parallel()
	s := &projectedServer{lifecycle: newLifecycle(t)}
	for _, team := range []string{"0", "1"} {
		s.uploadDense(0, threeDays, "x", team)
	}
	s.settle("{} raw 1d, downsampled forever")
	want := s.check("x")
	lost := path.Join(block.TenantPrefix(testTenant), s.days[1].Projections()[0].Name)
	require.NoError(t, s.Bucket.Delete(t.Context(), lost))
	s.settle("{} raw 1d, downsampled forever")
	require.Equal(t, want, s.check("x"))
	require.NotEmpty(t, s.days[1].Data)
	s.settle("{} raw 1d")
	require.False(t, slices.ContainsFunc(s.days, func(m *block.Manifest) bool { return len(m.Data) > 0 }))
}

// A deletion cannot tell what a lost projection held, so it has the block rebuilt.
func TestDeletionWithLostProjection(t *testing.T) {
	s := newProjectedServer(t)
	for _, file := range s.days[1].Projections() {
		require.NoError(t, s.Bucket.Delete(t.Context(), path.Join(block.TenantPrefix(testTenant), file.Name)))
	}
	s.delete(midnight, midnight+threeDays, "node", "none")
	s.setRetention(400)
	want := s.check("x")
	s.settle()
	require.Empty(t, s.tombstones())
	require.Equal(t, want, s.check("x"))
	s.requireProjected("sum(x)", threeDays-2*hour)
}

// The shards of a split query read no projections, so they would take longer than one querier that does.
func TestProjectionsAreNotSplitBySeries(t *testing.T) {
	s := newProjectedServer(t)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	m := startSplitting(t, s.server, 1, nil)[0]
	explain := func(query string) string {
		return m.Get("/api/v1/explain", url.Values{"query": {query}, "time": {rfc3339(threeDays - hour)}}).Body
	}
	require.Contains(t, explain("max_over_time(sum(x)[2d:2h])"), "by series: shards are not evaluated on projections")
	// 7m is not a multiple of 5m, so this query cannot read projections anyway.
	require.Contains(t, explain("max_over_time(sum(x)[2d:7m])"), "split by series")
}

// The pieces of a query that is cut by series are not vectorized, so its explanation must not be either.
func TestExplainQueryCutBySeries(t *testing.T) {
	s := newProjectedServer(t)
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	m := startSplitting(t, s.server, 1, nil)[0]
	for _, analyze := range []string{"false", "true"} {
		t.Run("analyze="+analyze, func(t *testing.T) {
			resp := m.Get("/api/v1/explain", url.Values{
				"query": {"max_over_time(sum(x)[2d:7m])"}, "time": {rfc3339(threeDays - hour)}, "analyze": {analyze},
			})
			require.Contains(t, resp.Body, "split by series")
			require.NotContains(t, resp.Body, "vectorized")
		})
	}
}
