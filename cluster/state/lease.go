package state

import (
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
)

// A member that commits a deletion or a replacement has all distributors, queriers and rulers reload it. It cannot wait
// forever for one that does not answer, and cannot tell whether that one is dead, paused or cut off. Leases decide:
//
//   - Each of these members keeps asking all ingesters for a lease. The lease is renewed if at least half grant it, and
//     is valid for one term from when the member asked.
//   - An ingester remembers a grant for two terms.
//   - The committing member waits for all holders that more than half of the ingesters remember; see Awaited.
//
// The two sets of ingesters overlap, so:
//
// INVARIANT: A member that is not awaited for a commit reads the catalog after that commit, before it serves a request
// that arrives later.
//
// docs/design/deletion.md has the assumptions.

// Instant is a reading of both clocks of a process.
type Instant struct {
	Uptime time.Duration // Never jumps, but may stand still while the machine is suspended.
	Wall   time.Time     // Covers a suspension, but may jump.
}

// Staleness says whether a member may have missed a deletion or a replacement.
type Staleness int

const (
	// Current means that the member has missed none.
	Current Staleness = iota
	// Doubtful means that a call to the member may have failed, which its caller has reported. The member tries to read
	// the catalog first, but serves without it, so that a short pause does not stop writes during a bucket outage.
	Doubtful
	// Stale means that peers may have gone on without the member. It must read the catalog before it serves.
	Stale
)

// doubtAfter is the shortest absence that fails a call to a member, by a timeout or because it is no longer a suspect.
const doubtAfter = suspectPeriod

// Lease is what a member knows about its own lease.
type Lease struct {
	term    time.Duration
	askedAt Instant   // The start of the last successful renewal, or of the process.
	granted bool      // Whether there has been a successful renewal.
	missed  Staleness // The worst of the lapses that have ended and have not been caught up on.
	lapses  int       // The number of lapses that have ended.
}

// NewLease returns the lease of a process that starts at now.
func NewLease(term time.Duration, now Instant) Lease { return Lease{term: term, askedAt: now} }

// Staleness returns the member's staleness at now.
func (l Lease) Staleness(now Instant) Staleness { return max(l.missed, l.lapse(now)) }

// lapse judges only the time since the last renewal.
func (l Lease) lapse(now Instant) Staleness {
	elapsed := now.Uptime - l.askedAt.Uptime
	// Round strips the monotonic readings, which Sub would prefer.
	wallElapsed := now.Wall.Round(0).Sub(l.askedAt.Wall.Round(0))
	switch {
	case elapsed >= l.term && l.granted: // A process must be able to start during a bucket outage, however long it takes.
		return Stale
	case max(elapsed, wallElapsed.Abs()) >= doubtAfter: // If that was a long suspension, the next renewal reveals it.
		return Doubtful
	}
	return Current
}

// Renewal is the outcome of asking all ingesters for a lease.
type Renewal struct {
	AskedAt, EndedAt Instant
	Asked            int // The number of ingesters.
	Granted          int // Those that have answered.
	Lapsed           int // Those of Granted that had forgotten the member's previous grant.
}

// Renewed returns the lease after r.
func (l Lease) Renewed(r Renewal) Lease {
	suffices := func(grants int) bool { return grants > 0 && 2*grants >= r.Asked }
	if !suffices(r.Granted) {
		return l
	}
	lapse := l.lapse(r.EndedAt)
	if l.granted && !suffices(r.Granted-r.Lapsed) { // The member's clocks may have stood still, as in a frozen VM.
		lapse = Stale
	}
	if lapse != Current {
		l.missed = max(l.missed, lapse)
		l.lapses++
	}
	l.askedAt = r.AskedAt
	l.granted = true
	return l
}

// NeedsCatchUp reports whether the member should read the catalogs of all tenants. Until it has, each request reads its
// own. It is too early for that during a lapse, because the member would miss the next commit again.
func (l Lease) NeedsCatchUp() bool { return l.missed != Current }

// Missed returns the worst of the lapses that the member has to catch up on.
func (l Lease) Missed() Staleness { return l.missed }

// CaughtUp returns the lease after an attempt to read all catalogs. before is the lease when the attempt began.
func (l Lease) CaughtUp(before Lease, succeeded bool) Lease {
	lapsedAgain := l.lapses != before.lapses
	if !lapsedAgain && (succeeded || l.missed == Doubtful) {
		l.missed = Current
	}
	return l
}

// KnowsAllHolders reports whether the ingesters that have answered include one of every set that can renew a lease.
func KnowsAllHolders(answered, asked int) bool { return 2*answered > asked }

// Grantors returns the ingesters that grant leases: all that have not left or been forgotten. One that gossip does not
// know has only a name.
func (s *State) Grantors() (grantors []gossip.Member) {
	for _, m := range s.Gossip.Members {
		if m.Roles.Has(gossip.Ingester) && !s.isForgotten(&m) {
			grantors = append(grantors, m)
		}
	}
	for _, e := range s.Entries {
		if !slices.ContainsFunc(grantors, func(m gossip.Member) bool { return m.Name == e.Name }) {
			grantors = append(grantors, gossip.Member{Meta: gossip.Meta{Name: e.Name}})
		}
	}
	return grantors
}

// isForgotten reports whether m is a dead ingester that is no longer in the registry.
func (s *State) isForgotten(m *gossip.Member) bool {
	registered := slices.ContainsFunc(s.Entries, func(e registry.Entry) bool { return e.Name == m.Name })
	return m.Roles.Has(gossip.Ingester) && !m.Alive && !registered && s.RegistryReadAt.After(m.Since)
}

// Awaited returns the members that must confirm a deletion or a replacement: the holders of leases, and the members
// that write or query according to g. The latter cover a process that has yet to get a lease, and the grants that a
// restarted ingester has lost. g drops a dead member after two terms, unless it is an ingester.
func (s *State) Awaited(g *gossip.Membership, holders []gossip.Meta) (awaited []gossip.Member) {
	for _, m := range g.Members {
		if m.Roles.Serves() && !s.isForgotten(&m) {
			awaited = append(awaited, m)
		}
	}
	for _, holder := range holders {
		// If gossip has another process with the holder's name, the holder has been restarted.
		listed := slices.ContainsFunc(awaited, func(m gossip.Member) bool { return m.Name == holder.Name })
		if !listed && !g.LeftProcesses[holder.Process] {
			awaited = append(awaited, gossip.Member{Meta: holder, Alive: true}) // Only a call can tell.
		}
	}
	return awaited
}
