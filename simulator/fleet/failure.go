package fleet

import "iter"

// FailureKind identifies a failure mode. Many are reported as an XID, which is an NVIDIA driver error code.
type FailureKind uint8

const (
	// offTheBus is XID 79: a GPU drops off the PCIe bus. Its readings freeze, and its memory and energy series
	// end.
	offTheBus FailureKind = iota + 1
	// memoryError is XID 48, 63, 64, 94 or 95, after which a memory row is remapped to a spare.
	memoryError
	// overheating raises the memory temperature and throttles the clocks, without an XID.
	overheating
	// linkError is XID 74, 145 or 149, with NVLink replays and halved bandwidth.
	linkError
	// firmwareHang is XID 119 or 120. The GPU's values freeze.
	firmwareHang
	// nodeDown makes all of the node's targets unreachable.
	nodeDown
	// hostEngineHang is a hang of the DCGM daemon. All values freeze, but the target stays up.
	hostEngineHang
	// narrowLink halves the PCIe link width, slowing the GPU down without reporting an error.
	narrowLink
	// coolantLoss reduces coolant flow, heating the entire rack. It occurs only when injected.
	coolantLoss
	// vanished is like offTheBus, but all of the GPU's series end.
	vanished

	// The remaining kinds occur only when injected, that is, requested in the configuration rather than drawn at
	// random.

	// hotDie raises the GPU temperature to 95 °C within ten minutes.
	hotDie
	// hotMemory raises the memory temperature to 105 °C over two hours, with no other symptom.
	hotMemory
	// throttling holds a busy GPU at 88 °C and lowers its clock.
	throttling
	// remapFailure sets the flag that a memory row could not be remapped.
	remapFailure
	// xidOnly reports an XID, with no other symptom.
	xidOnly
	// pcieErrors causes ten PCIe replays a minute.
	pcieErrors
	// straggler gives one GPU of a training job a low clock, and 60% of the activity and power of the others.
	straggler
	// idleJob allocates GPUs to a job that does not use them.
	idleJob
	// hungJob makes all GPUs of a training job spin in a collective.
	hungJob
	// blockedJob is offTheBus in a training job. The node's other GPUs idle, and those of the job's other node spin.
	blockedJob
	// slowNode lowers the clocks of a node, and with them the pace of its training job.
	slowNode
	// portFlap takes the node's first InfiniBand port down for a moment, every few minutes. See Config.InfiniBand.
	portFlap
	// exporterDown makes the GPU exporter unreachable, while the node and its jobs go on.
	exporterDown
	// drain cordons the node, and evicts its workloads. See Config.Kubelet.
	drain
)

var failureNames = [...]string{
	"", "off_the_bus", "memory_error", "thermal", "link_error", "firmware", "node_down", "hang", "narrow_link",
	"coolant_loss", "vanished", "gpu_hot", "memory_hot", "throttling", "remap_failure", "xid", "pcie_replays",
	"straggler", "idle", "hung_job", "blocked_job", "slow_node", "port_flap", "exporter_down", "drain",
}

// String returns the kind's name.
func (k FailureKind) String() string { return failureNames[k] }

// allGPUs is the Failure.GPU of a failure that affects the whole node.
const allGPUs = -1

// Failure is a node or GPU failure. Times are Unix milliseconds.
type Failure struct {
	Kind  FailureKind
	GPU   int // -1 if the whole node is affected
	At    int64
	Until int64 // repair time; after most kinds, the node then reboots
	XID   int   // 0 if none
	Node  string
	key   randKey
}

// reboots reports whether the node reboots when the failure is repaired.
func (f *Failure) reboots() bool {
	switch f.Kind {
	case hostEngineHang, hotDie, hotMemory, straggler, idleJob, hungJob, slowNode, portFlap, exporterDown, drain:
		return false
	default:
		return true
	}
}

// overlaps reports whether f and o, each followed by a reboot, have any time in common.
func (f *Failure) overlaps(o *Failure) bool {
	return f.At < o.Until+rebootDuration && o.At < f.Until+rebootDuration
}

// is reports whether a failure of the given kind is active at t. Like active and affects, it accepts a nil f.
func (f *Failure) is(kind FailureKind, t int64) bool { return f.active(t) && f.Kind == kind }

func (f *Failure) active(t int64) bool { return f != nil && f.At <= t && t < f.Until }

func (f *Failure) affects(gpu int) bool { return f != nil && (f.GPU < 0 || f.GPU == gpu) }

const (
	// A node has at most one random failure per failurePeriod.
	failurePeriod = 10 * day
	// ratePerNodeDay yields 4 failures per 1,000 node-days, given that 5% of nodes fail ten times as often.
	ratePerNodeDay = 0.004 / 1.45 // 1.45 = 0.95 + 10*0.05
)

// failureIn returns the failure of n that starts in the given failurePeriod, counted from the epoch, or nil.
func (f *Fleet) failureIn(n *gpuNode, period int64) *Failure {
	failure := f.drawFailure(n, period)
	if failure == nil {
		return nil
	}
	if prev := f.drawFailure(n, period-1); prev != nil && prev.Until+rebootDuration > failure.At {
		return nil // The previous failure is still being repaired.
	}
	for i := range n.injected {
		if n.injected[i].overlaps(failure) {
			return nil
		}
	}
	return failure
}

// drawFailure is like failureIn, but does not check whether the failure overlaps another.
func (f *Fleet) drawFailure(n *gpuNode, period int64) *Failure {
	rate := ratePerNodeDay * float64(failurePeriod/day) * f.cfg.Failures
	if n.failureProne {
		rate *= 10
	}
	// Each draw is a pure function of its key, so any period can be computed on its own. The constants passed to child
	// are arbitrary, and only keep the draws independent.
	k := n.key.child(40).child(uint64(period))
	if period < 0 || k.uniform() >= rate {
		return nil
	}

	failure := &Failure{GPU: k.child(1).pick(f.cfg.GPUsPerNode), Node: n.name, key: k}
	failure.At = epoch + period*failurePeriod + int64(k.child(2).uniform()*float64(failurePeriod))
	setDuration := func(minHours, maxHours float64) {
		failure.Until = failure.At + int64(k.child(3).between(minHours, maxHours)*float64(hour))
	}
	pickXID := func(codes ...int) { failure.XID = codes[k.child(4).pick(len(codes))] }
	switch u := k.child(5).uniform(); {
	case u < 0.26:
		failure.Kind = offTheBus
		if k.child(6).uniform() < 0.25 {
			failure.Kind = vanished
		}
		setDuration(2, 24)
		pickXID(79)
	case u < 0.48:
		failure.Kind = memoryError
		setDuration(0.5, 4)
		pickXID(48, 63, 64, 94, 95)
	case u < 0.56:
		failure.Kind = overheating
		setDuration(1, 6)
	case u < 0.64:
		failure.Kind = linkError
		setDuration(1, 12)
		pickXID(74, 145, 149)
	case u < 0.68:
		failure.Kind = firmwareHang
		setDuration(0.5, 3)
		pickXID(119, 120)
	case u < 0.88:
		failure.Kind = nodeDown
		failure.GPU = allGPUs
		setDuration(1, 48)
	case u < 0.94:
		failure.Kind = hostEngineHang
		failure.GPU = allGPUs
		setDuration(0.4, 2)
	default:
		failure.Kind = narrowLink
		setDuration(24, 168)
	}
	return failure
}

// failures yields the random failures of n in the periods that overlap [mint, maxt], followed by all injected ones. No
// failure lasts longer than a period unless it is injected.
func (f *Fleet) failures(n *gpuNode, mint, maxt int64) iter.Seq[*Failure] {
	return func(yield func(*Failure) bool) {
		for period := floorDiv(mint-epoch, failurePeriod); period <= floorDiv(maxt-epoch, failurePeriod); period++ {
			if x := f.failureIn(n, period); x != nil && !yield(x) {
				return
			}
		}
		for i := range n.injected {
			if !yield(&n.injected[i]) {
				return
			}
		}
	}
}

// failureAt returns the latest failure of n that started by t, and the span over which that result is valid. The
// failure may already be repaired. Failures of a node never overlap, so no earlier one can still be active. Random
// failures from before the previous failurePeriod are ignored.
func (f *Fleet) failureAt(n *gpuNode, t int64) (latest *Failure, valid span) {
	valid = periodAt(t, failurePeriod)
	for x := range f.failures(n, t-failurePeriod, t) {
		valid = valid.intersect(x.steadyAround(t))
		if x.At <= t && (latest == nil || x.At > latest.At) {
			latest = x
		}
	}
	return latest, valid
}

// steadyAround returns the span around t in which the failure neither starts nor ends.
func (f *Failure) steadyAround(t int64) span { return span{f.At, f.Until}.steadyAround(t) }

// coolantLossAt returns the coolant loss active at t, or nil, and the span over which that result is valid.
func (r *rack) coolantLossAt(t int64) (*Failure, span) {
	valid := always
	var active *Failure
	for i := range r.injected {
		loss := &r.injected[i]
		valid = valid.intersect(loss.steadyAround(t))
		if loss.active(t) {
			active = loss
		}
	}
	return active, valid
}

// flowFactor returns the coolant flow at t relative to normal. It drops over five minutes and recovers over two.
func (f *Failure) flowFactor(t int64) float64 {
	if !f.active(t) {
		return 1
	}
	down := min(1, float64(t-f.At)/float64(5*minute))
	recovery := min(1, float64(f.Until-t)/float64(2*minute))
	return 1 - maxFlowLoss*min(down, recovery)
}

const maxFlowLoss = 0.54
