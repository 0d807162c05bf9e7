package state

import (
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

// RenewalInterval is how often an ingester rewrites its registry entry to show that it is running.
const RenewalInterval = time.Hour

// abandonAfter is how long an ingester must be both unreachable and without a renewal before its data is considered
// lost. A partitioned ingester keeps renewing its entry.
const abandonAfter = 3 * RenewalInterval

// Loss is an event after which some samples may have only one replica left, so that the ingesters that have them must
// upload all their data (a "recovery upload"). The registry records three kinds: an ingester reports data loss, an
// ingester is abandoned (see abandonAfter), or a host crash or /cluster/forget adds an under-replication marker.
type Loss struct {
	Name        string    // Name of the registry entry.
	Time        int64     // Unix ms on the clock of the entry's writer. Orders losses with the same name.
	Slots       slots.Set // Slots that may be affected.
	RemoveEntry bool      // Whether recovery deletes the entry, because no running ingester maintains it.
}

// Losses returns the losses recorded in the registry. abandoned names the ingesters that are not expected to return.
func Losses(ingesters, markers []registry.Entry, abandoned []string) (losses []Loss) {
	for _, e := range ingesters {
		switch {
		case slices.Contains(abandoned, e.Name):
			losses = append(losses, Loss{Name: e.Name, Time: e.Written.UnixMilli(), Slots: e.AtRisk(), RemoveEntry: true})
		case !e.Lost.Empty():
			losses = append(losses, Loss{Name: e.Name, Time: e.LostAt.UnixMilli(), Slots: e.Lost, RemoveEntry: false})
		}
	}
	for _, e := range markers {
		losses = append(losses, Loss{Name: e.Name, Time: e.Written.UnixMilli(), Slots: e.Held, RemoveEntry: true})
	}
	return losses
}

// PendingUploaders returns the ingesters that share a slot with l and have not completed a recovery upload for it.
// They may have the remaining replicas.
// Entry.RecoveryUploads holds the Time of the last loss of each name that the ingester has uploaded for.
func (l *Loss) PendingUploaders(ingesters []registry.Entry) (names []string) {
	for _, e := range ingesters {
		if e.Name != l.Name && e.AtRisk().Overlaps(l.Slots) && e.RecoveryUploads[l.Name] < l.Time {
			names = append(names, e.Name)
		}
	}
	return names
}

// HasSurvivor reports whether an ingester that shares a slot with l has not lost data itself.
func (l *Loss) HasSurvivor(ingesters []registry.Entry) bool {
	return slices.ContainsFunc(ingesters, func(e registry.Entry) bool {
		return e.Lost.Empty() && e.Held.Overlaps(l.Slots)
	})
}

// abandonedIngesters returns the ingesters that are not expected to return; see abandonAfter. An ingester unknown to
// gossip counts as unreachable since start, the time at which the local member began to observe the cluster.
func abandonedIngesters(s *gossip.Membership, entries []registry.Entry, start, now time.Time) (names []string) {
	for _, e := range entries {
		downSince := start
		if m := s.Get(e.Name); m != nil {
			if m.Alive {
				continue
			}
			downSince = m.Since
		}
		entryAge := now.Sub(e.Written).Abs() // An entry from a clock that was years ahead is no sign of life.
		if now.Sub(downSince) >= abandonAfter && entryAge >= abandonAfter {
			names = append(names, e.Name)
		}
	}
	return names
}

// HasDataLoss reports whether the registry or gossip shows unresolved data loss.
func (s *State) HasDataLoss() bool {
	lost := func(m gossip.Member) bool { return m.Alive && m.DataLoss }
	return len(s.Losses) > 0 || slices.ContainsFunc(s.Gossip.Members, lost)
}

// RecoveryStatus reports whether all recovery uploads for r's data loss are complete, and describes the progress for
// use in query errors.
func (s *State) RecoveryStatus(r *Replica, cfg Config) (uploaded bool, status string) {
	if cfg.ReplicationFactor < 2 {
		return false, "data loss with no other replicas; use /cluster/forget to accept the loss"
	}
	// r.since is when r lost its data. Gossip can report a loss before this member has read it from the registry.
	i := slices.IndexFunc(s.Losses, func(l Loss) bool { return l.Name == r.Name && l.Time == r.since.UnixMilli() })
	if i < 0 {
		return false, "data loss; recovery uploads will start shortly and take a few minutes"
	}
	if pending := s.Losses[i].PendingUploaders(s.Entries); len(pending) > 0 {
		return false, "data loss; recovery uploads take a few minutes and are pending on " + FormatNames(pending)
	}
	return true, fmt.Sprintf("data loss; recovery uploads are complete and become visible within %s", cfg.VisibleAfter)
}
