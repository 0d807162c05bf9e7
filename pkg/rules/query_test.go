package rules_test

import (
	"math"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

func TestConcatKeepsOneSamplePerTimestamp(t *testing.T) {
	ls := labels.FromStrings("gpu", "0")
	float := promql.Matrix{{Metric: ls, Floats: []promql.FPoint{{T: 1, F: 2}}}}
	marker := promql.Matrix{{Metric: ls, Floats: []promql.FPoint{{T: 1, F: math.Float64frombits(value.StaleNaN)}}}}
	native := promql.Matrix{{Metric: ls, Histograms: []promql.HPoint{{T: 1, H: &histogram.FloatHistogram{Count: 3}}}}}
	for _, c := range []struct {
		name                string
		first, second, want promql.Matrix
	}{
		{"float before histogram", float, native, float},
		{"histogram before float", native, float, native},
		{"stale marker before histogram", marker, native, native},
		{"histogram before stale marker", native, marker, native},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want.String(), rules.Concat(c.first, c.second).String())
		})
	}
}
