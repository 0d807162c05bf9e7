package querier_test

import (
	"fmt"
	"math"
	"net/http"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/quorum"
)

// disputedAt is the time of the sample on which the replicas in these tests differ.
const disputedAt = base + 30*minute

// replicaData appends what one replica has stored.
type replicaData = func(storage.AppenderV2)

func disputedFloat(v float64, pairs ...string) replicaData {
	return queriertest.Sample(disputedAt, v, nil, "x", append([]string{"node", "a"}, pairs...)...)
}

// histogramAt returns a histogram of x that has one observation in each of its first n buckets.
func histogramAt(at int64, n uint32) replicaData {
	h := &histogram.Histogram{
		Count: uint64(n), Sum: float64(n), PositiveSpans: []histogram.Span{{Length: n}}, PositiveBuckets: make([]int64, n),
	}
	h.PositiveBuckets[0] = 1 // The others are differences.
	return queriertest.Sample(at, 0, h, "x", "node", "a")
}

func together(parts ...replicaData) replicaData {
	return func(app storage.AppenderV2) {
		for _, appendPart := range parts {
			appendPart(app)
		}
	}
}

// manyNodes returns enough series of x for a digest read.
func manyNodes(v float64) replicaData {
	return func(app storage.AppenderV2) {
		for i := range 2 * source.FewSeries {
			queriertest.Sample(disputedAt, v, nil, "x", "node", fmt.Sprint(i))(app)
		}
	}
}

// withReplicas returns a configuration with three ingesters. Those without data are down.
func withReplicas(t *testing.T, data ...replicaData) func(*querier.Config, *querier.Options) {
	view := &quorum.View{ReplicationFactor: 3, Current: func() bool { return true }}
	for i := range view.ReplicationFactor {
		name := fmt.Sprint("ingester-", i)
		if i >= len(data) {
			view.Members = append(view.Members, quorum.Member{Name: name, Held: slots.All(), Reason: "unreachable"})
			continue
		}
		ing := queriertest.NewIngester(t, queriertest.OpenDB(t, chunkenc.EncXOR2))
		queriertest.Fill(t, ing.DB, data[i])
		view.Members = append(view.Members, serveIngester(t, name, unchangingIngester{ing}))
	}
	return func(cfg *querier.Config, opts *querier.Options) {
		cfg.CacheBytes = 1 << 20
		opts.Ingesters = quorum.New(quorum.DefaultConfig(), func() *quorum.View { return view }, nil)
	}
}

// requireTie checks that the only warning is about a tie at disputedAt, in a series that contains the given text.
func requireTie(t *testing.T, warnings []string, series string) {
	t.Helper()
	require.Len(t, warnings, 1)
	require.Contains(t, warnings[0], "PromQL warning: replicas disagree")
	require.Contains(t, warnings[0], series)
	require.Contains(t, warnings[0], plan.FormatTime(disputedAt))
}

func TestReplicaTieIsAnnotated(t *testing.T) {
	const nodeA = `{__name__="x", node="a"}`
	one, two, three := disputedFloat(1), disputedFloat(2), disputedFloat(3)
	stale := disputedFloat(math.Float64frombits(value.StaleNaN))
	nothing := queriertest.Sample(disputedAt, 1, nil, "other")
	serverA, serverB := disputedFloat(1, "prometheus_replica", "a"), disputedFloat(2, "prometheus_replica", "b")
	outsideQuery := func(v float64) replicaData {
		return queriertest.Sample(disputedAt-20*minute, v, nil, "x", "node", "a", "prometheus_replica", "a")
	}
	cases := map[string]struct {
		ingesters []replicaData // The third is down unless it is listed.
		uploads   []replicaData
		tiedIn    string // Empty if there must be no warning.
	}{
		"one against one":       {ingesters: []replicaData{one, two}, tiedIn: nodeA},
		"three values":          {ingesters: []replicaData{one, two, three}, tiedIn: nodeA},
		"a stale marker":        {ingesters: []replicaData{one, stale}, tiedIn: nodeA},
		"a block and a head":    {ingesters: []replicaData{one, nothing}, uploads: []replicaData{two}, tiedIn: nodeA},
		"a float or histogram":  {ingesters: []replicaData{one, histogramAt(disputedAt, 1)}, tiedIn: nodeA},
		"many ties warn once":   {ingesters: []replicaData{manyNodes(1), manyNodes(2)}, tiedIn: `{__name__="x", node=`},
		"all agree":             {ingesters: []replicaData{one, one, one}},
		"two agree":             {ingesters: []replicaData{one, one}},
		"one has missed it":     {ingesters: []replicaData{one, nothing}},
		"a majority decides":    {ingesters: []replicaData{two, one, one}},
		"a block breaks it":     {ingesters: []replicaData{one, two}, uploads: []replicaData{one}},
		"an HA pair differs":    {ingesters: []replicaData{together(serverA, serverB), together(serverA, serverB)}},
		"an HA pair is divided": {ingesters: []replicaData{serverA, serverB}},
		"uploaded blocks": {
			ingesters: []replicaData{nothing, nothing}, uploads: []replicaData{one, two}, tiedIn: nodeA,
		},
		"histograms": {
			ingesters: []replicaData{histogramAt(disputedAt, 1), histogramAt(disputedAt, 2)}, tiedIn: nodeA,
		},
		"a digest read": {
			ingesters: []replicaData{together(manyNodes(1), one), together(manyNodes(1), two)}, tiedIn: nodeA,
		},
		"one server of an HA pair": {
			ingesters: []replicaData{together(serverA, serverB), disputedFloat(3, "prometheus_replica", "a")},
			tiedIn:    `prometheus_replica="a"`,
		},
		"a tie that only deduplication reads": {
			ingesters: []replicaData{together(outsideQuery(1), serverA, serverB), together(outsideQuery(2), serverA)},
		},
		"a later histogram adds empty buckets": {ingesters: []replicaData{
			histogramAt(disputedAt, 1), together(histogramAt(disputedAt, 1), histogramAt(disputedAt+step, 2)),
		}},
		"an earlier histogram changes the type of a stale marker": {
			ingesters: []replicaData{stale, together(histogramAt(disputedAt-step, 1), stale)},
		},
	}
	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			s := newServer(t, withReplicas(t, c.ingesters...))
			for _, data := range c.uploads {
				s.Upload(data)
			}
			from, to := disputedAt-5*minute, disputedAt+5*minute
			responses := map[string]queriertest.Response{
				"selector":           s.Query("x", disputedAt),
				"two selectors":      s.Query("count(x) + count(last_over_time(x[2m]))", disputedAt),
				"range query":        s.QueryRange("count(count_over_time(x[5m]))", from, to, "1m"),
				"Prometheus' engine": s.Query("x[5m]", disputedAt),
			}
			for path, resp := range responses {
				t.Run(path, func(t *testing.T) {
					require.Equal(t, http.StatusOK, resp.Code, resp.Body)
					if c.tiedIn == "" {
						require.Empty(t, resp.Warnings)
						return
					}
					requireTie(t, resp.Warnings, c.tiedIn)
				})
			}
		})
	}
}

func TestReplicaTieReachesEveryReader(t *testing.T) {
	configure := withReplicas(t, disputedFloat(1), disputedFloat(2))
	s := newServer(t, configure)

	t.Run("the results cache keeps no tie", func(t *testing.T) {
		hits := func() float64 { return counterValue(t, s.Registry, "varve_query_cache_requests_total", "hit") }
		for range 2 {
			requireTie(t, s.QueryRange("x", base, base+hour, "1m").Warnings, `node="a"`)
		}
		require.Zero(t, hits())
		for range 2 {
			require.Empty(t, s.QueryRange("x", base, disputedAt-minute, "1m").Warnings)
		}
		require.Positive(t, hits(), "a range without the tie is cached")
	})

	t.Run("a split query", func(t *testing.T) {
		m := startSplitting(t, s, 1, func(_ int, cfg *querier.Config, opts *querier.Options) { configure(cfg, opts) })[0]
		s.Upload(queriertest.Gauge("x", base, base+hour, "node", "b")) // The estimate of a query's size comes from blocks.
		for range 2 {
			requireTie(t, m.QueryRange("sum(x)", base, base+hour, "1m").Warnings, `node="a"`)
		}
		require.Positive(t, m.pieces("remote"))
	})

	wraps := map[string]func(storage.Queryable) storage.Queryable{
		"a rule": nil,
		"a rule over wrapped storage": func(stored storage.Queryable) storage.Queryable {
			return storage.QueryableFunc(stored.Querier)
		},
	}
	for name, wrap := range wraps {
		t.Run(name, func(t *testing.T) {
			var warnings []string
			query := rules.Query{Expr: "x", Steps: rules.At(disputedAt), Wrap: wrap}
			query.OnAnnotations = func(annos annotations.Annotations) { warnings, _ = annos.AsStrings("", 0, 0) }
			_, err := s.Querier.Evaluate(tenant.NewContext(t.Context(), testTenant), query)
			require.NoError(t, err)
			requireTie(t, warnings, `node="a"`)
		})
	}

	t.Run("remote read can only count it", func(t *testing.T) {
		ties := func() float64 { return counterValue(t, s.Registry, "varve_query_replica_ties_total", "") }
		before := ties()
		response, body := s.RemoteRead(base, base+hour, prompb.ReadRequest_SAMPLES)
		require.Equal(t, http.StatusOK, response.StatusCode, "%s", body)
		require.Greater(t, ties(), before)
	})
}
