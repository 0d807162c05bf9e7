package store

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"math"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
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
	Retention retention.Func
	// Memory, if set, pays for loading old days if the caller has no budget.
	Memory     *budget.Pool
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
	s.cache = newManifestCache(cfg, opts)
	budget.ExportCache(opts.Registerer, "manifests", s.cache.size, cfg.ManifestCacheBytes)
	budget.ExportCache(opts.Registerer, "metadata", s.reader.MetadataBytes, cfg.MetadataCacheBytes)
	budget.ExportCache(opts.Registerer, "pages", s.reader.PageBytes, cfg.PageCacheBytes)
	s.registerMetrics(opts.Registerer)
	s.ctx, s.stop = context.WithCancel(context.Background())
	s.tasks.Go(s.syncLoop)
	return s, nil
}

// Sync reloads the tenant's snapshot from the bucket immediately.
func (s *Store) Sync(ctx context.Context, tenant string) error {
	return s.sync(ctx, s.tenant(tenant), true)
}

// CatchUp syncs the tenant if it has a snapshot, and this process knows of a later version of the catalog. Snapshot
// would start that sync too, but waits for it only briefly.
func (s *Store) CatchUp(ctx context.Context, tenant string) error {
	s.mu.Lock()
	t := s.tenants[tenant]
	s.mu.Unlock()
	if t == nil {
		return nil
	}
	if snap := t.current.Load(); snap == nil || !s.isBehind(snap) {
		return nil
	}
	return s.sync(ctx, t, true)
}

// Blocks describes the tenant's queryable raw blocks as TSDB block metadata, sorted by start time. It loads all days.
func (s *Store) Blocks(ctx context.Context, tenant string) ([]tsdb.BlockMeta, error) {
	view, err := s.View(ctx, tenant, math.MinInt64, math.MaxInt64)
	if err != nil {
		return nil, err
	}
	metas := []tsdb.BlockMeta{}
	for _, m := range view.list.visible.Raw() {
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

// View returns the blocks of [mint, maxt] (Unix ms) in the tenant's current snapshot; see Snapshot.View.
func (s *Store) View(ctx context.Context, tenant string, mint, maxt int64) (*View, error) {
	snap, err := s.Snapshot(ctx, tenant)
	if err != nil {
		return nil, err
	}
	return snap.View(ctx, mint, maxt)
}

// Tombstones returns the tombstones of the deletions that overlap [mint, maxt] (Unix ms) in the last known version of
// the catalog, even from before a restart. It does not sync, and may know of a deletion that no sync was able to load.
func (s *Store) Tombstones(tenant string, mint, maxt int64) []*block.Tombstone {
	tombstones, _ := s.opts.Catalog.LastSeen(tenant).Tombstones() // An invalid selector matches nothing.
	return overlapping(tombstones, mint, maxt)
}

// CachedBytes returns the memory of the caches that queries fill.
func (s *Store) CachedBytes() int64 { return s.reader.CachedBytes() + s.cache.size() }

// Reader returns the store's shared block reader.
func (s *Store) Reader() *scan.Reader { return s.reader }
