package source

import (
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
)

// Step holds what the sources say at the current step, apart from GPUs and signals. All stages share one. Its rows
// may be of any cluster; see About, InCluster and On.
type Step struct {
	Config     Config
	Thresholds Thresholds
	Time       int64

	Nodes              map[string][]*Row // By node.
	Aliases            map[string][]*Row // By the exporter's pod.
	NodeFacts          map[string][]*Row // By node.
	Workloads, Running map[WorkloadKey][]*Row
	Namespaces         map[WorkloadKey][]*Row // Their descriptions. The keys have no name.
	Requested, Ended   map[WorkloadKey][]*Row
	Pending            map[WorkloadKey][]*Row
	Demands            map[WorkloadKey][]*Row // Requests, and the rows of fieldNeedsGPU.
	Times              map[WorkloadKey][]*Row // When pods and jobs were submitted, started and so on.
	Totals             []*Row                 // The parts of the schedulers' own totals, in the order of their reads.
	ExporterPods       map[TargetKey]bool
	FailedReads        []*Row // The rows of FieldFailedRead.
	// LapsedSince is 0, unless a scheduler is back whose workloads had lapsed. It is then the time at which they did.
	LapsedSince int64

	readers   []Reader
	targets   map[instanceKey][]*Row
	feeds     map[feedKey]*feed
	sites     map[labels.Label]bool // See findSites.
	isReplica map[*feed]bool        // See findReplicas.

	descriptions map[descriptionKey]*description
	comebacks    map[feedKey]comeback // Of the lapsed feeds for which ReadComebacks has read ahead.
	scrapes      map[target]*scrapes  // Of the targets that say how GPUs are shared.

	// Resolve sets these.
	gpuNodes       nodeIndex
	mentions       map[NodeKey][]mention
	listing        map[lister]bool
	clusterOfLabel map[string]string // By the cluster label of a scheduler.
	clusterOfSite  map[labels.Label]string
}

// NewStep returns the state before the first step.
func NewStep(cfg Config, readers []Reader) *Step {
	return &Step{
		Config: cfg, Thresholds: thresholdsOf(readers), readers: readers, feeds: map[feedKey]*feed{},
		descriptions: map[descriptionKey]*description{}, comebacks: map[feedKey]comeback{},
	}
}

// Length returns the time between steps in milliseconds.
func (s *Step) Length() int64 { return s.Config.Interval.Milliseconds() }

// Since returns the time that has passed from at to the step.
func (s *Step) Since(at int64) time.Duration {
	return time.Duration(s.Time-at) * time.Millisecond
}

// LoadHistory takes the last known facts of silent schedulers from a Step that has seen the preceding steps.
func (s *Step) LoadHistory(past *Step) { s.feeds, s.scrapes = past.feeds, past.scrapes }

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
	s.Pending = make(map[WorkloadKey][]*Row, len(s.Pending))
	s.Namespaces = make(map[WorkloadKey][]*Row, len(s.Namespaces))
	s.ExporterPods = make(map[TargetKey]bool, len(s.ExporterPods))
	s.clusterOfLabel, s.clusterOfSite = nil, map[labels.Label]string{}
	s.Totals, s.FailedReads = nil, nil

	facts := map[target][]*Row{}
	times := map[seriesKey]*Row{}
	var nonFacts []*Row           // The other rows of schedulers.
	var sharing, witnesses []*Row // See withoutEnded.
	for r := range in.Rows {
		if !r.Advance(at) || !IsFinite(r.Value) {
			continue
		}
		switch {
		case r.Field == FieldFailedRead:
			s.FailedReads = append(s.FailedReads, r)
		case r.Scan.function == successTime:
			witnesses = append(witnesses, r)
		case r.Field == fieldSampleTime:
			times[seriesKey{r.Read, r.LabelSet}] = r
		case r.Field == FieldTargetInfo:
			key := s.instanceOf(r)
			s.targets[key] = append(s.targets[key], r)
			s.ExporterPods[r.Claims().TargetPod] = true
		case r.Traits&isFact != 0:
			key := s.targetOf(r)
			facts[key] = append(facts[key], r)
		case r.Traits&ofScheduler != 0:
			s.indexRow(r)
			nonFacts = append(nonFacts, r)
		case r.Traits&ofSharing != 0:
			sharing = append(sharing, r)
		case r.Field == FieldPresence && len(r.Fields[FieldHolder]) > 0:
			witnesses = append(witnesses, r)
			fallthrough
		default:
			observeGPU(r)
		}
	}
	for _, r := range s.withoutEnded(sharing, witnesses, times) {
		observeGPU(r)
	}
	limitIndex(s.targets)

	lapsed := slices.DeleteFunc(s.sortedFeeds(), func(f *feed) bool { return !f.hasLapsed })
	s.updateFeeds(facts, times)
	s.assignFeeds(nonFacts)
	feeds := s.sortedFeeds()
	s.sites = findSites(feeds)
	for _, f := range feeds {
		f.gpuNodes, f.partOf = nil, nil
		for i := range f.rows {
			f.rows[i].IsLastKnown = f.currentUntil() < s.Time
			s.indexUnlessLapsed(&f.rows[i])
		}
	}
	s.joinClaims(feeds)
	for _, index := range []map[string][]*Row{s.Nodes, s.Aliases, s.NodeFacts} {
		limitIndex(index)
	}
	for _, index := range []map[WorkloadKey][]*Row{s.Times, s.Workloads, s.Namespaces, s.Running, s.Ended, s.Pending} {
		limitIndex(index)
	}
	s.bridgeDescriptions()
	s.isReplica = s.findReplicas()
	s.endSilences(lapsed)
}

// indexRow indexes a row of a scheduler that is no fact.
func (s *Step) indexRow(r *Row) {
	switch key := r.subject(); {
	case r.Traits&isTime != 0:
		s.Times[key] = append(s.Times[key], r)
	case r.Field == fieldWorkloadPending, r.Field == FieldWorkloadGated:
		s.Pending[key] = append(s.Pending[key], r)
	case r.Traits&isTotal != 0:
		s.Totals = append(s.Totals, r)
	case r.Field == FieldNamespaceInfo:
		s.Namespaces[key] = append(s.Namespaces[key], r)
	default:
		s.Workloads[key] = append(s.Workloads[key], r)
	}
}

// FactNodeLabels name the node that a scheduler's series is about. A scrape that adds the node of the exporter itself
// renames the original label.
var FactNodeLabels = []string{"exported_node", "node"}

// NodeOfFact returns the node that a fact names, if any, as its scheduler spells it.
func (s *Step) NodeOfFact(r *Row) NodeKey { return NodeKey{s.ClusterOf(r), s.nodeNamedBy(r)} }

func (s *Step) nodeNamedBy(r *Row) string {
	node := r.First(FactNodeLabels)
	switch {
	case r.Traits&ofNoNode != 0:
		return ""
	case r.Field == fieldClaimDevice:
		return r.First(r.Labels.Pool)
	case r.Field == fieldNeedsGPU && r.Claims().Job != "": // Such a fact may have no node of its own.
		return s.Stated(r, "node")
	case node == "" && r.Traits&HasReason != 0: // A health checker may run on the node itself.
		return r.Node(&s.Config)
	}
	return node
}

func (s *Step) indexUnlessLapsed(r *Row) {
	switch {
	case !r.feed.hasLapsed, r.outlastsSilence():
	case s.isConfirmed(r):
		r.IsLastKnown = r.Traits&ListsNodes != 0 // The workload is certain, but not all that its node has gone through.
	default:
		return
	}
	s.indexFact(r)
}

func (s *Step) indexFact(r *Row) {
	node := s.nodeNamedBy(r)
	if r.Field == FieldRequest || r.Field == fieldNeedsGPU {
		key := r.Claims().Key()
		s.Demands[key] = append(s.Demands[key], r)
	}
	switch r.Field {
	case FieldNodeInfo:
		s.Nodes[node] = append(s.Nodes[node], r)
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

// dropSuperseded applies the follow-up reads of descriptions. The first read returns every description from the minutes
// around the step. If a workload or a namespace has several, the follow-up read returns the description at the step
// itself, which replaces the others. Without stale markers it returns several too, and the newest counts.
func (s *Step) dropSuperseded() {
	for _, index := range []map[WorkloadKey][]*Row{s.Workloads, s.Namespaces} {
		for key, rows := range index {
			isSuperseded := func(old *Row) bool {
				return slices.ContainsFunc(rows, func(r *Row) bool {
					isNewer := r.Read == old.Read && r.Scan.function == scrapeTime && r.Value > old.Value
					isSameFeed := r.feed != nil && r.feed == old.feed
					return (isNewer && isSameFeed) || (old.Then == r.Read && s.ClusterOf(old) == s.ClusterOf(r))
				})
			}
			if slices.ContainsFunc(rows, isSuperseded) {
				index[key] = slices.DeleteFunc(slices.Clone(rows), isSuperseded)
			}
		}
	}
}

// CountsGPUs reports whether a scheduler says that any node has GPUs.
func (s *Step) CountsGPUs() bool {
	for _, facts := range s.NodeFacts {
		if slices.ContainsFunc(facts, func(r *Row) bool { return r.countsGPUs() && r.Value > 0 }) {
			return true
		}
	}
	return false
}

// RunOf returns what tells the workload of a fact from an earlier or a foreign one of the same name, or "".
func (s *Step) RunOf(fact *Row) string {
	for _, r := range s.Times[fact.Claims().Key()] {
		if r.Field == FieldStartTime && r.feed == fact.feed && fact.other("uid") == "" {
			return fmt.Sprint(r.Value)
		}
	}
	return fact.other("uid")
}

// IsRunning reports whether the scheduler of a node says that a pod or job runs, there or elsewhere.
func (s *Step) IsRunning(node NodeKey, key WorkloadKey) bool {
	return len(s.On(s.Running, node, key)) > 0
}
