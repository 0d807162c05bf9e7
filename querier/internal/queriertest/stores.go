package queriertest

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/local"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/versions"
	"github.com/varvedb/varve/querier"
)

// Ingester is a querier.IngesterStore that serves Tenant from a plain TSDB.
type Ingester struct {
	DB       *tsdb.DB
	Others   map[string]*tsdb.DB // by tenant; they have samples and exemplars only
	Families map[string][]metadata.Metadata
	err      atomic.Pointer[error]
	cache    *local.Cache
	once     sync.Once // creates cache
	// Hang, if set, makes every call send on the channel and then block until its context is done.
	Hang atomic.Pointer[chan struct{}]
}

func (ing *Ingester) ready(ctx context.Context) error {
	if entered := ing.Hang.Load(); entered != nil {
		select {
		case *entered <- struct{}{}:
		case <-ctx.Done():
		}
		<-ctx.Done()
		return ctx.Err()
	}
	if err := ing.err.Load(); err != nil {
		return *err
	}
	return nil
}

// FailWith makes all subsequent calls return err.
func (ing *Ingester) FailWith(err error) { ing.err.Store(&err) }

// db returns nil for an unknown tenant.
func (ing *Ingester) db(tenant string) *tsdb.DB {
	if tenant == Tenant {
		return ing.DB
	}
	return ing.Others[tenant]
}

// open returns nil if the tenant has no samples.
func (ing *Ingester) open(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (*local.Querier, error) {
	if err := ing.ready(ctx); err != nil || ing.db(tenant) == nil {
		return nil, err
	}
	ing.once.Do(func() { ing.cache = local.NewCache(64 << 20) })
	wrap := func(b tsdb.BlockReader) tsdb.BlockReader { return b }
	return local.Open(ing.db(tenant), ing.cache, wrap, mint, maxt, skip)
}

// Querier implements querier.Store.
func (ing *Ingester) Querier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	q, err := ing.open(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopQuerier(), nil, err
	}
	return q, q.Blocks, nil
}

// ChunkQuerier implements querier.Store.
func (ing *Ingester) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	q, err := ing.open(ctx, tenant, mint, maxt, skip)
	if q == nil {
		return storage.NoopChunkedQuerier(), nil, err
	}
	return q.Chunks(), q.Blocks, nil
}

// ExemplarQuerier implements querier.IngesterStore.
func (ing *Ingester) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	if err := ing.ready(ctx); err != nil {
		return nil, err
	}
	if ing.db(tenant) == nil {
		return noExemplars{}, nil
	}
	return ing.db(tenant).ExemplarQuerier(ctx)
}

// Metadata implements querier.IngesterStore.
func (ing *Ingester) Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	if err := ing.ready(ctx); err != nil || tenant != Tenant {
		return nil, err
	}
	if family == "" {
		return ing.Families, nil
	}
	if m, ok := ing.Families[family]; ok {
		return map[string][]metadata.Metadata{family: m}, nil
	}
	return nil, nil
}

// HeadStats implements querier.IngesterStore. It always reports 42 chunks.
func (ing *Ingester) HeadStats(ctx context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	if err := ing.ready(ctx); err != nil || tenant != Tenant {
		return nil, 0, err
	}
	return ing.DB.Head().Stats(label, limit), 42, nil
}

// AddVersions implements storerpc.Reader. It always fails, because a plain TSDB does not track its changes.
func (*Ingester) AddVersions(context.Context, string, versions.Hours) error {
	return errors.ErrUnsupported
}

// noExemplars is the exemplar querier for unknown tenants.
type noExemplars struct{}

func (noExemplars) Select(int64, int64, ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	return nil, nil
}

// UnavailableStore is a querier.Store that simulates a bucket outage.
type UnavailableStore struct{ querier.Store }

// Querier implements querier.Store.
func (UnavailableStore) Querier(
	context.Context, string, int64, int64, series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	return nil, nil, series.Errorf(series.Unavailable, "the bucket is down")
}

// ChunkQuerier implements querier.Store.
func (UnavailableStore) ChunkQuerier(
	context.Context, string, int64, int64, series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	return nil, nil, series.Errorf(series.Unavailable, "the bucket is down")
}

// Objects reads the objects of a filesystem bucket and counts how often they are opened.
type Objects struct {
	dir   string
	Opens atomic.Int64
}

// At opens an object.
func (o *Objects) At(ctx context.Context, name string, size int64) io.ReaderAt {
	o.Opens.Add(1)
	return scan.Dir(filepath.Join(o.dir, filepath.Dir(name))).At(ctx, name, size)
}

// Prefetch does nothing.
func (*Objects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }

// Evict does nothing.
func (*Objects) Evict(string, int64) {}

// HangingChunkQuerier simulates a store that never responds.
type HangingChunkQuerier struct{ storage.ChunkQuerier }

// Select blocks until ctx is done.
func (HangingChunkQuerier) Select(
	ctx context.Context, _ bool, _ *storage.SelectHints, _ ...*labels.Matcher,
) storage.ChunkSeriesSet {
	<-ctx.Done()
	return storage.ErrChunkSeriesSet(ctx.Err())
}
