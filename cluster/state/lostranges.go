package state

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// diskLoss is the data that one ingester has lost.
type diskLoss struct {
	slots slots.Set
	series.LostRange
}

// diskLosses returns what the registry shows each ingester to have lost, by name.
// An abandoned ingester has been gone for abandonAfter, and counts as having lost all that it held.
func diskLosses(entries []registry.Entry, abandoned []string) map[string]diskLoss {
	losses := map[string]diskLoss{}
	for _, e := range entries {
		lost := e.Lost
		at := e.LostAt
		if slices.Contains(abandoned, e.Name) {
			lost = e.AtRisk()
			at = e.Written.Add(RenewalInterval) // The ingester may have run until its next renewal was due.
		}
		if lost.Empty() {
			continue
		}
		// The samples before the watermark were already in the bucket.
		l := diskLoss{slots: lost, LostRange: series.LostRange{MinTime: e.KnownWatermark(), MaxTime: at.UnixMilli()}}
		// A marker is a second entry, which a host crash or /cluster/forget adds for an ingester. Both describe the
		// same replica, which must not count twice toward a quorum.
		name := strings.TrimSuffix(e.Name, registry.MarkerSuffix)
		if other, ok := losses[name]; ok {
			l.slots = l.slots.Union(other.slots)
			l.MinTime = min(l.MinTime, other.MinTime)
			l.MaxTime = max(l.MaxTime, other.MaxTime)
		}
		losses[name] = l
	}
	return losses
}

// unrecoverable returns a range that includes every time at which a write quorum of some slot has lost its
// data, since an acknowledged sample may have been on only those ingesters. If ok is false, there is no such time.
//
// At such a time, a quorum of the slot's losses has begun, and a quorum has not yet ended. For example, with a quorum
// of 2 and the losses [1, 5], [3, 8] and [7, 9], the range goes from the second start to the second-last end: [3, 8].
func unrecoverable(losses map[string]diskLoss, quorum int) (r series.LostRange, ok bool) {
	if len(losses) < quorum {
		return r, false
	}
	r = series.LostRange{MinTime: math.MaxInt64, MaxTime: math.MinInt64}
	var minTimes, maxTimes []int64
	for slot := range slots.Slot(slots.Count) {
		minTimes = minTimes[:0]
		maxTimes = maxTimes[:0]
		for _, l := range losses {
			if l.slots.Has(slot) {
				minTimes = append(minTimes, l.MinTime)
				maxTimes = append(maxTimes, l.MaxTime)
			}
		}
		if len(minTimes) < quorum {
			continue
		}
		slices.Sort(minTimes)
		slices.Sort(maxTimes)
		start := minTimes[quorum-1]
		end := maxTimes[len(maxTimes)-quorum]
		if start <= end {
			r.MinTime = min(r.MinTime, start)
			r.MaxTime = max(r.MaxTime, end)
		}
	}
	return r, r.MinTime <= r.MaxTime
}

// deriveLostRanges combines the ranges that the registry records with the one that unresolved losses imply.
func (s *State) deriveLostRanges(cfg Config, in Input, abandoned []string) {
	var ranges []series.LostRange
	for _, e := range in.Registry {
		if e.LostRange != nil {
			ranges = append(ranges, *e.LostRange)
		}
	}

	losses := diskLosses(slices.Concat(s.Entries, s.Markers), abandoned)
	quorum := cfg.ReplicationFactor/2 + 1
	implied, ok := unrecoverable(losses, quorum)
	coversImplied := func(r series.LostRange) bool {
		return r.Tenant == "" && r.MinTime <= implied.MinTime && implied.MaxTime <= r.MaxTime
	}
	if ok && !slices.ContainsFunc(ranges, coversImplied) {
		// The range would vanish with the losses that imply it, so Cluster.resolveLoss records it before it removes one.
		s.UnrecordedRange = &implied
		ranges = append(ranges, implied)
	}
	s.LostRanges = MergeLostRanges(ranges)
}

// MergeLostRanges returns the union of ranges and more, sorted by tenant and time. Those of one tenant are disjoint.
// It does not modify its arguments.
func MergeLostRanges(ranges []series.LostRange, more ...series.LostRange) (merged []series.LostRange) {
	ranges = slices.Concat(ranges, more)
	slices.SortFunc(ranges, func(a, b series.LostRange) int {
		return cmp.Or(cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.MinTime, b.MinTime))
	})
	for _, r := range ranges {
		if n := len(merged); n > 0 && r.Tenant == merged[n-1].Tenant && r.MinTime <= merged[n-1].MaxTime {
			merged[n-1].MaxTime = max(merged[n-1].MaxTime, r.MaxTime)
		} else {
			merged = append(merged, r)
		}
	}
	return merged
}
