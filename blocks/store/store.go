package store

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/budget"
)

// Options holds the dependencies of a Store.
type Options struct {
	Catalog *catalog.Catalog
	// Objects reads byte ranges of block files, usually through a cache.
	Objects scan.ObjectReader
	// Retention determines which series have expired and are hidden from queries.
	Retention  retention.Func
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now defaults to time.Now.
	Now func() time.Time
}

// Open returns a Store and starts its background sync. Tenants are loaded on their first query.
func Open(cfg Config, opts Options) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if opts.Now == nil {
		opts.Now = time.Now
	}
	if opts.Logger == nil {
		opts.Logger = slog.New(slog.DiscardHandler)
	}
	s := &Store{cfg: cfg, opts: opts, sem: make(chan struct{}, maxConcurrentSyncs), tenants: map[string]*tenantState{}}
	s.reader = scan.NewReader(opts.Objects, cfg.MetadataCacheBytes, s.markCorrupt)
	if cfg.PageCacheBytes > 0 {
		s.reader.CachePages(cfg.PageCacheBytes)
	}
	budget.ExportCache(opts.Registerer, "metadata", s.reader.MetadataBytes, cfg.MetadataCacheBytes)
	budget.ExportCache(opts.Registerer, "pages", s.reader.PageBytes, cfg.PageCacheBytes)
	s.registerMetrics(opts.Registerer)
	s.ctx, s.stop = context.WithCancel(context.Background())
	s.tasks.Go(s.syncLoop)
	return s, nil
}

// Sync reloads the tenant's block list from the bucket immediately.
func (s *Store) Sync(ctx context.Context, tenant string) error {
	return s.sync(ctx, s.tenant(tenant), true)
}

// Blocks describes the tenant's queryable raw blocks as TSDB block metadata, sorted by start time.
func (s *Store) Blocks(ctx context.Context, tenant string) ([]tsdb.BlockMeta, error) {
	list, err := s.get(ctx, tenant)
	if err != nil {
		return nil, err
	}
	metas := []tsdb.BlockMeta{}
	for _, m := range list.visible.Raw() {
		b := tsdb.BlockMeta{ULID: syntheticULID(m), MinTime: m.From, MaxTime: m.To, Version: 1}
		b.Stats.NumSamples = uint64(m.Samples)
		b.Stats.NumSeries = uint64(m.Series)
		b.Compaction = tsdb.BlockMetaCompaction{Level: len(m.Sources), Sources: m.Sources}
		metas = append(metas, b)
	}
	return metas, nil
}

// syntheticULID derives a stable ULID for a Parquet block, with the time of its newest source.
func syntheticULID(m *block.Manifest) (id ulid.ULID) {
	hash := sha256.Sum256(fmt.Append(nil, m.Name(), m.From))
	copy(id[:], hash[:])
	newest := max(0, block.NewestTime(m.Sources, math.MaxInt64))
	_ = id.SetTime(uint64(newest)) // Cannot overflow: taken from another ULID.
	return id
}

// View is an immutable list of a tenant's blocks and tombstones, as queries see them in one version of the catalog.
// Views compare equal if they come from the same block list.
type View struct {
	list  *blockList
	store *Store
}

// View returns the tenant's current blocks.
func (s *Store) View(ctx context.Context, tenant string) (View, error) {
	list, err := s.get(ctx, tenant)
	return View{list: list, store: s}, err
}

// CanReplace reports whether a query may go on using v although the tenant has a more recent view. After
// Config.MaxBlockListAge, ingesters may no longer serve the blocks that v lacks.
func (v View) CanReplace(current View) bool {
	return v.list.Version.ID == current.list.Version.ID || v.store.isUsable(v.list)
}

// Listing returns the catalog's version and blocks, including those that queries do not see.
func (v View) Listing() catalog.Listing { return v.list.Listing }

// Periods returns the state of each period as queries see it. replicaLabels must be sorted.
//
// If selectors are given, the result is valid only for them. It then disregards rule backfills of other metrics, whose
// blocks stay unmerged for as long as they can be undone.
func (v View) Periods(replicaLabels []string, selectors ...[]*labels.Matcher) *catalog.Periods {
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

// Raw returns the blocks that together hold all raw samples in [mint, maxt] (Unix ms), sorted by start time.
func (v View) Raw(mint, maxt int64) []*block.Manifest {
	tr := block.Inclusive(mint, maxt)
	isEmpty := func(m *block.Manifest) bool { return !m.MayHaveSamples(tr) }
	return slices.DeleteFunc(block.Overlapping(v.list.visible.Raw(), tr.From, tr.To), isEmpty)
}

// DownsampledOnly is like Raw for the downsampled blocks that have series whose raw samples have expired.
func (v View) DownsampledOnly(mint, maxt int64) []*block.Manifest {
	tr := block.Inclusive(mint, maxt)
	return block.JoinAll(block.Overlapping(v.list.downsampledOnly, tr.From, tr.To))
}

// Stored returns the tenant's raw blocks and then its downsampled blocks, each sorted by start time. visible[i] is
// stored[i] as queries see it. The two differ only if the block may have expired series that are not deleted yet.
func (s *Store) Stored(ctx context.Context, tenant string) (stored, visible []*block.Manifest, err error) {
	list, err := s.get(ctx, tenant)
	if err != nil {
		return nil, nil, err
	}
	stored = slices.Concat(list.stored.Raw(), list.stored.Downsampled())
	visible = slices.Concat(list.visible.Raw(), list.visible.Downsampled())
	return stored, visible, nil
}

// Tombstones returns the tombstones that apply to the tenant's ingesters and overlap [mint, maxt], in Unix
// milliseconds.
func (v View) Tombstones(mint, maxt int64) []*block.Tombstone {
	return overlapping(v.list.Tombstones, mint, maxt)
}

// Tombstones is like View.Tombstones for the last known version, even from before a restart. It does not sync.
func (s *Store) Tombstones(tenant string, mint, maxt int64) []*block.Tombstone {
	// The catalog may know of a deletion that no sync has been able to load.
	tombstones, _ := s.opts.Catalog.LastSeen(tenant).Tombstones() // An invalid selector matches nothing.
	if list := s.tenant(tenant).current.Load(); list != nil {
		for _, r := range block.Replacements(list.Raw...) {
			tombstones = append(tombstones, r.Tombstone())
		}
	}
	return overlapping(tombstones, mint, maxt)
}

func overlapping(all []*block.Tombstone, mint, maxt int64) (tombstones []*block.Tombstone) {
	for _, tomb := range all {
		if tomb.From <= maxt && tomb.To > mint {
			tombstones = append(tombstones, tomb)
		}
	}
	return tombstones
}

// Reader returns the store's shared block reader.
func (s *Store) Reader() *scan.Reader { return s.reader }
