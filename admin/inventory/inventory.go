// Package inventory implements the reports behind "varve bucket": block listings, space usage, retention,
// and verification. It never modifies the bucket.
package inventory

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
)

// Inventory is a point-in-time listing of a tenant's blocks.
type Inventory struct {
	Manifests []*block.Manifest // Sorted by start time; includes retired blocks and corrupt manifests.

	tenant    string
	listing   catalog.Listing
	allBlocks []*block.Manifest // The live ones, split into days and with pending tombstones attached.
}

// Load lists a tenant's blocks. If prev is not nil, its manifests are reused instead of being read again.
func Load(ctx context.Context, cat *catalog.Catalog, tenant string, prev *Inventory) (*Inventory, error) {
	if prev == nil {
		prev = &Inventory{}
	}
	listing, err := cat.Load(ctx, tenant, prev.listing)
	if err != nil {
		return nil, err
	}
	inv := &Inventory{tenant: tenant, listing: listing, allBlocks: slices.Concat(listing.Raw, listing.Downsampled)}
	block.Sort(inv.allBlocks)
	// The listing has an entry for each day of a monthly block, all under one name. Keep the block once.
	seen := map[string]bool{}
	for _, m := range listing.All() {
		if !seen[m.Name()] {
			seen[m.Name()] = true
			inv.Manifests = append(inv.Manifests, m.WholeBlock())
		}
	}
	slices.SortStableFunc(inv.Manifests, func(a, b *block.Manifest) int { return cmp.Compare(a.From, b.From) })
	return inv, nil
}

// Visible returns the tenant's periods (normally days) as a query with the given HA replica labels sees them. It omits
// the expired series and the HA replicas that are hidden, but have not been deleted yet.
func (inv *Inventory) Visible(replicaLabels []string) *catalog.Periods {
	return inv.listing.WithoutDroppedReplicas().Periods(catalog.PeriodOptions{ReplicaLabels: replicaLabels}).Visible(nil)
}

// Days returns the live blocks of all resolutions, sorted by start time, with monthly blocks split into days.
func (inv *Inventory) Days() []*block.Manifest { return inv.allBlocks }

// Raw is the resolution name of blocks that are not downsampled.
const Raw = "raw"

func resolutionName(m *block.Manifest) string {
	if m.IsRaw() {
		return Raw
	}
	res, _ := downsample.ByWidth(m.Resolution)
	return cmp.Or(res.Name, "unknown")
}

// blocksAt returns the blocks of a resolution ("raw", "5m" or "1h") that are not superseded, even without a manifest.
func (inv *Inventory) blocksAt(resolution string) (blocks []*block.Manifest) {
	periods := inv.listing.Periods(catalog.PeriodOptions{})
	if resolution == Raw {
		return periods.Raw()
	}
	for _, p := range periods.All() {
		blocks = append(blocks, p.Downsampled()...)
	}
	blocks = append(blocks, periods.Corrupt()...)
	return slices.DeleteFunc(blocks, func(m *block.Manifest) bool { return resolutionName(m) != resolution })
}

// Values of Block.State. See catalog.Listing.
const (
	stateLive        = "live"
	stateDisposable  = "disposable"
	stateRetired     = "retired"
	stateCorrupt     = "corrupt"
	stateUnsupported = "unsupported"
)

// states returns the state of each block by name. A monthly block is live as long as any of its days is.
func (inv *Inventory) states() map[string]string {
	states := map[string]string{}
	for _, m := range inv.listing.Retired {
		states[m.Name()] = stateRetired
	}
	for _, m := range inv.listing.Disposable {
		states[m.Name()] = stateDisposable
	}
	for _, m := range inv.allBlocks {
		switch {
		case m.Err() == nil:
			states[m.Name()] = stateLive
		case errors.Is(m.Err(), block.ErrUnsupportedVersion):
			states[m.Name()] = stateUnsupported
		default:
			states[m.Name()] = stateCorrupt
		}
	}
	return states
}
