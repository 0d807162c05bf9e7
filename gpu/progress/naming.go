package progress

import "github.com/varvedb/varve/gpu/allocation"

// Name moves the stage's state to the clusters that have just got a name.
func (t *Tracker) Name(n allocation.Naming) {
	allocation.Rekey(t.trainers, func(w allocation.Workload, _ *trainer) allocation.Workload {
		w.Cluster = n.OfWorkload(w.Cluster, w.WorkloadKey)
		return w
	})
	allocation.Rekey(t.stuckSince, func(s server, _ float64) server {
		s.cluster = n.OfWorkload(s.cluster, s.WorkloadKey)
		return s
	})
}
