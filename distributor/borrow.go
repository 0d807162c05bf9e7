package distributor

import (
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// The text of label sets is most of a label cache, and an ingester in the same process holds the same text. Once a
// series is stored, the cache therefore frees its own copy, and borrows the ingester's.
//
// Borrowing changes where a fragment's bytes are, but never what they are, so it cannot affect a lookup. Borrowed bytes
// count toward the ingester's memory instead of the cache's budget. To keep that true, entries leave the cache after
// the ingester has dropped their labels; see SyncLabels.

// LabelStore holds label sets in the distributor's process.
type LabelStore interface {
	// StoredLabels returns the store's own copy of key, if the tenant has that label set. It must accept any bytes in
	// key, and must not wait for I/O.
	StoredLabels(tenant string, key source.SetKey) (_ source.SetKey, ok bool)
}

// SetLabelStore makes the label caches share the memory of store. It must be called before the first write.
func (d *Distributor) SetLabelStore(store LabelStore) { d.labelStore = store }

// borrow makes f use the store's copy of its labels, and reports whether there is one.
func (d *Distributor) borrow(t *tenantState, f *fragment) bool {
	stored, ok := d.labelStore.StoredLabels(t.name, f.Key())
	if !ok || stored != f.Key() {
		return false
	}
	t.cache.fragments.borrow(f, stored, t.cache.budget)
	return true
}

// borrowForNewSeries is called when the appender has changed the reference of e, as it does for a new series.
func (d *Distributor) borrowForNewSeries(t *tenantState, e *cacheEntry) {
	isStored := e.ref() != series.Ref{}
	if d.labelStore != nil && isStored && !e.rest.borrowed.Load() {
		d.borrow(t, e.rest)
	}
}

// SyncLabels evicts the tenant's cached series whose borrowed labels the LabelStore has dropped, which frees those.
// It also borrows what a write could not: in a cluster, a quorum may answer before the local ingester has the series.
//
// Run calls it periodically. Call it also when the store has dropped series in order to free memory.
func (d *Distributor) SyncLabels(tenant string) {
	t := d.tenants.find(tenant)
	if t == nil || d.labelStore == nil {
		return
	}
	dropped := map[*fragment]bool{}
	for _, f := range t.cache.fragments.all() {
		// Borrow again what is borrowed already, because the store may have dropped that copy and made another.
		isStored := d.borrow(t, f)
		if !isStored && f.borrowed.Load() {
			dropped[f] = true
		}
	}
	if len(dropped) == 0 {
		return
	}
	unused := t.cache.retain(func(e *cacheEntry) bool { return !dropped[e.rest] })
	d.forget(t, unused)
}
