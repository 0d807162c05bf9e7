package gossip

import (
	"encoding/binary"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// Members ask each other now and then whether they live. An answer has the time of who gives it, so each learns whether it is its own clock that is wrong.

// clocks is by how much the clocks of others are ahead of this one, by their names in memberlist.
type clocks struct {
	mu    sync.Mutex
	ahead map[string]time.Duration
}

func (c *clocks) note(name string, ahead time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ahead == nil {
		c.ahead = map[string]time.Duration{}
	}
	c.ahead[name] = ahead
}

func (c *clocks) forget(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.ahead, name)
}

// median is that of all clocks, this one's included: of two that are in the middle the one that is closer to it. While it knows but one of several others it
// goes by that one.
func (c *clocks) median(others int) time.Duration {
	c.mu.Lock()
	all := slices.Sorted(maps.Values(c.ahead))
	c.mu.Unlock()
	if len(all) == 1 && others > 1 {
		return all[0]
	}
	at, _ := slices.BinarySearch(all, 0)
	all = slices.Insert(all, at, 0)
	low, high := all[(len(all)-1)/2], all[len(all)/2]
	if low.Abs() < high.Abs() {
		return low
	}
	return high
}

// Behind returns how far this clock is behind those of most members; less than 0: ahead. It takes three members to tell whose is wrong.
func (g *Gossip) Behind() time.Duration {
	others := -1
	for _, m := range g.Snapshot().Members {
		if m.Alive {
			others++
		}
	}
	return g.clocks.median(others)
}

// AckPayload implements memberlist.PingDelegate.
func (d delegate) AckPayload() []byte {
	return binary.BigEndian.AppendUint64(nil, uint64(d.g.now().UnixMilli()))
}

// NotifyPingComplete implements memberlist.PingDelegate.
func (d delegate) NotifyPingComplete(n *memberlist.Node, took time.Duration, answer []byte) {
	if len(answer) == 8 { // older versions say nothing
		there := time.UnixMilli(int64(binary.BigEndian.Uint64(answer)))
		d.g.clocks.note(n.Name, there.Add(took/2).Sub(d.g.now()))
	}
}
