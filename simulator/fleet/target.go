package fleet

import (
	"fmt"
	"slices"
)

// TargetKind identifies the exporter behind a target.
type TargetKind string

// Target kinds. The value is also the first segment of the target's path.
const (
	NodeTarget  TargetKind = "node"  // GPU exporter
	cduTarget   TargetKind = "cdu"   // coolant distribution unit of a rack
	trainTarget TargetKind = "train" // training processes on a node
	vllmTarget  TargetKind = "vllm"  // inference engines on a node
	hostTarget  TargetKind = "host"  // node_exporter-like

	kubeletTarget TargetKind = "kubelet" // cAdvisor and kube-state-metrics
	queueTarget   TargetKind = "queue"   // kube-state-metrics of a cluster's pending pods
	slurmTarget   TargetKind = "slurm"   // job-info.sh

	// With Config.KubePrometheus, these replace hostTarget and kubeletTarget.
	nodeExporterTarget TargetKind = "node-exporter"
	cadvisorTarget     TargetKind = "cadvisor"
	kubeStateTarget    TargetKind = "kube-state-metrics"
)

// Target is a scrape target.
type Target struct {
	Kind TargetKind
	// Name is the node, rack or cluster name. It is unique within the kind.
	Name string
	job  string

	fleet *Fleet
	key   randKey
	node  *gpuNode
	rack  *rack

	exporter exporter // set only in the copy that the method at returns
}

// at returns the target with the labels that it has at t, and the span in which it keeps them.
func (tg Target) at(t int64) (_ *Target, valid span) {
	if tg.Kind != NodeTarget {
		return &tg, always
	}
	tg.exporter, valid = tg.fleet.exporterAt(tg.node, t)
	return &tg, valid
}

// Path returns the URL path at which `fleetgen serve` exposes the target.
func (tg *Target) Path() string { return "/" + string(tg.Kind) + "/" + tg.Name + "/metrics" }

// Labels returns the target's service discovery labels at t, in Unix milliseconds, excluding external labels.
func (tg *Target) Labels(t int64) map[string]string {
	tg, _ = tg.at(t)
	ls := map[string]string{}
	for _, p := range tg.labels(noReplica) {
		ls[p.name] = p.value
	}
	return ls
}

var targetPorts = map[TargetKind]int{
	NodeTarget: 9400, cduTarget: 9500, trainTarget: 9600, vllmTarget: 8000, hostTarget: 9100,
	kubeletTarget: 10250, queueTarget: 8080, slurmTarget: 9100,
}

// ReplicaLabel is the external label that tells the Prometheus servers of an HA pair apart.
const ReplicaLabel = "prometheus_replica"

// noReplica replaces an HA replica number to request a target's own output, rather than what Prometheus stores.
const noReplica = -1

// groupSpec returns the specification of a group with the exporter labels ls, as seen by the given HA replica.
func (tg *Target) groupSpec(replica int, ls []label) groupSpec {
	if replica == noReplica {
		return groupSpec{exporter: ls}
	}
	target := tg.labels(replica)
	if tg.Kind == NodeTarget && tg.fleet.cfg.Convention == OperatorHonor {
		// With honorLabels, an exporter label replaces the target label of the same name.
		target = slices.DeleteFunc(target, func(t label) bool {
			return slices.ContainsFunc(ls, func(l label) bool { return l.name == t.name })
		})
	}
	return groupSpec{exporter: ls, target: target}
}

// labels returns the target labels, plus the HA replica's external labels unless replica is noReplica.
func (tg *Target) labels(replica int) []label {
	cfg := &tg.fleet.cfg
	ls := []label{{"job", tg.job}}
	switch {
	case tg.Kind == nodeExporterTarget, tg.Kind == cadvisorTarget, tg.Kind == kubeStateTarget:
		ls = append(ls, tg.kubePrometheusLabels()...)
	case tg.Kind == queueTarget:
		ls = append(ls, label{"cluster", tg.rack.cluster}, label{"region", tg.rack.region},
			label{"instance", fmt.Sprintf("kube-state-metrics:%d", targetPorts[tg.Kind])})
	case tg.Kind == slurmTarget:
		ls = append(ls, label{"cluster", tg.node.cluster},
			label{"instance", fmt.Sprintf("%s:%d", tg.node.address(), targetPorts[tg.Kind])})
	case tg.node != nil:
		n := tg.node
		address := n.address()
		if tg.Kind == NodeTarget {
			address = n.exporterAddress(tg.exporter)
		}
		ls = append(ls, label{"cluster", n.cluster}, label{"region", n.rack.region}, label{"node", n.name},
			label{"rack", n.rack.name}, label{"zone", n.rack.zone}, label{"partition", n.role.String()},
			label{"team", n.rack.team}, label{"instance", fmt.Sprintf("%s:%d", address, targetPorts[tg.Kind])})
		if tg.Kind == NodeTarget && cfg.Convention != Mixed {
			ls = cfg.Convention.targetLabels(n, address)
		}
		if tg.Kind == NodeTarget && cfg.Convention.isOperator() {
			// Each restart gives the pod a new name. The constants are arbitrary; see randKey.child.
			pod := "nvidia-dcgm-exporter-" + podSuffix(n.key.child(uint64(25+1000*tg.exporter.restarts)), 5)
			ls = append(ls, label{"namespace", "gpu-operator"}, label{"pod", pod},
				label{"container", "nvidia-dcgm-exporter"}, label{"endpoint", "gpu-metrics"},
				label{"service", "nvidia-dcgm-exporter"})
		}
	default: // A rack's cooling unit.
		ls = append(ls, label{"cluster", tg.rack.cluster}, label{"region", tg.rack.region},
			label{"rack", tg.rack.name}, label{"instance", fmt.Sprintf("cdu-%s:%d", tg.rack.name, targetPorts[tg.Kind])})
	}
	if replica == noReplica {
		return ls
	}
	return append(ls, label{"prometheus", "monitoring/k8s"}, label{ReplicaLabel, fmt.Sprint("prometheus-k8s-", replica)})
}

// address returns the node's static IP address.
func (n *gpuNode) address() string {
	return fmt.Sprintf("10.%d.%d.%d", 120+n.clusterIndex%100, n.indexInCluster>>8&255, n.indexInCluster&255)
}

// exporterAddress returns the IP address of the pod of the node's GPU exporter. Each node cycles through four
// addresses, so that every restart changes the instance label.
func (n *gpuNode) exporterAddress(e exporter) string {
	host := 4*n.indexInCluster + e.restarts%4
	return fmt.Sprintf("10.%d.%d.%d", 20+n.clusterIndex, host>>8&255, host&255)
}

func (f *Fleet) addTargets() {
	add := func(kind TargetKind, name, job string, n *gpuNode, r *rack) {
		k := f.key.child(100).child(uint64(len(f.targets)))
		f.targets = append(f.targets, Target{Kind: kind, Name: name, job: job, fleet: f, key: k, node: n, rack: r})
	}
	for i := range f.nodes {
		n := &f.nodes[i]
		add(NodeTarget, n.name, "dcgm-exporter", n, nil)
		if f.cfg.Training && n.role == roleTraining {
			add(trainTarget, n.name, "training", n, nil)
		}
		if f.cfg.VLLM && n.role == roleInference {
			add(vllmTarget, n.name, "vllm", n, nil)
		}
		if f.cfg.HostSeries > 0 {
			add(hostTarget, n.name, "node-exporter", n, nil)
		}
	}
	for _, r := range f.racks {
		if f.cfg.Cooling && r.liquid {
			add(cduTarget, r.name, "bms", nil, r)
		}
	}
	// A target's random key depends on its index. Add these last, so that enabling them does not affect other targets.
	for i := range f.nodes {
		n := &f.nodes[i]
		if f.cfg.KubePrometheus {
			add(nodeExporterTarget, n.name, "node-exporter", n, nil)
			add(cadvisorTarget, n.name, "kubelet", n, nil)
			add(kubeStateTarget, n.name, "kube-state-metrics", n, nil)
		} else if f.cfg.Kubelet {
			add(kubeletTarget, n.name, "kubelet", n, nil)
		}
	}
	for _, r := range f.racks {
		// Each cluster has one queue. Its first rack supplies the labels cluster and region.
		if f.cfg.Demand != nil && r.nodes[0].indexInCluster == 0 {
			add(queueTarget, r.cluster, "pending-pods", nil, r)
		}
	}
	for i := range f.nodes {
		n := &f.nodes[i]
		if len(n.slurmJobs) == 0 {
			continue
		}
		add(slurmTarget, n.name, "slurm", n, nil)
		if f.cfg.Training && n.role != roleTraining {
			add(trainTarget, n.name, "training", n, nil)
		}
	}
}

// Targets returns all scrape targets. The caller must not modify the slice.
func (f *Fleet) Targets() []Target { return f.targets }

// newSource returns the target's source for an HA replica, or for a Page if replica is noReplica.
func (tg *Target) newSource(replica int) source {
	base := baseSource{fleet: tg.fleet, node: tg.node, target: tg, replica: replica}
	switch tg.Kind {
	case NodeTarget:
		return newDCGMSource(base)
	case cduTarget:
		return newCoolingSource(base)
	case trainTarget:
		return &trainingSource{baseSource: base}
	case vllmTarget:
		return &vllmSource{baseSource: base}
	case kubeletTarget:
		return &kubeletSource{baseSource: base}
	case slurmTarget:
		return &slurmSource{baseSource: base}
	case queueTarget:
		return &queueSource{baseSource: base}
	case nodeExporterTarget:
		return newCaptureSource(base, newHostSource(base, kubePrometheusHostSeries))
	case cadvisorTarget, kubeStateTarget:
		return newCaptureSource(base, &kubeletSource{baseSource: base})
	default:
		return newHostSource(base, tg.fleet.cfg.HostSeries)
	}
}
