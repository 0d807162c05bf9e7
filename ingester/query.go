package ingester

import (
	"context"
	"sync"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// Querier returns a querier for the tenant's samples in [mint, maxt] (Unix ms) in the head and the local blocks. An
// unknown tenant has no samples.
//
// The returned BlockSet lists the local blocks. They stay readable until the querier is closed, so the caller can skip
// their copies in the bucket. The last argument, blocks to skip, is ignored because ingesters are always queried first.
func (i *Ingester) Querier(
	ctx context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.Querier, series.BlockSet, error) {
	t, err := i.acquireForRead(tenant)
	if t == nil || err != nil {
		return storage.NoopQuerier(), nil, err
	}
	var q storage.Querier
	if err = t.readerGate.wait(ctx); err == nil {
		q, err = t.db.Querier(mint, maxt)
	}
	if err != nil {
		t.release()
		return nil, nil, series.Errorf(series.KindOf(err), "query tenant %s: %w", tenant, err)
	}
	// List the blocks after the querier has pinned them. Otherwise a block that is deleted in between would be listed,
	// and so skipped in the bucket, but not read here either. In this order, it is at worst read from both places.
	return &releasingQuerier{q, sync.OnceFunc(t.release)}, t.blockSet(), nil
}

// ChunkQuerier is like Querier, but returns encoded chunks.
func (i *Ingester) ChunkQuerier(
	ctx context.Context, tenant string, mint, maxt int64, _ series.BlockSet,
) (storage.ChunkQuerier, series.BlockSet, error) {
	t, err := i.acquireForRead(tenant)
	if t == nil || err != nil {
		return storage.NoopChunkedQuerier(), nil, err
	}
	var q storage.ChunkQuerier
	if err = t.readerGate.wait(ctx); err == nil {
		q, err = t.db.ChunkQuerier(mint, maxt)
	}
	if err != nil {
		t.release()
		return nil, nil, series.Errorf(series.KindOf(err), "query tenant %s: %w", tenant, err)
	}
	return &releasingChunkQuerier{q, sync.OnceFunc(t.release)}, t.blockSet(), nil
}

// ExemplarQuerier returns a querier for the tenant's in-memory exemplars.
func (i *Ingester) ExemplarQuerier(_ context.Context, tenant string) (storage.ExemplarQuerier, error) {
	return exemplarReader{i, tenant}, nil
}

// Metadata returns the distinct (type, help, unit) tuples of a metric family, oldest first. If family is empty, it
// returns those of all families.
func (i *Ingester) Metadata(_ context.Context, tenant, family string) (map[string][]metadata.Metadata, error) {
	if err := i.checkReadable(); err != nil {
		return nil, err
	}
	t, err := i.tenant(tenant, false)
	if t == nil || err != nil {
		return nil, err
	}
	return t.metadata.get(family), nil
}

// checkReadable rejects reads until startup has finished, because a partial result would look complete.
func (i *Ingester) checkReadable() error {
	if i.ready.Load() && i.stopping.Load() {
		return nil // Let queries that were already admitted finish during shutdown.
	}
	return i.Ready()
}

// acquireForRead returns the tenant with a reference held, or nil if it has no local samples.
func (i *Ingester) acquireForRead(tenant string) (*tenantDB, error) {
	if err := i.checkReadable(); err != nil {
		return nil, err
	}
	return i.acquire(tenant, false)
}

// releasingQuerier releases its tenant reference on Close.
type releasingQuerier struct {
	storage.Querier
	release func()
}

func (q *releasingQuerier) Close() error {
	defer q.release()
	return q.Querier.Close()
}

type releasingChunkQuerier struct {
	storage.ChunkQuerier
	release func()
}

func (q *releasingChunkQuerier) Close() error {
	defer q.release()
	return q.ChunkQuerier.Close()
}

// exemplarReader holds a tenant reference only during Select, because storage.ExemplarQuerier has no Close method.
type exemplarReader struct {
	ing    *Ingester
	tenant string
}

func (r exemplarReader) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	t, err := r.ing.acquireForRead(r.tenant)
	if t == nil || err != nil {
		return nil, err
	}
	defer t.release()
	q, err := t.db.ExemplarQuerier(context.Background())
	if err != nil {
		return nil, series.Errorf(series.Internal, "query exemplars of tenant %s: %w", r.tenant, err)
	}
	t.symbolRebuildMu.RLock()
	defer t.symbolRebuildMu.RUnlock()
	return q.Select(start, end, matchers...)
}

// HeadStats returns the cardinality statistics of the tenant's head, as tsdb.Head.Stats does, and the number of chunks
// in the head. The statistics are nil if the tenant has no head.
func (i *Ingester) HeadStats(_ context.Context, tenant, label string, limit int) (*tsdb.Stats, int64, error) {
	t, err := i.acquireForRead(tenant)
	if t == nil || err != nil {
		return nil, 0, err
	}
	defer t.release()
	// TSDB exposes the number of chunks only as a metric.
	const chunksMetric = "prometheus_tsdb_head_chunks"
	families, err := t.reg.Gather()
	if err != nil {
		return nil, 0, series.Errorf(series.Internal, "gather TSDB metrics of tenant %s: %w", t.name, err)
	}
	for _, f := range families {
		if f.GetName() == chunksMetric && len(f.Metric) == 1 {
			return t.db.Head().Stats(label, limit), int64(f.Metric[0].GetGauge().GetValue()), nil
		}
	}
	return nil, 0, series.Errorf(series.Internal, "BUG: TSDB has no metric %s", chunksMetric)
}
