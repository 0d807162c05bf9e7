package gossip

import (
	"cmp"
	"time"

	"github.com/varvedb/varve/pkg/loop"
)

// A process joins without a claim to its node name, so that peers keep using a running process with the same name. It
// calls ClaimName once none of its Rivals has responded. If one does respond, even later, the process calls YieldName
// and exits. Cluster.nameConflictLoop in package cluster drives this.
//
// Two orders are involved. precedes decides which of two running processes must exit, and favors the established one.
// The incarnation decides which process peers use, and favors the latest to claim the name, such as a restarted one.

// Joined returns a channel that is closed when the member has fetched the membership from a seed or has tried them all.
func (g *Gossip) Joined() <-chan struct{} { return g.joined }

// Rivals returns the processes that have a better claim to this member's name. They are alive according to gossip,
// which is also true of a predecessor that has only just died.
func (g *Gossip) Rivals() (rivals []Member) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, m := range g.members.known {
		// A process at this member's own address is either this one or a predecessor, which must be dead.
		if m.Name == g.self.Name && m.Alive && m.address != g.address && m.precedes(&g.self) {
			rivals = append(rivals, m)
		}
	}
	return rivals
}

func (s *Meta) claimed() bool { return s.incarnation != 0 }

// precedes reports whether s has a better claim to a name than o: it alone has claimed the name, or else it alone is
// past starting, or else it started first. The process ID breaks ties, so all members agree on the order.
func (s *Meta) precedes(o *Meta) bool {
	if s.claimed() != o.claimed() {
		return s.claimed()
	}
	if (s.State == Starting) != (o.State == Starting) {
		return o.State == Starting
	}
	return cmp.Or(s.Started.Compare(o.Started), cmp.Compare(s.Process, o.Process)) < 0
}

// ClaimName makes peers prefer this process to earlier ones with the same name.
func (g *Gossip) ClaimName() {
	g.mu.Lock()
	defer g.mu.Unlock()
	// Among processes with one name, peers use the live one with the highest incarnation. 0 means no claim.
	g.self.incarnation = uint64(g.self.Started.UnixMilli())
	for _, m := range g.members.known {
		g.supersede(&m.Meta)
	}
	loop.Notify(g.selfChanged)
}

// YieldName withdraws the claim.
func (g *Gossip) YieldName() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.self.incarnation = 0
	loop.Notify(g.selfChanged)
}

// nameClaimPeriod is how long after startup another process with the same name is assumed to be a dead predecessor.
const nameClaimPeriod = time.Minute

// supersede raises the incarnation of a claim above that of a predecessor whose clock was ahead, because peers prefer
// the highest incarnation. The caller must hold mu.
func (g *Gossip) supersede(other *Meta) {
	self := &g.self
	sharesName := other.Name == self.Name && other.Process != self.Process
	outranksClaim := self.claimed() && other.incarnation >= self.incarnation
	if sharesName && outranksClaim && g.now().Sub(self.Started) <= nameClaimPeriod {
		self.incarnation = other.incarnation + 1
		loop.Notify(g.selfChanged)
	}
}
