package state

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// suspectPeriod is how long a member is still used after gossip declares it dead. The failure detector has false
// positives under load, and requests to a dead member fail over anyway.
const suspectPeriod = 10 * time.Second

// maxClockSkew is the assumed bound on clock differences between members.
const maxClockSkew = 5 * time.Minute

// IsSuspect reports whether gossip has declared m dead so recently that it is still used.
func IsSuspect(m *gossip.Member, now time.Time) bool {
	return !m.Alive && now.Sub(m.Since) < suspectPeriod
}

// Debouncer delays changes to a flag, so that a briefly full disk does not move slots. The zero value reports false.
type Debouncer struct {
	value bool
	since time.Time // When the input started to differ from value; zero if it does not.
}

// Update returns the debounced value, which changes to input once input has been stable for 10 seconds.
func (d *Debouncer) Update(input bool, now time.Time) bool {
	switch {
	case input == d.value:
		d.since = time.Time{}
	case d.since.IsZero():
		d.since = now
	case now.Sub(d.since) >= suspectPeriod:
		d.value = input
		d.since = time.Time{}
	}
	return d.value
}

// WasActive reports whether the registry shows that the named ingester has ever been active.
func WasActive(name string, entries []registry.Entry) bool {
	return slices.ContainsFunc(entries, func(e registry.Entry) bool { return e.Name == name && !e.Joining })
}

// ExceptNone makes OtherIngesters leave out no name, since a node name is never empty.
const ExceptNone = ""

// OtherIngesters returns the registered ingesters that have been active, except the named one. entries must hold only
// ingesters; see SplitMarkers.
func OtherIngesters(name string, entries []registry.Entry) (others []string) {
	for _, e := range entries {
		if e.Name != name && !e.Joining {
			others = append(others, e.Name)
		}
	}
	return others
}

// HasPeerIngester reports whether an ingester other than self is alive, in any state.
func HasPeerIngester(s *gossip.Membership, self string) bool {
	return slices.ContainsFunc(s.Members, func(m gossip.Member) bool {
		return m.Alive && m.Roles.Has(gossip.Ingester) && m.Name != self
	})
}

// CountLeavingAfter returns the number of leaving ingesters whose names sort after name.
func CountLeavingAfter(s *gossip.Membership, name string) int {
	return len(s.Names(func(m *gossip.Member) bool {
		return m.Alive && m.Roles.Has(gossip.Ingester) && m.State == gossip.Leaving && m.Name > name
	}))
}

// CountDistributors returns the number of active distributors. It includes those that were only just declared dead, so
// that rate limits do not fluctuate when a distributor is overloaded.
func CountDistributors(s *gossip.Membership, now time.Time) int {
	n := 0
	for i := range s.Members {
		m := &s.Members[i]
		if m.Roles.Has(gossip.Distributor) && m.State == gossip.Active && (m.Alive || IsSuspect(m, now)) {
			n++
		}
	}
	return n
}

// Queriers returns the members among which the querier named self splits large queries, sorted by name: itself, and
// the active queriers that serve gRPC. They must run the same version, because each plans its piece on its own. The
// result is empty if self is not a querier.
func Queriers(s *gossip.Membership, self string) (queriers []gossip.Member) {
	local := s.Get(self)
	if local == nil || !local.Roles.Has(gossip.Querier) {
		return nil
	}
	for _, m := range s.Members {
		serves := m.Roles.Has(gossip.Querier) && m.Alive && m.State == gossip.Active && m.GRPC != ""
		if m.Name == self || (serves && m.Version == local.Version) {
			queriers = append(queriers, m)
		}
	}
	return queriers
}

// HeldByPeers returns the slots for which ingesters other than the named one have data. It uses the registry
// only for ingesters unknown to gossip, because registry entries also list owned slots that have no samples.
func HeldByPeers(name string, s *gossip.Membership, entries []registry.Entry) (held slots.Set) {
	for i := range s.Members {
		if m := &s.Members[i]; m.Name != name {
			held = held.Union(m.Held)
		}
	}
	for _, e := range entries {
		if e.Name != name && s.Get(e.Name) == nil {
			held = held.Union(e.Held)
		}
	}
	return held
}

// checkClock returns an error if the local clock is too far from the cluster median. A slow clock would reject valid
// samples as too far in the future, and clients do not retry those.
// lag is positive if the clock is behind, and gracePeriod is how far in the future a sample may be.
func checkClock(lag, gracePeriod time.Duration) error {
	if lag.Abs() <= max(gracePeriod/2, time.Minute) {
		return nil
	}
	direction := "behind"
	if lag < 0 {
		direction = "ahead of"
	}
	return series.Errorf(series.Unavailable, "local clock is %s %s the cluster median",
		lag.Abs().Round(time.Second), direction)
}

// CheckBucket returns an error if the registry belongs to another cluster or lists none of the active peers. Ingesters
// register before becoming active, so such peers must be using a different bucket. It also returns an error if the
// bucket is unused and gossip has found a cluster with another one.
func CheckBucket(s *gossip.Membership, entries []registry.Entry, self, clusterID string) error {
	active := s.Names(func(m *gossip.Member) bool {
		return m.Name != self && m.Alive && m.State == gossip.Active && m.Roles.Has(gossip.Ingester)
	})
	for _, e := range entries {
		// A corrupt entry has no cluster ID and is not evidence of a mismatch.
		if e.Cluster != "" && e.Cluster != clusterID && e.Name != self {
			return series.Errorf(series.Unavailable,
				"bucket belongs to another cluster: ingester %s is registered for %q, expected %q; "+
					"check --objstore.config-file, --cluster.name and --replication-factor",
				e.Name, e.Cluster, clusterID)
		}
	}
	// Only a bucket that has never had an active ingester is in doubt, so a stranger cannot disturb a running cluster.
	// s.Foreign lists the active ingesters that gossip has rejected for using another bucket.
	if len(s.Foreign) > 0 && len(active) == 0 && len(OtherIngesters(ExceptNone, entries)) == 0 {
		return series.Errorf(series.Unavailable, "bucket mismatch: active ingesters %s use another bucket; "+
			"check --objstore.config-file", FormatNames(s.Foreign))
	}
	isActive := func(e registry.Entry) bool { return slices.Contains(active, e.Name) }
	if len(active) > 0 && !slices.ContainsFunc(entries, isActive) {
		return series.Errorf(series.Unavailable, "bucket mismatch: active ingesters %s are not in its registry; "+
			"check --objstore.config-file", FormatNames(active))
	}
	return nil
}

// FormatNames joins names for a message, abbreviating long lists.
func FormatNames(names []string) string {
	const limit = 5
	if len(names) > limit {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
	}
	return strings.Join(names, ", ")
}

// Rulers returns the live rulers, active or leaving, among which rendezvous hashing divides the rule groups. Rulers
// with a skewed clock are included only if there are no others.
func Rulers(s *gossip.Membership) slots.Rendezvous {
	isRuler := func(m *gossip.Member) bool {
		return m.Roles.Has(gossip.Ruler) && m.Alive && (m.State == gossip.Active || m.State == gossip.Leaving)
	}
	if rulers := s.Names(func(m *gossip.Member) bool { return isRuler(m) && !m.Skewed }); len(rulers) > 0 {
		return rulers
	}
	return s.Names(isRuler)
}
