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
	nodeName     nameKind = iota // Or its address.
	rackName                     // The scope of these two is empty.
	holderName                   // A pod in a namespace, or a job.
	workloadName                 // In a namespace.
	gpuName                      // The index of a GPU in a node, or "" for any. It names the workloads on it.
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
		if _, ok := r.advance(t.time, 0); ok {
			node := r.node(&t.cfg)
			dir.hosts[node] = append(dir.hosts[node], r)
		}
	}
	nodes, racks, workloads := map[nodeKey]*subject{}, map[string]*subject{}, map[uint64]*subject{}
	var pairs []string
	for _, d := range t.order {
		key := nodeKey{d.cluster, d.node}
		if nodes[key] == nil {
			nodes[key] = &subject{cluster: d.cluster, node: d.node}
			racks[d.cluster] = cmp.Or(racks[d.cluster], &subject{cluster: d.cluster})
			dir.add(nodes[key], name{nodeName, "", d.node}, name{nodeName, "", shortName(d.node)})
		}
		node := nodes[key]
		node.rack = max(node.rack, d.rack)
		dir.add(racks[d.cluster], name{rackName, "", d.rack})
		for _, r := range d.info {
			if d.current(r) {
				dir.add(node, name{nodeName, "", r.host()})
			}
		}
		if wanted&ofWorkload == 0 || !d.reporting(t.time) {
			continue
		}
		for _, h := range t.findHolders(d) {
			if h.labels == nil {
				continue
			}
			pairs = h.appendWorkloadLabels(append(pairs[:0], "cluster", d.cluster))
			hash := out.hash("", pairs)
			if workloads[hash] == nil {
				workloads[hash] = &subject{cluster: d.cluster, labels: slices.Clone(pairs)}
			}
			pod := h.row.claim.pod
			dir.add(workloads[hash], name{holderName, h.key.namespace, h.key.name}, name{holderName, pod.namespace, pod.name},
				name{holderName, "", pod.name}, name{workloadName, h.peers.namespace, h.peers.name},
				name{gpuName, d.node, d.index}, name{gpuName, d.node, ""})
		}
	}
	return dir
}

// add keeps at most two subjects of a cluster under one name, which is enough to make it ambiguous.
func (dir *directory) add(s *subject, names ...name) {
	for _, n := range names {
		others := 0
		for _, other := range dir.subjects[n] {
			if other.cluster == s.cluster {
				others++
			}
		}
		if (n.name != "" || n.kind == gpuName) && others < 2 && !slices.Contains(dir.subjects[n], s) {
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
	cluster, node, host := r.first(dir.cfg.ClusterLabels), r.node(&dir.cfg), r.host()
	hostName := r.first(r.Labels.Host)
	for _, h := range dir.inCluster(dir.hosts[node], cluster) {
		hostName = max(hostName, h.first(h.Labels.Host))
		if h.field == fieldHostBoot {
			bootTime = max(bootTime, millis(h.value))
		}
	}
	names := []name{{nodeName, "", node}, {nodeName, "", hostName}, {nodeName, "", shortName(node)},
		{nodeName, "", shortName(hostName)}}
	if found := dir.find(cluster, names...); found != nil {
		return found, bootTime
	}
	if found := dir.find(cluster, name{nodeName, "", host}); found != nil && found.node == host { // Its only name.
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
	key.cluster, key.node = node.cluster, node.node
	key.rack, key.kind = node.rack, r.Kind
	key.device, key.port = r.first(r.Labels.Device), r.first(r.Labels.Port)
	excluded := r.ExcludedDevices.matches(key.device) || r.ExcludedDevices.matches(key.node+"/"+key.device)
	return !excluded && max(dir.time-bootTime, bootTime-dir.time) > bootGrace.Milliseconds()
}

// locateLoop sets the labels of a row's coolant loop.
func (dir *directory) locateLoop(key *signalKey, r *row) {
	key.cluster, key.rack = r.first(dir.cfg.ClusterLabels), cmp.Or(r.first(r.Labels.Rack), r.first(dir.cfg.RackLabels))
	key.cdu, key.loop = r.first(r.Labels.CDU), r.first(r.Labels.Loop)
	if key.rack == "" {
		key.cdu = cmp.Or(key.cdu, r.host())
	}
	if rack := dir.find(key.cluster, name{rackName, "", key.rack}); rack != nil {
		key.cluster = rack.cluster
	}
}

// workloadOf returns the workload of a row, or nil. The place counts only if the row names none: a job that has ended,
// or a pod without GPUs, is not the workload that has the GPUs of its node.
func (dir *directory) workloadOf(r *row) *subject {
	c := r.claims()
	if c.job != "" || c.pod.name != "" {
		return dir.find(r.first(dir.cfg.ClusterLabels), name{holderName, "", c.job},
			name{holderName, c.pod.namespace, c.pod.name}, name{workloadName, c.pod.namespace, c.stem().name})
	}
	node, _ := dir.nodeOf(r)
	return dir.find(node.cluster, name{gpuName, node.node, r.first(r.Labels.Index)})
}
