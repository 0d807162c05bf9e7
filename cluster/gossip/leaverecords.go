package gossip

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"time"
)

// A member that misses a leave broadcast would treat the departed member as unreachable. To repair this, every
// push/pull sync carries the recent leave records.

const (
	// maxSyncedLeaves is enough for a rolling restart of a large cluster.
	maxSyncedLeaves   = 512
	maxSyncedLeaveAge = time.Hour
)

// encodeLeaveRecords encodes recent leave records, newest first. Integers are big-endian.
//
//	1 byte   format version (1)
//	per record:
//	8 bytes  process ID
//	4 bytes  age in seconds
//	string   node name, prefixed with a length byte
func encodeLeaveRecords(left map[uint64]leaveRecord, now time.Time) []byte {
	processes := slices.SortedFunc(maps.Keys(left), func(a, b uint64) int { return left[b].at.Compare(left[a].at) })
	b := []byte{formatVersion}
	for _, process := range processes[:min(len(processes), maxSyncedLeaves)] {
		rec := left[process]
		age := max(0, now.Sub(rec.at))
		if age > maxSyncedLeaveAge {
			break
		}
		b = binary.BigEndian.AppendUint64(b, process)
		b = binary.BigEndian.AppendUint32(b, uint32(age/time.Second))
		b = append(b, byte(len(rec.name)))
		b = append(b, rec.name...)
	}
	return b
}

// decodeLeaveRecords is the inverse of encodeLeaveRecords. It returns nil for empty input or an unknown format.
func decodeLeaveRecords(b []byte, now time.Time) (map[uint64]leaveRecord, error) {
	if len(b) == 0 || b[0] != formatVersion {
		return nil, nil
	}
	left := map[uint64]leaveRecord{}
	for b = b[1:]; len(b) > 0; {
		if len(b) < 13 || len(b) < 13+int(b[12]) {
			return nil, errors.New("truncated leave record")
		}
		end := 13 + int(b[12])
		age := time.Duration(binary.BigEndian.Uint32(b[8:])) * time.Second
		left[binary.BigEndian.Uint64(b)] = leaveRecord{string(b[13:end]), now.Add(-age)}
		b = b[end:]
	}
	return left, nil
}
