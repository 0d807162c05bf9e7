package signal

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// directory finds the nodes, racks and workloads of the GPU inventory by the names that signals have for them. It is
// valid for one step.
type directory struct {
	step     *source.Step
	gpus     []*allocation.GPU
	nodes    map[source.NodeKey]*subject
	subjects map[name][]*subject
	hosts    map[string][]*source.Row // By Row.Node.
}

// subject is a node, a rack or a workload.
type subject struct {
	cluster, rack, node string
	workload            allocation.Workload
	labels              []string // Of that workload, as in the ledger.
}

// name is a name of a subject within its cluster.
type name struct {
	kind        nameKind
	scope, name string
}

type nameKind int

const (
	address      nameKind = iota // That of the exporter of a node, without a scope.
	rackName                     // A rack, without a scope.
	jobName                      // A batch job, without a scope.
	podName                      // A pod, with or without the scope of its namespace.
	workloadName                 // A workload in the scope of its namespace.
	gpuName                      // A GPU's index, or "" for any, in the scope of its node. It names its workloads.
)

// newDirectory indexes the GPU inventory.
func newDirectory(step *source.Step, gpus []*allocation.GPU, signals []*source.Row, out *output.Writer) *directory {
	dir := &directory{step: step, gpus: gpus, subjects: map[name][]*subject{}, hosts: map[string][]*source.Row{}}
	var wanted source.Trait
	for _, r := range signals {
		wanted |= r.Traits
		if r.Traits&source.OfHost != 0 && r.Advance(step.Time) {
			node := r.Node(&step.Config)
			dir.hosts[node] = append(dir.hosts[node], r)
		}
	}
	dir.addNodesAndRacks()
	if wanted&source.OfWorkload != 0 {
		dir.addWorkloads(out)
	}
	return dir
}

func (dir *directory) addNodesAndRacks() {
	nodes := map[source.NodeKey]*subject{}
	dir.nodes = nodes
	racks := map[string]*subject{} // By cluster, because a rack is looked up only to learn its cluster.
	for _, d := range dir.gpus {
		key := source.NodeKey{Cluster: d.Cluster, Node: d.Node}
		if nodes[key] == nil {
			nodes[key] = &subject{cluster: d.Cluster, node: d.Node}
			if racks[d.Cluster] == nil {
				racks[d.Cluster] = &subject{cluster: d.Cluster}
			}
		}
		node := nodes[key]
		node.rack = max(node.rack, d.Rack) // If its GPUs disagree, any rack beats none, whatever their order.
		dir.add(racks[d.Cluster], name{kind: rackName, name: d.Rack})
		for _, r := range d.Info {
			if d.Current(r) {
				dir.add(node, name{kind: address, name: r.Host()})
			}
		}
	}
}

// addWorkloads indexes the workloads that hold a GPU. Their own metrics go on while its exporter is silent.
func (dir *directory) addWorkloads(out *output.Writer) {
	workloads := map[uint64]*subject{} // By the hash of their labels.
	var pairs []string
	add := func(d *allocation.GPU, o *allocation.Owner, pod source.WorkloadKey) {
		pairs = o.AppendWorkloadLabels(append(pairs[:0], "cluster", d.Cluster))
		hash := out.Hash("", pairs)
		if workloads[hash] == nil {
			workloads[hash] = &subject{cluster: d.Cluster, workload: d.JobOf(o).Workload(), labels: slices.Clone(pairs)}
		}
		// A signal may name the holder, its pod with or without a namespace, the workload, or only where it runs.
		if o.Key.IsJob() {
			dir.add(workloads[hash], name{kind: jobName, name: o.Key.Name})
		}
		dir.add(workloads[hash],
			name{kind: podName, scope: o.Key.Namespace, name: o.Key.Name},
			name{kind: podName, scope: pod.Namespace, name: pod.Name},
			name{kind: podName, name: pod.Name},
			name{kind: workloadName, scope: o.Peers.Namespace, name: o.Peers.Name},
			name{kind: gpuName, scope: d.Node, name: d.Index},
			name{kind: gpuName, scope: d.Node},
		)
	}
	for _, d := range dir.gpus {
		for _, h := range d.Holders {
			if h.IsNamed() {
				add(d, h.Owner, h.Row.Claims().Pod)
			}
		}
		for _, l := range d.Leases {
			if len(d.Holders) == 0 && l.Pays() {
				add(d, l.Owner, l.Key)
			}
		}
	}
}

// add keeps at most two subjects of a cluster under one name, which is enough to make the name ambiguous.
func (dir *directory) add(s *subject, names ...name) {
	for _, n := range names {
		if n.name == "" && n.kind != gpuName { // The empty gpuName stands for any GPU of a node.
			continue
		}
		others := 0
		for _, other := range dir.subjects[n] {
			if other.cluster == s.cluster {
				others++
			}
		}
		isAmbiguous := others >= 2
		if !isAmbiguous && !slices.Contains(dir.subjects[n], s) {
			dir.subjects[n] = append(dir.subjects[n], s)
		}
	}
}

// find returns the subject of the first name that is not ambiguous, or nil. Either side may lack the cluster.
func (dir *directory) find(cluster string, names ...name) *subject {
	for _, n := range names {
		var exact, possible []*subject
		for _, s := range dir.subjects[n] {
			if s.cluster == cluster {
				exact = append(exact, s)
			}
			if s.cluster == "" || cluster == "" {
				possible = append(possible, s)
			}
		}
		if len(exact) == 1 {
			return exact[0]
		}
		if len(exact) == 0 && len(possible) == 1 {
			return possible[0]
		}
	}
	return nil
}

// nodeOf returns the node of a row, and the time at which it booted or 0. A node without GPUs gets the row's own
// labels.
func (dir *directory) nodeOf(r *source.Row) (_ *subject, bootTime int64) {
	cluster := dir.step.SenderCluster(r)
	node := r.Node(&dir.step.Config)
	host := r.Host()
	hostName := r.First(r.Labels.Host)
	for _, h := range dir.step.InCluster(dir.hosts[node], cluster) {
		hostName = max(hostName, h.First(h.Labels.Host)) // Any name beats none, whatever the order of the rows.
		if h.Field == source.FieldHostBoot {
			bootTime = max(bootTime, source.Millis(h.Value))
		}
	}

	for _, known := range []string{node, hostName, source.ShortName(node), source.ShortName(hostName)} {
		if key, ok := dir.step.FindNode(source.NodeKey{Cluster: cluster, Node: known}); ok && dir.nodes[key] != nil {
			return dir.nodes[key], bootTime
		}
		if found := dir.find(cluster, name{kind: address, name: known}); found != nil {
			return found, bootTime
		}
	}
	// The address of the scrape target counts only for a node that has no other name.
	if found := dir.find(cluster, name{kind: address, name: host}); found != nil && found.node == host {
		return found, bootTime
	}
	if node == host {
		node = cmp.Or(hostName, host)
	}
	return &subject{cluster: cluster, rack: r.First(dir.step.Config.RackLabels), node: node}, bootTime
}

// bootGrace is how long after a boot the ports of a node are ignored. Their links come up, their counters start again,
// and their devices may have swapped names.
const bootGrace = 10 * time.Minute

// locatePort sets the labels of a row's port, and reports whether the port is watched.
func (dir *directory) locatePort(key *signalKey, r *source.Row) bool {
	node, bootTime := dir.nodeOf(r)
	key.cluster = node.cluster
	key.node = node.node
	key.rack = node.rack
	key.kind = r.Kind
	key.device = r.First(r.Labels.Device)
	key.port = r.First(r.Labels.Port)
	excluded := r.ExcludedDevices.Matches(key.device) || r.ExcludedDevices.Matches(key.node+"/"+key.device)
	nearBoot := max(dir.step.Time-bootTime, bootTime-dir.step.Time) <= bootGrace.Milliseconds()
	return !excluded && !nearBoot
}

// locateLoop sets the labels of a row's coolant loop.
func (dir *directory) locateLoop(key *signalKey, r *source.Row) {
	key.cluster = dir.step.SenderCluster(r)
	key.rack = cmp.Or(r.First(r.Labels.Rack), r.First(dir.step.Config.RackLabels))
	key.cdu = r.First(r.Labels.CDU)
	key.loop = r.First(r.Labels.Loop)
	if key.rack == "" {
		key.cdu = cmp.Or(key.cdu, r.Host())
	}
	if rack := dir.find(key.cluster, name{kind: rackName, name: key.rack}); rack != nil {
		key.cluster = rack.cluster
	}
}

// workloadOf returns the workload of a row, or nil. It goes by the row's node and GPU only if the row names no job or
// pod: a job that has ended, or a pod without GPUs, is not the workload that has the GPUs of its node.
func (dir *directory) workloadOf(r *source.Row) *subject {
	node, _ := dir.nodeOf(r)
	if c := r.Claims(); c.Job != "" || c.Pod.Name != "" {
		// The pod's stem may be the name of its workload.
		return dir.find(cmp.Or(dir.step.SenderCluster(r), node.cluster), name{kind: jobName, name: c.Job},
			name{podName, c.Pod.Namespace, c.Pod.Name}, name{workloadName, c.Pod.Namespace, c.Stem().Name})
	}
	return dir.find(node.cluster, name{gpuName, node.node, r.First(r.Labels.Index)})
}
