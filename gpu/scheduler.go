package gpu

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
)

// Schedulers say who holds a GPU and whether its node is usable. Exporters say what it does. This file collects what
// schedulers say about each node, which all rulers know. Each row with such state is a fact, such as "node-1 is ready"
// or "pod a has requested two GPUs of node-1".

// host is a node of the inventory at one step.
type host struct {
	nodeKey
	devices   []*device
	reporting int // The number of its GPUs that have a current sample.

	// A node that no scheduler describes has none of these.
	listed bool // Its scheduler describes it.
	ready  bool // It responds to its scheduler.
	down   bool // Its scheduler says that it does not respond.
	closed bool // It has been cordoned, tainted, drained or powered down.
	empty  bool // It runs no batch job.
	lapsed bool // Its scheduler is silent, so these are the last known facts.

	isSliced  bool    // The scheduler counts slices of its GPUs.
	capacity  float64 // In GPUs or slices. NaN if it is unknown.
	withdrawn int     // The GPUs that the scheduler has stopped offering.
	requests  []request
	unnamed   []request // The requests whose pod the exporter names on too few GPUs.

	// The reasons that sources state; see applyStatements.
	faults, warnings, closedFor, maintenance []fault

	// These pass from one step to the next.
	marks  map[string]bool // See mark.
	outage outage
}

// countsNone reports whether the scheduler counts no whole GPU: under MIG or DRA, or after losing its device plugin.
func (h *host) countsNone() bool { return h.capacity == 0 }

// first returns the GPU whose rack and model stand for those of the node.
func (h *host) first() *device {
	return slices.MinFunc(h.devices, func(a, b *device) int { return cmp.Compare(a.id, b.id) })
}

// labels returns the names and values of the node's labels, and of some more.
func (h *host) labels(more ...string) []string {
	d := h.first()
	return append([]string{"cluster", d.cluster, "rack", d.rack, "node", d.node, "model", d.model}, more...)
}

// request is the number of GPUs that a running pod has on a node.
type request struct {
	*row
	pod   workloadKey // Unlike the row, it is still valid at the next step.
	gpus  int
	named int // The number of GPUs on which the exporter names the pod.
}

// feed identifies the scheduler of a cluster.
type feed struct{ source, cluster, scrapeJob string }

// factSet holds the facts that a feed had at its last step with any.
type factSet struct {
	time       int64
	rows       []row
	listsNodes bool // The feed has facts even when nothing is running, so having none means that it is down.
}

// hear adds a fact of the current step to the fact set of its feed.
func (t *tracker) hear(r *row, heard map[feed]*factSet) {
	key := feed{r.Name, r.first(t.cfg.ClusterLabels), r.get(model.JobLabel)}
	s := heard[key]
	if s == nil { // The feed's first fact at this step replaces its earlier ones.
		s = t.factSets[key]
		if s == nil {
			s = &factSet{}
		}
		clear(s.rows)
		*s = factSet{time: t.time, rows: s.rows[:0]}
		heard[key] = s
		t.factSets[key] = s
	}
	s.rows = append(s.rows, row{labelSet: r.labelSet, read: r.read, value: r.value})
	s.listsNodes = s.listsNodes || r.traits&listsNodes != 0
}

// indexFacts indexes the fact sets. Those of a silent scheduler stay in force for a while, so that its restart changes
// nothing.
func (t *tracker) indexFacts() {
	byName := func(a, b feed) int {
		return cmp.Or(cmp.Compare(a.source, b.source), cmp.Compare(a.cluster, b.cluster),
			cmp.Compare(a.scrapeJob, b.scrapeJob))
	}
	for _, key := range slices.SortedFunc(maps.Keys(t.factSets), byName) {
		s := t.factSets[key]
		age := t.time - s.time
		if age > lookback.Milliseconds() || (age > 0 && !s.listsNodes) {
			delete(t.factSets, key)
			continue
		}
		for i := range s.rows {
			s.rows[i].lapsed = age > 0
			t.indexFact(&s.rows[i], key.cluster)
		}
	}
}

// factNodeLabels name the node that a scheduler's series is about. A scrape that adds the node of the exporter itself
// renames the original label.
var factNodeLabels = []string{"exported_node", "node"}

// nodeOfFact returns the node that a fact names, if any.
func (t *tracker) nodeOfFact(r *row) nodeKey {
	key := nodeKey{r.first(t.cfg.ClusterLabels), r.first(factNodeLabels)}
	if key.node == "" && r.traits&hasReason != 0 { // A health checker may run on the node itself.
		key.node = r.node(&t.cfg)
	}
	return key
}

func (t *tracker) indexFact(r *row, cluster string) {
	node := t.nodeOfFact(r).node
	if r.field == fieldRequest || r.field == fieldNeedsGPU {
		key := r.claims().key()
		t.demands[key] = append(t.demands[key], r)
	}
	switch r.field {
	case fieldNodeInfo:
		t.nodes[node] = insertRow(t.nodes[node], r)
		t.clusters[cluster] = t.clusters[cluster] || !r.lapsed
	case fieldClusterAllocated, fieldClusterCapacity:
		t.clusterFacts = append(t.clusterFacts, r)
	case fieldNodeAlias: // It gives the node of an exporter's pod.
		pod := r.first(r.Labels.Pod)
		t.aliases[pod] = insertRow(t.aliases[pod], r)
	case fieldWorkloadRunning:
		key := r.claims().key()
		t.running[key] = append(t.running[key], r)
	case fieldWorkloadEnded:
		key := r.claims().key()
		t.ended[key] = append(t.ended[key], r)
	case fieldRequest:
		key := r.claims().key()
		t.requested[key] = append(t.requested[key], r)
		fallthrough
	default:
		if node != "" {
			t.nodeFacts[node] = insertRow(t.nodeFacts[node], r)
		}
	}
}

// describe adds a row of fieldWorkloadInfo. The first read returns every description from the minutes around the step.
// If a workload has several, the follow-up read returns the one at the step itself, which replaces them.
func (t *tracker) describe(r *row) {
	key := r.claims().key()
	// o.then is the follow-up of the read that returned o.
	superseded := func(o *row) bool {
		return o.then == r.read && o.first(t.cfg.ClusterLabels) == r.first(t.cfg.ClusterLabels)
	}
	t.workloads[key] = insertRow(slices.DeleteFunc(t.workloads[key], superseded), r)
}

// isRunning reports whether a scheduler says that a pod or job runs.
func (t *tracker) isRunning(cluster string, key workloadKey) bool {
	return len(t.inCluster(t.running[key], cluster)) > 0
}

// hasLeft reports whether a scheduler contradicts an exporter that names a pod or job: it has ended, or it is unknown
// and cannot be on that node.
func (t *tracker) hasLeft(d *device, key workloadKey) bool {
	if t.isRunning(d.cluster, key) {
		return false
	}
	hasEnded := len(t.inCluster(t.ended[key], d.cluster)) > 0
	// Descriptions are read ahead, so they include a workload that the exporter has seen first.
	isUnknown := len(t.inCluster(t.requested[key], d.cluster))+len(t.inCluster(t.workloads[key], d.cluster)) == 0
	// A batch job cannot be on a node that runs none. A pod cannot have an undivided GPU if other pods have them all.
	isRuledOut := d.host.empty
	if !key.isJob() {
		isRuledOut = d.host.isFull() && d.isWhole()
	}
	return hasEnded || (isUnknown && isRuledOut && !d.host.lapsed)
}

// isFull reports whether running pods have requested all GPUs of a node.
func (h *host) isFull() bool {
	requested := 0
	for _, q := range h.requests {
		requested += q.gpus
	}
	return !h.isSliced && requested >= len(h.devices)
}

// groupHosts gives each GPU its host.
func (t *tracker) groupHosts() {
	previous := t.hosts
	t.hostOfFact = make(map[nodeKey]*host, len(t.hostOfFact))
	t.hosts = make(map[nodeKey]*host, len(t.hosts))
	for _, d := range t.order {
		key := nodeKey{d.cluster, d.node}
		d.host = t.hosts[key]
		if d.host == nil {
			d.host = &host{nodeKey: key}
			t.hosts[key] = d.host
		}
		d.host.devices = append(d.host.devices, d)
		if d.reporting(t.time) {
			d.host.reporting++
		}
	}

	unknown := &host{}
	for key, h := range t.hosts {
		facts := t.inCluster(t.nodeFacts[key.node], key.cluster)
		if strings.Contains(key.node, ".") && shortName(key.node) != key.node { // Slurm omits the domain.
			facts = slices.Concat(facts, t.inCluster(t.nodeFacts[shortName(key.node)], key.cluster))
		}
		for _, r := range facts {
			t.hostOfFact[t.nodeOfFact(r)] = h
		}
		t.applyFacts(h, facts, cmp.Or(previous[key], unknown))
	}
}

// applyFacts describes a node, given what it was at the last step.
func (t *tracker) applyFacts(h *host, facts []*row, previous *host) {
	if len(facts) > 0 {
		slices.SortFunc(h.devices, func(a, b *device) int {
			return cmp.Or(cmp.Compare(a.index, b.index), cmp.Compare(a.id, b.id))
		})
	}

	var capacity, allocatable resourceSum
	h.listed = len(t.inCluster(t.nodes[h.node], h.cluster)) > 0
	for i, r := range facts {
		if slices.ContainsFunc(facts[:i], r.repeats) {
			continue
		}
		h.listed = h.listed || r.traits&listsNodes != 0
		h.lapsed = h.lapsed || r.lapsed
		switch r.field {
		case fieldNodeReady:
			h.ready = h.ready || r.value > 0
			h.down = h.down || r.value == 0
		case fieldNodeEmpty:
			h.empty = true
		case fieldNodeCapacity:
			capacity.add(r)
		case fieldNodeAllocatable:
			allocatable.add(r)
		case fieldRequest:
			if t.isRunning(h.cluster, r.claims().key()) {
				h.addRequest(r)
			}
		}
	}
	h.ready = h.ready && !h.down

	// A scheduler that counts at least twice the node's GPUs counts slices. If it offers 28 of the 32 slices of eight
	// GPUs, it has withdrawn an eighth of them, which is one GPU.
	h.capacity = capacity.value()
	offered := allocatable.value()
	gpus := float64(len(h.devices))
	h.isSliced = gpus > 0 && known(h.capacity, offered) >= 2*gpus
	if offered >= 0 && offered < h.capacity {
		withdrawnFraction := 1 - offered/h.capacity
		h.withdrawn = int(math.Round(min(gpus, h.capacity) * withdrawnFraction))
	}

	h.outage = previous.outage
	if t.schedulesDespiteClosure(h, previous) {
		for _, f := range previous.closedFor {
			// applyStatements inherits the marks of previous, and ignores an only_new entry whose mark is false.
			previous.setMark(f.reason, false)
		}
	}
	h.applyStatements(facts, previous)
}

// resourceSum adds up the kinds of GPUs that a node has. Only the first metric counts, because Slurm may run within
// Kubernetes, or have two exporters.
type resourceSum struct {
	metric string
	sum    float64
}

func (s *resourceSum) add(r *row) {
	s.metric = cmp.Or(s.metric, r.Selector[0].Value)
	if s.metric == r.Selector[0].Value {
		s.sum += r.value
	}
}

// value returns NaN if nothing has been added.
func (s *resourceSum) value() float64 {
	if s.metric == "" {
		return math.NaN()
	}
	return s.sum
}

// repeats reports whether two rows state the same fact, as they do if the scheduler's exporter has several replicas.
func (r *row) repeats(o *row) bool {
	differs := func(name string) bool { return r.get(name) != o.get(name) }
	sameSubject := r.field != fieldRequest || r.claims().key() == o.claims().key()
	return r.read == o.read && sameSubject && !slices.ContainsFunc(r.Labels.Resource, differs)
}

func (h *host) addRequest(r *row) {
	i := slices.IndexFunc(h.requests, func(q request) bool { return q.pod == r.claims().key() })
	if i < 0 {
		i = len(h.requests)
		h.requests = append(h.requests, request{row: r, pod: r.claims().key()})
	}
	h.requests[i].gpus += int(min(r.value, float64(len(h.devices))))
}

// lacksOnlyExporter reports whether a node is known to be up, although none of its GPUs reports.
func (h *host) lacksOnlyExporter() bool { return h.ready && h.reporting == 0 }

// status returns the label of metricNodeSilent that explains the silence, or "".
func (h *host) status() string {
	switch {
	case h.closed:
		return Unavailable
	case h.ready && !h.lapsed:
		return "ready"
	}
	return ""
}

// hint says what a GPU did at the last step. A scheduler gives only the number of GPUs that a pod has or that it has
// withdrawn, and hints tell all rulers which those probably are.
type hint int

// The higher its hint, the more likely a GPU is to have been withdrawn.
const (
	hintNone hint = iota
	hintBusy
	hintUnused
	hintXID
	hintFailed
)

// wantsHints reports whether rulers must guess which GPUs of a node the scheduler means: it has withdrawn some, or a
// pod that the exporter names on too few GPUs needs only some of the node's, or is already named on others.
func (h *host) wantsHints() bool {
	wantsSubset := func(q request) bool { return q.gpus < len(h.devices) || q.named > 0 }
	return h.withdrawn > 0 || (!h.isSliced && slices.ContainsFunc(h.unnamed, wantsSubset))
}

// withdraw marks the GPUs that a scheduler has probably withdrawn. classifier.note records hints only while wantsHints
// holds, so at the first step of a withdrawal there are usually none, and no GPU is marked yet.
func (h *host) withdraw(hints map[string]hint) {
	if h.withdrawn == 0 {
		return
	}
	likely := slices.SortedStableFunc(slices.Values(h.devices), func(a, b *device) int {
		return cmp.Or(cmp.Compare(hints[b.id], hints[a.id]), cmp.Compare(len(a.holders), len(b.holders)))
	})
	for _, d := range likely[:min(h.withdrawn, len(likely))] {
		d.withdrawn = hints[d.id] != hintNone
	}
}
