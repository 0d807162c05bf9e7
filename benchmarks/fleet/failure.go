package fleet

// FailureKind identifies a failure mode and its signature in the metrics.
type FailureKind uint8

const (
	// offTheBus is XID 79. Scrapes slow down for ten minutes, then the GPU's series end. Other GPUs are unaffected.
	offTheBus FailureKind = iota + 1
	// memoryError is XID 48, 63, 64, 94 or 95, with a remapped row.
	memoryError
	// overheating raises the memory temperature and throttles the clocks, without an XID.
	overheating
	// linkError is XID 74, 145 or 149, with NVLink replays and halved bandwidth.
	linkError
	// firmwareHang is XID 119 or 120. The GPU's values freeze.
	firmwareHang
	// nodeDown makes all of the node's targets unreachable.
	nodeDown
	// hostEngineHang freezes all values while the target stays up.
	hostEngineHang
	// narrowLink halves the PCIe link width, causing a straggler without any error.
	narrowLink
	// coolantLoss reduces coolant flow, heating the entire rack.
	coolantLoss
)

var failureNames = [...]string{
	"", "off_the_bus", "memory_error", "thermal", "link_error", "firmware", "node_down", "hang", "narrow_link",
	"coolant_loss",
}

// String returns the kind's name.
func (k FailureKind) String() string { return failureNames[k] }

// Failure is a node or GPU failure. Times are Unix milliseconds.
type Failure struct {
	Kind  FailureKind
	GPU   int // -1: the whole node
	At    int64
	Until int64 // repair time; the node then reboots, except after a host engine hang
	XID   int
	Node  string
	key   key
}

func (x *Failure) active(t int64) bool { return x != nil && x.At <= t && t < x.Until }

func (x *Failure) affects(gpu int) bool { return x != nil && (x.GPU < 0 || x.GPU == gpu) }

const (
	// A node has at most one failure per failurePeriod.
	failurePeriod = 10 * day
	// ratePerNodeDay yields 4 failures per 1,000 node-days, given that 5% of nodes ("lemons") fail ten times as often.
	ratePerNodeDay = 0.004 / 1.45
)

// failureIn returns the failure of n that starts in period c, or nil.
func (f *Fleet) failureIn(n *gpuNode, c int64) *Failure {
	x := f.drawFailure(n, c)
	if x == nil {
		return nil
	}
	if prev := f.drawFailure(n, c-1); prev != nil && prev.Until+rebootDuration > x.At {
		return nil // still under repair
	}
	return x
}

func (f *Fleet) drawFailure(n *gpuNode, c int64) *Failure {
	rate := ratePerNodeDay * float64(failurePeriod/day) * f.cfg.Failures
	if n.lemon {
		rate *= 10
	}
	k := n.key.with(40).with(uint64(c))
	if c < 0 || k.unit() >= rate {
		return nil
	}
	x := &Failure{GPU: k.with(1).pick(f.cfg.GPUsPerNode), Node: n.name, key: k}
	x.At = epoch + c*failurePeriod + int64(k.with(2).unit()*float64(failurePeriod))
	setDuration := func(a, b float64) { x.Until = x.At + int64(k.with(3).between(a, b)*float64(hour)) }
	pickXID := func(codes ...int) { x.XID = codes[k.with(4).pick(len(codes))] }
	switch u := k.with(5).unit(); {
	case u < 0.26:
		x.Kind = offTheBus
		setDuration(2, 24)
		pickXID(79)
	case u < 0.48:
		x.Kind = memoryError
		setDuration(0.5, 4)
		pickXID(48, 63, 64, 94, 95)
	case u < 0.56:
		x.Kind = overheating
		setDuration(1, 6)
	case u < 0.64:
		x.Kind = linkError
		setDuration(1, 12)
		pickXID(74, 145, 149)
	case u < 0.68:
		x.Kind = firmwareHang
		setDuration(0.5, 3)
		pickXID(119, 120)
	case u < 0.88:
		x.Kind, x.GPU = nodeDown, -1
		setDuration(1, 48)
	case u < 0.94:
		x.Kind, x.GPU = hostEngineHang, -1
		setDuration(0.4, 2)
	default:
		x.Kind = narrowLink
		setDuration(24, 168)
	}
	return x
}

// failureAt returns the latest failure of n that started by t in the current or previous period, and the span over
// which that result is valid. The failure may already be repaired.
func (f *Fleet) failureAt(n *gpuNode, t int64) (*Failure, span) {
	c := floorDiv(t-epoch, failurePeriod)
	valid := span{epoch + c*failurePeriod, epoch + (c+1)*failurePeriod}
	if c == 0 {
		valid.from = always.from
	}
	x := f.failureIn(n, c)
	if x != nil {
		valid = valid.intersect(splitAt(x.At, t))
		if t >= x.At {
			return x, valid.intersect(splitAt(x.Until, t))
		}
	}
	x = f.failureIn(n, c-1)
	if x != nil {
		valid = valid.intersect(splitAt(x.Until, t))
	}
	return x, valid
}

// lastRepair returns the time of the last repair in (after, t] that rebooted n.
func (f *Fleet) lastRepair(n *gpuNode, t, after int64) (int64, bool) {
	if f.cfg.Failures == 0 {
		return 0, false
	}
	last := max(after, epoch)
	for c := floorDiv(t-epoch, failurePeriod); epoch+(c+2)*failurePeriod > last && c >= 0; c-- {
		if x := f.failureIn(n, c); x != nil && x.Kind != hostEngineHang && x.Until <= t && x.Until > after {
			return x.Until, true
		}
	}
	return 0, false
}

// Failures returns the node and GPU failures that start in [from, to), in Unix milliseconds.
func (f *Fleet) Failures(from, to int64) []Failure {
	var failures []Failure
	for i := range f.nodes {
		n := &f.nodes[i]
		for c := floorDiv(from-epoch, failurePeriod); c <= floorDiv(to-epoch, failurePeriod); c++ {
			if x := f.failureIn(n, c); x != nil && x.At >= from && x.At < to {
				failures = append(failures, *x)
			}
		}
	}
	return failures
}

// A rack has at most one coolant loss per coolantPeriod.
const coolantPeriod = 30 * day

// coolantLossIn returns the rack's coolant loss in period c, or nil.
func (r *rack) coolantLossIn(c int64) *Failure {
	k := r.key.with(41).with(uint64(c))
	if !r.liquid || c < 0 || k.unit() >= 0.05*r.f.cfg.Failures {
		return nil
	}
	at := epoch + c*coolantPeriod + int64(k.with(1).unit()*float64(coolantPeriod-2*hour))
	return &Failure{Kind: coolantLoss, GPU: -1, At: at, key: k,
		Until: at + int64(k.with(2).between(10, 40)*float64(minute))}
}

// coolantLossAt returns the coolant loss active at t, or nil, and the span over which that result is valid.
func (r *rack) coolantLossAt(t int64) (*Failure, span) {
	c := floorDiv(t-epoch, coolantPeriod)
	valid := span{epoch + c*coolantPeriod, epoch + (c+1)*coolantPeriod}
	x := r.coolantLossIn(c)
	if x == nil {
		return nil, valid
	}
	valid = valid.intersect(splitAt(x.At, t)).intersect(splitAt(x.Until, t))
	if !x.active(t) {
		return nil, valid
	}
	return x, valid
}

// flow returns the fraction of coolant flow remaining at t. The pump fails over five minutes and recovers over two.
func (x *Failure) flow(t int64) float64 {
	if !x.active(t) {
		return 1
	}
	down := min(1, float64(t-x.At)/float64(5*minute))
	recovery := min(1, float64(x.Until-t)/float64(2*minute))
	return 1 - 0.54*min(down, recovery)
}
