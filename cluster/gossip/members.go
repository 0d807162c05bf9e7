package gossip

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/invariants"
)

// Member is the local view of a cluster member.
type Member struct {
	Meta
	// Alive is false if the member stopped responding without leaving. It stays listed because it may return and may
	// hold samples that are not yet uploaded.
	Alive bool
	Since time.Time // When Alive last changed.
	// address is the member's gossip address.
	address string
}

// Membership is an immutable view of the cluster's members.
type Membership struct {
	Members []Member // INVARIANT: sorted by name, without duplicates.
	// Left maps node names to the time of their most recent graceful departure.
	Left map[string]time.Time
	// LeftProcesses has the IDs of the processes that have left gracefully.
	LeftProcesses map[uint64]bool
	// Foreign lists the active ingesters that were recently rejected because they use another bucket, sorted by name.
	Foreign []string

	superseded chan struct{}
}

// Superseded returns a channel that is closed when there is a newer membership.
func (s *Membership) Superseded() <-chan struct{} { return s.superseded }

// Get returns the member with the given name, or nil.
func (s *Membership) Get(name string) *Member {
	i, ok := slices.BinarySearchFunc(s.Members, name, func(m Member, name string) int { return cmp.Compare(m.Name, name) })
	if !ok {
		return nil
	}
	return &s.Members[i]
}

// Names returns the sorted names of the selected members.
func (s *Membership) Names(selected func(*Member) bool) (names []string) {
	for i := range s.Members {
		if selected(&s.Members[i]) {
			names = append(names, s.Members[i].Name)
		}
	}
	return names
}

func (s *Membership) count(alive bool) int {
	return len(s.Names(func(m *Member) bool { return m.Alive == alive }))
}

func (s *Membership) aliveAt(address string) bool {
	return slices.ContainsFunc(s.Members, func(m Member) bool { return m.Alive && m.address == address })
}

// members is the membership table. It is keyed by process ID rather than name, so that a restarted member takes over
// immediately, even before its predecessor is declared dead.
type members struct {
	known   map[uint64]Member // INVARIANT: A dead process is the only one with its name.
	left    map[uint64]leaveRecord
	foreign map[string]time.Time // When each member in Membership.Foreign was last seen.
	// clockOffsets holds how far each peer's clock was ahead in its last probe ack, by memberlist node name.
	clockOffsets map[string]time.Duration
}

type leaveRecord struct {
	name string
	at   time.Time
}

func newMembers() *members {
	return &members{
		known: map[uint64]Member{}, left: map[uint64]leaveRecord{}, foreign: map[string]time.Time{},
		clockOffsets: map[string]time.Duration{},
	}
}

// markAlive adds or updates a live process and drops its dead predecessors.
func (l *members) markAlive(meta Meta, address string, now time.Time) {
	m, ok := l.known[meta.Process]
	if !ok || !m.Alive {
		m.Since = now
	}
	m.Meta = meta
	m.address = address
	m.Alive = true
	l.known[meta.Process] = m
	maps.DeleteFunc(l.known, func(_ uint64, other Member) bool { return other.Name == meta.Name && !other.Alive })
}

// markGone records that a process left gracefully or became unreachable.
func (l *members) markGone(meta *Meta, graceful bool, now time.Time) {
	m, ok := l.known[meta.Process]
	switch {
	case graceful:
		if _, known := l.left[meta.Process]; !known { // Keep the original time if the message is repeated.
			l.left[meta.Process] = leaveRecord{name: meta.Name, at: now}
		}
		delete(l.known, meta.Process)
	case !ok || !m.Alive:
		// The process is unknown or already marked as unreachable.
	case l.countByName(meta.Name) > 1:
		delete(l.known, meta.Process) // Replaced by another process with the same name.
	default:
		m.Alive = false
		m.Since = now
		l.known[meta.Process] = m
	}
}

func (l *members) countByName(name string) int {
	n := 0
	for _, m := range l.known {
		if m.Name == name {
			n++
		}
	}
	return n
}

func (l *members) hasLeft(meta *Meta) bool {
	_, ok := l.left[meta.Process]
	return ok
}

const (
	// memberRetention is how long an unreachable ingester stays listed. It is also how long a departure is remembered,
	// so that stale gossip from a partitioned peer cannot resurrect the process.
	memberRetention = 7 * 24 * time.Hour
	// foreignRetention exceeds the rejoin interval, so a foreign ingester stays listed while a seed knows it.
	foreignRetention = time.Minute
)

// expire drops old unreachable members, leave records and foreign ingesters. It reports whether it dropped a member.
// dropAfter is Config.DropAfter.
func (l *members) expire(now time.Time, dropAfter time.Duration) bool {
	n := len(l.known) + len(l.foreign)
	cutoff := now.Add(-memberRetention)
	maps.DeleteFunc(l.known, func(_ uint64, m Member) bool {
		retention := dropAfter
		if m.Roles.Has(Ingester) {
			retention = memberRetention
		}
		return !m.Alive && now.Sub(m.Since) > retention
	})
	maps.DeleteFunc(l.left, func(_ uint64, rec leaveRecord) bool { return rec.at.Before(cutoff) })
	maps.DeleteFunc(l.foreign, func(_ string, seen time.Time) bool { return now.Sub(seen) > foreignRetention })
	return len(l.known)+len(l.foreign) < n
}

// membership selects one process per name, preferring the highest incarnation.
// The incarnation is 0 until a process claims its name, and then normally its start time; see Gossip.ClaimName.
func (l *members) membership() *Membership {
	s := &Membership{Left: map[string]time.Time{}, LeftProcesses: map[uint64]bool{}, superseded: make(chan struct{})}
	s.Foreign = slices.Sorted(maps.Keys(l.foreign))
	for process, rec := range l.left {
		s.LeftProcesses[process] = true
		if rec.at.After(s.Left[rec.name]) {
			s.Left[rec.name] = rec.at
		}
	}
	s.Members = slices.SortedFunc(maps.Values(l.known), func(a, b Member) int {
		return cmp.Or(
			cmp.Compare(a.Name, b.Name),
			cmp.Compare(b.incarnation, a.incarnation),
			cmp.Compare(a.Process, b.Process),
		)
	})
	s.Members = slices.CompactFunc(s.Members, func(a, b Member) bool { return a.Name == b.Name })
	if invariants.Enabled {
		l.checkInvariants()
	}
	return s
}

func (l *members) checkInvariants() {
	processes := map[string]int{}
	for _, m := range l.known {
		processes[m.Name]++
	}
	for _, m := range l.known {
		if !m.Alive && processes[m.Name] > 1 {
			invariants.Failf("a dead process shares the name %s with another", m.Name)
		}
	}
}
