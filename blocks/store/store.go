package store

import (
	"context"
	"crypto/sha256"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
)

// Options holds the dependencies of a Store.
type Options struct {
	Bucket objstore.BucketReader
	// Objects reads byte ranges of block files, usually through a cache.
	Objects scan.ObjectReader
	// Retention determines which series have expired and are hidden from queries.
	Retention  retention.Func
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	// Now defaults to time.Now.
	Now func() time.Time
}

// Store is a queryable view of the bucket. It is safe for concurrent use.
type Store struct {
	syncer *syncer
	reader *scan.Reader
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
	s := startSyncer(cfg, opts)
	reader := scan.NewReader(opts.Objects, cfg.MetadataCacheBytes, s.quarantine)
	if cfg.PageCacheBytes > 0 {
		reader.CachePages(cfg.PageCacheBytes)
	}
	return &Store{syncer: s, reader: reader}, nil
}

// Sync reloads the tenant's block list from the bucket immediately.
func (s *Store) Sync(ctx context.Context, tenant string) error {
	return s.syncer.sync(ctx, s.syncer.tenant(tenant), true)
}

// Blocks describes the tenant's queryable raw blocks as TSDB block metadata, sorted by start time.
func (s *Store) Blocks(ctx context.Context, tenant string) ([]tsdb.BlockMeta, error) {
	snap, err := s.syncer.get(ctx, tenant)
	if err != nil {
		return nil, err
	}
	metas := []tsdb.BlockMeta{}
	for _, m := range snap.queryableRaw {
		b := tsdb.BlockMeta{ULID: syntheticULID(m), MinTime: m.From, MaxTime: m.To, Version: m.Version}
		b.Stats.NumSamples, b.Stats.NumSeries = uint64(m.Samples), uint64(m.Series)
		b.Compaction = tsdb.BlockMetaCompaction{Level: len(m.Sources), Sources: m.Sources}
		metas = append(metas, b)
	}
	return metas, nil
}

// syntheticULID derives a stable ULID for a Parquet block, which has none of its own.
func syntheticULID(m *block.Manifest) (id ulid.ULID) {
	hash := sha256.Sum256(fmt.Append(nil, m.Name(), m.From))
	copy(id[:], hash[:])
	_ = id.SetTime(uint64(max(0, m.NewestSourceTime()))) // Cannot overflow: taken from another ULID.
	return id
}

// Compacted returns the blocks that need no merging and no deduplication. replicaLabels must be sorted.
func (s *Store) Compacted(ctx context.Context, tenant string, replicaLabels []string) (catalog.Compacted, error) {
	snap, err := s.syncer.get(ctx, tenant)
	if err != nil {
		return catalog.Compacted{}, err
	}
	return snap.compacted(replicaLabels), nil
}

// Stored returns the tenant's raw blocks and then its downsampled blocks, each sorted by start time. visible has the
// same blocks as queries see them. An element differs only if retention may hide series that it has yet to delete.
func (s *Store) Stored(ctx context.Context, tenant string) (stored, visible []*block.Manifest, err error) {
	snap, err := s.syncer.get(ctx, tenant)
	if err != nil {
		return nil, nil, err
	}
	return snap.stored, slices.Concat(snap.queryableRaw, snap.intactDownsampled), nil
}

// Tombstones returns the tenant's active tombstones that overlap [mint, maxt], in Unix milliseconds. It uses the
// current snapshot without syncing.
func (s *Store) Tombstones(tenant string, mint, maxt int64) (tombstones []*block.Tombstone) {
	snap := s.syncer.tenant(tenant).current.Load()
	if snap == nil {
		return nil
	}
	for _, tomb := range snap.tombstones {
		if tomb.From <= maxt && tomb.To > mint {
			tombstones = append(tombstones, tomb)
		}
	}
	return tombstones
}

// Reader returns the store's shared block reader.
func (s *Store) Reader() *scan.Reader { return s.reader }

// Close stops all syncs and waits for them to return.
func (s *Store) Close() error {
	s.syncer.close()
	return nil
}

// Querier returns a querier over the tenant's samples in [mint, maxt]. skip lists the TSDB blocks that ingesters
// already serve for this query; blocks built only from those are omitted. The returned BlockSet lists
// recent TSDB blocks that the querier reads.
func (s *Store) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, covered, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopQuerier(), nil, err
	}
	return q, covered, nil
}

// ChunkQuerier is like Querier but returns chunks.
func (s *Store) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, covered, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopChunkedQuerier(), nil, err
	}
	return q.Chunks(), covered, nil
}

// querier returns nil if no block needs to be read.
func (s *Store) querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (*scan.Querier, series.BlockSet, error) {
	snap, err := s.syncer.get(ctx, tenant)
	if err != nil {
		return nil, nil, err
	}
	var blocks []*block.Manifest
	overlaps := func(m *block.Manifest) bool { return m.From <= maxt && m.To > mint }
	notSkipped := func(id ulid.ULID) bool { return !skip.Has(id) }
	for _, m := range snap.queryableRaw {
		skipped := len(m.Sources) > 0 && !slices.ContainsFunc(m.Sources, notSkipped)
		if overlaps(m) && !skipped {
			blocks = append(blocks, m)
		}
	}
	if len(blocks) == 0 && !slices.ContainsFunc(snap.downsampledOnly, overlaps) {
		return nil, nil, nil
	}
	covered := coveredSources(blocks)
	return s.reader.Querier(tenant, blocks, mint, maxt).WithDownsampled(snap.downsampledOnly), covered, nil
}

// coveredSources returns the TSDB blocks whose samples blocks contain as they were received. It ignores daily blocks,
// whose sources are many and have usually left the ingesters.
func coveredSources(blocks []*block.Manifest) series.BlockSet {
	covered := series.BlockSet{}
	for _, m := range blocks {
		if m.To-m.From < (24*time.Hour).Milliseconds() && len(m.ReplicaLabels) == 0 {
			for _, id := range m.Sources {
				covered[id] = struct{}{}
			}
		}
	}
	return covered
}
