package gossip

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

// Member is what is known here about one member.
type Member struct {
	Self
	// Alive is false from when it stopped to answer. It is still in the list: it did not
	// say that it leaves, may be back, and may hold what nobody else does.
	Alive bool
	Since time.Time // of Alive being as it is
	// Address is where it gossips.
	Address string
}

// Snapshot is what is known of all members at one moment. It is never changed.
type Snapshot struct {
	Members []Member // by name, each name once
	// Left is when a process of that name last said good-bye; such are not among Members. It is kept for a while.
	Left map[string]time.Time

	superseded chan struct{}
}

// Superseded returns a channel that is closed when there is a newer snapshot.
func (s *Snapshot) Superseded() <-chan struct{} { return s.superseded }

// Get returns the member called name, nil if there is none.
func (s *Snapshot) Get(name string) *Member {
	i, ok := slices.BinarySearchFunc(s.Members, name, func(m Member, name string) int { return cmp.Compare(m.Name, name) })
	if !ok {
		return nil
	}
	return &s.Members[i]
}

// answers tells whether a member that gossips at address is alive.
func (s *Snapshot) answers(address string) bool {
	return slices.ContainsFunc(s.Members, func(m Member) bool { return m.Alive && m.Address == address })
}

// members is the list, kept by events. It does no I/O and reads no clock.
//
// Its keys are processes, not names: one that comes back under its name has its place at
// once, whatever its address is now, and whatever others still believe about the one
// before it.
type members struct {
	known map[uint64]Member   // by process
	left  map[uint64]farewell // processes that said good-bye
}

type farewell struct {
	name string
	at   time.Time
}

func newMembers() *members {
	return &members{known: map[uint64]Member{}, left: map[uint64]farewell{}}
}

// alive notes a process that answers, or what it says anew.
func (l *members) alive(s Self, address string, now time.Time) {
	m, ok := l.known[s.Process]
	if !ok || !m.Alive {
		m.Since = now
	}
	m.Self, m.Alive, m.Address = s, true, address
	l.known[s.Process] = m
	maps.DeleteFunc(l.known, func(_ uint64, other Member) bool { return other.Name == s.Name && !other.Alive })
}

// gone notes a process that stopped to answer, or said good-bye.
func (l *members) gone(s *Self, said bool, now time.Time) {
	m, ok := l.known[s.Process]
	switch {
	case said:
		if _, known := l.left[s.Process]; !known { // others still tell of it
			l.left[s.Process] = farewell{s.Name, now}
		}
		delete(l.known, s.Process)
	case !ok || !m.Alive:
	case l.named(s.Name) > 1:
		delete(l.known, s.Process) // another one has its place
	default:
		m.Alive, m.Since = false, now
		l.known[s.Process] = m
	}
}

// older returns the oldest process that is alive under the name of s and began before it, 0 if there is none.
func (l *members) older(s *Self) uint64 {
	oldest := s
	for _, m := range l.known {
		if m.Name == s.Name && m.Alive && oldest.youngerThan(&m.Self) {
			oldest = &m.Self
		}
	}
	if oldest == s {
		return 0
	}
	return oldest.Process
}

// named counts the processes under a name.
func (l *members) named(name string) int {
	n := 0
	for _, m := range l.known {
		if m.Name == name {
			n++
		}
	}
	return n
}

// hasLeft tells whether a process said good-bye. A member that was cut off meanwhile may
// still tell of it.
func (l *members) hasLeft(s *Self) bool {
	_, ok := l.left[s.Process]
	return ok
}

// forget drops members that have not answered since before lost, and good-byes from before said.
func (l *members) forget(lost, said time.Time) (forgotten int) {
	n := len(l.known)
	maps.DeleteFunc(l.known, func(_ uint64, m Member) bool { return !m.Alive && m.Since.Before(lost) })
	maps.DeleteFunc(l.left, func(_ uint64, f farewell) bool { return f.at.Before(said) })
	return n - len(l.known)
}

// snapshot returns the list: of each name the process that is alive, and of several the one of
// the greatest generation.
func (l *members) snapshot() *Snapshot {
	s := &Snapshot{Left: map[string]time.Time{}, superseded: make(chan struct{})}
	for _, f := range l.left {
		if f.at.After(s.Left[f.name]) {
			s.Left[f.name] = f.at
		}
	}
	for _, m := range l.known {
		s.Members = append(s.Members, m)
	}
	slices.SortFunc(s.Members, func(a, b Member) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), aliveFirst(a, b), cmp.Compare(b.Generation, a.Generation), cmp.Compare(a.Process, b.Process))
	})
	s.Members = slices.CompactFunc(s.Members, func(a, b Member) bool { return a.Name == b.Name })
	return s
}

func aliveFirst(a, b Member) int {
	switch {
	case a.Alive == b.Alive:
		return 0
	case a.Alive:
		return -1
	}
	return 1
}
