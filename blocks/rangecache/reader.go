// Package rangecache reads byte ranges of immutable bucket objects through a disk cache.
//
// Objects are fetched and cached in fixed-size segments. Concurrent reads of a segment share one request, and adjacent
// missing segments are coalesced. Filesystem buckets bypass the cache.
//
// A corrupt, full or deleted cache causes extra requests, never read errors.
package rangecache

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

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/querystats"
)

const (
	// segmentSize balances request count against over-fetching. In a benchmark with 20 ms of bucket latency, 128 KiB
	// was fastest (4.8 s, against 5.3 s for 64 KiB, 5.5 s for 256 KiB and 8.4 s for 1 MiB). It fetched 461 MB for
	// queries that needed 338 MB in ranges of 8 KiB to 1 MiB.
	segmentSize = 128 << 10
	// maxReadSegments limits a request of ReadAt, which buffers all of its segments in memory. A request of Prefetch
	// buffers one segment at a time, so many can wait for the object store at once.
	maxReadSegments = 32
	maxRequests     = 128
	// maxPrefetchSegments limits a Prefetch request to 64 MiB, which is streamed to disk.
	maxPrefetchSegments = 512
)

// Config configures a Reader.
type Config struct {
	// Dir is the cache directory, which must not be shared between processes. Empty disables the cache.
	Dir string
	// Bytes is the maximum size of the cache on disk.
	Bytes int64
	// Reserve is the number of bytes to leave free on Dir's file system. The cache takes at most half of the space that
	// other files leave beyond that, and shrinks as they grow.
	Reserve int64
	// LimitWait applies bucket.LimitWait to all reads.
	LimitWait bool
}

// Reader reads objects. It is safe for concurrent use.
type Reader struct {
	bkt          objstore.BucketReader
	local        bool // filesystem bucket
	limitWait    bool
	openFiles    atomic.Int64 // files held open by queries
	cache        *cache
	metrics      *metrics
	stallTimeout time.Duration // time allowed per segment in a download's first attempt
	requests     *fair.Gate    // semaphore for bucket requests

	mu       sync.Mutex      // guards inflight
	inflight map[key]*flight // by segment; a flight is a running bucket request for consecutive segments
}

// New returns a Reader, reusing any existing cache in cfg.Dir.
func New(cfg Config, bkt objstore.BucketReader, logger *slog.Logger, reg prometheus.Registerer) (*Reader, error) {
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	provider, _ := bkt.(interface{ Provider() objstore.ObjProvider })
	r := &Reader{
		bkt:          bkt,
		local:        provider != nil && provider.Provider() == objstore.FILESYSTEM,
		limitWait:    cfg.LimitWait,
		metrics:      newMetrics(reg),
		stallTimeout: 2 * time.Second,
		requests:     fair.NewGate(maxRequests, nil),
		inflight:     map[key]*flight{},
	}
	if r.local {
		cfg.Bytes = 0
	}
	var err error
	if r.cache, err = openCache(cfg, logger, r.metrics); err != nil {
		return nil, fmt.Errorf("open range cache in %s: %w", cfg.Dir, err)
	}
	return r, nil
}

// Uncached returns a Reader without a cache, which needs no closing.
func Uncached(bkt objstore.BucketReader) *Reader {
	r, _ := New(Config{}, bkt, nil, nil) // Only opening a cache can fail.
	return r
}

// Close closes the cache, leaving it on disk. All reads must have finished.
func (r *Reader) Close() error { return r.cache.close() }

// At returns a reader for an object of the given size, valid until ctx is done. It performs no I/O. Reads of a missing
// object return an error that satisfies the bucket's IsObjNotFoundErr.
func (r *Reader) At(ctx context.Context, name string, size int64) io.ReaderAt {
	o := r.object(ctx, name, size)
	if r.local {
		return &file{object: o, handle: sync.OnceValues(o.keepOpen)}
	}
	return o
}

// Evict drops an object from the cache. Call it when the object's data fails validation: the cache's own checksums do
// not detect bytes that were corrupted in transit, so it would keep serving them.
func (r *Reader) Evict(name string, size int64) {
	r.cache.evict(r.object(context.Background(), name, size).id)
}

// Prefetches reports whether Prefetch does anything.
func (r *Reader) Prefetches() bool { return r.cache.numSlots.Load() > 0 }

// Prefetch caches the bytes [from, to) of an object using large, concurrent requests. It does nothing if the cache is
// disabled or has no space.
func (r *Reader) Prefetch(ctx context.Context, name string, size, from, to int64) error {
	if !r.Prefetches() {
		return nil
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxRequests)
	o := r.object(ctx, name, size)
	end := (min(to, size) + segmentSize - 1) / segmentSize
	for first := max(from, 0) / segmentSize; first < end; first += maxPrefetchSegments {
		group.Go(func() error { return o.prefetch(first, min(first+maxPrefetchSegments, end)) })
	}
	return group.Wait()
}

// prefetch caches the segments [first, end). That takes several flights if some are already cached or in flight.
func (o *object) prefetch(first, end int64) error {
	const buffered = 1 // Each segment goes to the cache as it arrives.
	for segment := first; segment < end; {
		fl, err := o.fetch(segment, end, buffered)
		if err != nil {
			return err
		}
		segment = fl.end
	}
	return nil
}

// object is an io.ReaderAt bound to one query.
type object struct {
	reader *Reader
	ctx    context.Context
	stats  *querystats.Stats
	name   string
	size   int64
	id     [16]byte // cache key prefix
}

func (r *Reader) object(ctx context.Context, name string, size int64) *object {
	if r.limitWait {
		ctx = bucket.LimitWait(ctx)
	}
	o := &object{reader: r, ctx: ctx, stats: querystats.FromContext(ctx), name: name, size: size}
	hash := sha256.Sum256(fmt.Appendf(nil, "%d %s", size, name))
	// The ID starts with a hash of the tenant, by which erase.go finds the segments of a deleted tenant.
	copy(o.id[:], append(ownerOf(name), hash[:]...))
	return o
}

func (o *object) key(segment int64) key { return key{Object: o.id, Segment: uint32(segment)} }

// segmentLen returns a segment's length. Only the last segment can be short.
func (o *object) segmentLen(segment int64) int64 { return min(segmentSize, o.size-segment*segmentSize) }

func (o *object) ReadAt(p []byte, off int64) (n int, err error) {
	if off < 0 {
		return 0, fmt.Errorf("read %s: negative offset %d", o.name, off)
	}
	var eof error
	if rest := max(0, o.size-off); int64(len(p)) > rest {
		p = p[:rest]
		eof = io.EOF
	}

	for n < len(p) {
		if err := o.ctx.Err(); err != nil {
			return n, err
		}
		pos := off + int64(n)
		segment := pos / segmentSize
		from := pos % segmentSize
		dst := p[n:min(int64(len(p)), int64(n)+segmentSize-from)]
		if o.reader.cache.read(o.key(segment), dst, from, o.segmentLen(segment)) {
			o.countCached(len(dst))
			n += len(dst)
			continue
		}

		lastSegment := (off + int64(len(p)) - 1) / segmentSize
		fl, err := o.fetch(segment, min(segment+maxReadSegments, lastSegment+1), maxReadSegments)
		if err != nil {
			return n, err
		}
		// There is no data if the segment has been cached meanwhile, or if this read has joined a prefetch that
		// streamed it to the cache. The next iteration then looks there again.
		if fl.data != nil {
			n += copy(p[n:], fl.data[(segment-fl.first)*segmentSize+from:])
		}
	}
	return n, eof
}
