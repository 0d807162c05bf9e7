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

// board is a physical GPU. Its UUID and lifetime counters last until it is replaced.
type board struct {
	key         randKey
	uuid        string
	installedAt int64
}

// boardAt returns the board in slot gpu of n at t. Each week, 0.1% of boards are replaced.
func (f *Fleet) boardAt(n *gpuNode, gpu int, t int64) (board, span) {
	slot := func(k randKey) randKey {
		return k.child(uint64(n.clusterIndex)).child(uint64(n.indexInCluster)).child(uint64(gpu))
	}
	b := board{installedAt: epoch}
	valid := always
	replacements := uint64(0)
	for w := epoch; w <= t && f.cfg.Rollouts != 0; w += week {
		valid.to = w + week
		if draw := slot(f.key.child(20)).child(uint64(w / week)); draw.uniform() < 0.001 {
			at := w + int64(draw.child(1).uniform()*float64(week))
			valid = valid.intersect(splitAt(at, t))
			if at <= t {
				replacements++
				b.installedAt = at
			}
		}
	}
	b.key = slot(f.key.child(21)).child(replacements)
	b.uuid = "GPU-" + uuid4(b.key)
	return b, valid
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
