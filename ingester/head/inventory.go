package head

import (
	"maps"
	"slices"
)

// Inventory is the head's part of the disk inventory. It says how far the head's files have come. The files cannot show
// by themselves that they were replaced by an older copy, or deleted together, so the caller keeps the inventory
// elsewhere, and passes it to the next Open. An inventory that is out of date by then does no harm, because a head only
// advances.
type Inventory struct {
	// Checkpoint is the number of the newest checkpoint, or 0.
	Checkpoint uint32 `json:"checkpoint,omitzero"`
	// Records has the number of synced records in each WAL since that checkpoint.
	Records map[uint32]uint64 `json:"records,omitzero"`
	// OpenWAL is the WAL that may have received more records since, or 0.
	OpenWAL uint32 `json:"open_wal,omitzero"`
}

// exceeds reports whether v lists a checkpoint or WAL that is neither among the given ones nor replaced by them.
func (v Inventory) exceeds(checkpoint uint32, wals []uint32) bool {
	for number := range v.Records {
		if number >= checkpoint && !slices.Contains(wals, number) {
			return true
		}
	}
	return v.Checkpoint > checkpoint
}

// provesEmpty reports whether a WAL was closed without any record.
func (v Inventory) provesEmpty(number uint32) bool {
	records, listed := v.Records[number]
	return listed && records == 0 && number != v.OpenWAL
}

// Inventory returns the current inventory.
func (h *Head) Inventory() Inventory {
	h.mu.Lock()
	defer h.mu.Unlock()
	v := Inventory{Checkpoint: h.lastCheckpoint, Records: maps.Clone(h.earlierWALs)}
	if h.wal.log == nil { // Open has failed to create the WAL.
		return v
	}
	v.Records[h.wal.number] = h.wal.durable.Load()
	if !h.closed {
		v.OpenWAL = h.wal.number
	}
	return v
}
