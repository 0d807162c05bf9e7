package querier_test

import (
	"fmt"
	"math/rand/v2"
	"net/url"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestSeveralTenantsMatchReference(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(testSeed(t), 3))
	data := viewData(rng)
	byTenant := map[string][]oracleSeries{}
	var merged []oracleSeries
	// add stores s in the named tenant with the extra labels stored. The reference gets it with the extra labels exposed
	// instead, unless those are nil or the view's restriction excludes the series.
	add := func(name string, s oracleSeries, stored, exposed map[string]string) {
		with := func(extra map[string]string) oracleSeries {
			b := labels.NewBuilder(s.labels)
			for label, value := range extra {
				b.Set(label, value)
			}
			return oracleSeries{b.Labels(), s.samples}
		}
		byTenant[name] = append(byTenant[name], with(stored))
		if exposed != nil && s.labels.Get("cluster") == "a" {
			merged = append(merged, with(exposed))
		}
	}
	const label, original = tenant.Label, "original_" + tenant.Label
	for _, s := range data {
		add("a", s, nil, map[string]string{label: "a"})
		switch s.labels.Get("__name__") {
		case "util", "native_int", temp: // These have the same labels in both tenants.
			add("b", s, nil, map[string]string{label: "b"})
		case "power_watts": // A stored label cannot pose as the tenant.
			// It gets the prefix original_, and so does a stored label that already has the resulting name.
			add("b", s, map[string]string{label: "a", original: "z"},
				map[string]string{label: "b", original: "a", "original_" + original: "z"})
		case "energy_total":
			add("unnamed", s, nil, nil)
		}
	}
	queries := viewQueries(t, rng, data, `sum by (__tenant_id__) (util)`, `sum without (__tenant_id__) (util)`,
		`util{__tenant_id__="b"}`, `count({__tenant_id__="b"})`, `util{__tenant_id__="unnamed"}`,
		`power_watts{__tenant_id__="a"}`, `power_watts{original___tenant_id__="a"}`,
		`max by (original___tenant_id__) (power_watts)`, `absent(util{__tenant_id__="empty"})`,
		`util{__tenant_id__="a"} - ignoring (__tenant_id__) util{__tenant_id__!="a"}`,
		`label_replace(util, "__tenant_id__", "", "", "")`, `count(util{__tenant_id__="b"} anchored)`,
		`util and on (__tenant_id__) only_n0`)
	// The requests name the tenant "empty", which has no data, but not "unnamed", whose series must stay invisible.
	view := func(s *server) *server { return s.view(`{cluster="a"}`, "a", "b", "empty") }
	reference := newLayouts(t, map[string][]oracleSeries{testTenant: merged}, false)
	requireSameView(t, reference, newLayouts(t, byTenant, true), view, queries,
		`{__tenant_id__="b"}`, `util{__tenant_id__!="b"}`, `{original___tenant_id__="a"}`, `{__tenant_id__="unnamed"}`)
}

func TestSeveralTenantsKeepTheirReplicaLabels(t *testing.T) {
	s := newServer(t, func(c *querier.Config, _ *querier.Options) {
		c.TenantReplicaLabels = map[string][]string{"other": {"copy"}}
		c.MaxSeries = 2
	})
	s.Ingester.Others = map[string]*tsdb.DB{"other": queriertest.OpenDB(t, chunkenc.EncXOR2)}
	for _, db := range []*tsdb.DB{s.Ingester.DB, s.Ingester.Others["other"]} {
		queriertest.Fill(t, db, combine(
			queriertest.Gauge("x", base, base+hour, "copy", "1"), queriertest.Gauge("x", base, base+hour, "copy", "2")))
	}
	both := s.view("", testTenant, "other")
	// Only "other" deduplicates by copy. testTenant is "fleet".
	require.Equal(t, map[string]string{`{__tenant_id__="fleet"}`: "2", `{__tenant_id__="other"}`: "1"},
		both.Vector("count by (__tenant_id__) (x)", base+minute))
	// Grouping by a replica label keeps the replicas apart, so each tenant has both.
	require.Equal(t, map[string]string{`{copy="1"}`: "2", `{copy="2"}`: "2"},
		both.Vector("count by (copy) (x)", base+minute))

	// Limits apply to the combined response.
	require.Contains(t, both.Get("/api/v1/series", url.Values{"match[]": {"x"}}).Error, "more than 2 series")

	plan := both.Get("/api/v1/explain", url.Values{"query": {`x{__tenant_id__="other"}`}}).Body
	require.Contains(t, plan, "tenant other: read")
	require.NotContains(t, plan, "tenant fleet")
}

func TestCacheFollowsEveryTenant(t *testing.T) {
	s := newServer(t, func(c *querier.Config, o *querier.Options) {
		c.CacheBytes = 1 << 20
		o.Ingesters = unchangingIngester{o.Ingesters.(*queriertest.Ingester)}
	})
	s.Upload(queriertest.Gauge("x", base, base+hour))
	count := func(tenants ...string) string {
		return s.view("", tenants...).QueryRange("count(x)", base+minute, base+50*minute, "1m").Body
	}
	require.NotContains(t, count("a", testTenant, "z"), `"2"`)
	// One tenant sorts before testTenant and one after it. An upload to either must invalidate the cached count.
	for i, name := range []string{"a", "z"} {
		buildtest.Upload(t, s.Bucket, name, blocktest.Write(t, queriertest.Gauge("x", base, base+hour)))
		require.NoError(t, s.Store.Sync(t.Context(), name))
		for range 2 {
			require.Contains(t, count("a", testTenant, "z"), fmt.Sprintf(`"%d"`, i+2))
		}
	}
	// After each of the two uploads, the first query misses and its repetition hits.
	require.EqualValues(t, 2, counterValue(t, s.Registry, "varve_query_cache_requests_total", "hit"))
	require.NotContains(t, count("a", testTenant), `"3"`)
}
