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

// boardAt returns the board in slot gpu of n at t. Each week, 0.1% of boards are swapped with the neighboring node and
// 0.1% are replaced.
func (f *Fleet) boardAt(n *gpuNode, gpu int, t int64) (board, span) {
	if f.cfg.Rollouts == 0 {
		return f.newBoard(n.clusterIndex, n.indexInCluster, gpu, 0, epoch), always
	}
	pairKey := f.key.child(20).child(uint64(n.clusterIndex)).child(uint64(n.indexInCluster / 2)).child(uint64(gpu))
	valid := always
	home := n.indexInCluster // node in which the board was first installed
	for w := epoch; w <= t; w += week {
		if at, ok := rareWeeklyEvent(pairKey.child(1), w); ok {
			valid = valid.intersect(splitAt(at, t))
			if at <= t {
				home ^= 1
			}
		}
	}
	if !f.hasPartner(n) {
		home = n.indexInCluster
	}
	slotKey := pairKey.child(2).child(uint64(home & 1))
	replacements, installedAt := 0, epoch
	for w := epoch; w <= t; w += week {
		if at, ok := rareWeeklyEvent(slotKey, w); ok {
			valid = valid.intersect(splitAt(at, t))
			if at <= t {
				replacements, installedAt = replacements+1, at
			}
		}
	}
	thisWeek := epoch + floorDiv(t-epoch, week)*week
	valid = valid.intersect(span{math.MinInt64, thisWeek + week})
	return f.newBoard(n.clusterIndex, home, gpu, replacements, installedAt), valid
}

// hasPartner reports whether n has a neighbor to swap boards with. Nodes 2i and 2i+1 of a cluster are neighbors.
func (f *Fleet) hasPartner(n *gpuNode) bool {
	partner := n.index + (n.indexInCluster ^ 1) - n.indexInCluster
	return partner >= 0 && partner < len(f.nodes) && f.nodes[partner].clusterIndex == n.clusterIndex
}

// rareWeeklyEvent returns the time of an event that has a 0.1% chance of occurring in the week from weekStart.
func rareWeeklyEvent(k randKey, weekStart int64) (at int64, ok bool) {
	draw := k.child(uint64(weekStart / week))
	if draw.uniform() >= 0.001 {
		return 0, false
	}
	return weekStart + int64(draw.child(1).uniform()*float64(week)), true
}

func (f *Fleet) newBoard(cluster, home, gpu, replacements int, installedAt int64) board {
	k := f.key.child(21).child(uint64(cluster)).child(uint64(home)).child(uint64(gpu)).child(uint64(replacements))
	return board{key: k, uuid: "GPU-" + uuid4(k), installedAt: installedAt}
}

func uuid4(k randKey) string {
	var b [16]byte
	binary.BigEndian.PutUint64(b[:8], uint64(k.child(1)))
	binary.BigEndian.PutUint64(b[8:], uint64(k.child(2)))
	b[6] = b[6]&0x0f | 0x40
	b[8] = b[8]&0x3f | 0x80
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

// upgradeInterval is the time between driver upgrades, and also between exporter rollouts.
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

func (f *Fleet) driverAt(n *gpuNode, t int64) (driver, span) {
	upgrades := f.upgradesBefore(n, t)
	valid := always // It starts with the last reboot.
	if f.cfg.Rollouts != 0 {
		valid.to = f.driverUpgradeTime(n, upgrades)
	}
	if upgrades > 0 {
		valid.from = f.driverUpgradeTime(n, upgrades-1)
	}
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

// exporter is a node's dcgm-exporter pod.
type exporter struct {
	pod, ip string
	down    span // the latest restart
}

const exporterRestartDuration = 25 * second

// exporterAt returns n's exporter at t. Rollouts proceed one node at a time.
func (f *Fleet) exporterAt(n *gpuNode, t int64) (exporter, span) {
	rollouts, valid, down := f.rolloutsAt(n, t)
	e := exporter{down: down}
	e.pod = "nvidia-dcgm-exporter-" + podSuffix(n.key.child(25).child(uint64(rollouts)), 5)
	host := uint64(n.indexInCluster)*4 + uint64(rollouts)%4
	e.ip = fmt.Sprintf("10.%d.%d.%d", 20+n.clusterIndex, host>>8&255, host&255)
	return e, valid
}

// rolloutsAt returns the number of exporter rollouts that have reached n by t, and the downtime caused by the last one.
func (f *Fleet) rolloutsAt(n *gpuNode, t int64) (r int64, valid, down span) {
	if f.cfg.Rollouts == 0 {
		return 0, always, span{}
	}
	// Two minutes per node, or less if needed to finish within a day.
	step := min(2*minute, day/int64(f.cfg.Nodes/f.cfg.Clusters+1))
	at := func(r int64) int64 { return epoch + 45*day + r*upgradeInterval + int64(n.indexInCluster)*step }
	r = floorDiv(t-at(0), upgradeInterval)
	valid = span{at(r), at(r + 1)}
	return r + 1, valid, span{at(r), at(r) + exporterRestartDuration}
}
