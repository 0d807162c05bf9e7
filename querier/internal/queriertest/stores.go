package queriertest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/blocks/versions"
	"github.com/varvedb/varve/ingester/local"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
)

// Ingester is a source.Recent for Tenant. Tests fill a plain TSDB, and queries read a mirror: a copy in a real ingester
// head, which is made anew whenever the TSDB has changed. The TSDB must have been opened with TSDBOptions, and must not
// change during a call. The zero value has no samples.
type Ingester struct {
	DB       *tsdb.DB
	Others   map[string]*tsdb.DB // by tenant; they have samples and exemplars only
	Families map[string][]metadata.Metadata
	err      atomic.Pointer[error]
	// Hang, if set, makes every call send on the channel and then block until its context is done.
	Hang atomic.Pointer[chan struct{}]

	dir     string     // holds the mirrors
	mu      sync.Mutex // guards mirrors
	mirrors []*mirror  // outdated ones stay open, because queries may still be reading them
}

// NewIngester returns an Ingester that serves db until the test ends.
func NewIngester(t testing.TB, db *tsdb.DB) *Ingester {
	ing := &Ingester{DB: db, dir: t.TempDir()}
	t.Cleanup(func() {
		ing.mu.Lock()
		defer ing.mu.Unlock()
		for _, m := range ing.mirrors {
			require.NoError(t, m.Head.Close())
		}
	})
	return ing
}

// ready applies the faults that a test has set with Hang or FailWith.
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

// open returns an up-to-date mirror of the tenant's TSDB, or nil if the tenant has no samples.
func (ing *Ingester) open(ctx context.Context, tenant string) (*mirror, error) {
	db := ing.db(tenant)
	if err := ing.ready(ctx); err != nil || db == nil {
		return nil, err
	}
	ing.mu.Lock()
	defer ing.mu.Unlock()
	for _, m := range ing.mirrors {
		if m.matches(db) {
			return m, nil
		}
	}
	m, err := newMirror(filepath.Join(ing.dir, strconv.Itoa(len(ing.mirrors))), db)
	if err != nil {
		return nil, fmt.Errorf("mirror the TSDB of tenant %s: %w", tenant, err)
	}
	ing.mirrors = append(ing.mirrors, m)
	return m, nil
}

// Scan implements source.Source.
func (ing *Ingester) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	m, err := ing.open(ctx, req.Tenant)
	if m == nil {
		return &source.List{}, err
	}
	return m.Scan(ctx, req)
}

// Labels implements source.Source.
func (ing *Ingester) Labels(
	ctx context.Context, req source.Request, name string,
) ([]string, annotations.Annotations, error) {
	m, err := ing.open(ctx, req.Tenant)
	if m == nil {
		return nil, nil, err
	}
	values, err := m.Labels(ctx, req, name)
	return values, nil, err
}

// Exemplars implements source.Recent.
func (ing *Ingester) Exemplars(
	ctx context.Context, tenant string, start, end int64, selectors ...[]*labels.Matcher,
) ([]exemplar.QueryResult, error) {
	if err := ing.ready(ctx); err != nil || ing.db(tenant) == nil {
		return nil, err
	}
	q, err := ing.db(tenant).ExemplarQuerier(ctx)
	if err != nil {
		return nil, err
	}
	return q.Select(start, end, selectors...)
}

// Metadata implements source.Recent.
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

// HeadStats implements source.Recent. It always reports 42 chunks.
func (ing *Ingester) HeadStats(
	ctx context.Context, tenant string, selectors ...[]*labels.Matcher,
) (*source.HeadStats, error) {
	m, err := ing.open(ctx, tenant)
	if m == nil || tenant != Tenant {
		return nil, err
	}
	stats, err := local.HeadStats(ctx, m.Head, selectors, 0)
	if err != nil {
		return stats, err
	}
	stats.Chunks = 42
	return stats, nil
}

// AddVersions implements source.Recent. It always fails, because a plain TSDB does not track its changes.
func (*Ingester) AddVersions(context.Context, string, versions.Hours) error {
	return errors.ErrUnsupported
}

// UnavailableBucket is a querier.Bucket that cannot be listed.
type UnavailableBucket struct{ querier.Bucket }

// Snapshot implements querier.Bucket.
func (UnavailableBucket) Snapshot(context.Context, string) (*store.Snapshot, error) {
	return nil, series.Errorf(series.Unavailable, "the bucket is down")
}

// Objects is a scan.ObjectReader without a cache. It counts how often objects are opened.
type Objects struct {
	bucket objstore.BucketReader
	Opens  atomic.Int64
	opened sync.Map // by name
}

// WasOpened reports whether the named object has been opened.
func (o *Objects) WasOpened(name string) bool {
	_, ok := o.opened.Load(name)
	return ok
}

// At opens an object.
func (o *Objects) At(ctx context.Context, name string, _ int64) io.ReaderAt {
	o.Opens.Add(1)
	o.opened.Store(name, true)
	return object{ctx: ctx, bucket: o.bucket, name: name}
}

// Prefetch does nothing.
func (*Objects) Prefetch(context.Context, string, int64, int64, int64) error { return nil }

// Evict does nothing.
func (*Objects) Evict(string, int64) {}

// object asks the bucket on each read, so it notices when a test deletes or corrupts the object.
type object struct {
	ctx    context.Context
	bucket objstore.BucketReader
	name   string
}

func (o object) ReadAt(p []byte, offset int64) (int, error) {
	const toEnd = -1 // The bucket rejects a length of 0, and p may be empty.
	r, err := o.bucket.GetRange(o.ctx, o.name, offset, toEnd)
	if err != nil {
		return 0, fmt.Errorf("read %s: %w", o.name, err)
	}
	defer r.Close()
	return io.ReadFull(r, p)
}
