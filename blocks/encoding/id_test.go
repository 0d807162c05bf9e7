package encoding

import (
	"cmp"
	"fmt"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"
)

// node_exporter numbers NUMA nodes in a label called node. Such a value is no host name, so instance identifies the
// server. Shifting out gpuBits leaves the part of the locality that the series of a server share.
func TestLocalityIgnoresNUMANode(t *testing.T) {
	var h Hasher
	locality := func(pairs ...string) uint64 { return h.ID(labels.FromStrings(pairs...)).Locality }
	require.Equal(t, locality("instance", "a")>>gpuBits, locality("instance", "a", "node", "0")>>gpuBits)
	require.NotEqual(t, locality("instance", "a", "node", "0"), locality("instance", "b", "node", "0"))
	require.NotEqual(t, locality("gpu", "0"), locality("gpu", "1"))
}

// Files are sorted by Locality first, and that ignores usualReplicaLabels even if Hasher.Without is empty.
func TestHAReplicasAreAdjacent(t *testing.T) {
	var h Hasher
	id := func(le, replica string) ID { return h.ID(labels.FromStrings("le", le, "prometheus_replica", replica)) }
	require.NotEqual(t, id("1", "a"), id("1", "b"))
	require.Equal(t, id("1", "a").Locality, id("1", "b").Locality)
	require.NotEqual(t, id("1", "a").Locality, id("2", "a").Locality)
}

func TestShards(t *testing.T) {
	h := Hasher{Without: []string{"replica"}}
	id := func(pairs ...string) ID { return h.ID(labels.FromStrings(pairs...)) }
	// index returns the one shard of count that holds id.
	index := func(id ID, count uint32) (found uint32) {
		for found < count && !(Shard{found, count}).Contains(id) {
			found++
		}
		for i := range count {
			require.Equal(t, cmp.Compare(found, i), Shard{i, count}.Compare(id))
		}
		require.Less(t, found, count)
		return found
	}

	const n = 3200
	var nodes, pods [16]int
	var thirds [3]int
	for i := range n {
		name := fmt.Sprint("name-", i)
		gpu := id("cluster", "c", "node", name, "UUID", "GPU-1", "instance", "a:9400", "namespace", "ml", "replica", "a")
		host := id("cluster", "c", "Hostname", name, "instance", "b:9100", "replica", "b")
		require.Equal(t, index(gpu, MaxShards), index(host, MaxShards), "all series of a node share a shard")
		require.EqualValues(t, gpu.Locality>>60, index(gpu, 16), "a shard is a prefix")
		require.True(t, Shard{}.Contains(gpu))
		nodes[index(gpu, 16)]++
		thirds[index(gpu, 3)]++
		// Series without a node are spread by namespace, even though they all come from one target.
		pods[index(id("cluster", "c", "instance", "kube-state-metrics:8080", "namespace", name), 16)]++
	}
	// With a uniform hash, the standard deviation is 7% for a sixteenth of the series and 2.5% for a third. The
	// tolerances are loose multiples of that.
	for i := range nodes {
		require.InEpsilon(t, n/16, nodes[i], 0.25)
		require.InEpsilon(t, n/16, pods[i], 0.25)
		require.InEpsilon(t, n/3, thirds[i%3], 0.15)
	}

	require.NoError(t, Shard{}.Validate())
	for _, s := range []Shard{{1, 0}, {4, 4}, {0, MaxShards + 1}} {
		require.Error(t, s.Validate())
	}
}
