package fleet

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Injection is a failure at a chosen place and time. A node can have one at a time, besides a coolant loss of its rack.
type Injection struct {
	// Kind is one of FailureKinds. The README of fleetgen describes them.
	Kind string
	// Target is a node ("node-00003"), a GPU of a node ("node-00003/2"), a rack ("r0001") or "all". Nodes and racks count
	// from 1 and GPUs from 0. A name without its cluster prefix matches in every cluster.
	Target string
	Start  time.Time
	// Duration is the time until the repair, or 0 if there is none.
	Duration time.Duration
	// XID is required for the kind "xid". It replaces the default of "memory_error", "remap_failure" and "link_error".
	XID int
}

// FailureKinds returns the names of all failure kinds.
func FailureKinds() []string { return slices.Clone(failureNames[1:]) }

var defaultXIDs = map[FailureKind]int{
	offTheBus: 79, vanished: 79, blockedJob: 79, firmwareHang: 119, memoryError: 48, remapFailure: 64, linkError: 74,
}

// wholeNodeKinds cannot be injected into a single GPU.
var wholeNodeKinds = []FailureKind{nodeDown, hostEngineHang, coolantLoss, hungJob, portFlap, exporterDown, drain}

// inject adds a failure to each node or rack that in targets.
func (f *Fleet) inject(in Injection, k randKey) error {
	const unrepaired = 3650 * day
	kind := FailureKind(slices.Index(FailureKinds(), in.Kind) + 1) // 0 if the name is unknown
	failure := Failure{Kind: kind, GPU: allGPUs, At: in.Start.UnixMilli(), XID: cmp.Or(in.XID, defaultXIDs[kind])}
	failure.Until = failure.At + cmp.Or(in.Duration.Milliseconds(), unrepaired)
	name, index, oneGPU := strings.Cut(in.Target, "/")
	if oneGPU {
		gpu, err := strconv.Atoi(index)
		if err != nil || gpu < 0 || gpu >= f.cfg.GPUsPerNode {
			return fmt.Errorf("GPU must be 0 to %d", f.cfg.GPUsPerNode-1)
		}
		failure.GPU = gpu
	}
	if err := in.validate(failure); err != nil {
		return err
	}

	matches := func(full, cluster string) bool { return name == "all" || name == full || cluster+"-"+name == full }
	found := false
	for i := range f.nodes {
		n := &f.nodes[i]
		targetsRack := matches(n.rack.name, n.cluster)
		targetsNode := kind != coolantLoss && matches(n.name, n.cluster)
		if !targetsRack && !targetsNode {
			continue
		}
		found = true
		failure.Node = n.name
		failure.key = k.child(uint64(i))
		if err := f.injectInto(n, failure); err != nil {
			return err
		}
	}
	if !found {
		return errors.New("no such node or rack; coolant_loss needs a rack")
	}
	return nil
}

// validate checks the injection, and the failure x that was derived from it.
func (in Injection) validate(x Failure) error {
	oneGPU := x.GPU >= 0
	switch {
	case x.Kind == 0:
		return fmt.Errorf("kind must be one of %q", FailureKinds())
	case x.At < epoch || in.Duration < 0:
		return errors.New("start is before 2024 or duration is negative")
	case x.XID < 0 || (x.Kind == xidOnly && x.XID == 0):
		return errors.New("XID must be positive")
	case in.XID != 0 && !slices.Contains([]FailureKind{xidOnly, memoryError, remapFailure, linkError}, x.Kind):
		return errors.New("kind does not take an XID")
	case oneGPU && slices.Contains(wholeNodeKinds, x.Kind):
		return errors.New("kind cannot affect a single GPU")
	case !oneGPU && (x.Kind == straggler || x.Kind == blockedJob):
		return errors.New("kind needs a single GPU")
	}
	return nil
}

// injectInto adds a failure to n, or a coolant loss to its rack.
func (f *Fleet) injectInto(n *gpuNode, failure Failure) error {
	if failure.Kind == coolantLoss {
		if n == n.rack.nodes[0] { // Add it once per rack.
			n.rack.injected = append(n.rack.injected, failure)
		}
		return nil
	}
	if slices.ContainsFunc(n.injected, func(o Failure) bool { return o.overlaps(&failure) }) {
		return fmt.Errorf("node %s has another failure or reboot at that time", n.name)
	}
	if err := f.injectJob(n, failure); err != nil {
		return err
	}
	if failure.Kind == blockedJob { // Apart from the job that was just added, the two kinds are the same.
		failure.Kind = offTheBus
	}
	n.injected = append(n.injected, failure)
	return nil
}

// injectedJob is a job that a failure brings with it, so that its symptoms do not depend on the schedule, or an
// attempt of a SlurmJob.
type injectedJob struct {
	span
	cause            Failure
	slurm            *SlurmJob // if set, there is no cause
	firstNode, nodes int       // in terms of gpuNode.indexInCluster
}

// healthyLead is how long a job on two nodes runs before its failure, and after a slowdown.
const healthyLead = 2 * hour

// injectJob adds the job of a failure of n, if it has one. A job on two nodes takes n and its neighbor.
func (f *Fleet) injectJob(n *gpuNode, x Failure) error {
	j := injectedJob{span: span{x.At, x.Until}, cause: x, firstNode: n.indexInCluster, nodes: 1}
	switch x.Kind {
	case throttling, straggler, idleJob, drain:
		// The job runs on n alone, for as long as the failure.
	case hungJob, blockedJob, slowNode:
		j.from -= healthyLead
		j.firstNode = n.indexInCluster &^ 1 // the even one of the two neighbors
		j.nodes = 2
		if x.Kind == slowNode {
			j.to += healthyLead
		}
	default:
		return nil
	}
	// Convert firstNode from an index in the cluster to one in f.nodes, where a cluster's nodes are adjacent.
	first := n.index - n.indexInCluster + j.firstNode
	for i := first; i < first+j.nodes; i++ {
		canTrain := i < len(f.nodes) && f.nodes[i].cluster == n.cluster && f.nodes[i].role == roleTraining
		if j.nodes > 1 && !canTrain {
			return fmt.Errorf("node %s and its neighbor must both be training nodes", n.name)
		}
		member := &f.nodes[i]
		if member.role == roleMIG {
			return fmt.Errorf("node %s has partitioned GPUs", n.name)
		}
		if err := member.addJob(j); err != nil {
			return err
		}
	}
	return nil
}

func (n *gpuNode) addJob(j injectedJob) error {
	if slices.ContainsFunc(n.injectedJobs, func(o injectedJob) bool { return o.from < j.to && j.from < o.to }) {
		return fmt.Errorf("node %s runs a Slurm job or the job of another failure at that time", n.name)
	}
	n.injectedJobs = append(n.injectedJobs, j)
	return nil
}

// on returns the job as it runs on n: none, a notebook, or training on whole nodes.
func (in *injectedJob) on(f *Fleet, n *gpuNode) *job {
	x := &in.cause
	kind := jobTraining
	first := 0
	units := f.cfg.GPUsPerNode
	switch x.Kind {
	case idleJob:
		kind = jobIdle
	case drain:
		kind = jobNone
	}
	// A job's units are nodes on a training node, and GPUs on any other; see job.firstUnit.
	if n.role == roleTraining {
		first = in.firstNode
		units = in.nodes
	} else if kind == jobIdle && x.GPU >= 0 {
		first = x.GPU
		units = 1
	}
	j := f.newJob(n, x.key, kind, in.span, first, units)
	if in.slurm != nil {
		in.slurm.configure(f, j, n)
		return j
	}
	switch x.Kind {
	case hungJob, blockedJob:
		j.stalledAt = x.At
		// A spinning GPU runs a kernel while it waits. In a blocked job, only those of the healthy node do.
		j.spins = x.Kind == hungJob || n.name != x.Node
	case slowNode:
		j.slow = span{x.At, x.Until}
	default: // The symptoms are there from the start, without pauses.
		j.allocatedAt = j.start
		j.loadTime = 0
		j.checkpointDuration = 0
	}
	return j
}
