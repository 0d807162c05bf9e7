package gossip

import (
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"
)

// medianOffset returns the median of the peers' sorted clock offsets, counting the local clock as zero. Of two middle
// values, it picks the one closer to zero. That would hide a skewed local clock while only one of several peers is
// measured, so in that case it returns the one measured offset.
//
// For example, peers at +9m and +10m give +9m: the local clock is the odd one out. Peers at 0 and +10m give 0.
func medianOffset(offsets []time.Duration, peers int) time.Duration {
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
	// Count the live members other than this one.
	peers := g.Membership().count(true) - 1
	g.mu.Lock()
	defer g.mu.Unlock()
	return medianOffset(slices.Sorted(maps.Values(g.members.clockOffsets)), peers)
}

// AckPayload implements memberlist.PingDelegate.
func (d delegate) AckPayload() []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(d.g.now().UnixMilli()))
}

// NotifyPingComplete implements memberlist.PingDelegate.
func (d delegate) NotifyPingComplete(n *memberlist.Node, rtt time.Duration, payload []byte) {
	if len(payload) != 8 {
		return
	}
	peerTime := time.UnixMilli(int64(binary.BigEndian.Uint64(payload)))
	// The peer read its clock about half a round trip ago.
	offset := peerTime.Add(rtt / 2).Sub(d.g.now())
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	d.g.members.clockOffsets[n.Name] = offset
}
