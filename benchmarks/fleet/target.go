package fleet

import "fmt"

// TargetKind identifies the exporter behind a target.
type TargetKind string

// Target kinds. The value is also the first segment of the target's path.
const (
	NodeTarget  TargetKind = "node"  // dcgm-exporter
	cduTarget   TargetKind = "cdu"   // coolant distribution unit of a rack
	trainTarget TargetKind = "train" // training ranks of a node
	vllmTarget  TargetKind = "vllm"  // inference engines of a node
	hostTarget  TargetKind = "host"  // node_exporter-like

	ncclTarget   TargetKind = "nccl"   // NCCL Inspector's dumps of a node's ranks
	tritonTarget TargetKind = "triton" // Triton servers of a node
)

// Target is a scrape target.
type Target struct {
	Kind TargetKind
	// Name is the node or rack name. It is unique within the kind.
	Name string
	job  string

	f    *Fleet
	key  key
	node *gpuNode
	rack *rack
}

// Path returns the URL path at which `fleetgen serve` exposes the target.
func (tg *Target) Path() string { return "/" + string(tg.Kind) + "/" + tg.Name + "/metrics" }

// Labels returns the target's service discovery labels at t (Unix milliseconds), excluding external labels.
func (tg *Target) Labels(t int64) map[string]string {
	var e exporter
	if tg.node != nil {
		e, _ = tg.f.exporterAt(tg.node, t)
	}
	ls := map[string]string{}
	for _, p := range tg.labels(-1, e) {
		ls[p.name] = p.value
	}
	return ls
}

var ports = map[TargetKind]int{
	NodeTarget: 9400, cduTarget: 9500, trainTarget: 9600, vllmTarget: 8000, hostTarget: 9100,
	ncclTarget: 9101, tritonTarget: 8002,
}

// groupSpec returns the specification of a group with the exporter labels ls, as scraped by an HA replica or, if
// replica is negative, as exposed on a Page.
func (tg *Target) groupSpec(replica int, e exporter, ls []pair) groupSpec {
	return groupSpec{page: replica < 0, exporter: ls, target: tg.labels(replica, e)}
}

// labels returns the target labels, plus the HA replica's external labels unless replica is negative.
func (tg *Target) labels(replica int, e exporter) []pair {
	cfg := &tg.f.cfg
	ls := []pair{{"job", tg.job}}
	if n := tg.node; n != nil {
		address := e.ip
		if tg.Kind != NodeTarget {
			address = n.address()
		}
		ls = append(ls, pair{"cluster", n.cluster}, pair{"region", n.region}, pair{"node", n.name},
			pair{"rack", n.rack}, pair{"zone", n.zone}, pair{"partition", n.partition}, pair{"team", n.team},
			pair{"instance", fmt.Sprintf("%s:%d", address, ports[tg.Kind])})
		if cfg.Kubernetes && tg.Kind == NodeTarget {
			ls = append(ls, pair{"namespace", "gpu-operator"}, pair{"pod", e.pod},
				pair{"container", "nvidia-dcgm-exporter"}, pair{"endpoint", "gpu-metrics"},
				pair{"service", "nvidia-dcgm-exporter"})
		}
	} else {
		ls = append(ls, pair{"cluster", tg.rack.cluster}, pair{"region", tg.rack.region},
			pair{"rack", tg.rack.name}, pair{"instance", fmt.Sprintf("cdu-%s:%d", tg.rack.name, ports[tg.Kind])})
	}
	if replica < 0 {
		return ls
	}
	replicaName := fmt.Sprintf("%s%d", cfg.ReplicaPrefix, replica)
	return append(ls, pair{"prometheus", "monitoring/k8s"}, pair{cfg.ReplicaLabel, replicaName})
}

// address returns the node's static IP address.
func (n *gpuNode) address() string {
	return fmt.Sprintf("10.%d.%d.%d", 120+n.clusterIndex%100, n.local>>8&255, n.local&255)
}

func (f *Fleet) addTargets() {
	add := func(kind TargetKind, name, job string, n *gpuNode, r *rack) {
		k := f.key.with(100).with(uint64(len(f.targets)))
		f.targets = append(f.targets, Target{Kind: kind, Name: name, job: job, f: f, key: k, node: n, rack: r})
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
	for i := range f.racks {
		if r := &f.racks[i]; f.cfg.Cooling && r.liquid {
			add(cduTarget, r.name, "bms", nil, r)
		}
	}
	// Keys depend on the target index, so add these optional targets last to leave the others unchanged.
	for i := range f.nodes {
		n := &f.nodes[i]
		if f.cfg.NCCL && n.role == roleTraining {
			add(ncclTarget, n.name, "nccl-inspector", n, nil)
		}
		if f.cfg.Triton && n.role == roleInference {
			add(tritonTarget, n.name, "triton", n, nil)
		}
	}
}

// Targets returns all scrape targets. The caller must not modify the slice.
func (f *Fleet) Targets() []Target { return f.targets }

// newSource returns the target's source for an HA replica, or for a Page if replica is negative.
func (tg *Target) newSource(replica int) source {
	switch tg.Kind {
	case NodeTarget:
		return newDCGMSource(tg.f, tg, replica)
	case cduTarget:
		return newCoolingSource(tg.f, tg, replica)
	case trainTarget:
		return newTrainingSource(tg.f, tg, replica)
	case vllmTarget:
		return newVLLMSource(tg.f, tg, replica)
	case ncclTarget:
		return newNCCLSource(tg.f, tg, replica)
	case tritonTarget:
		return newTritonSource(tg.f, tg, replica)
	default:
		return newHostSource(tg.f, tg, replica)
	}
}
