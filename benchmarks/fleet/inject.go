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
	offTheBus: 79, vanished: 79, firmwareHang: 119, memoryError: 48, remapFailure: 64, linkError: 74,
}

// inject adds a failure to each node or rack that in targets.
func (f *Fleet) inject(in Injection, k randKey) error {
	x := Failure{Kind: FailureKind(slices.Index(FailureKinds(), in.Kind) + 1), GPU: -1, injected: true}
	x.At, x.XID = in.Start.UnixMilli(), cmp.Or(in.XID, defaultXIDs[x.Kind])
	x.Until = x.At + cmp.Or(in.Duration.Milliseconds(), 3650*day)
	name, index, oneGPU := strings.Cut(in.Target, "/")
	if oneGPU {
		var err error
		if x.GPU, err = strconv.Atoi(index); err != nil || x.GPU < 0 || x.GPU >= f.cfg.GPUsPerNode {
			return fmt.Errorf("GPU must be 0 to %d", f.cfg.GPUsPerNode-1)
		}
	}
	switch {
	case x.Kind == 0:
		return fmt.Errorf("kind must be one of %q", FailureKinds())
	case x.At < epoch || in.Duration < 0:
		return errors.New("start is before 2024 or duration is negative")
	case x.XID < 0 || x.Kind == xidOnly && x.XID == 0:
		return errors.New("XID must be positive")
	case in.XID != 0 && !slices.Contains([]FailureKind{xidOnly, memoryError, remapFailure, linkError}, x.Kind):
		return errors.New("kind does not take an XID")
	case oneGPU && (x.Kind == nodeDown || x.Kind == hostEngineHang || x.Kind == coolantLoss):
		return errors.New("kind cannot affect a single GPU")
	case !oneGPU && x.Kind == straggler:
		return errors.New("kind needs a single GPU")
	}
	matches := func(full, cluster string) bool { return name == "all" || name == full || cluster+"-"+name == full }
	found := false
	for i := range f.nodes {
		n := &f.nodes[i]
		if !matches(n.rack.name, n.cluster) && (x.Kind == coolantLoss || !matches(n.name, n.cluster)) {
			continue
		}
		found = true
		x.Node = n.name
		x.key = k.child(uint64(i))
		switch {
		case x.Kind == coolantLoss:
			if r := n.rack; n == r.nodes[0] {
				r.injected = append(r.injected, x)
			}
		case x.needsJob() && n.role == roleMIG:
			return fmt.Errorf("node %s has partitioned GPUs", n.name)
		case slices.ContainsFunc(n.injected, func(o Failure) bool { return o.overlaps(&x) }):
			return fmt.Errorf("node %s has another failure or reboot at that time", n.name)
		default:
			n.injected = append(n.injected, x)
		}
	}
	if !found {
		return errors.New("no such node or rack; coolant_loss needs a rack")
	}
	return nil
}

// needsJob reports whether the failure brings its own job, so that its symptoms do not depend on the schedule.
func (f *Failure) needsJob() bool {
	return f.Kind == throttling || f.Kind == straggler || f.Kind == idleJob
}

// injectedJob returns a job that lasts as long as x: a notebook, or training on the whole node without pauses.
func (f *Fleet) injectedJob(n *gpuNode, x *Failure) *job {
	kind := jobTraining
	first := 0
	units := f.cfg.GPUsPerNode
	if x.Kind == idleJob {
		kind = jobIdle
	}
	if n.role == roleTraining {
		first, units = n.indexInCluster, 1
	} else if kind == jobIdle && x.GPU >= 0 {
		first, units = x.GPU, 1
	}
	j := f.newJob(n, x.key, kind, span{x.At, x.Until}, first, units)
	j.allocatedAt = j.start
	j.loadTime = 0
	j.checkpointDuration = 0
	return j
}
