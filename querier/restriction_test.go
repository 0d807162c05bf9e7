package querier_test

import (
	"cmp"
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	v1 "github.com/prometheus/prometheus/web/api/v1"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
	"github.com/varvedb/varve/querier/split"
)

// A restriction is a selector that limits what a credential may read. A restricted client (see view) must get the same
// responses as from a server that stores only the permitted series.
func TestRestrictionMatchesReference(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(testSeed(t), 2))
	data := viewData(rng)
	for i, s := range data { // Each GPU gets a host, so that a credential for some hosts sees most metrics.
		if gpu := s.labels.Get("gpu"); gpu != "" {
			data[i].labels = labels.NewBuilder(s.labels).Set("Hostname", "n"+gpu).Labels()
		}
	}
	// In stored[0], all samples are in the head. In stored[2], the complete days are compacted.
	stored := newLayouts(t, map[string][]oracleSeries{testTenant: data}, true)
	for i, c := range []struct {
		selector string
		permits  func(labels.Labels) bool
	}{
		{`{cluster="a"}`, func(ls labels.Labels) bool { return ls.Get("cluster") == "a" }},
		{`{Hostname=~"n0|n1|n3",__name__=~"[^p].*"}`, func(ls labels.Labels) bool {
			// The two labels are aliases; see alias.RenamedLabels.
			host := cmp.Or(ls.Get("Hostname"), ls.Get("hostname"))
			return host != "" && host != "n2" && !strings.HasPrefix(ls.Get("__name__"), "p")
		}},
	} {
		if testing.Short() && i == 0 {
			continue
		}
		permitted := slices.DeleteFunc(slices.Clone(data), func(s oracleSeries) bool { return !c.permits(s.labels) })
		reference := newLayouts(t, map[string][]oracleSeries{testTenant: permitted}, false)
		view := func(s *server) *server { return s.view(c.selector, testTenant) }
		requireSameView(t, reference, stored, view, viewQueries(t, rng, data))
		for _, mode := range []string{"default", "remote"} {
			require.Equal(t, reference[0].queriers["default"].cardinality(), view(stored[0].queriers[mode]).cardinality())
		}
	}
	// Some pieces of split queries must have run on another querier, or passing on the restriction went untested.
	require.Positive(t, splitMember{server: stored[2].queriers["split"]}.pieces("remote"))
}

// The department of a sum need not be that of its parts, so a matcher on it must not select the sum.
func TestRestrictionHidesSumsOfOtherTeams(t *testing.T) {
	t.Parallel()
	b := &oracleBuilder{rng: rand.New(rand.NewPCG(testSeed(t), 3))}
	for id, pairs := range map[string]string{
		"a":      "varve:team_spend varve_sum_of team team a department d cost_center 1",
		"b":      "varve:team_spend varve_sum_of team team b",
		"d":      "varve:department_spend varve_sum_of department department d",
		"alertA": "ALERTS varve_sum_of team team a department d",
		"alertD": "ALERTS varve_sum_of department department d",
		"gpu":    "busy team a namespace n cluster c",
	} {
		words := strings.Fields(pairs + " id " + id)
		b.add(b.scrapes(base, oracleEnd, 30*minute), func() point { return point{v: 1} }, words[0], words[1:]...)
	}
	stored := newLayouts(t, map[string][]oracleSeries{testTenant: b.series}, true)
	idsIn := func(response string) string {
		var ids []string
		for _, match := range regexp.MustCompile(`"(a|b|d|alertA|alertD|gpu)"`).FindAllStringSubmatch(response, -1) {
			ids = append(ids, match[1])
		}
		return strings.Join(slices.Compact(slices.Sorted(slices.Values(ids))), " ")
	}
	query := oracleQuery{`count by (id) (last_over_time({id!=""}[1h]))`, midnight, oracleEnd, time.Hour}

	for selector, want := range map[string]string{
		`{team="a"}`:                  "a alertA gpu",
		`{team=~".+"}`:                "a alertA b gpu",
		`{namespace="n"}`:             "gpu",
		`{team="a",cluster=~".+"}`:    "gpu",
		`{department="d"}`:            "",
		`{cost_center="1"}`:           "",
		`{__name__=~"varve:.*"}`:      "a b",
		`{__name__="ALERTS"}`:         "alertA",
		`{varve_sum_of="department"}`: "",
		`{varve_sum_of=~".+"}`:        "a alertA b",
	} {
		t.Run(selector, func(t *testing.T) {
			for _, layout := range stored[:3] { // The last layout has only aggregates.
				for _, mode := range []string{"default", "remote", "cache", "split"} {
					all := layout.queriers[mode]
					require.Equal(t, "a alertA alertD b d gpu", idsIn(string(all.execute(query).Data))) // This fills the cache.
					view := all.view(selector, testTenant)
					response := view.execute(query)
					require.Equal(t, "success", response.Status)
					require.Equal(t, want, idsIn(string(response.Data)), "%s, %s", layout.name, mode)
					require.Equal(t, want, idsIn(view.Get("/api/v1/label/id/values", nil).Body), "%s, %s", layout.name, mode)
					series := view.Get("/api/v1/series", url.Values{"match[]": {`{id!=""}`}}).Body
					require.Equal(t, len(strings.Fields(want)), strings.Count(series, `"id"`), "%s, %s", layout.name, mode)
				}
			}
		})
	}
	require.Positive(t, splitMember{server: stored[2].queriers["split"]}.pieces("remote"))
}

func TestPieceWithExclusionIsRefused(t *testing.T) {
	_, err := querier.PieceContext(t.Context(), &split.Piece{Tenant: testTenant, Restriction: `{team!="a"}`})
	require.ErrorContains(t, err, "list the values that the credential may see")
}

// cardinality returns the statistics of the head that depend only on its series.
func (s *server) cardinality() (status v1.TSDBStatus) {
	resp := s.Get("/api/v1/status/tsdb", url.Values{"limit": {"1000"}})
	require.NoError(s.T, json.Unmarshal(resp.Data, &status), resp.Body)
	require.Positive(s.T, status.HeadStats.NumSeries)
	status.HeadStats.ChunkCount = 0
	status.HeadStats.MinTime = 0
	status.HeadStats.MaxTime = 0
	return status
}

// newTeamsServer returns a server with a compacted day and a head, in which all names of one team contain "secret".
func newTeamsServer(t *testing.T) *server {
	s := newServer(t, nil)
	fill := func(from, to int64) func(storage.AppenderV2) {
		return combine(
			queriertest.Gauge("x", from, to, "team", "a", "prometheus_replica", "0"),
			queriertest.Gauge("x", from, to, "team", "a", "prometheus_replica", "1"),
			queriertest.Gauge("latency_count", from, to, "team", "a"),
			queriertest.Gauge("x", from, to, "team", "secret"), queriertest.Gauge("secret_total", from, to, "team", "secret"))
	}
	s.writeBlock(midnight, midnight+day, s.Upload(fill(midnight, midnight+day)))
	queriertest.Fill(t, s.Ingester.DB, fill(midnight+day, midnight+day+3*hour))
	return s
}

func TestParametersCannotWidenRestriction(t *testing.T) {
	team := newTeamsServer(t).view(`{team="a"}`, testTenant)
	resp := team.Do(http.MethodPost, "/api/v1/series?match[]=x", url.Values{"match[]": {`{team="secret"}`}})
	require.JSONEq(t, `[{"__name__":"x","team":"a"}]`, string(resp.Data))
	require.Equal(t, []string{"a"}, team.Get("/api/v1/label/team/values", nil).Strings(t))
}

func TestRestrictedMetadata(t *testing.T) {
	s := newTeamsServer(t)
	// The team sees latency_count, which belongs to the summary "latency", but not to a gauge of that name.
	s.Ingester.Families = map[string][]metadata.Metadata{
		"x": {{Type: model.MetricTypeGauge}}, "secret": {{Type: model.MetricTypeCounter}},
		"latency": {{Type: model.MetricTypeSummary}, {Type: model.MetricTypeGauge, Help: "secret"}},
	}
	team := s.view(`{team="a"}`, testTenant)
	require.JSONEq(t, `{"x":[{"type":"gauge","help":"","unit":""}],"latency":[{"type":"summary","help":"","unit":""}]}`,
		string(team.Get("/api/v1/metadata", nil).Data))
	require.JSONEq(t, `{}`, string(team.Get("/api/v1/metadata", url.Values{"metric": {"secret"}}).Data))
}

func TestRestrictedPlansAndStatistics(t *testing.T) {
	s := newTeamsServer(t)
	s.enableDeletion(func() time.Time { return time.UnixMilli(midnight + 2*day) })
	deletion := queriertest.RangeParams(midnight, midnight+hour, "match[]", `{team="secret"}`)
	require.Less(t, s.Do(http.MethodPost, "/api/v1/admin/tsdb/delete_series", deletion).Code, 300)
	s = startSplitting(t, s, 1, nil)[0].server
	team := s.view(`{team="a"}`, testTenant)
	form := queriertest.RangeParams(midnight, midnight+day, "query", "x", "step", "1h", "analyze", "true")
	// A plan could reveal the other team through the deletion's selector, the estimate for splitting, or the series
	// count.
	for _, leak := range []string{"secret", "estimated work of", "series=2"} {
		require.Contains(t, s.Get("/api/v1/explain", form).Body, leak)
		require.NotContains(t, team.Get("/api/v1/explain", form).Body, leak)
	}
	require.Contains(t, team.Get("/api/v1/explain", form).Body, "series=1")
}

func TestRestrictedActiveQueries(t *testing.T) {
	s := newTeamsServer(t)
	// Each query hangs in the ingester, and so stays active. Its text only names its client.
	entered := make(chan struct{})
	s.Ingester.Hang.Store(&entered)
	team := s.view(`{team="a"}`, testTenant)
	for query, client := range map[string]*server{
		"own": team, "admin": s, "other": s.view(`{team="b"}`, testTenant), "both": s.view("", testTenant, "other"),
	} {
		defer client.startInBackground("/api/v1/query", url.Values{"query": {query}})()
		<-entered
	}
	listed := func(client *server) (queries []string) {
		var list []struct{ Query string }
		require.NoError(t, json.Unmarshal(client.Get("/api/v1/status/active_queries", nil).Data, &list))
		for _, q := range list {
			queries = append(queries, q.Query)
		}
		return queries
	}
	// A client sees the queries for exactly its set of tenants and, if it is restricted, only those with its selector.
	require.Equal(t, []string{"own"}, listed(team))
	require.ElementsMatch(t, []string{"own", "admin", "other"}, listed(s))
	require.Equal(t, []string{"both"}, listed(s.view("", testTenant, "other")))
}

// Deduplicated blocks mix the samples of all replicas, so they cannot answer a credential that names one.
func TestRestrictionOnReplicaLabel(t *testing.T) {
	s := newTeamsServer(t)
	client := s.view(`{prometheus_replica="2"}`, testTenant)
	require.Empty(t, client.Vector(`x{team="a"}`, midnight+day+2*hour))
	require.Empty(t, client.Vector(`x{team="a"}`, midnight+hour))
	// So far, the block with both replicas has answered. With only the deduplicated one left, requests must fail.
	blocks, err := catalogtest.Raw(t.Context(), s.Bucket, testTenant)
	require.NoError(t, err)
	for _, m := range blocks {
		if len(m.RemovedReplicaLabels) == 0 {
			require.NoError(t, catalogtest.Remove(t.Context(), s.Bucket, testTenant, m))
		}
	}
	require.NoError(t, s.Store.Sync(t.Context(), testTenant))
	for _, resp := range []queriertest.Response{
		client.Query(`x{team="a"}`, midnight+hour), client.Get("/api/v1/label/team/values", nil),
	} {
		require.Equal(t, http.StatusBadRequest, resp.Code, resp.Body)
		require.Contains(t, resp.Error, "restricted by the label prometheus_replica")
	}
}
