// Package ranges reads parts of the objects in a bucket. These objects never change: a name always has the same bytes.
//
// Where the bucket is a folder of this machine, files are read in place. Elsewhere objects are read in pieces of equal
// size, which are kept on disk: see cache. Whoever needs a piece that somebody else is fetching waits for it, and
// missing neighbours come with one request. A reader that knows what it needs next calls Load first, which makes few
// and large requests, some at a time.
//
// An error says that the bucket did not give the bytes. A cache that is damaged, full or gone costs requests only.
package ranges

import (
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"
)

const (
	// pieceSize is the size of a piece, apart from the last one of an object. Queries that needed 338 MB, in parts of
	// 8 KiB to 1 MiB, from a bucket 20 ms away, fetched 384 MB in 5.3 s with pieces of 64 KiB, 461 MB in 4.8 s with
	// 128 KiB, 603 MB in 5.5 s with 256 KiB, and 1,338 MB in 8.4 s with 1 MiB.
	pieceSize = 128 << 10
	// mostPieces come with one request, and mostRequests are made at one time. Together they bound the memory for what
	// is fetched: 64 MiB.
	mostPieces   = 32
	mostRequests = 16
	// mostLoaded come with one request of Load: 64 MiB. They go into the cache one by one, and take no memory.
	mostLoaded = 512
)

// Config configures a Reader.
type Config struct {
	// Dir is the folder of the cache, which no other process may use. If it is empty, nothing is kept.
	Dir string
	// Bytes is how much the cache takes on disk at most.
	Bytes int64
}

// Reader reads objects. It is safe for concurrent use.
type Reader struct {
	bkt      objstore.BucketReader
	inPlace  bool         // the bucket is a folder
	files    atomic.Int64 // of the folder that stay open
	cache    *cache
	metrics  *metrics
	patience time.Duration // see object.get
	requests chan struct{} // has one for each request that is under way

	mu     sync.Mutex // guards coming
	coming map[key]*run
}

// New returns a reader with the cache that an earlier one left in the folder.
func New(cfg Config, bkt objstore.BucketReader, logger *slog.Logger, reg prometheus.Registerer) (*Reader, error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	provider, _ := bkt.(interface{ Provider() objstore.ObjProvider })
	r := &Reader{
		bkt: bkt, inPlace: provider != nil && provider.Provider() == objstore.FILESYSTEM,
		metrics: newMetrics(reg), patience: 2 * time.Second,
		requests: make(chan struct{}, mostRequests), coming: map[key]*run{},
	}
	if r.inPlace || cfg.Dir == "" {
		cfg.Bytes = 0
	}
	var err error
	if r.cache, err = openCache(cfg, logger, r.metrics); err != nil {
		return nil, fmt.Errorf("open cache of parts of objects in %s: %w", cfg.Dir, err)
	}
	return r, nil
}

// Close closes the cache when all queries have ended. It stays on disk.
func (r *Reader) Close() error { return r.cache.close() }

// At returns an object of this size for reading, which fails when ctx, that of the query, ends. It does nothing by
// itself. If there is no such object, reading returns an error that the bucket's IsObjNotFoundErr knows.
func (r *Reader) At(ctx context.Context, name string, size int64) io.ReaderAt {
	o := r.object(ctx, name, size)
	if r.inPlace {
		return &file{object: o, kept: sync.OnceValues(o.keepOpen)}
	}
	return o
}

// Forget drops what the cache has of an object of this size: it is not what was written, and the network may be to blame.
func (r *Reader) Forget(name string, size int64) {
	r.cache.forget(r.object(context.Background(), name, size).id)
}

// Load brings the bytes [from, to) of an object into the cache, if there is one.
func (r *Reader) Load(ctx context.Context, name string, size, from, to int64) error {
	if r.cache.places == 0 {
		return nil
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(mostRequests)
	o := r.object(ctx, name, size)
	end := (min(to, size) + pieceSize - 1) / pieceSize
	for first := max(from, 0) / pieceSize; first < end; first += mostLoaded {
		group.Go(func() error {
			for at, end := first, min(first+mostLoaded, end); at < end; {
				got, err := o.fetch(at, end)
				if err != nil {
					return err
				}
				at = got.end
			}
			return nil
		})
	}
	return group.Wait()
}

// object is one that a query reads.
type object struct {
	r     *Reader
	ctx   context.Context
	stats *Stats
	name  string
	size  int64
	id    [16]byte // in the cache
}

func (r *Reader) object(ctx context.Context, name string, size int64) *object {
	o := &object{r: r, ctx: ctx, stats: StatsOf(ctx), name: name, size: size}
	hash := sha256.Sum256(fmt.Appendf(nil, "%d %s", size, name))
	copy(o.id[:], hash[:])
	return o
}

// key names a piece of the object by its number.
func (o *object) key(piece int64) key { return key{o.id, uint32(piece)} }

// sizeOf returns the size of a piece.
func (o *object) sizeOf(piece int64) int64 { return min(pieceSize, o.size-piece*pieceSize) }

// ReadAt implements io.ReaderAt.
func (o *object) ReadAt(p []byte, off int64) (n int, err error) {
	if off < 0 {
		return 0, fmt.Errorf("read %s from byte %d", o.name, off)
	}
	var atEnd error
	if rest := max(0, o.size-off); int64(len(p)) > rest {
		p, atEnd = p[:rest], io.EOF
	}
	for n < len(p) {
		if err := o.ctx.Err(); err != nil {
			return n, err
		}
		piece, from := (off+int64(n))/pieceSize, (off+int64(n))%pieceSize
		part := p[n:min(int64(len(p)), int64(n)+pieceSize-from)]
		if o.r.cache.read(o.key(piece), part, from, o.sizeOf(piece)) {
			o.countCached(len(part))
			n += len(part)
			continue
		}
		got, err := o.fetch(piece, min(piece+mostPieces, (off+int64(len(p))-1)/pieceSize+1))
		if err != nil {
			return n, err
		}
		if got.data != nil {
			n += copy(p[n:], got.data[(piece-got.first)*pieceSize+from:])
		}
	}
	return n, atEnd
}
