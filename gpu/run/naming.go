package run

import (
	"cmp"

	"github.com/varvedb/varve/gpu/allocation"
)

// Name moves the stage's state to the clusters that have just got a name.
func (t *Tracker) Name(n allocation.Naming) {
	allocation.Rekey(t.runs, func(w allocation.Workload, r *run) allocation.Workload {
		w.Cluster = cmp.Or(n.OfWorkload(w.Cluster, w.WorkloadKey), n.OfNode(w.Cluster, r.node))
		return w
	})
	for w, r := range t.runs {
		r.beganUnnamed = r.beganUnnamed || w != r.Workload
		r.Workload = w
	}
}
