package allocation

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// Host is a node at one step. It has no GPUs if only a scheduler knows it.
type Host struct {
	source.NodeKey
	GPUs      []*GPU
	Reporting int // The number of its GPUs that have a current sample.
	Omitted   int // The number of those that lack one only because nobody holds them.

	// A node that no scheduler describes has none of these fields set.
	Listed          bool // Its scheduler lists it or says whether it is ready. A count of its GPUs is not enough.
	Ready           bool // It responds to its scheduler.
	Down            bool // Its scheduler says that it does not respond.
	Closed          bool // It has been cordoned, tainted, drained or powered down.
	empty           bool // It runs no batch job.
	schedulerSilent bool // The other fields hold the last known facts.

	listings []*source.Row // The rows of source.FieldNodeInfo.
	product  string        // Their name for the model of its GPUs.

	// Only a node without GPUs has these.
	rack, model string
	Unplaced    []Unplaced // What its workloads pay for.
	within      *Host      // The node of the pod that it is; see findWorkerPods.

	IsSliced  bool    // The scheduler counts slices of its GPUs.
	capacity  float64 // In GPUs or slices. NaN if it is unknown.
	Offered   float64 // The part of the capacity that workloads can request.
	Withdrawn int     // The GPUs that the scheduler has stopped offering.
	requests  []Request
	requestOf map[source.WorkloadKey]int // The positions in requests.
	Unnamed   []Request                  // The requests whose workload the exporter names on too few GPUs.

	// The reasons that sources state; see applyStatements.
	Faults, ClosedFor, Maintenance []source.Statement

	ListTime int64 // When the scheduler was asked for all its jobs, if it says so.
	asOf     int64 // That, or else when its facts were scraped, if it says so.

	// These fields pass from one step to the next.
	marks             map[string]int64             // See mark.
	strays, unlabeled map[source.WorkloadKey]int64 // See compareLabels.
}

// IsOutOfService reports whether the scheduler has closed the node, or says that it does not respond.
func (h *Host) IsOutOfService() bool { return h.Closed || h.Down }

// IsCounted reports whether a scheduler says how many of the node's GPUs its workloads have.
func (h *Host) IsCounted() bool { return h.Offered > 0 || h.ListTime != 0 || h.empty }

// IsClosedFor reports whether a source gives a fault as the very reason for which a node is closed, as Slurm does.
func (h *Host) IsClosedFor(f source.Statement) bool {
	return slices.Contains(h.Faults, f) && slices.Contains(h.ClosedFor, f)
}

// RackAndModel returns those of the node's first GPU, or else what its scheduler says.
func (h *Host) RackAndModel() (rack, model string) {
	if len(h.GPUs) == 0 {
		return h.rack, h.model
	}
	d := slices.MinFunc(h.GPUs, func(a, b *GPU) int { return cmp.Compare(a.ID, b.ID) })
	return d.Rack, d.Model
}

// Labels returns the names and values of the node's labels, and of some more.
func (h *Host) Labels(more ...string) []string {
	rack, model := h.RackAndModel()
	return append([]string{"cluster", h.Cluster, "rack", rack, "node", h.Node, "model", model}, more...)
}

// groupHosts gives each GPU its host.
func (t *Tracker) groupHosts() {
	previous := t.Hosts
	t.hostOfFact = make(map[source.NodeKey]*Host, len(t.hostOfFact))
	t.Hosts = make(map[source.NodeKey]*Host, len(t.Hosts))
	t.clusters = nil
	for _, d := range t.GPUs {
		key := source.NodeKey{Cluster: d.Cluster, Node: d.Node}
		d.Host = t.Hosts[key]
		if d.Host == nil {
			d.Host = &Host{NodeKey: key}
			t.Hosts[key] = d.Host
			if len(t.clusters) < 2 && !slices.Contains(t.clusters, d.Cluster) {
				t.clusters = append(t.clusters, d.Cluster)
			}
		}
		d.Host.GPUs = append(d.Host.GPUs, d)
		if d.Reporting(t.step.Time) {
			d.Host.Reporting++
		}
	}

	unknown := &Host{}
	for key, h := range t.Hosts {
		facts := t.step.About(t.step.NodeFacts, key)
		for _, r := range facts {
			t.hostOfFact[t.step.NodeOfFact(r)] = h
		}
		t.applyFacts(h, t.step.About(t.step.Nodes, key), facts, cmp.Or(previous[key], unknown))
	}
}

// applyFacts describes a node, given what it was at the last step.
func (t *Tracker) applyFacts(h *Host, listings, facts []*source.Row, previous *Host) {
	if len(facts) > 0 {
		slices.SortFunc(h.GPUs, func(a, b *GPU) int {
			return cmp.Or(cmp.Compare(a.Index, b.Index), cmp.Compare(a.ID, b.ID))
		})
	}

	var capacity, allocatable resourceSum
	h.listings = listings
	for _, r := range listings {
		h.Listed = true
		h.product = cmp.Or(h.product, r.First(r.Labels.Model))
		h.asOf = max(h.asOf, r.AsOf())
		h.ListTime = max(h.ListTime, r.ListTime())
	}
	for _, r := range source.Distinct(facts, nil) {
		h.schedulerSilent = h.schedulerSilent || r.IsLastKnown
		h.asOf = max(h.asOf, r.AsOf())
		switch r.Field {
		case source.FieldNodeReady:
			h.Listed = true
			h.Ready = h.Ready || r.Value > 0
			h.Down = h.Down || r.Value == 0
		case source.FieldNodeEmpty:
			h.empty = true
		case source.FieldNodeCapacity:
			capacity.add(r)
			h.ListTime = max(h.ListTime, r.ListTime()) // The node may lack a state; see source.Step.HasRemoved.
		case source.FieldNodeAllocatable:
			allocatable.add(r)
		case source.FieldRequest:
			if t.step.IsRunning(h.NodeKey, r.Claims().Key()) {
				t.addRequest(h, r)
			}
		}
	}
	h.asOf = cmp.Or(h.ListTime, h.asOf)
	h.Ready = h.Ready && !h.Down

	// A scheduler that counts at least twice the node's GPUs counts slices. If it offers 28 of the 32 slices of eight
	// GPUs, it has withdrawn an eighth of them, which is one GPU.
	h.capacity = capacity.value()
	h.Offered = source.Known(allocatable.value(), h.capacity)
	gpus := float64(len(h.GPUs)) // It is 0 if the checks describe a node that only its scheduler knows.
	h.IsSliced = gpus > 0 && source.Known(h.capacity, h.Offered) >= 2*gpus && !h.countsBoards()
	if h.Offered >= 0 && h.Offered < h.capacity {
		withdrawnFraction := 1 - h.Offered/h.capacity
		h.Withdrawn = int(math.Round(min(gpus, h.capacity) * withdrawnFraction))
	}

	h.strays = previous.strays
	h.unlabeled = previous.unlabeled
	t.applyStatements(h, facts, previous)
}

// countsBoards reports whether a node's requests show that its capacity is not in slices, although its exporter shows
// at most half as many GPUs. One workload would not request all slices of a node, and Slurm has no time slices.
func (h *Host) countsBoards() bool {
	isInBoards := func(q Request) bool { return float64(q.gpus) == h.capacity || q.Workload.IsJob() }
	showsWholeGPUs := h.Reporting > 0 && !h.isPartitioned()
	return showsWholeGPUs && !h.hasSharedProduct() && slices.ContainsFunc(h.requests, isInBoards)
}

// resourceSum adds up the kinds of GPUs that a node has. Only the first metric counts, because Slurm may run within
// Kubernetes, or have two exporters.
type resourceSum struct {
	metric string
	sum    float64
}

func (s *resourceSum) add(r *source.Row) {
	s.metric = cmp.Or(s.metric, r.Selector[0].Value)
	if s.metric == r.Selector[0].Value {
		s.sum += r.Value
	}
}

// value returns NaN if nothing has been added.
func (s *resourceSum) value() float64 {
	if s.metric == "" {
		return math.NaN()
	}
	return s.sum
}

// status returns the label of metricNodeSilent that explains the silence, or "".
func (h *Host) status() string {
	switch {
	case h.Closed:
		return "unavailable"
	case h.Ready && !h.schedulerSilent:
		return "ready"
	}
	return ""
}

// applyStatements sets the reasons for which a node is faulty, closed or under maintenance. previous is the node at the
// last step.
func (t *Tracker) applyStatements(h *Host, facts []*source.Row, previous *Host) {
	if !h.Listed { // While its scheduler is silent, nothing is known to have changed.
		h.marks = previous.marks
	}
	for _, r := range facts {
		if r.Traits&source.HasReason == 0 {
			continue
		}
		f := r.State(r.Get)
		if r.OnlyNew && !t.mark(h, f.Reason, previous) {
			continue
		}
		switch r.Field {
		case source.FieldNodeFault:
			h.Faults = append(h.Faults, f)
		case source.FieldNodeClosed:
			h.ClosedFor = append(h.ClosedFor, f)
		case source.FieldNodeMaintenance:
			h.Maintenance = append(h.Maintenance, f)
		}
	}
	h.Closed = len(h.ClosedFor) > 0
	// Maintenance overrides a fault with the same reason, so a source can call all drain reasons faults, and list the
	// exceptions.
	h.Faults = slices.DeleteFunc(h.Faults, func(f source.Statement) bool { return slices.Contains(h.Maintenance, f) })
}

// mark reports whether a reason is new, and notes since when. The reason comes from an entry with only_new, and is new
// if the node was once seen without it. For example, a taint that reserves a pool of nodes is there from the start, and
// a taint that isolates a node is not.
func (t *Tracker) mark(h *Host, reason string, previous *Host) (isNew bool) {
	since, continues := previous.marks[reason]
	if !continues && previous.Listed {
		since = t.step.Time
	}
	// A taint that does not keep pods away only reserves its node. The wait allows for pods that were starting.
	isUnexplained := len(previous.Faults)+len(previous.Maintenance) == 0
	if since != 0 && isUnexplained && t.step.Since(since) > source.Lookback && h.hasNewWorkload(previous) {
		since = 0
	}
	setTime(&h.marks, reason, since)
	return since != 0
}

func (h *Host) hasNewWorkload(previous *Host) bool {
	isNew := func(q Request) bool { return !previous.hasRequest(q.Workload) }
	return previous.Listed && slices.ContainsFunc(h.requests, isNew)
}

// setTime adds to a map that may be nil, as the maps of most nodes are.
func setTime[K comparable](m *map[K]int64, key K, at int64) {
	if *m == nil {
		*m = map[K]int64{}
	}
	(*m)[key] = at
}

// withdraw marks the GPUs that the scheduler has probably stopped offering. The scheduler gives only their number.
func (t *Tracker) withdraw(h *Host) {
	for _, d := range h.GPUs {
		// The kubelet withdraws the GPUs of a dead device plugin, and stops counting them five minutes later. A count of
		// zero thus continues a withdrawal, unless the GPU is partitioned or in use, as under MIG or DRA.
		d.Withdrawn = d.Withdrawn && h.capacity == 0 && d.IsWhole() && len(d.Holders) == 0
	}
	if h.Withdrawn == 0 {
		return
	}
	likely := slices.SortedStableFunc(slices.Values(h.GPUs), func(a, b *GPU) int {
		return cmp.Or(
			TrueFirst(t.isBroken(a), t.isBroken(b)),
			TrueFirst(a.HasXID(), b.HasXID()),
			TrueFirst(!a.isBusy(), !b.isBusy()),
			cmp.Compare(len(a.Holders), len(b.Holders)),
		)
	})
	for _, d := range likely[:min(h.Withdrawn, len(likely))] {
		d.Withdrawn = true
	}
}

func (t *Tracker) isBroken(d *GPU) bool {
	return d.IsFaulty() || (!d.Reporting(t.step.Time) && d.Host.Reporting > 0)
}

func (d *GPU) isBusy() bool { return d.Utilization >= inventory.BusyThreshold }

// TrueFirst is a comparison that sorts true before false.
func TrueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}
