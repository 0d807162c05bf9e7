package allocation

import (
	"cmp"
	"maps"
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// Naming says what belongs to a cluster that has just got its first name, as when a second site appears. Each stage
// moves its state to the new name, so that nothing ends or begins because of it.
type Naming struct {
	nodes     map[string]string
	workloads map[source.WorkloadKey]string
	rest      string // For what has no GPU in the GPU inventory, if all unnamed GPUs have got this one name.
}

// OfNode returns the cluster of a node that has been in the given one so far.
func (n Naming) OfNode(cluster, node string) string {
	if cluster != "" {
		return cluster
	}
	return cmp.Or(n.nodes[node], n.rest)
}

// OfWorkload is like OfNode for a pod, a job or a workload.
func (n Naming) OfWorkload(cluster string, key source.WorkloadKey) string {
	if cluster != "" {
		return cluster
	}
	return cmp.Or(n.workloads[key], n.rest)
}

// Rekey moves the values of a map to their new keys, unless those are taken.
func Rekey[K comparable, V any](m map[K]V, newKey func(K, V) K) {
	for key, v := range maps.Clone(m) {
		to := newKey(key, v)
		if _, isTaken := m[to]; !isTaken {
			m[to] = v
			delete(m, key)
		}
	}
}

// Name moves the stage's state to the clusters that some nodes have got, and must precede Run.
func (t *Tracker) Name(nodes map[string]string) Naming {
	n := Naming{nodes: nodes, workloads: map[source.WorkloadKey]string{}}
	names := map[string]bool{}
	for _, d := range t.GPUs {
		if d.Host.Cluster != "" {
			continue
		}
		names[d.Cluster] = true
		for _, l := range d.Leases {
			for _, key := range []source.WorkloadKey{l.Key, l.Peers.WorkloadKey} {
				n.workloads[key] = max(n.workloads[key], d.Cluster)
			}
		}
	}
	if len(names) == 1 {
		n.rest = slices.Collect(maps.Keys(names))[0]
	}
	Rekey(t.Hosts, func(key source.NodeKey, _ *Host) source.NodeKey {
		return source.NodeKey{Cluster: n.OfNode(key.Cluster, key.Node), Node: key.Node}
	})
	// The exporters may still state no cluster, so these keep their old keys too.
	for key, lastJob := range maps.Clone(t.jobHosts) {
		for name := range names {
			named := jobHostKey{cmp.Or(key.cluster, name), key.stem}
			t.jobHosts[named] = max(t.jobHosts[named], lastJob)
		}
	}
	return n
}
