package outofrange_test

import (
	"math"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

// Sentinels with which DCGM reports missing data.
const (
	int32Blank   = 2147483632
	float64Blank = 140737488355328
	int64Blank   = 9223372036854775794
)

// Excluded values are diverted to a separate series. They are physically impossible or a sentinel, of which DCGM has
// four consecutive ones for each type, and which may arrive scaled to another unit. Counters and sizes in bytes keep
// int32Blank, because their true value can equal it.
// Ratios keep 97 and 100, and hertz keep 1980, because some DCGM versions report the old unit (percent, MHz) under the
// new name. A scaled sentinel is caught only by the maximum of its metric; see dcgmRanges.
func TestExcludes(t *testing.T) {
	for name, c := range map[string]struct{ kept, diverted []float64 }{
		"DCGM_FI_DEV_GPU_UTIL":                 {[]float64{0, 100}, []float64{-1, 1980, 808334905, 4294967295}},
		"DCGM_FI_DEV_GPU_UTIL_RATIO":           {[]float64{0.5, 100}, []float64{1980, int32Blank / 100.}},
		"DCGM_FI_PROF_SM_ACTIVE":               {[]float64{1.02, 97}, []float64{float64Blank * 100}},
		"DCGM_FI_DEV_POWER_USAGE":              {[]float64{700, 5600}, []float64{-5, int32Blank / 1000.}},
		"DCGM_FI_DEV_GPU_TEMP":                 {[]float64{-196, 0, 160}, []float64{65535, int32Blank + 2}},
		"DCGM_FI_DEV_SM_CLOCK_HERTZ":           {[]float64{1980, 2147e6, 20e9}, []float64{int32Blank, int32Blank * 1e6}},
		"DCGM_FI_DEV_FB_USED":                  {[]float64{4 << 20}, []float64{int32Blank}},
		"DCGM_FI_DEV_FB_USED_BYTES":            {[]float64{int32Blank, 4 << 40}, []float64{int32Blank << 20}},
		"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION": {[]float64{int32Blank, 1e15, 2e16}, []float64{-1}},
		"DCGM_FI_DEV_XID_ERRORS":               {[]float64{79}, []float64{int32Blank + 3}},
		"DCGM_FI_DEV_NVLINK_BANDWIDTH_L17":     {[]float64{int32Blank + 1, 5e18}, nil},
	} {
		r := outofrange.ForMetric(name)
		for _, v := range append(c.kept, math.NaN(), math.Float64frombits(value.StaleNaN)) {
			require.False(t, r.Excludes(v), "%s %v", name, v)
		}
		for _, v := range append(c.diverted, float64Blank, float64Blank+3, int64Blank, math.Inf(1), math.Inf(-1)) {
			require.True(t, r.Excludes(v), "%s %v", name, v)
		}
	}
	for _, name := range []string{"DCGM_FI_DEV_POWER_USAGE:node_sum", "DCGM_FI_DEV_MY_UTIL", outofrange.MetricName} {
		require.Nil(t, outofrange.ForMetric(name), name)
	}
}

// A blank value is diverted under every name of a metric, also after conversion to the unit of the newer name.
func TestAliasesAreCovered(t *testing.T) {
	for _, p := range alias.DCGM() {
		require.True(t, outofrange.ForMetric(p.Alias).Excludes(int64Blank), p.Alias)
		require.True(t, outofrange.ForMetric(p.Name).Excludes(int64Blank*p.Factor), p.Name)
	}
}

func TestRealReadingsAreKept(t *testing.T) {
	all, err := realdata.Load("dcgm-sparse")
	require.NoError(t, err)
	for _, s := range all {
		r := outofrange.ForMetric(s.Labels.Get("__name__"))
		require.NotNil(t, r, s.Labels)
		for _, v := range s.Values {
			if r.Excludes(v) {
				t.Fatalf("%s: %v is out of range", s.Labels, v)
			}
		}
	}
}

func TestAppendLabels(t *testing.T) {
	const name, source, exported = "__name__", "source_metric", "exported_source_metric"
	for _, c := range []struct {
		name         string
		labels, want []string
	}{
		{
			name:   "source label sorts last",
			labels: []string{"UUID", "u", name, "x"},
			want:   []string{"UUID", "u", name, "varve_out_of_range", source, "x"},
		},
		{
			name:   "source label sorts between others",
			labels: []string{name, "x", "zone", "a"},
			want:   []string{name, "varve_out_of_range", source, "x", "zone", "a"},
		},
		{
			name:   "source label and its exported name are taken",
			labels: []string{name, "x", exported, "b", source, "a"},
			want:   []string{name, "varve_out_of_range", "exported_" + exported, "a", exported, "b", source, "x"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := outofrange.AppendLabels(nil, series.FromStrings(c.labels...))
			require.EqualValues(t, series.FromStrings(c.want...), got)
		})
	}
}
