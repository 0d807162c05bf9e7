package fleet

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math"
)

const never = int64(math.MaxInt64)

// span is the time range [from, to) in Unix milliseconds. Lookups return one to indicate how long their result is
// valid.
type span struct{ from, to int64 }

func (s span) contains(t int64) bool { return s.from <= t && t < s.to }

func (s span) intersect(o span) span { return span{max(s.from, o.from), min(s.to, o.to)} }

// steadyAround returns the span around t in which s neither starts nor ends.
func (s span) steadyAround(t int64) span { return splitAt(s.from, t).intersect(splitAt(s.to, t)) }

var always = span{math.MinInt64, never}

// splitAt splits the timeline at change and returns the half that contains t.
func splitAt(change, t int64) span {
	if t < change {
		return span{math.MinInt64, change}
	}
	return span{change, never}
}

// periodAt returns the period that contains t, among those of the given length since the epoch.
func periodAt(t, length int64) span {
	from := epoch + floorDiv(t-epoch, length)*length
	return span{from, from + length}
}

// board is a physical GPU. It keeps its UUID and lifetime counters when it moves to another node.
type board struct {
	key         randKey
	uuid        string
	installedAt int64
}

// boardAt returns the board in slot gpu of n at t. Each week, 0.1% of boards are swapped with the neighboring node, and
// 0.1% are replaced.
func (f *Fleet) boardAt(n *gpuNode, gpu int, t int64) (board, span) {
	// Constants such as 20, 21 and 26 are arbitrary. They only keep the random streams independent; see randKey.child.
	slot := func(stream uint64, node int) randKey {
		return f.key.child(stream).child(uint64(n.clusterIndex)).child(uint64(node)).child(uint64(gpu))
	}
	home := n.indexInCluster // The node whose slot the board belongs to.
	swaps, _, swapsValid := f.weeklyEvents(slot(26, home/2), 0.001, t)
	if f.neighbor(n) != nil && swaps%2 == 1 { // Every second swap brings the boards back.
		home ^= 1
	}
	replacements, installedAt, valid := f.weeklyEvents(slot(20, home), 0.001, t)
	k := slot(21, home).child(uint64(replacements))
	return board{key: k, uuid: "GPU-" + uuid4(k), installedAt: installedAt}, valid.intersect(swapsValid)
}

// neighbor returns the node with which n swaps boards, or nil. Nodes 2i and 2i+1 of a cluster are neighbors.
func (f *Fleet) neighbor(n *gpuNode) *gpuNode {
	firstInCluster := n.index - n.indexInCluster
	i := firstInCluster + (n.indexInCluster ^ 1)
	if i < len(f.nodes) && f.nodes[i].cluster == n.cluster {
		return &f.nodes[i]
	}
	return nil
}

// weeklyEvents counts the events up to t that have a chance, times Config.Rollouts, of occurring in each week. last is
// the time of the latest, or the epoch.
func (f *Fleet) weeklyEvents(k randKey, chance float64, t int64) (count int, last int64, valid span) {
	if f.cfg.Rollouts == 0 {
		return 0, epoch, always
	}
	last = epoch
	valid = always
	for w := epoch; w <= t; w += week {
		valid.to = w + week
		if draw := k.child(uint64(w / week)); draw.uniform() < chance*f.cfg.Rollouts {
			at := w + int64(draw.child(1).uniform()*float64(week))
			valid = valid.intersect(splitAt(at, t))
			if at <= t {
				count++
				last = at
			}
		}
	}
	return count, last, valid
}

// restartDuration is the downtime of a GPU exporter whose pod is replaced.
const restartDuration = 90 * second

// exporter is the pod of a node's GPU exporter.
type exporter struct {
	restarts int  // Each gives it another name and address.
	down     span // The last restart.
}

// exporterAt returns the exporter of n at t. It restarts about once a quarter.
func (f *Fleet) exporterAt(n *gpuNode, t int64) (exporter, span) {
	// A quarter has 13 weeks.
	restarts, last, valid := f.weeklyEvents(n.key.child(27), 1.0/13, t)
	return exporter{restarts: restarts, down: span{last, last + restartDuration}}, valid
}

func uuid4(k randKey) string {
	var b [16]byte
	binary.BigEndian.PutUint64(b[:8], uint64(k.child(1)))
	binary.BigEndian.PutUint64(b[8:], uint64(k.child(2)))
	b[6] = b[6]&0x0f | 0x40 // Version 4.
	b[8] = b[8]&0x3f | 0x80 // The RFC 4122 variant.
	s := hex.EncodeToString(b[:])
	return s[:8] + "-" + s[8:12] + "-" + s[12:16] + "-" + s[16:20] + "-" + s[20:]
}

var busIDs = [...]string{"53", "64", "75", "86", "97", "A8", "B9", "CA", "D3", "D7", "DB", "DF", "E3", "E7", "EB", "EF"}

var driverVersions = [...]string{
	"535.129.03", "535.161.08", "550.54.15", "550.90.07", "560.35.03", "565.57.01",
	"570.86.15", "570.124.06", "575.57.08", "580.65.06", "580.95.05", "580.105.08",
}

// rebootDuration is a node's downtime for a driver reload.
const rebootDuration = 6 * minute

// driver describes a node's GPU driver since it was last loaded.
type driver struct {
	version  string
	loadedAt int64 // end of the reboot; counters reset here
	down     span  // the preceding reboot
}

// upgradeInterval is the time between driver upgrades.
const upgradeInterval = 91 * day

// driverUpgradeTime returns when the given upgrade, counted from 0, reboots n. Upgrades reach 5% of nodes per hour.
func (f *Fleet) driverUpgradeTime(n *gpuNode, upgrade int64) int64 {
	clusterDelay := int64(f.key.child(22).child(uint64(n.clusterIndex)).uniform() * float64(10*day))
	start := epoch + upgrade*upgradeInterval + clusterDelay
	return start + int64(n.key.child(23).child(uint64(upgrade)).uniform()*float64(20*hour))
}

// upgradesBefore returns the number of driver upgrades applied to n by t.
func (f *Fleet) upgradesBefore(n *gpuNode, t int64) int64 {
	if f.cfg.Rollouts == 0 {
		return 0
	}
	upgrades := max(floorDiv(t-epoch, upgradeInterval)+1, 0)
	for upgrades > 0 && f.driverUpgradeTime(n, upgrades-1) > t {
		upgrades--
	}
	return upgrades
}

// driverAt returns the driver of n at t, and the span from the last reboot to the next upgrade. A repair may reboot the
// node before that span ends, so callers that cache the driver must intersect the span with that of failureAt.
func (f *Fleet) driverAt(n *gpuNode, t int64) (driver, span) {
	upgrades := f.upgradesBefore(n, t)
	valid := always
	if f.cfg.Rollouts != 0 {
		valid.to = f.driverUpgradeTime(n, upgrades)
	}
	if upgrades > 0 {
		valid.from = f.driverUpgradeTime(n, upgrades-1)
	}
	// A failure that began up to a period before the upgrade may be repaired, with a reboot, after it.
	for x := range f.failures(n, max(valid.from, epoch)-failurePeriod, t) {
		if x.Until <= t && x.reboots() {
			valid.from = max(valid.from, x.Until)
		}
	}
	d := driver{version: driverVersion(upgrades), loadedAt: epoch}
	if valid.from != always.from {
		d.down = span{valid.from, valid.from + rebootDuration}
		d.loadedAt = d.down.to
	}
	return d, valid
}

func driverVersion(upgrades int64) string {
	if upgrades < int64(len(driverVersions)) {
		return driverVersions[upgrades]
	}
	return fmt.Sprintf("590.%d.%02d", 40+upgrades, upgrades%10)
}
