package fleet

import (
	"math"
	"time"
)

// Demand is the number of GPUs that teams ask for, as a fraction of a cluster's. It follows a straight line, with daily
// and weekly cycles around it.
type Demand struct {
	At      time.Time
	Level   float64 // value of the line at At
	PerWeek float64 // its slope
}

func (d *Demand) trend(t int64) float64 {
	return d.Level + d.PerWeek*float64(t-d.At.UnixMilli())/float64(week)
}

// at returns the demand at t, which peaks at 15:00 UTC and on Wednesdays. The epoch is a Monday.
func (d *Demand) at(t int64) float64 {
	s := seconds(t - epoch)
	return d.trend(t) * (1 + 0.04*math.Cos(dailyFrequency*(s-15*3600)) + 0.04*math.Cos(weeklyFrequency*(s-2.5*86400)))
}

// gpusPerPendingPod is the size of all pods in a queue.
const gpusPerPendingPod = 4

// queueSource simulates what kube-state-metrics reports about the pods that wait for a node. They make up the
// difference between a cluster's demand and its jobs, as if quotas held them back. At least one is always waiting.
type queueSource struct {
	baseSource
	pods []*group // all that have been pending so far
}

var (
	podRequests = family{name: "kube_pod_container_resource_requests", kind: gauge, help: "Kubernetes metric."}
	podPhase    = family{name: "kube_pod_status_phase", kind: gauge, help: "Kubernetes metric."}
)

func (s *queueSource) refresh(t int64) bool {
	f := s.fleet
	queued := 0.0
	for i := range f.nodes {
		n := &f.nodes[i]
		if n.cluster != s.target.Name { // A queue's target is named after its cluster.
			continue
		}
		for gpu := range f.cfg.GPUsPerNode {
			queued += f.cfg.Demand.at(t) - boolToFloat(f.jobAt(n, gpu, t).holdsGPUs(t))
		}
	}

	pending := max(1, int(math.Round(queued/gpusPerPendingPod)))
	for len(s.pods) < pending {
		// 120 and 100 are arbitrary, and only select independent random numbers; see randKey.child.
		k := f.key.child(120).child(uint64(len(s.pods)))
		pod := []label{{"namespace", teams[k.child(100).pick(len(teams))]}, {"pod", "finetune-" + podSuffix(k, 5)}}
		requests := []label{{"container", "trainer"}, {"resource", "nvidia_com_gpu"}}
		g := newGroup(s.target.groupSpec(s.replica, pod), nil, []extraSeries{
			{family: &podRequests, name: podRequests.name, labels: requests},
			{family: &podPhase, name: podPhase.name, labels: []label{{"phase", "Pending"}}},
		})
		copy(g.vals, []float64{gpusPerPendingPod, 1}) // the values of the two series above
		s.pods = append(s.pods, g)
	}
	s.current = s.pods[:pending]
	return true
}
