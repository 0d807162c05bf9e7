package slots

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/varvedb/varve/pkg/series"
)

func TestSet(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		draw := func(name string) (Set, map[Slot]bool) {
			in := map[Slot]bool{}
			var s Set
			for _, slot := range rapid.SliceOf(rapid.Uint16Range(0, Count-1)).Draw(t, name) {
				s.Add(Slot(slot))
				in[Slot(slot)] = true
			}
			return s, in
		}
		a, inA := draw("a")
		b, inB := draw("b")
		union := a.Union(b)
		both := a.Intersection(b)
		without := a.Without(b)
		n := 0
		for slot := range Slot(Count) {
			require.Equal(t, inA[slot], a.Has(slot))
			require.Equal(t, inA[slot] || inB[slot], union.Has(slot))
			require.Equal(t, inA[slot] && inB[slot], both.Has(slot))
			require.Equal(t, inA[slot] && !inB[slot], without.Has(slot))
			if inA[slot] {
				n++
			}
		}
		require.Equal(t, n, a.Len())
		require.Equal(t, n == 0, a.Empty())
		listed := slices.Collect(a.Slots())
		require.Len(t, listed, n)
		require.True(t, slices.IsSorted(listed))
		require.Equal(t, a, Of(listed...))
		text, err := a.MarshalText()
		require.NoError(t, err)
		var decoded Set
		require.NoError(t, decoded.UnmarshalText(text))
		require.Equal(t, a, decoded)
	})
	all := All()
	require.Equal(t, Count, all.Len())
	all = all.Without(Of(7))
	require.False(t, all.Has(7))
	require.Equal(t, Count-1, all.Len())
	require.ErrorContains(t, all.UnmarshalText([]byte("00ff")), "256 hexadecimal digits")
}

var encodeLabels = series.FromStrings

// scratch is shared because each builder allocates a large symbol table.
var scratch = labels.NewScratchBuilder(0)

func decodeLabels(ls series.LabelBytes) labels.Labels { return ls.Labels(&scratch) }

// Slots are persisted in the bucket, so the hashes must be stable across versions.
func TestHashStability(t *testing.T) {
	k := DefaultKeys()
	gpu := encodeLabels("__name__", "DCGM_FI_DEV_GPU_TEMP", "cluster", "eu-1", "Hostname", "gpu-node-0001", "gpu", "3")
	require.Equal(t, Slot(0xe3), k.Slot("anonymous", gpu))
	require.Equal(t, Slot(0xdd), k.Slot("anonymous", encodeLabels("__name__", "up", "cluster", "eu-1", "job", "cdu")))
	o := Assign([]Member{{Name: "ingester-0"}, {Name: "ingester-1"}, {Name: "ingester-2"}, {Name: "ingester-3"}}, 3)
	require.Equal(t, []uint16{0, 1, 2}, o.Of(0))
	require.Equal(t, []uint16{0, 1, 3}, o.Of(1023))
}

func TestSlotSharedByNode(t *testing.T) {
	k := DefaultKeys()
	want := k.Slot("a", encodeLabels("__name__", "temp", "cluster", "eu", "Hostname", "n1", "gpu", "0", "replica", "x"))
	for name, ls := range map[string]series.LabelBytes{
		"other metric":     encodeLabels("__name__", "power", "cluster", "eu", "Hostname", "n1", "gpu", "7", "pod", "p"),
		"other HA replica": encodeLabels("__name__", "temp", "cluster", "eu", "Hostname", "n1", "replica", "y"),
		"other node label": encodeLabels("__name__", "node_load1", "cluster", "eu", "node", "n1"),
		"first label wins": encodeLabels("cluster", "eu", "node", "n1", "Hostname", "n2", "hostname", "n3"),
	} {
		require.Equal(t, want, k.Slot("a", ls), name)
		require.Equal(t, want, k.SlotForLabels("a", decodeLabels(ls)), name)
	}
	// Other nodes, clusters and tenants must hash to other slots, apart from a few chance collisions.
	same := 0
	for i := range 100 {
		for _, ls := range []series.LabelBytes{
			encodeLabels("cluster", "eu", "node", fmt.Sprint("other", i)),
			encodeLabels("cluster", fmt.Sprint("us", i), "node", "n1"),
			encodeLabels("cluster", "eu", "other", fmt.Sprint(i)),
		} {
			if k.Slot("a", ls) == want {
				same++
			}
		}
		if k.Slot(fmt.Sprint("tenant", i), encodeLabels("cluster", "eu", "node", "n1")) == want {
			same++
		}
	}
	// 400 draws from 1024 slots collide 0.4 times on average.
	require.Less(t, same, 6)
}

func TestSlotWithoutNodeLabel(t *testing.T) {
	k := DefaultKeys()
	used := map[Slot]bool{}
	for i := range 5000 {
		a := k.Slot("a", encodeLabels("__name__", "big", "cluster", "eu", "i", fmt.Sprint(i), "prometheus_replica", "a"))
		peer := encodeLabels("__name__", "big", "cluster", "eu", "i", fmt.Sprint(i), "prometheus_replica", "b")
		require.Equal(t, a, k.Slot("a", peer), "HA replicas must share a slot")
		require.Equal(t, a, k.SlotForLabels("a", decodeLabels(peer)))
		used[a] = true
	}
	// A uniform hash uses 1016 of the 1024 slots on average.
	require.Greater(t, len(used), 1000)
}

// A fleet spreads over the slots even if all of its machines have the same value in a node label.
func TestSlotWithNodeLabelThatIsNoHostName(t *testing.T) {
	k := DefaultKeys()
	for _, node := range []string{"0", "1", "-1", "localhost"} {
		var used Set
		for host := range 2000 {
			pairs := []string{
				"__name__", "node_memory_numa_MemFree", "cluster", "eu", "instance", fmt.Sprint("n", host), "node", node,
			}
			slot := k.Slot("a", encodeLabels(pairs...))
			require.Equal(t, slot, k.SlotForLabels("a", labels.FromStrings(pairs...)))
			require.Equal(t, slot, k.Slot("a", encodeLabels(append(pairs, "prometheus_replica", "b")...)))
			used.Add(slot)
		}
		require.Greater(t, used.Len(), 800, node) // A uniform hash uses 879 on average.

		// Another node label keeps the series with the rest of its machine, which may be named by its address.
		require.Equal(t, k.Slot("a", encodeLabels("node", "10.0.0.1")),
			k.Slot("a", encodeLabels("kubernetes_node", "10.0.0.1", "node", node)))
	}
}

func TestMatching(t *testing.T) {
	k := Keys{Cluster: []string{"cluster"}, Node: []string{"node", "Hostname"}, replica: []string{"replica"}}
	matching := func(selector string) Set {
		matchers, err := parser.NewParser(parser.Options{}).ParseMetricSelector("m{" + selector + "}")
		require.NoError(t, err)
		return k.Matching("a", matchers)
	}
	node := func(cluster, node string) Slot { return nodeSlot("a", cluster, node) }
	eu1 := node("eu", "n1")
	eu2 := node("eu", "n2")
	// The slots are known only if the matchers allow a finite list of both clusters and nodes. A node label that is
	// empty or no host name, such as the NUMA node "0", defers to the next one. Without any, a series can be in any
	// slot.
	for selector, want := range map[string]Set{
		`cluster="eu", node="n1"`:                  Of(eu1),
		`cluster="eu", node=~"n1|n2"`:              Of(eu1, eu2),
		`cluster=~"eu|us", node=~"n[12]"`:          Of(eu1, eu2, node("us", "n1"), node("us", "n2")),
		`cluster="eu", node=~"n1|n2", node!="n2"`:  Of(eu1),
		`cluster="eu", node="n1", node="n2"`:       {},
		`node="n1"`:                                All(),
		`cluster="eu"`:                             All(),
		`cluster!="eu", node="n1"`:                 All(),
		`cluster="eu", node=~"n.*"`:                All(),
		`cluster="eu", node=~"(?i)n1"`:             All(),
		`cluster="eu", Hostname="n1"`:              All(), // A "node" label, if present, takes precedence.
		`cluster="eu", Hostname="n1", node=""`:     Of(eu1),
		`cluster="eu", Hostname="n1", node="n2"`:   Of(eu2),
		`cluster="eu", Hostname="n1", node=~"n2|"`: Of(eu1, eu2),
		`cluster="eu", node="", Hostname=""`:       All(),
		`cluster="eu", node="0"`:                   All(),
		`cluster="eu", node="0", Hostname="n1"`:    Of(eu1),
		`cluster="", node="n1"`:                    Of(node("", "n1")),
	} {
		require.Equal(t, want, matching(selector), selector)
	}
	// A very long list of nodes prunes nothing; see maxPairs.
	var many string
	for i := range 3 * Count {
		many += fmt.Sprintf("|n%d", i)
	}
	require.Equal(t, All(), matching(`cluster="eu", node=~"x`+many+`"`))
}

func TestMatchingNoFalseNegatives(t *testing.T) {
	cases := uint64(100_000) // Few of them prune any slot.
	if testing.Short() {
		cases /= 10
	}
	k := DefaultKeys()
	values := []string{"", "", "n1", "n2", "n3", "0"}
	names := []string{"cluster", "node", "Hostname", "hostname", "kubernetes_node", "replica", "x"}
	patterns := []string{"n1", "n1|n2", "n[12]|", "n.", ".*", "", "(?i)N1", "n1|n3", "0|n1"}
	narrowed := 0
	for seed := range cases {
		rnd := rand.New(rand.NewPCG(seed, 1))
		lset := map[string]string{}
		var pairs []string
		for _, name := range names {
			if v := values[rnd.IntN(len(values))]; v != "" {
				lset[name] = v
				pairs = append(pairs, name, v)
			}
		}
		var matchers []*labels.Matcher
		for range rnd.IntN(6) {
			name := names[rnd.IntN(len(names)-1)]
			typ := labels.MatchType(rnd.IntN(4))
			value := values[rnd.IntN(len(values))]
			if rnd.IntN(2) == 0 {
				value = lset[name] // Makes an equality matcher accept the series.
			}
			if typ == labels.MatchRegexp || typ == labels.MatchNotRegexp {
				value = patterns[rnd.IntN(len(patterns))]
			}
			matchers = append(matchers, labels.MustNewMatcher(typ, name, value))
		}
		rejectsSeries := func(m *labels.Matcher) bool { return !m.Matches(lset[m.Name]) }
		if slices.ContainsFunc(matchers, rejectsSeries) {
			continue
		}

		set := k.Matching("a", matchers)
		slot := k.Slot("a", encodeLabels(pairs...))
		require.True(t, set.Has(slot), "%s is in slot %d, which %v excludes", pairs, slot, matchers)
		if set != All() {
			narrowed++
		}
	}
	// This bound is not derived. It only rejects a Matching that nearly always returns All, which would pass above.
	require.Greater(t, narrowed, int(cases/2000), "too few cases pruned any slot")
}

func TestKeysValidate(t *testing.T) {
	k := DefaultKeys()
	require.NoError(t, k.Validate())
	for wantErr, k := range map[string]Keys{
		"are required":            {Cluster: []string{"cluster"}},
		"is empty":                {Cluster: []string{"cluster"}, Node: []string{""}},
		"duplicate label cluster": {Cluster: []string{"cluster"}, Node: []string{"cluster"}},
	} {
		require.ErrorContains(t, k.Validate(), wantErr)
	}
}

func BenchmarkSlot(b *testing.B) {
	k := DefaultKeys()
	ls := encodeLabels("__name__", "DCGM_FI_DEV_GPU_TEMP", "UUID", "GPU-00000001-1f3a-4c5d-9e7b-000000000001",
		"Hostname", "gpu-node-0001", "cluster", "eu-1", "device", "nvidia0",
		"gpu", "0", "instance", "10.1.2.3:9400", "job", "dcgm-exporter", "modelName", "NVIDIA H100 80GB HBM3")
	b.Run("bytes", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			k.Slot("anonymous", ls)
		}
	})
	b.Run("labels", func(b *testing.B) {
		ls := decodeLabels(ls)
		b.ReportAllocs()
		for b.Loop() {
			k.SlotForLabels("anonymous", ls)
		}
	})
}
