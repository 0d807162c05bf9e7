package store

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/pkg/series"
)

// Snapshot is one version of a tenant's catalog, with the retention rules and the known corruption that queries apply
// to it. It is immutable. Only the manifests of the recent days are part of it; View loads the others.
type Snapshot struct {
	store  *Store
	tenant string

	listing  catalog.Listing // The blocks of Config.RecentDays.
	syncedAt time.Time       // When the sync began. Retention goes by this time.
	rules    retention.Rules
	corrupt  map[string]bool // The blocks in which a query has found corruption, by manifest name.

	recent *blockList // Derived from the fields above.
	// generation is shared by the snapshots that would derive the same block list for any time range.
	generation uint64

	versions   *versions.Log     // Shared by all snapshots of the tenant.
	linkedDays []block.TimeRange // See Store.AddVersions.
	hash       uint64            // See Store.ListVersion.
}

// Version returns the version of the catalog.
func (s *Snapshot) Version() *catalog.Version { return s.listing.Version }

func (s *Snapshot) empty() bool { return len(s.Version().Blocks)+len(s.listing.Tombstones) == 0 }

// CanReplace reports whether a query may go on using s although the tenant has a more recent snapshot. After
// Config.MaxBlockListAge, ingesters may no longer serve the blocks that s lacks.
func (s *Snapshot) CanReplace(current *Snapshot) bool {
	return s.Version().ID == current.Version().ID || s.store.isUsable(s)
}

// View returns the blocks of [mint, maxt] (Unix ms). For the recent days, it does no I/O and never waits.
//
// For older days, it reads the manifests that are not cached, and reserves their memory in the budget of ctx, or else
// in Options.Memory. The error then wraps budget.ErrExceeded, or is of kind series.Unavailable.
func (s *Snapshot) View(ctx context.Context, mint, maxt int64) (*View, error) {
	tr := block.Inclusive(mint, maxt)
	if s.recent.Covers(tr) {
		return &View{Snapshot: s, list: s.recent, tr: tr}, nil
	}
	list, err := s.store.cache.get(ctx, s, tr)
	if err != nil {
		return nil, err
	}
	return &View{Snapshot: s, list: list, tr: tr}, nil
}

// blockList is an immutable list of a tenant's blocks in some time range. It is derived from a listing by hiding
// expired series and setting aside the blocks in which a query has found corruption. Lists are sorted by start time.
type blockList struct {
	catalog.Listing
	stored          *catalog.Periods
	visible         *catalog.Periods  // Without the expired series.
	undoable        []*block.Manifest // The visible raw blocks of rule backfills that can be undone.
	downsampledOnly []*block.Manifest // The visible blocks with series whose raw samples have expired.
	periodsCache    sync.Map          // Maps the arguments of periods to its result.
}

// newBlockList determines which blocks of l queries should read, and hides expired series. Corrupt blocks do not
// supersede others, so queries fall back to their inputs if those still exist.
func (s *Snapshot) newBlockList(l catalog.Listing) *blockList {
	isCorrupt := func(m *block.Manifest) bool { return s.corrupt[m.Name()] }
	opts := catalog.PeriodOptions{ReplicaLabels: l.Version.ReplicaLabels(), IsCorrupt: isCorrupt}
	list := &blockList{Listing: l}
	// Blocks with separate HA replicas are hidden as soon as their removal begins, while it can still be undone.
	list.stored = l.WithoutDroppedReplicas().Periods(opts)
	// This also hides what a compactor is about to delete, so that a wrong rule shows even if only the compactor has it.
	list.visible = list.stored.Visible(func(p *catalog.Period, m *block.Manifest) block.Filter {
		return s.rules.Expired(p, m, s.syncedAt)
	})

	list.undoable, _ = l.Version.SplitUndoable(list.visible.Raw())
	for _, p := range list.visible.All() {
		list.downsampledOnly = append(list.downsampledOnly, p.DownsampledOnly()...)
	}
	return list
}

// periods returns the visible periods under the given replica labels, as if the ignored blocks did not exist.
func (l *blockList) periods(replicaLabels []string, ignored []*block.Manifest) *catalog.Periods {
	var names []string
	for _, m := range ignored {
		names = append(names, m.Name())
	}
	key := [2]string{strings.Join(replicaLabels, "\xff"), strings.Join(names, "\xff")}
	periods, ok := l.periodsCache.Load(key)
	if !ok {
		periods, _ = l.periodsCache.LoadOrStore(key, l.visible.For(replicaLabels, ignored))
	}
	return periods.(*catalog.Periods)
}

// View is the blocks and tombstones of a snapshot in one time range, as queries see them. It is immutable.
//
// Its methods may also return blocks outside that range, but a lack of blocks there means nothing. A query reads any
// time that has no period from the blocks of Raw, which therefore makes a read outside the range fail.
type View struct {
	*Snapshot
	list *blockList
	tr   block.TimeRange
}

// WithRange returns the view of [mint, maxt] (Unix ms) in the same snapshot, if v has loaded all of its blocks.
func (v *View) WithRange(mint, maxt int64) (_ *View, ok bool) {
	tr := block.Inclusive(mint, maxt)
	if !v.list.Covers(tr) {
		return nil, false
	}
	return &View{Snapshot: v.Snapshot, list: v.list, tr: tr}, true
}

// HasLaterBlocks reports whether the tenant has blocks after those that v has loaded.
func (v *View) HasLaterBlocks() bool {
	return !v.list.Covers(block.TimeRange{From: v.tr.To, To: math.MaxInt64})
}

// Listing returns the view's blocks, including those that queries do not see.
func (v *View) Listing() catalog.Listing { return v.list.Listing }

// Periods returns the state of each period as queries see it. replicaLabels must be sorted.
//
// If selectors are given, the result is valid only for them. It then disregards rule backfills of other metrics, whose
// blocks stay unmerged for as long as they can be undone.
func (v *View) Periods(replicaLabels []string, selectors ...[]*labels.Matcher) *catalog.Periods {
	if len(selectors) == 0 {
		return v.list.periods(replicaLabels, nil)
	}
	selected := func(f block.File) bool {
		return slices.ContainsFunc(selectors, func(s []*labels.Matcher) bool { return len(f.MatchingMetrics(s)) > 0 })
	}
	var ignored []*block.Manifest
	for _, m := range v.list.undoable {
		if m.Err() == nil && !slices.ContainsFunc(m.Data, selected) {
			ignored = append(ignored, m)
		}
	}
	return v.list.periods(replicaLabels, ignored)
}

// Raw returns the blocks that together hold all raw samples in [mint, maxt] (Unix ms), sorted by start time. If that
// range exceeds the view's, the result is a single unreadable block, like one whose manifest is lost.
func (v *View) Raw(mint, maxt int64) []*block.Manifest {
	tr := block.Inclusive(mint, maxt)
	if tr.From < tr.To && !v.tr.Contains(tr) {
		err := series.Errorf(series.Internal, "the blocks of %v were requested, but only %v is loaded", tr, v.tr)
		return []*block.Manifest{block.CorruptManifest(fmt.Sprint("the blocks of tenant ", v.tenant), tr, 0, err)}
	}
	isEmpty := func(m *block.Manifest) bool { return !m.MayHaveSamples(tr) }
	return slices.DeleteFunc(block.Overlapping(v.list.visible.Raw(), tr.From, tr.To), isEmpty)
}

// DownsampledOnly is like Raw for the downsampled blocks that have series whose raw samples have expired.
func (v *View) DownsampledOnly(mint, maxt int64) []*block.Manifest {
	tr := block.Inclusive(mint, maxt)
	return block.JoinAll(block.Overlapping(v.list.downsampledOnly, tr.From, tr.To))
}

// Stored returns the raw blocks, the intact downsampled blocks and the corrupt ones, each sorted by start time.
// visible[i] is stored[i] as queries see it. The two differ only if the block may have expired series that are not
// deleted yet.
func (v *View) Stored() (stored, visible []*block.Manifest) {
	blocksOf := func(ps *catalog.Periods) []*block.Manifest {
		return slices.Concat(ps.Raw(), ps.Downsampled(), slices.DeleteFunc(ps.Corrupt(), (*block.Manifest).IsRaw))
	}
	return blocksOf(v.list.stored), blocksOf(v.list.visible)
}

// Tombstones returns the tombstones that apply to the tenant's ingesters and overlap [mint, maxt], in Unix
// milliseconds.
func (v *View) Tombstones(mint, maxt int64) []*block.Tombstone {
	return overlapping(v.list.Tombstones, mint, maxt)
}

func overlapping(all []*block.Tombstone, mint, maxt int64) (tombstones []*block.Tombstone) {
	for _, tomb := range all {
		if tomb.From <= maxt && tomb.To > mint {
			tombstones = append(tombstones, tomb)
		}
	}
	return tombstones
}
