package gpu

import (
	"cmp"
	"net/netip"
	"slices"
	"strings"
	"time"
)

// directory finds the nodes, racks and workloads of the inventory by the names that signals have for them. It is valid
// for one step.
// A signal is a field of a network port, a coolant loop or a workload, as opposed to a GPU (see signal.go). A row is
// one input series. The holder of a GPU is the pod or job to which it is allocated.
type directory struct {
	*tracker
	subjects map[name][]*subject
	hosts    map[string][]*row // By row.node.
}

// subject is a node, a rack or a workload.
type subject struct {
	cluster, rack, node string
	labels              []string // Of a workload, as in the ledger.
}

// name is a name of a subject within its cluster.
type name struct {
	kind        nameKind
	scope, name string
}

type nameKind int

const (
	nodeName     nameKind = iota // The name or the address of a node, without a scope.
	rackName                     // A rack, without a scope.
	holderName                   // A pod in the scope of its namespace, or a pod or job without a scope.
	workloadName                 // A workload in the scope of its namespace.
	gpuName                      // A GPU's index, or "" for any, in the scope of its node. It names its workloads.
)

// newDirectory indexes the inventory. It uses only what every ruler knows of all GPUs.
func (t *tracker) newDirectory(signals []*row, out *output) *directory {
	dir := &directory{tracker: t, subjects: map[name][]*subject{}, hosts: map[string][]*row{}}
	var wanted trait
	for _, r := range signals {
		wanted |= r.traits
		if r.traits&ofHost == 0 {
			continue
		}
		if _, ok := r.advance(t.time, ignorePrevious); ok {
			node := r.node(&t.cfg)
			dir.hosts[node] = append(dir.hosts[node], r)
		}
	}
	dir.addNodesAndRacks()
	if wanted&ofWorkload != 0 {
		dir.addWorkloads(out)
	}
	return dir
}

func (dir *directory) addNodesAndRacks() {
	nodes := map[nodeKey]*subject{}
	racks := map[string]*subject{} // By cluster, because a rack is looked up only to learn its cluster.
	for _, d := range dir.order {
		key := nodeKey{d.cluster, d.node}
		if nodes[key] == nil {
			nodes[key] = &subject{cluster: d.cluster, node: d.node}
			if racks[d.cluster] == nil {
				racks[d.cluster] = &subject{cluster: d.cluster}
			}
			dir.add(nodes[key], name{kind: nodeName, name: d.node}, name{kind: nodeName, name: shortName(d.node)})
		}
		node := nodes[key]
		node.rack = max(node.rack, d.rack) // If its GPUs disagree, any rack beats none, whatever their order.
		dir.add(racks[d.cluster], name{kind: rackName, name: d.rack})
		for _, r := range d.info {
			if d.current(r) {
				dir.add(node, name{kind: nodeName, name: r.host()})
			}
		}
	}
}

// addWorkloads indexes the workloads that hold a reporting GPU.
func (dir *directory) addWorkloads(out *output) {
	workloads := map[uint64]*subject{} // By the hash of their labels.
	var pairs []string
	for _, d := range dir.order {
		if !d.reporting(dir.time) {
			continue
		}
		for _, h := range dir.findHolders(d) {
			if !h.isNamed() {
				continue
			}
			pairs = h.appendWorkloadLabels(append(pairs[:0], "cluster", d.cluster))
			hash := out.hash("", pairs)
			if workloads[hash] == nil {
				workloads[hash] = &subject{cluster: d.cluster, labels: slices.Clone(pairs)}
			}
			// A signal may name the holder, its pod with or without a namespace, the workload, or only where it runs.
			pod := h.row.claim.pod
			dir.add(workloads[hash],
				name{kind: holderName, scope: h.key.namespace, name: h.key.name},
				name{kind: holderName, scope: pod.namespace, name: pod.name},
				name{kind: holderName, name: pod.name},
				name{kind: workloadName, scope: h.peers.namespace, name: h.peers.name},
				name{kind: gpuName, scope: d.node, name: d.index},
				name{kind: gpuName, scope: d.node},
			)
		}
	}
}

// add keeps at most two subjects of a cluster under one name, which is enough to make it ambiguous.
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

// shortName returns a host's name without its domain.
func shortName(host string) string {
	if _, err := netip.ParseAddr(host); err == nil {
		return host
	}
	short, _, _ := strings.Cut(host, ".")
	return short
}

// nodeOf returns the node of a row, and the time at which it booted or 0. One without GPUs has the row's own labels.
func (dir *directory) nodeOf(r *row) (_ *subject, bootTime int64) {
	cluster := r.first(dir.cfg.ClusterLabels)
	node := r.node(&dir.cfg)
	host := r.host()
	hostName := r.first(r.Labels.Host)
	for _, h := range dir.inCluster(dir.hosts[node], cluster) {
		hostName = max(hostName, h.first(h.Labels.Host)) // Any name beats none, whatever the order of the rows.
		if h.field == fieldHostBoot {
			bootTime = max(bootTime, millis(h.value))
		}
	}

	names := []name{
		{kind: nodeName, name: node},
		{kind: nodeName, name: hostName},
		{kind: nodeName, name: shortName(node)},
		{kind: nodeName, name: shortName(hostName)},
	}
	if found := dir.find(cluster, names...); found != nil {
		return found, bootTime
	}
	// The address of the scrape target counts only for a node that has no other name.
	if found := dir.find(cluster, name{kind: nodeName, name: host}); found != nil && found.node == host {
		return found, bootTime
	}
	if node == host {
		node = cmp.Or(hostName, host)
	}
	return &subject{cluster: cluster, rack: r.first(dir.cfg.RackLabels), node: node}, bootTime
}

// bootGrace is how long after a boot the ports of a node are ignored. Their links come up, their counters start again,
// and their devices may have swapped names.
const bootGrace = 10 * time.Minute

// locatePort sets the labels of a row's port, and reports whether the port is watched.
func (dir *directory) locatePort(key *signalKey, r *row) bool {
	node, bootTime := dir.nodeOf(r)
	key.cluster = node.cluster
	key.node = node.node
	key.rack = node.rack
	key.kind = r.Kind
	key.device = r.first(r.Labels.Device)
	key.port = r.first(r.Labels.Port)
	excluded := r.ExcludedDevices.matches(key.device) || r.ExcludedDevices.matches(key.node+"/"+key.device)
	nearBoot := max(dir.time-bootTime, bootTime-dir.time) <= bootGrace.Milliseconds()
	return !excluded && !nearBoot
}

// locateLoop sets the labels of a row's coolant loop.
func (dir *directory) locateLoop(key *signalKey, r *row) {
	key.cluster = r.first(dir.cfg.ClusterLabels)
	key.rack = cmp.Or(r.first(r.Labels.Rack), r.first(dir.cfg.RackLabels))
	key.cdu = r.first(r.Labels.CDU)
	key.loop = r.first(r.Labels.Loop)
	if key.rack == "" {
		key.cdu = cmp.Or(key.cdu, r.host())
	}
	if rack := dir.find(key.cluster, name{kind: rackName, name: key.rack}); rack != nil {
		key.cluster = rack.cluster
	}
}

// workloadOf returns the workload of a row, or nil. It goes by the row's node and GPU only if the row names no job or
// pod: a job that has ended, or a pod without GPUs, is not the workload that has the GPUs of its node.
func (dir *directory) workloadOf(r *row) *subject {
	c := r.claims()
	if c.job != "" || c.pod.name != "" {
		// The stem is the pod's name without its generated suffix, which may be the name of its workload.
		return dir.find(r.first(dir.cfg.ClusterLabels), name{kind: holderName, name: c.job},
			name{holderName, c.pod.namespace, c.pod.name}, name{workloadName, c.pod.namespace, c.stem().name})
	}
	node, _ := dir.nodeOf(r)
	return dir.find(node.cluster, name{gpuName, node.node, r.first(r.Labels.Index)})
}
