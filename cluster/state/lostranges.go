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
func diskLosses(entries []registry.Entry, abandoned []string) map[string]diskLoss {
	losses := map[string]diskLoss{}
	for _, e := range entries {
		lost, at := e.Lost, e.LostAt
		if slices.Contains(abandoned, e.Name) {
			lost, at = e.HeldOrLost(), e.Written.Add(HeartbeatInterval)
		}
		if lost.Empty() {
			continue
		}
		l := diskLoss{lost, series.LostRange{From: e.KnownWatermark(), To: at.UnixMilli()}}
		name := strings.TrimSuffix(e.Name, registry.MarkerSuffix)
		if other, ok := losses[name]; ok {
			l = diskLoss{l.slots.Union(other.slots), series.LostRange{From: min(l.From, other.From), To: max(l.To, other.To)}}
		}
		losses[name] = l
	}
	return losses
}

// unrecoverable returns the smallest range that includes every time at which a write quorum of some slot has lost its
// data, since an acknowledged sample may have been on only those ingesters. ok is false if there is no such time.
func unrecoverable(losses map[string]diskLoss, quorum int) (r series.LostRange, ok bool) {
	if len(losses) < quorum {
		return r, false
	}
	r = series.LostRange{From: math.MaxInt64, To: math.MinInt64}
	var from, to []int64
	for slot := range slots.Slot(slots.Count) {
		from, to = from[:0], to[:0]
		for _, l := range losses {
			if l.slots.Has(slot) {
				from, to = append(from, l.From), append(to, l.To)
			}
		}
		slices.Sort(from)
		slices.Sort(to)
		if n := len(from); n >= quorum && from[quorum-1] <= to[n-quorum] {
			r = series.LostRange{From: min(r.From, from[quorum-1]), To: max(r.To, to[n-quorum])}
		}
	}
	return r, r.From <= r.To
}

// deriveLostRanges combines the ranges that the registry records with the one that unresolved losses imply.
func (s *State) deriveLostRanges(cfg Config, in Input, abandoned []string) {
	var ranges []series.LostRange
	for _, e := range in.Registry {
		if e.LostRange != nil {
			ranges = append(ranges, *e.LostRange)
		}
	}
	r, ok := unrecoverable(diskLosses(slices.Concat(s.Entries, s.Markers), abandoned), cfg.ReplicationFactor/2+1)
	if ok && !slices.ContainsFunc(ranges, func(o series.LostRange) bool { return o.From <= r.From && r.To <= o.To }) {
		s.UnrecordedRange = &r
		ranges = append(ranges, r)
	}
	s.LostRanges = MergeLostRanges(ranges)
}

// MergeLostRanges returns the union of ranges and more, sorted and disjoint. It does not modify its arguments.
func MergeLostRanges(ranges []series.LostRange, more ...series.LostRange) (merged []series.LostRange) {
	ranges = slices.Concat(ranges, more)
	slices.SortFunc(ranges, func(a, b series.LostRange) int { return cmp.Compare(a.From, b.From) })
	for _, r := range ranges {
		if n := len(merged); n > 0 && r.From <= merged[n-1].To {
			merged[n-1].To = max(merged[n-1].To, r.To)
		} else {
			merged = append(merged, r)
		}
	}
	return merged
}
