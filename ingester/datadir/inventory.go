package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// The disk inventory is the record of what the ingester's directory must hold. Opening a tenant reports as lost
// whatever the inventory lists and the directory lacks. The inventory's file is beside the directory, so that the file
// outlasts the deletion of any part of the directory. If the file is missing, the directory is trusted.
//
// An inventory that is a little out of date can miss a loss, but must never invent a loss. The inventory is therefore
// saved:
//
//   - before a head accepts its first sample, and before samples leave a head for a block, because they would otherwise
//     be in a place that the inventory does not list;
//   - before the ingester deletes a block or a head that the inventory may list;
//   - at startup and shutdown, and every InventoryInterval, which keeps the inventory close to the end of each WAL.

const (
	// inventoryPrefix, followed by the directory's name, is the name of the inventory's file. With a prefix instead of a
	// suffix, the file survives "rm -r ingester*".
	inventoryPrefix = "inventory-"
	// InventoryInterval is the time between regular saves of the inventory. If the writes of the last interval before a
	// crash are removed from both a WAL and its summary, the loss goes unnoticed.
	InventoryInterval = 5 * time.Second
)

// inventoryRecord is the content of the file.
type inventoryRecord struct {
	// Tenants has the tenants that have a head. Its values are immutable.
	Tenants map[string]TenantInventory `json:"tenants"`
}

// TenantInventory is what a tenant's directory must hold. The zero value demands nothing, and rules out nothing.
type TenantInventory struct {
	Head head.Inventory `json:"head"`
	// Closed is set if the head has been closed, and has accepted no sample since.
	Closed bool `json:"closed,omitzero"`
	// Times covers the head's samples. Unless Closed is set, the head may have received newer samples.
	Times series.LostRange `json:"times"`
	// Blocks has the time ranges of the local blocks that queriers cannot read from the bucket yet.
	Blocks map[ulid.ULID]series.LostRange `json:"blocks,omitempty"`
}

// bound replaces the unknown bounds of a loss in the head by the bounds of the samples that the head may have had at
// the time now. The result is empty if the head had no samples.
func (v TenantInventory) bound(lost head.Range, now int64) head.Range {
	if lost.Min == math.MinInt64 {
		lost.Min = v.Times.MinTime
	}
	if lost.Max != math.MaxInt64 {
		return lost
	}
	if v.Closed {
		return head.Range{Min: lost.Min, Max: v.Times.MaxTime}
	}
	return head.Range{Min: lost.Min, Max: max(lost.Min, v.Times.MaxTime, now)}
}

// inventory is the inventoryRecord in memory. It is safe for concurrent use.
type inventory struct {
	mu      sync.Mutex // Held while the file is written, so tenants that wait for it share the next write.
	tenants map[string]TenantInventory
	unsaved bool
}

func (v *inventory) names() []string {
	v.mu.Lock()
	defer v.mu.Unlock()
	return slices.Collect(maps.Keys(v.tenants))
}

// Inventory returns the tenant's entry, and whether there is one.
func (t *Tenant) Inventory() (_ TenantInventory, listed bool) {
	v := &t.root.inventory
	v.mu.Lock()
	defer v.mu.Unlock()
	entry, listed := v.tenants[t.Name]
	return entry, listed
}

// SetInventory replaces the tenant's entry in memory.
func (t *Tenant) SetInventory(entry TenantInventory) {
	v := &t.root.inventory
	v.mu.Lock()
	defer v.mu.Unlock()
	if !reflect.DeepEqual(v.tenants[t.Name], entry) {
		v.tenants[t.Name] = entry
		v.unsaved = true
	}
}

// DropFromInventory precedes the deletion of the tenant's head, which must be closed.
func (t *Tenant) DropFromInventory() {
	v := &t.root.inventory
	v.mu.Lock()
	delete(v.tenants, t.Name)
	v.unsaved = true
	v.mu.Unlock()
	t.root.TrySaveInventory()
}

// inventoryFile returns the path of the file that belongs to a directory.
func inventoryFile(dir string) string {
	parent, name := filepath.Split(filepath.Clean(dir))
	return filepath.Join(parent, inventoryPrefix+name+".json")
}

// LoadInventory reads the file. An unreadable one may have listed anything, so it is replaced only once a possible loss
// of all tenants and times has been reported.
func (d *Dir) LoadInventory() error {
	path := inventoryFile(d.opts.Path)
	var record inventoryRecord
	_, err := disk.ReadJSON(path, &record)
	for name := range record.Tenants {
		err = errors.Join(err, tenant.Validate(name))
	}
	if err != nil {
		d.opts.Logger.Error("disk inventory is unreadable, so any file may be missing", "path", path, "err", err)
		if err := d.opts.OnDataLoss(series.LostRange{MaxTime: d.opts.Now().UnixMilli()}); err != nil {
			return fmt.Errorf("report that %s is unreadable: %w", path, err)
		}
		record = inventoryRecord{}
	}
	d.inventory.mu.Lock()
	defer d.inventory.mu.Unlock()
	maps.Copy(d.inventory.tenants, record.Tenants)
	d.inventory.unsaved = d.inventory.unsaved || err != nil
	return nil
}

// SaveInventory writes the file if it is out of date.
func (d *Dir) SaveInventory() error {
	v := &d.inventory
	v.mu.Lock()
	defer v.mu.Unlock()
	if !v.unsaved {
		return nil
	}
	if err := d.CheckLock(); err != nil {
		return err // The file may now belong to another process.
	}
	data, _ := json.Marshal(inventoryRecord{Tenants: v.tenants}) // It cannot fail.
	if err := disk.WriteFile(inventoryFile(d.opts.Path), data); err != nil {
		return series.Errorf(series.Unavailable, "save disk inventory: %w", err)
	}
	v.unsaved = false
	return nil
}

// TrySaveInventory is SaveInventory for callers that must go on regardless. A deletion, in particular, may be what
// frees the space for the next attempt. A crash before the next attempt can only cause a needless report.
func (d *Dir) TrySaveInventory() {
	if err := d.SaveInventory(); err != nil {
		d.opts.Logger.Warn("failed to save disk inventory, will retry", "err", err)
	}
}
