package store

import (
	"context"
	"crypto/sha256"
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
	Retention  retention.Rules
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

// metadataCacheBytes limits the memory used to cache series tables and Parquet metadata.
const metadataCacheBytes = 256 << 20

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
	return &Store{syncer: s, reader: scan.NewReader(opts.Objects, metadataCacheBytes, s.quarantine)}, nil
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
	hash := sha256.Sum256([]byte(m.Name()))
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

// Tombstones returns the tenant's tombstones that overlap [mint, maxt], in Unix milliseconds. It uses the current
// snapshot without syncing.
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
// already serve for this query; blocks built only from those are omitted. The returned BlockSet is always nil.
func (s *Store) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopQuerier(), nil, err
	}
	return q, nil, nil
}

// ChunkQuerier is like Querier but returns chunks.
func (s *Store) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, err := s.querier(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopChunkedQuerier(), nil, err
	}
	return q.Chunks(), nil, nil
}

// querier returns nil if no block needs to be read.
func (s *Store) querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (*scan.Querier, error) {
	snap, err := s.syncer.get(ctx, tenant)
	if err != nil {
		return nil, err
	}
	var blocks []*block.Manifest
	overlaps := func(m *block.Manifest) bool { return m.From <= maxt && m.To > mint }
	notSkipped := func(id ulid.ULID) bool { return !skip.Has(id) }
	for _, m := range snap.queryableRaw {
		skipped := len(m.Sources) > 0 && !slices.ContainsFunc(m.Sources, notSkipped)
		// If the block was ingested after a delete request, read it even if it is in skip. The tombstone does not apply
		// to the block, but it masks the ingester's copy, so skipping the block would lose those samples.
		if overlaps(m) && (!skipped || m.PostdatesTombstone()) {
			blocks = append(blocks, m)
		}
	}
	if len(blocks) == 0 && !slices.ContainsFunc(snap.downsampledOnly, overlaps) {
		return nil, nil
	}
	return s.reader.Querier(tenant, blocks, mint, maxt).WithDownsampled(snap.downsampledOnly), nil
}
