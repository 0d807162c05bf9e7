package distributor

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

func TestOTLPAttributesWithoutName(t *testing.T) {
	for _, strategy := range []tenant.OTLPTranslation{
		"UnderscoreEscapingWithSuffixes", "UnderscoreEscapingWithoutSuffixes",
		"NoUTF8EscapingWithSuffixes", "NoTranslation",
	} {
		t.Run(string(strategy), func(t *testing.T) {
			limits := tenant.FixedLimits(tenant.Limits{OTLPTranslation: strategy})
			srv := newTestServer(t, func(c *Config) { c.Limits = limits })
			o := newOTLPBuilder()
			o.md.ResourceMetrics().At(0).Resource().Attributes().PutStr("", "x")
			o.sm.Scope().Attributes().PutStr("", "x")
			o.gauge("bad", 1, testNow).Attributes().PutStr("", "x")
			o.gauge("good", 2, testNow)

			n, text := partialSuccess(t, srv.export(o.proto(t)))
			require.EqualValues(t, 1, n)
			require.Contains(t, text, `metric "bad": label name is empty`)
			require.Len(t, srv.store.floats, 2, "good and target_info")
		})
	}
}

func TestOTLPOddScopesStayApart(t *testing.T) {
	srv := newTestServer(t, nil)
	o := newOTLPBuilder()
	scopes := o.md.ResourceMetrics().At(0).ScopeMetrics()
	for i, name := range []string{"a", "b"} {
		o.sm = scopes.AppendEmpty()
		o.sm.Scope().Attributes().PutStr("pool", name)
		o.gauge("nameless", float64(i), testNow)

		o.sm = scopes.AppendEmpty()
		o.sm.Scope().SetName("relay")
		o.gauge("relayed", float64(i), testNow).Attributes().PutStr("otel_scope_name", name)
	}

	n, text := partialSuccess(t, srv.export(o.proto(t)))
	require.Zero(t, n, text)
	stored := strings.Join(slices.Collect(maps.Keys(srv.store.floats)), "\n")
	for _, label := range []string{"otel_scope_pool", "exported_otel_scope_name"} {
		require.Contains(t, stored, label+`="a"`)
		require.Contains(t, stored, label+`="b"`)
	}
}

// Envoy's metrics, for example, have a cluster attribute that means something else than the resource's.
func TestOTLPUsedAttributeSurvivesDataPointsOwn(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.UsedLabels = func(string) []string { return []string{"cluster"} } })
	for _, cluster := range []string{"east", "upstream"} {
		o := newOTLPBuilder()
		o.md.ResourceMetrics().At(0).Resource().Attributes().PutStr("cluster", cluster)
		o.gauge("connections", 1, testNow).Attributes().PutStr("cluster", "upstream")
		n, text := partialSuccess(t, srv.export(o.proto(t)))
		require.Zero(t, n, text)
	}

	stored := strings.Join(slices.Collect(maps.Keys(srv.store.floats)), "\n")
	require.Equal(t, 2, strings.Count(stored, "connections"), stored)
	require.Contains(t, stored, `resource_cluster="east"`)
	require.NotContains(t, stored, `resource_cluster="upstream"`)
}
