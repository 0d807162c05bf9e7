package ingester

import (
	"math"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/ingester/datadir"
	"github.com/varvedb/varve/pkg/series"
)

// saveInventory durably records the head and its blocks in the disk inventory.
func (h *tenantHead) saveInventory() error {
	h.updateInventory()
	if err := h.dataDir.SaveInventory(); err != nil {
		return err
	}
	h.inInventory.Store(true)
	return nil
}

// updateInventory records the head and its blocks in the disk inventory, without saving it.
func (h *tenantHead) updateInventory() {
	h.inventoryMu.Lock()
	defer h.inventoryMu.Unlock()

	// Look at the head first. Samples are in a block before they leave the head, so none are missed.
	stats := h.db.Stats()
	entry := datadir.TenantInventory{
		Head:   h.db.Inventory(),
		Closed: h.closed.Load(),
		Times:  series.LostRange{MinTime: stats.Times.Min, MaxTime: stats.Times.Max},
		Blocks: map[ulid.ULID]series.LostRange{},
	}
	if !entry.Closed {
		entry.Times.MinTime = min(entry.Times.MinTime, h.oldestAcceptable(stats.Newest))
	}
	for _, b := range h.db.Blocks() {
		if id := b.Meta().ULID; h.needsLocalCopy(id) {
			entry.Blocks[id] = series.LostRange{MinTime: b.MinTime(), MaxTime: block.TSDBMaxTime(b.Meta())}
		}
	}
	h.dir.SetInventory(entry)
}

// dropBlockFromInventory precedes the deletion of a local block. The disk inventory has normally stopped listing the
// block hours ago.
func (h *tenantHead) dropBlockFromInventory(id ulid.ULID) {
	entry, _ := h.dir.Inventory()
	if _, listed := entry.Blocks[id]; listed {
		h.updateInventory()
		h.dataDir.TrySaveInventory()
	}
}

// oldestAcceptable returns a time before which the head will accept no sample, given head.Stats.Newest. It is Unix ms.
func (h *tenantHead) oldestAcceptable(newest int64) int64 {
	if newest == math.MinInt64 { // A tenant's first sample can be of any age.
		return 0
	}
	return max(0, h.windowFor(nil, newest, h.now().UnixMilli()).oldest())
}

// needsLocalCopy reports whether queries would need a local block after a restart. A single process is its own querier,
// so it sees an upload at once.
func (h *tenantHead) needsLocalCopy(id ulid.ULID) bool {
	if singleProcess := !h.slots.Tracked(); singleProcess {
		return !h.shipper.Uploaded(id)
	}
	return !h.shipper.VisibleInBucket(id)
}
