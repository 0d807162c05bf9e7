package gossip

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/pkg/format"
)

// A member that misses a leave broadcast would treat the departed member as unreachable. To repair this, every
// push/pull sync (memberlist's periodic exchange of its whole state with one peer) carries the recent leave records.

const (
	// maxSyncedLeaves is enough for a rolling restart of a large cluster.
	maxSyncedLeaves   = 512
	maxSyncedLeaveAge = time.Hour
)

// syncedState is what a member adds to a push/pull sync.
type syncedState struct {
	Leaves []syncedLeave
}

// syncedLeave is a leaveRecord as it is sent. It has an age instead of a time, because clocks differ.
type syncedLeave struct {
	Process uint64
	Name    string
	Age     time.Duration
}

// encodeLeaveRecords encodes the newest leave records as JSON.
func encodeLeaveRecords(left map[uint64]leaveRecord, now time.Time) []byte {
	var list []syncedLeave
	for process, rec := range left {
		if age := max(0, now.Sub(rec.at)); age <= maxSyncedLeaveAge {
			list = append(list, syncedLeave{Process: process, Name: rec.name, Age: age})
		}
	}
	slices.SortFunc(list, func(a, b syncedLeave) int { return cmp.Compare(a.Age, b.Age) })
	newest := list[:min(len(list), maxSyncedLeaves)]
	b, _ := format.Marshal(syncedState{Leaves: newest}) // These types always marshal.
	return b
}

// decodeLeaveRecords is the inverse of encodeLeaveRecords.
func decodeLeaveRecords(b []byte, now time.Time) (map[uint64]leaveRecord, error) {
	var state syncedState
	err := format.Unmarshal(b, &state)
	left := map[uint64]leaveRecord{}
	for _, l := range state.Leaves {
		left[l.Process] = leaveRecord{name: l.Name, at: now.Add(-max(0, l.Age))}
	}
	return left, err
}
