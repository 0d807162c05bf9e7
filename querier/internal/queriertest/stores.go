package queriertest

import (
	"context"
	"io"
	"path/filepath"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
)

// Ingester is a querier.IngesterStore that serves Tenant from a plain TSDB.
type Ingester struct {
	DB       *tsdb.DB
	Families map[string][]metadata.Metadata
	err      atomic.Pointer[error]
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

func (ing *Ingester) blockSet() series.BlockSet {
	set := series.BlockSet{}
	for _, b := range ing.DB.Blocks() {
		set[b.Meta().ULID] = struct{}{}
	}
	return set
}

// Querier implements querier.Store.
func (ing *Ingester) Querier(
	ctx context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	if err := ing.ready(ctx); err != nil {
		return nil, nil, err
	}
	if tenant != Tenant || ing.DB == nil {
		return storage.NoopQuerier(), nil, nil
	}
	q, err := ing.DB.Querier(mint, maxt)
	return q, ing.blockSet(), err
}

// ChunkQuerier implements querier.Store.
func (ing *Ingester) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	if err := ing.ready(ctx); err != nil {
		return nil, nil, err
	}
	if tenant != Tenant || ing.DB == nil {
		return storage.NoopChunkedQuerier(), nil, nil
	}
	q, err := ing.DB.ChunkQuerier(mint, maxt)
	return q, ing.blockSet(), err
}

// ExemplarQuerier implements querier.IngesterStore.
func (ing *Ingester) ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error) {
	if err := ing.ready(ctx); err != nil {
		return nil, err
	}
	if tenant != Tenant {
		return noExemplars{}, nil
	}
	return ing.DB.ExemplarQuerier(ctx)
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
