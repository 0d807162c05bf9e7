package failure

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/source"
)

// Name moves the stage's state to the clusters that have just got a name. Failures keep their IDs.
func (t *Tracker) Name(naming allocation.Naming) {
	for _, f := range t.failures {
		f.Cluster = naming.OfNode(f.Cluster, f.Node)
	}
	allocation.Rekey(t.nodes, func(key source.NodeKey, _ *node) source.NodeKey {
		key.Cluster = naming.OfNode(key.Cluster, key.Node)
		return key
	})
	for key, n := range t.nodes {
		n.key = key
	}
	allocation.Rekey(t.blocks, func(key blockKey, b block) blockKey {
		key.job.Cluster = naming.OfWorkload(key.job.Cluster, key.job.WorkloadKey)
		if isOfJob := b.failure != nil && b.failure.Node == ""; isOfJob {
			b.failure.Cluster = cmp.Or(b.failure.Cluster, key.job.Cluster)
		}
		return key
	})
	allocation.Rekey(t.victims, func(w allocation.Workload, f *Failure) allocation.Workload {
		w.Cluster = f.Cluster
		return w
	})
}

// clusterAmong returns the cluster of the verdict's subject. One that has been given without a cluster goes on to apply
// once its subject has got one, unless several clusters have a node or a workload of that name.
func (v *Verdict) clusterAmong(held *allocation.Tracker) string {
	if v.Cluster != "" {
		return v.Cluster
	}
	workload := source.WorkloadKey{Namespace: v.Namespace, Name: v.Workload}
	isHeld := func(l allocation.Lease) bool { return l.Peers.WorkloadKey == workload }
	clusters := map[string]bool{}
	only := ""
	for _, d := range held.GPUs {
		if (v.Node != "" && d.Node == v.Node) || (v.Workload != "" && slices.ContainsFunc(d.Leases, isHeld)) {
			clusters[d.Cluster], only = true, d.Cluster
		}
	}
	if len(clusters) > 1 {
		return ""
	}
	return only
}
