package activity

import "cmp"

// Name moves the stage's state to the clusters that its GPUs have just got; see allocation.Naming.
func (t *Tracker) Name() {
	for d, tasks := range t.tasks {
		for i := range tasks {
			tasks[i].Job.Cluster = cmp.Or(tasks[i].Job.Cluster, d.Cluster)
		}
	}
}
