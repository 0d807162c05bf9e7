package querier

import (
	"context"

	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// Store is a source of samples: the ingesters or the bucket.
type Store interface {
	// Querier reads the tenant's samples in [mint, maxt] (Unix ms). covered lists the TSDB blocks that q reads, which
	// stay readable until q is closed. Passing that set to another Store as skip makes it omit data built solely from
	// those blocks, so that uploaded blocks are not read twice. An unknown tenant has no samples. ctx applies only to
	// this call. Errors carry a series.Kind.
	Querier(
		ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
	) (q storage.Querier, covered series.BlockSet, err error)
	// ChunkQuerier is like Querier but returns the stored chunks.
	ChunkQuerier(
		ctx context.Context, tenant string, mint, maxt int64, skip series.BlockSet,
	) (q storage.ChunkQuerier, covered series.BlockSet, err error)
}

// IngesterStore is a Store that also serves the data that only ingesters hold.
type IngesterStore interface {
	Store
	// ExemplarQuerier reads the tenant's exemplars.
	ExemplarQuerier(ctx context.Context, tenant string) (storage.ExemplarQuerier, error)
	// Metadata returns the distinct metadata of a metric family, or of all families if family is empty. The caller must
	// not modify the result. On error, the result is valid but may be incomplete.
	Metadata(ctx context.Context, tenant, family string) (map[string][]metadata.Metadata, error)
	// HeadStats returns the top limit entries of each head cardinality statistic, with series counted by the values of
	// label, and the number of head chunks. stats is nil if the tenant has no head.
	HeadStats(ctx context.Context, tenant, label string, limit int) (stats *tsdb.Stats, chunks int64, err error)
}

// blockSkipper is an optional interface for a querier that contacts the ingesters only in Select, and so cannot report
// the blocks that it covers. It skips those that the bucket covers instead.
type blockSkipper interface {
	SkipBlocks(series.BlockSet)
}
