package source

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
)

// NodeKey identifies a node.
type NodeKey struct{ Cluster, Node string }

// Step holds what the sources say at the current step, apart from GPUs and signals. All stages share one. Its rows
// may be of any cluster; see InCluster.
type Step struct {
	Config     Config
	Thresholds Thresholds
	Time       int64

	Nodes              map[string][]*Row // By node.
	Aliases            map[string][]*Row // By the exporter's pod.
	NodeFacts          map[string][]*Row // By node.
	Workloads, Running map[WorkloadKey][]*Row
	Requested, Ended   map[WorkloadKey][]*Row
	Demands            map[WorkloadKey][]*Row // Requests, and the rows of fieldNeedsGPU.
	Times              map[WorkloadKey][]*Row // When pods and jobs were submitted, started and so on.
	ExporterPods       map[TargetKey]bool
	FailedReads        []*Row // The rows of FieldFailedRead.

	targets  map[instanceKey][]*Row
	factSets map[feed]*factSet
	listing  map[schedulerKey]bool // The schedulers that currently list nodes.
}

type schedulerKey struct{ name, cluster string }

// NewStep returns the state before the first step.
func NewStep(cfg Config, readers []Reader) *Step {
	return &Step{Config: cfg, Thresholds: thresholdsOf(readers), factSets: map[feed]*factSet{}}
}

// Length returns the time between steps in milliseconds.
func (s *Step) Length() int64 { return s.Config.Interval.Milliseconds() }

// Since returns the time that has passed from at to the step.
func (s *Step) Since(at int64) time.Duration {
	return time.Duration(s.Time-at) * time.Millisecond
}

// LoadHistory takes the last known facts of silent schedulers from a Step that has seen the preceding steps.
func (s *Step) LoadHistory(past *Step) { s.factSets = past.factSets }

// Advance moves to a later step, and calls observeGPU with each row of a GPU, beginning with the presence rows.
func (s *Step) Advance(at int64, in *Input, observeGPU func(*Row)) {
	s.Time = at
	s.Nodes = make(map[string][]*Row, len(s.Nodes))
	s.Aliases = map[string][]*Row{}
	s.targets = make(map[instanceKey][]*Row, len(s.targets))
	s.Workloads = make(map[WorkloadKey][]*Row, len(s.Workloads))
	s.NodeFacts = make(map[string][]*Row, len(s.NodeFacts))
	s.Running = make(map[WorkloadKey][]*Row, len(s.Running))
	s.Requested = make(map[WorkloadKey][]*Row, len(s.Requested))
	s.Ended = make(map[WorkloadKey][]*Row, len(s.Ended))
	s.Demands = make(map[WorkloadKey][]*Row, len(s.Demands))
	s.Times = make(map[WorkloadKey][]*Row, len(s.Times))
	s.listing = map[schedulerKey]bool{}
	s.ExporterPods = make(map[TargetKey]bool, len(s.ExporterPods))
	s.FailedReads = nil

	heard := map[feed]*factSet{}
	for r := range in.Rows {
		if !r.Advance(at) || !IsFinite(r.Value) {
			continue
		}
		switch {
		case r.Field == FieldFailedRead:
			s.FailedReads = append(s.FailedReads, r)
		case r.Traits&isFact != 0:
			s.hear(r, heard)
		case r.Field == FieldTargetInfo:
			key := s.instanceOf(r)
			s.targets[key] = append(s.targets[key], r)
			s.ExporterPods[r.Claims().TargetPod] = true
		case r.Traits&isTime != 0:
			key := r.Claims().Key()
			s.Times[key] = append(s.Times[key], r)
		case r.Field == FieldWorkloadInfo:
			key := r.Claims().Key()
			s.Workloads[key] = append(s.Workloads[key], r)
		default:
			observeGPU(r)
		}
	}
	limitIndex(s.targets)
	limitIndex(s.Times)
	limitIndex(s.Workloads)
	s.dropSuperseded()
	for key, set := range heard {
		s.replaceFacts(key, set)
	}
	s.indexFacts()
	limitIndex(s.Nodes)
	limitIndex(s.Aliases)
	limitIndex(s.NodeFacts)
	limitIndex(s.Running)
	limitIndex(s.Ended)
}

// feed identifies the scheduler of a cluster.
type feed struct{ source, cluster, scrapeJob string }

func (s *Step) feedOf(r *Row) feed {
	return feed{r.Name, r.First(s.Config.ClusterLabels), r.Get(model.JobLabel)}
}

// factSet holds the facts that a feed had at the last step at which it had any facts.
type factSet struct {
	time       int64
	listTime   int64 // When the scheduler was asked for them, if the feed says so.
	rows       []Row
	listsNodes bool // The feed has facts even when nothing is running, so having none means that it is down.
}

// hear adds a fact of the current step to the fact set of its feed.
func (s *Step) hear(r *Row, heard map[feed]*factSet) {
	key := s.feedOf(r)
	set := heard[key]
	if set == nil {
		last := cmp.Or(s.factSets[key], &factSet{})
		set = &factSet{time: s.Time, rows: make([]Row, 0, len(last.rows))}
		heard[key] = set
	}
	set.rows = append(set.rows, Row{LabelSet: r.LabelSet, Read: r.Read, Value: r.Value})
	set.listsNodes = set.listsNodes || r.Traits&ListsNodes != 0
	if r.Field == fieldListTime {
		set.listTime = max(set.listTime, Millis(r.Value))
	}
}

// replaceFacts puts the current facts of a feed in place of its earlier ones, unless they are only part of a list. If
// both servers of an HA pair miss a scrape, deduplication can end some of the feed's series a step before the others.
func (s *Step) replaceFacts(key feed, set *factSet) {
	last := s.factSets[key]
	isPartialList := set.listTime == 0 && last != nil && s.Since(last.listTime) < MinSilence
	if !isPartialList {
		set.date()
		s.factSets[key] = set
	}
}

// date accounts for a textfile being served for ever after its script has stopped. An old list counts as a silent
// scheduler, and of the lists of several hosts, only the newest counts.
func (f *factSet) date() {
	if f.listTime == 0 {
		return
	}
	f.time = min(f.time, f.listTime+MinSilence.Milliseconds())
	outdated := map[string]bool{}
	for _, r := range f.rows {
		if r.Field == fieldListTime && Millis(r.Value) < f.listTime {
			outdated[r.Get(model.InstanceLabel)] = true
		}
	}
	f.rows = slices.DeleteFunc(f.rows, func(r Row) bool { return outdated[r.Get(model.InstanceLabel)] })
}

// ListTime returns when the scheduler was asked for a fact, or 0 if its source does not say.
func (s *Step) ListTime(fact *Row) int64 { return s.factSets[s.feedOf(fact)].listTime }

// indexFacts indexes the fact sets. The facts of a silent scheduler stay in force for a while, so that its restart
// changes nothing.
func (s *Step) indexFacts() {
	byName := func(a, b feed) int {
		return cmp.Or(cmp.Compare(a.source, b.source), cmp.Compare(a.cluster, b.cluster),
			cmp.Compare(a.scrapeJob, b.scrapeJob))
	}
	for _, key := range slices.SortedFunc(maps.Keys(s.factSets), byName) {
		set := s.factSets[key]
		age := s.Time - set.time
		if age > Lookback.Milliseconds() || (age > 0 && !set.listsNodes) {
			delete(s.factSets, key)
			continue
		}
		for i := range set.rows {
			set.rows[i].IsLastKnown = age > 0
			s.indexFact(&set.rows[i], key.cluster)
		}
	}
}

// FactNodeLabels name the node that a scheduler's series is about. A scrape that adds the node of the exporter itself
// renames the original label.
var FactNodeLabels = []string{"exported_node", "node"}

// NodeOfFact returns the node that a fact names, if any.
func (s *Step) NodeOfFact(r *Row) NodeKey {
	key := NodeKey{r.First(s.Config.ClusterLabels), r.First(FactNodeLabels)}
	if r.Field == fieldNeedsGPU && r.Claims().Job != "" { // Such a fact may have no node of its own.
		key.Node = s.Stated(r, "node")
	}
	if key.Node == "" && r.Traits&HasReason != 0 { // A health checker may run on the node itself.
		key.Node = r.Node(&s.Config)
	}
	return key
}

func (s *Step) indexFact(r *Row, cluster string) {
	node := s.NodeOfFact(r).Node
	if r.Field == FieldRequest || r.Field == fieldNeedsGPU {
		key := r.Claims().Key()
		s.Demands[key] = append(s.Demands[key], r)
	}
	switch r.Field {
	case FieldNodeInfo:
		s.Nodes[node] = append(s.Nodes[node], r)
		if !r.IsLastKnown {
			s.listing[schedulerKey{r.Scheduler, cluster}] = true
		}
	case fieldListTime: // It is about no node, whatever labels its scrape has added.
	case fieldNodeAlias: // It gives the node of an exporter's pod.
		pod := r.First(r.Labels.Pod)
		s.Aliases[pod] = append(s.Aliases[pod], r)
	case fieldWorkloadRunning:
		key := r.Claims().Key()
		s.Running[key] = append(s.Running[key], r)
	case fieldWorkloadEnded:
		key := r.Claims().Key()
		s.Ended[key] = append(s.Ended[key], r)
	case FieldRequest:
		key := r.Claims().Key()
		s.Requested[key] = append(s.Requested[key], r)
		fallthrough
	default:
		if node != "" {
			s.NodeFacts[node] = append(s.NodeFacts[node], r)
		}
	}
}

// dropSuperseded applies the follow-up reads of FieldWorkloadInfo. The first read returns every description from the
// minutes around the step. If a workload has several, the follow-up read returns the description at the step itself,
// which replaces the others.
func (s *Step) dropSuperseded() {
	for key, rows := range s.Workloads {
		isSuperseded := func(old *Row) bool {
			return slices.ContainsFunc(rows, func(r *Row) bool {
				return old.Then == r.Read && old.First(s.Config.ClusterLabels) == r.First(s.Config.ClusterLabels)
			})
		}
		if slices.ContainsFunc(rows, isSuperseded) {
			s.Workloads[key] = slices.DeleteFunc(slices.Clone(rows), isSuperseded)
		}
	}
}

// IsRunning reports whether a scheduler says that a pod or job runs.
func (s *Step) IsRunning(cluster string, key WorkloadKey) bool {
	return len(s.InCluster(s.Running[key], cluster)) > 0
}

// About returns the rows that an index by node has for a node of the GPU inventory.
func (s *Step) About(index map[string][]*Row, key NodeKey) []*Row {
	rows := s.InCluster(index[key.Node], key.Cluster)
	if !strings.Contains(key.Node, ".") || ShortName(key.Node) == key.Node {
		return rows
	}
	return slices.Concat(rows, s.InCluster(index[ShortName(key.Node)], key.Cluster)) // Slurm omits the domain.
}

// HasRemoved reports whether a scheduler lists nodes, but not the given node. key has the scheduler's name for the
// cluster.
func (s *Step) HasRemoved(scheduler string, key NodeKey) bool {
	isListed := func(r *Row) bool { return r.First(s.Config.ClusterLabels) == key.Cluster }
	if !s.listing[schedulerKey{scheduler, key.Cluster}] || slices.ContainsFunc(s.About(s.Nodes, key), isListed) {
		return false
	}
	// Slurm lists a node with its state as a label. When that changes, an HA pair may leave a step without either series.
	isCounted := func(r *Row) bool { return r.Field == FieldNodeCapacity && r.Scheduler == scheduler && isListed(r) }
	return !slices.ContainsFunc(s.About(s.NodeFacts, key), isCounted)
}

// ShortName returns a host's name without its domain.
func ShortName(host string) string {
	if _, err := netip.ParseAddr(host); err == nil {
		return host
	}
	short, _, _ := strings.Cut(host, ".")
	return short
}

// InCluster returns the rows of a scheduler that apply to a cluster. Either side may lack the label, as long as that is
// not ambiguous.
func (s *Step) InCluster(rows []*Row, cluster string) []*Row {
	if len(rows) == 0 {
		return rows
	}
	if exact := s.withClusterLabel(rows, cluster); len(exact) > 0 {
		return exact
	}
	if cluster != "" {
		return s.withClusterLabel(rows, "")
	}
	// Only the rows name a cluster. They apply if they all name the same one.
	firstCluster := rows[0].First(s.Config.ClusterLabels)
	if len(s.withClusterLabel(rows, firstCluster)) == len(rows) {
		return rows
	}
	return nil
}

// withClusterLabel returns the rows that name exactly this cluster. It makes a copy only if it must drop some.
func (s *Step) withClusterLabel(rows []*Row, cluster string) []*Row {
	isElsewhere := func(r *Row) bool { return r.First(s.Config.ClusterLabels) != cluster }
	if !slices.ContainsFunc(rows, isElsewhere) {
		return rows
	}
	return slices.DeleteFunc(slices.Clone(rows), isElsewhere)
}
