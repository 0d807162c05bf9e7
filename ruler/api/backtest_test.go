package api

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/rules"
)

func TestBacktestsAreBounded(t *testing.T) {
	check := func(days int64) error {
		file := "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: up}]}]"
		groups, err := gpu.Parse("f", []byte(file), rules.Defaults{})
		require.NoError(t, err)
		return checkBacktest(replayRequest{groups: groups, end: days * 86_400_000}, 100*24*time.Hour)
	}
	require.NoError(t, check(1))
	// At an interval of one second, 30 days have about 2.6 million steps, which exceeds maxBacktestSteps.
	require.ErrorContains(t, check(30), "the limit is 2000000")
	require.ErrorContains(t, check(101), "max_query_length")
}

// The automatic backfill would otherwise let the rules scope replace any metric.
func TestModelExtensionsCannotRecordOtherMetrics(t *testing.T) {
	file := "groups: [{name: varve.gpu.x, rules: [{record: 'job:requests:rate5m', expr: vector(1)}]}]"
	_, err := gpu.Parse("f", []byte(file), rules.Defaults{Interval: time.Minute})
	require.ErrorContains(t, err, "must start with varve:")
}
