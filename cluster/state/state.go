// Package state decides which ingesters own each slot, which ones a query needs, and which have lost data. Its
// inputs are gossip, the registry of ingesters in the bucket, and the current time. It performs no I/O, so members with
// the same history of inputs reach the same decisions without coordination.
//
// It errs on the side of caution: queries account for an ingester until it leaves or its registry entry is removed,
// because it may hold samples that are not yet uploaded. See docs/design/replication.md.
package state

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// Config holds the settings of the local member.
type Config struct {
	NodeName            string
	ClusterID           string // Expected value of registry.Entry.Cluster.
	Roles               gossip.Role
	ReplicationFactor   int
	RestartTimeout      time.Duration // How long an unreachable ingester keeps its slots, and a compactor its jobs.
	CreationGracePeriod time.Duration // How far in the future a sample may be.
	PropagationDelay    time.Duration // How long ingesters wait before using a newly registered slot.
	VisibleAfter        time.Duration // How long until all queriers see an uploaded block.
}

// Input is a member's observation of the cluster at time Now.
type Input struct {
	Now            time.Time
	Gossip         *gossip.Membership
	Registry       []registry.Entry
	RegistryReadAt time.Time     // When the read started; zero before the first read.
	StartedAt      time.Time     // When the member started gossiping.
	FirstContact   *time.Time    // When it first saw another ingester; nil if it has not.
	ClockLag       time.Duration // See gossip.Gossip.ClockLag.
}

// State is one member's view of the cluster. It must not be modified.
type State struct {
	Gossip         *gossip.Membership
	Entries        []registry.Entry // Registered ingesters, except those that have since left.
	Markers        []registry.Entry // Under-replication markers; see registry.Entry.UnderReplicated.
	Reservations   []registry.Entry // Named after their ingesters; see registry.Entry.Reservation.
	RegistryReadAt time.Time
	OtherIngesters []string // Registered peers that have been active.

	Candidates   []slots.Member // Ingesters eligible to own slots.
	Owners       *slots.Owners
	Owned        map[string]slots.Set // By node name.
	FormerOwners []Ownership          // Assignments that ended within HandoverPeriod.
	Compactors   slots.Rendezvous     // Members that share the compaction jobs.
	HasCompactor bool                 // Whether a member with the compactor role is running or may be restarting.

	UnreachableZones []string // Zones that keep their slots, although none of their ingesters is reachable. Sorted.

	Replicas         []Replica // INVARIANT: sorted by name.
	Losses           []Loss    // Unresolved data loss.
	CompleteSince    time.Time // Samples before this time may no longer be on Replicas, only in the bucket.
	PartitionedSince time.Time // Since when enough ingesters to form a write quorum have been unreachable, or zero.

	LostRanges      []series.LostRange // INVARIANT: a result of MergeLostRanges.
	UnrecordedRange *series.LostRange  // The part of LostRanges that is only implied by Losses, if any.

	ClockErr  error // Set if the local clock is skewed.
	BucketErr error // Set if the member appears to use the wrong bucket.

	movedAt         time.Time      // Last change of ownership.
	compactorSeenAt time.Time      // See the function of the same name.
	mismatchSince   time.Time      // When CheckBucket started failing.
	nextCandidates  []slots.Member // What Candidates will be in takeoverLeadTime if no unreachable member returns.
	nextOwned       slots.Set      // Slots that the local ingester would own, given nextCandidates.
}

// Initial returns the state of a member that has not observed the cluster yet.
func Initial(replicationFactor int) *State {
	return &State{Gossip: &gossip.Membership{}, Owners: slots.Assign(nil, replicationFactor)}
}

// Next returns the state that follows prev, given a new observation.
func Next(prev *State, cfg Config, in Input) *State {
	ingesters, markers := SplitMarkers(in.Registry)
	entries := withoutDeparted(ingesters, in.RegistryReadAt, in.Gossip)
	abandoned := abandonedIngesters(in.Gossip, entries, in.StartedAt, in.Now) // Not expected to return.
	s := &State{
		Gossip:         in.Gossip,
		Entries:        entries,
		Markers:        markers,
		Reservations:   reservations(in.Registry),
		RegistryReadAt: in.RegistryReadAt,
		OtherIngesters: OtherIngesters(cfg.NodeName, entries),
		Losses:         Losses(entries, markers, abandoned),
		ClockErr:       checkClock(in.ClockLag, cfg.CreationGracePeriod),
	}
	err := CheckBucket(in.Gossip, entries, cfg.NodeName, cfg.ClusterID)
	if err != nil && !in.RegistryReadAt.IsZero() {
		s.mismatchSince = cmp.Or(prev.mismatchSince, in.Now)
		// Confirm with a later read, because the peers may have registered since the last one.
		if in.RegistryReadAt.After(s.mismatchSince) {
			s.BucketErr = err
		}
	}
	s.deriveOwners(prev, cfg, in)
	s.deriveReplicas(prev, cfg, in) // Reads the ownership that deriveOwners has set.
	s.deriveCompactors(prev, cfg, in)
	s.deriveLostRanges(cfg, in, abandoned)
	if invariants.Enabled {
		s.checkInvariants()
	}
	return s
}

func (s *State) checkInvariants() {
	byName := func(a, b Replica) int { return cmp.Compare(a.Name, b.Name) }
	if !slices.IsSortedFunc(s.Replicas, byName) {
		invariants.Failf("replicas are not sorted by name")
	}
	if !slices.Equal(s.LostRanges, MergeLostRanges(s.LostRanges)) {
		invariants.Failf("lost ranges are not merged: %v", s.LostRanges)
	}
}

// NeedsRegistryRead reports whether the change from prev to s calls for reading the registry immediately. That
// includes the end of a partition, during which peers may have removed the local entry.
func (s *State) NeedsRegistryRead(prev *State) bool {
	mismatchBegan := prev.mismatchSince.IsZero() && !s.mismatchSince.IsZero()
	partitionChanged := prev.PartitionedSince.IsZero() != s.PartitionedSince.IsZero()
	zonesChanged := !slices.Equal(prev.UnreachableZones, s.UnreachableZones)
	return registryChanged(prev.Gossip, s.Gossip) || mismatchBegan || partitionChanged || zonesChanged
}

// registryChanged reports whether gossip implies a registry update: a member left, or an ingester became active,
// restarted or changed its data loss flag.
func registryChanged(prev, s *gossip.Membership) bool {
	for _, m := range prev.Members {
		if s.Get(m.Name) == nil {
			return true
		}
	}
	return slices.ContainsFunc(s.Members, func(m gossip.Member) bool {
		if !m.Roles.Has(gossip.Ingester) || m.State != gossip.Active {
			return false
		}
		before := prev.Get(m.Name)
		return before == nil || before.State != m.State || before.Process != m.Process || before.DataLoss != m.DataLoss
	})
}

// SplitMarkers separates ingester entries from under-replication markers. It omits lost ranges and reservations.
func SplitMarkers(entries []registry.Entry) (ingesters, markers []registry.Entry) {
	for _, e := range entries {
		if e.UnderReplicated {
			markers = append(markers, e)
		} else if e.LostRange == nil && !e.Reservation {
			ingesters = append(ingesters, e)
		}
	}
	return ingesters, markers
}

// withoutDeparted drops the entries of ingesters that left after the registry was read. An ingester always deregisters
// before it announces its departure.
// An entry that was read after the departure must therefore be a new one, and stays.
func withoutDeparted(entries []registry.Entry, readAt time.Time, s *gossip.Membership) []registry.Entry {
	return slices.DeleteFunc(slices.Clone(entries), func(e registry.Entry) bool {
		left, ok := s.Left[e.Name]
		return ok && !readAt.After(left)
	})
}
