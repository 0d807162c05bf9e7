package source

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/series"
)

// A Name must behave like the labels it encodes, including names on both sides of __name__, values with multi-byte
// lengths, and series without a metric name.
func TestNameMatchesLabels(t *testing.T) {
	names := []string{"Hostname", "UUID", "__name__", "cluster", "replica", strings.Repeat("z", 130)}
	// With 116 bytes of value, a label has about 128, from where its length takes two bytes. An empty value omits it.
	values := []string{"", "", "a", "aa", "b", strings.Repeat("a", 116), strings.Repeat("a", 20_000)}
	rng := rand.New(rand.NewPCG(1, 2))
	b := labels.NewScratchBuilder(0)
	var all []labels.Labels
	for range 150 {
		b.Reset()
		for _, name := range names {
			if value := values[rng.IntN(len(values))]; value != "" {
				b.Add(name, value)
			}
		}
		all = append(all, b.Labels())
	}
	var builder LabelsBuilder
	parse := func(ls labels.Labels) Name { return ParseName(series.AppendLabels(nil, ls)) }
	for _, ls := range all {
		n := parse(ls)
		require.Equal(t, series.AppendLabels(nil, ls), n.AppendLabelBytes(nil))
		require.True(t, labels.Equal(labels.NewBuilder(ls).Del("__name__").Labels(), builder.Build(n.Set.Append(nil))))
		for _, name := range append(names, "absent") {
			require.Equal(t, ls.Get(name), n.Get(name))
		}
		// A label set caches its last ID, so the first identity is repeated after the others.
		for _, without := range [][]string{nil, {"replica"}, {"UUID", "replica"}, nil} {
			want := labels.NewBuilder(ls).Del(without...).Labels()
			var replica []string
			for _, name := range without {
				replica = append(replica, ls.Get(name))
			}
			list, err := NewList(Request{Identity: Identity{ReplicaLabels: without}, LabelsOnly: true}, []Name{n}, nil)
			require.NoError(t, err)
			require.Equal(t, new(encoding.Hasher).ID(want), list.Batches[0].Refs[0].ID)
			require.Equal(t, []string{strings.Join(replica, "\xff")}, list.HAReplicas())
		}
	}
}

// A TSDB block needs its series in the order of labels.Compare.
func TestSetKeyCompareAgreesWithLabels(t *testing.T) {
	// All combinations of names on both sides of __name__. The encoding starts with lengths, so the long value would sort
	// last if bytes were compared.
	sets := [][]string{{"__name__", "m"}}
	for _, name := range []string{"AA", "B", "a", "aa"} {
		for _, pairs := range sets {
			for _, value := range []string{"x", strings.Repeat("x", 200), "y"} {
				sets = append(sets, slices.Concat(pairs, []string{name, value}))
			}
		}
	}
	all := make([]labels.Labels, len(sets))
	keys := make([]SetKey, len(sets))
	for i, pairs := range sets {
		all[i] = labels.FromStrings(pairs...)
		_, keys[i] = Split(series.AppendLabels(nil, all[i]))
	}
	for i, a := range all {
		for k, b := range all {
			want := cmp.Compare(labels.Compare(a, b), 0)
			require.Equal(t, want, keys[i].Compare(keys[k]), "%s and %s", a, b)
		}
	}
}

func TestLabelSetKeepsTwoIdentities(t *testing.T) {
	name := ParseName(series.FromStrings("__name__", "x", "node", "n1", "replica", "a", "zone", "z"))
	identifier := func(replicaLabels ...string) *Identifier {
		return NewIdentifier(Identity{ReplicaLabels: replicaLabels}, "x")
	}
	identifiers := []*Identifier{identifier(), identifier("replica"), identifier("zone")}
	var keys []NameKey
	for _, i := range identifiers {
		keys = append(keys, i.NameKey(name))
	}
	require.NotEqual(t, keys[0], keys[1])
	require.NotEqual(t, keys[1], keys[2])

	alternate := func() {
		identifiers[1].NameKey(name)
		identifiers[2].NameKey(name)
	}
	require.Zero(t, testing.AllocsPerRun(10, alternate))
	for _, n := range []int{1, 2, 0, 2, 1} {
		require.Equal(t, keys[n], identifiers[n].NameKey(name))
	}
}
