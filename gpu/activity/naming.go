package activity

import (
	"cmp"

	"github.com/varvedb/varve/gpu/allocation"
)

// Name moves the stage's state to the clusters that its GPUs have just got; see allocation.Naming.
func (t *Tracker) Name() {
	clusters := map[string]string{} // By GPU.
	for d, tasks := range t.tasks {
		clusters[d.ID] = d.Cluster
		for i := range tasks {
			tasks[i].Job.Cluster = cmp.Or(tasks[i].Job.Cluster, d.Cluster)
		}
	}
	allocation.Rekey(t.hangs, func(key taskKey, _ hang) taskKey {
		key.job.Cluster = cmp.Or(key.job.Cluster, clusters[key.gpuID])
		return key
	})
}
