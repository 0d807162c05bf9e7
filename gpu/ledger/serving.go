package ledger

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/signal"
)

// These series have the charged time and the energy of the replicas whose tokens were counted in a step, by the model
// that they serve. Dividing them by signal.MetricServedTokens gives what a token takes.
const (
	ServedSeconds = "varve:ledger_served_seconds"
	ServedJoules  = "varve:ledger_served_joules"
)

// servingTime is an entry of a workload that serves a model.
type servingTime struct {
	owner           *allocation.Owner
	model           string // Of the GPU.
	seconds, joules float64
	isBilled        bool
}

// replicaOf names the pods that serve requests together. In a group of several, only the leader counts tokens.
func replicaOf(o *allocation.Owner) string { return cmp.Or(o.Peers.Replica(), o.Key.Name) }

// noteServing keeps an entry for recordServing, if its workload has counted tokens.
func (l *ledger) noteServing(cluster string, t servingTime) {
	w := allocation.Job{Cluster: cluster, PeerGroup: t.owner.Peers}.Workload()
	if report := l.reports[w]; report != nil && len(report.Models) > 0 {
		l.serving[w] = append(l.serving[w], t)
	}
}

// recordServing books the time of each replica to the models whose tokens it has counted, in equal parts.
func (l *ledger) recordServing() {
	for w, times := range l.serving {
		replicas := map[string]string{} // By pod.
		for _, t := range times {
			replicas[t.owner.Key.Name] = replicaOf(t.owner)
		}
		// Metrics that name no pod, as those of a Slurm job, stand for the whole workload. A pod that holds no GPU, such as
		// one that has just ended, stands for none of it.
		const whole = ""
		models := map[string][]string{}
		for _, served := range l.reports[w].Models {
			if replica, holdsGPUs := replicas[served.Pod]; holdsGPUs || served.Pod == "" || times[0].owner.Key.IsJob() {
				models[replica] = append(models[replica], served.Model)
			}
		}
		for _, t := range times {
			if !t.isBilled {
				continue
			}
			own := slices.Concat(models[replicaOf(t.owner)], models[whole])
			slices.Sort(own)
			own = slices.Compact(own)
			for _, name := range own {
				l.labels = append(l.labels[:0], "cluster", w.Cluster, "model", t.model, signal.ServedModelLabel, name)
				l.labels = t.owner.AppendWorkloadLabels(l.labels)
				l.out.AddTotal(ServedSeconds, t.seconds/float64(len(own)), l.labels...)
				l.out.AddTotal(ServedJoules, t.joules/float64(len(own)), l.labels...)
			}
		}
	}
}
