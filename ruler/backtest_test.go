package ruler

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/limits"
	"github.com/varvedb/varve/pkg/rules"
)

func TestBacktestsAreBounded(t *testing.T) {
	r := &Ruler{opts: Options{Limits: limits.Fixed(limits.Tenant{MaxQueryLength: 100 * 24 * time.Hour})}}
	check := func(label string, days int64, scopes ...auth.Scope) error {
		file := "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: up, labels: {l: '" + label + "'}}]}]"
		groups, err := gpu.Parse("f", []byte(file), rules.Defaults{})
		require.NoError(t, err)
		ctx := auth.NewContext(t.Context(), &auth.Principal{Scopes: scopes})
		return r.checkBacktest(ctx, "a", replayRequest{groups: groups, to: days * 86_400_000})
	}
	const loop = "{{ range 100000000000 }}x{{ end }}"
	require.NoError(t, check("{{ $labels.node }}/{{$value}}", 1))
	require.NoError(t, check(loop, 1, auth.Rules))
	require.ErrorContains(t, check(loop, 1), "needs the rules scope")
	require.ErrorContains(t, check("x", 30), "the limit is 2000000")
	require.ErrorContains(t, check("x", 101), "max_query_length")
}

// The automatic backfill would otherwise let the rules scope replace any metric.
func TestModelExtensionsCannotRecordOtherMetrics(t *testing.T) {
	file := "groups: [{name: varve.gpu.x, rules: [{record: 'job:requests:rate5m', expr: vector(1)}]}]"
	_, err := gpu.Parse("f", []byte(file), rules.Defaults{Interval: time.Minute})
	require.ErrorContains(t, err, "must start with varve:")
}
