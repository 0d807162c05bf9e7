package gossip

import (
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// clockOffsets records how far each peer's clock is ahead of the local one, keyed by memberlist node name. Offsets come
// from timestamps in probe acks.
type clockOffsets struct {
	mu    sync.Mutex
	ahead map[string]time.Duration
}

func (c *clockOffsets) record(name string, ahead time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ahead == nil {
		c.ahead = map[string]time.Duration{}
	}
	c.ahead[name] = ahead
}

func (c *clockOffsets) forget(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.ahead, name)
}

// median returns the median offset, counting the local clock as zero. Of two middle values, it picks the one closer to
// zero. That would hide a skewed local clock while only one of several peers is measured, so in that case it returns
// the one measured offset.
func (c *clockOffsets) median(peers int) time.Duration {
	c.mu.Lock()
	offsets := slices.Sorted(maps.Values(c.ahead))
	c.mu.Unlock()
	if len(offsets) == 1 && peers > 1 {
		return offsets[0]
	}
	i, _ := slices.BinarySearch(offsets, 0)
	offsets = slices.Insert(offsets, i, 0)
	low, high := offsets[(len(offsets)-1)/2], offsets[len(offsets)/2]
	if low.Abs() < high.Abs() {
		return low
	}
	return high
}

// ClockLag returns how far the local clock is behind the cluster median, or a negative duration if it is ahead.
// Detecting skew requires at least three members.
func (g *Gossip) ClockLag() time.Duration {
	peers := -1
	for _, m := range g.Snapshot().Members {
		if m.Alive {
			peers++
		}
	}
	return g.clocks.median(peers)
}

// AckPayload implements memberlist.PingDelegate.
func (d delegate) AckPayload() []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(d.g.now().UnixMilli()))
}

// NotifyPingComplete implements memberlist.PingDelegate.
func (d delegate) NotifyPingComplete(n *memberlist.Node, rtt time.Duration, payload []byte) {
	if len(payload) == 8 {
		peerTime := time.UnixMilli(int64(binary.BigEndian.Uint64(payload)))
		d.g.clocks.record(n.Name, peerTime.Add(rtt/2).Sub(d.g.now()))
	}
}
