package block_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func selector(t testing.TB, text string) (s block.Selector) {
	require.NoError(t, s.UnmarshalText([]byte(text)))
	return s
}

// Every range of a dictionary of three bytes, with and without holes, must behave like a list of its names.
func TestMetricSetAgreesWithList(t *testing.T) {
	var all []string
	for i := range 20 {
		all = append(all, fmt.Sprintf("m%02d", i))
	}
	whole := &block.Manifest{Data: []block.File{{Metrics: block.NewMetricSet(all...)}}}
	for from := range all {
		for to := from + 1; to <= len(all); to++ {
			for _, stride := range []int{1, 3, 9} {
				var want []string
				for i := from; i < to; i += stride {
					want = append(want, all[i])
				}
				view := whole.OnlyMetrics(want)
				set := view.Data[0].Metrics
				require.Equal(t, want, set.Names())
				require.Equal(t, want, view.MetricNames())
				require.Equal(t, len(want), set.Len())
				for _, name := range append([]string{"", "m", "m075", "z"}, all...) {
					require.Equal(t, slices.Contains(want, name), set.Has(name), "%s in %v", name, want)
				}
			}
		}
	}
	require.Empty(t, whole.OnlyMetrics(nil).Data)
	require.Equal(t, all, whole.MetricNames(), "views must not change the original")
}

func TestMetricSetMatching(t *testing.T) {
	set := block.NewMetricSet("up", "b", "a", "b")
	for _, c := range []struct {
		name, selector string
		want           []string
	}{
		{"only labels", `{job="x"}`, []string{"a", "b", "up"}},
		{"name", `{job="x",__name__="b"}`, []string{"b"}},
		{"absent name", `c`, nil},
		{"regexp", `{__name__=~"."}`, []string{"a", "b"}},
		{"negation", `{__name__!="a"}`, []string{"b", "up"}},
		{"name that another matcher rejects", `{__name__=~".",__name__="up"}`, nil},
		{"two names", `{__name__="a",__name__="b"}`, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			matchers := selector(t, c.selector)
			require.Equal(t, c.want, set.Matching(matchers))
			require.Equal(t, len(c.want) > 0, set.HasMatching(matchers))
			require.False(t, block.NewMetricSet().HasMatching(matchers))
		})
	}
}

func TestAffectedBy(t *testing.T) {
	hide := func(text string) block.Clause { return block.Clause{Series: selector(t, text), Hidden: true} }
	keep := func(text string) block.Clause { return block.Clause{Series: selector(t, text)} }
	hideAll := block.Clause{Hidden: true}
	for _, c := range []struct {
		name            string
		filter, applied block.Filter
		want            bool
	}{
		{name: "no filter"},
		{name: "metric of the second file", filter: block.Filter{hide("c")}, want: true},
		{name: "absent metric", filter: block.Filter{hide(`{__name__=~"x.+"}`)}},
		{name: "all metrics exempt", filter: block.Filter{keep(`{__name__=~"."}`), hideAll}},
		{name: "some series exempt", filter: block.Filter{keep(`{__name__=~".",job="x"}`), hideAll}, want: true},
		{name: "applied", filter: block.Filter{hide(`{job="x"}`)}, applied: block.Filter{hide(`{job="x"}`)}},
		{
			name:   "applied but for an absent metric",
			filter: block.Filter{hide("x"), hide(`{job="x"}`)}, applied: block.Filter{hide(`{job="x"}`)},
		},
		{
			name:   "applied before its label was removed",
			filter: block.Filter{hide(`{replica!="a"}`)}, applied: block.Filter{hide(`{replica!="a"}`)}, want: true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			m := &block.Manifest{
				Data:                 []block.File{{Metrics: block.NewMetricSet("a", "b")}, {Metrics: block.NewMetricSet("c")}},
				Expired:              block.UnionFilters(nil, []block.Filter{c.applied}),
				RemovedReplicaLabels: []string{"replica"},
			}
			require.Equal(t, c.want, m.AffectedBy(c.filter))
		})
	}
}

// A compactor asks this about every block in every pass.
func TestAffectedByDoesNotAllocateForEachMetric(t *testing.T) {
	m, err := block.DecodeManifest(siteDay{shards: 8}.encode(t, 0))
	require.NoError(t, err)
	filter := block.Filter{{Series: selector(t, `{__name__=~"absent_.+"}`), Hidden: true}}
	require.Less(t, testing.AllocsPerRun(10, func() { require.False(t, m.AffectedBy(filter)) }), 20.0)
}

func BenchmarkMetricSet(b *testing.B) {
	m, err := block.DecodeManifest(siteDay{shards: 8}.encode(b, 0))
	require.NoError(b, err)
	for _, text := range []string{`node_subsystem_measurement_400_total{job="x"}`, `{__name__=~".+_40._total"}`} {
		matchers := selector(b, text)
		b.Run(text, func(b *testing.B) {
			for b.Loop() {
				for _, f := range m.Data {
					f.MatchingMetrics(matchers)
				}
			}
		})
	}
}
