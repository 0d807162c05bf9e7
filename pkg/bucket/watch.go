package bucket

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// stallTimeout is how long a call may wait for the bucket without transferring a byte or listing an object.
	stallTimeout = time.Minute
	// maxAbandoned limits the stalled calls that have not returned. On a hung mount, each of them holds a thread.
	maxAbandoned = 1000
	// maxReadBytes limits the buffer of a body.
	maxReadBytes = 256 << 10
)

// watchedBucket fails the calls that make no progress, and counts all failures. Only waiting for the bucket counts, not
// the time that the caller takes between reads or in a callback. It neither accepts nor lists invalid names.
type watchedBucket struct {
	objstore.Bucket                                 // The first provider. It serves the methods that send no request.
	provider        atomic.Pointer[objstore.Bucket] // The one that sends requests; see Client.Reload.

	log       *slog.Logger
	failures  *prometheus.CounterVec
	abandoned atomic.Int64
	prefix    string // The configured prefix, to which the credentials may be limited.

	listPinger   *pinger // For listings.
	objectPinger *pinger // For all other calls.
}

func newClient(provider objstore.Bucket, localDir string) *Client {
	b := &watchedBucket{Bucket: provider, log: slog.New(slog.DiscardHandler)}
	b.provider.Store(&provider)
	b.failures = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "varve_bucket_operation_failures_total",
		Help: "Total number of bucket operations that failed, by reason: error, or stalled without progress.",
	}, []string{"operation", "reason"})
	b.listPinger = newPinger(b.pingListing, func() { b.reportStall("ping", pingDir) })
	b.objectPinger = newPinger(b.pingObject, func() { b.reportStall("ping", pingObject) })
	probed := newProbedBucket(b)
	return &Client{Bucket: probed, LocalDir: localDir, probed: probed, watched: b}
}

func (b *watchedBucket) current() objstore.Bucket { return *b.provider.Load() }

func (b *watchedBucket) pingListing(ctx context.Context) {
	_, _ = List(ctx, b.current(), path.Join(b.prefix, pingDir)+"/")
}

func (b *watchedBucket) pingObject(ctx context.Context) {
	_, _ = ReadObject(ctx, b.current(), path.Join(b.prefix, pingObject), MaxMetadataBytes)
}

func (b *watchedBucket) reportStall(operation, name string) {
	b.log.Warn("bucket operation stalled", "operation", operation, "name", name)
	b.failures.WithLabelValues(operation, "stalled").Inc()
}

func (b *watchedBucket) Close() error {
	b.listPinger.stop()
	b.objectPinger.stop()
	return b.current().Close()
}

// Instrument logs and exports failed calls and probes. Call it before using the client.
func (c *Client) Instrument(log *slog.Logger, reg prometheus.Registerer) {
	c.watched.log = log
	c.probed.log = log
	reg.MustRegister(c.watched.failures)
	reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_bucket_commits_stopped",
		Help: "Whether the object store has failed the probe of conditional writes. If so, the process commits " +
			"nothing.",
	}, func() float64 {
		if _, failure := c.probed.verdict(); failure != nil {
			return 1
		}
		return 0
	}))
}

// call is one operation on the bucket, including the reads of its body.
type call struct {
	bucket          *watchedBucket
	operation, name string
	ctx             context.Context
	cancel          context.CancelCauseFunc
	progress        chan struct{}
}

type progressKey struct{}

// noteProgress restarts the timeout of the call that ctx belongs to, if any.
func noteProgress(ctx context.Context) {
	if progress, ok := ctx.Value(progressKey{}).(chan struct{}); ok {
		loop.Notify(progress)
	}
}

func (b *watchedBucket) newCall(ctx context.Context, operation, name string) *call {
	c := &call{bucket: b, operation: operation, name: name, progress: make(chan struct{}, 1)}
	c.ctx, c.cancel = context.WithCancelCause(context.WithValue(ctx, progressKey{}, c.progress))
	return c
}

// await returns the result of f, unless the call stalls or gives up. It then cancels the call and abandons f, because
// system calls and some providers' requests for credentials ignore cancellation.
func await[T any](c *call, f func(context.Context) (T, error)) (zero T, _ error) {
	if c.bucket.abandoned.Load() >= maxAbandoned {
		return zero, c.stall()
	}

	pinger := c.bucket.objectPinger
	if c.operation == "list" {
		pinger = c.bucket.listPinger
	}
	giveUp := pinger.giveUp(c.ctx)
	var pingDue <-chan time.Time // Nil for a call that never gives up.
	if giveUp != nil {
		pingDue = time.After(pingAfter)
	}
	if isClosed(giveUp) {
		c.cancel(ErrHanging)
		return zero, ErrHanging
	}

	var result T // Read only after done, because an abandoned f may still write it.
	done := make(chan error, 1)
	go func() {
		var err error
		result, err = f(c.ctx)
		done <- err
	}()

	timer := time.NewTimer(stallTimeout)
	defer timer.Stop()
	for {
		select {
		case err := <-done:
			c.count(err)
			return result, err
		case <-c.progress:
			timer.Reset(stallTimeout)
			if pingDue != nil {
				pingDue = time.After(pingAfter)
			}
		case <-pingDue:
			pinger.start()
			pingDue = time.After(pingAfter)
		case <-giveUp:
			c.bucket.abandon(done)
			c.cancel(ErrHanging)
			return zero, ErrHanging
		case <-timer.C:
			c.bucket.abandon(done)
			return zero, c.stall()
		}
	}
}

// abandon counts a call until it has returned.
func (b *watchedBucket) abandon(done <-chan error) {
	b.abandoned.Add(1)
	go func() {
		<-done //nolint:errcheck // The caller has already got an error.
		b.abandoned.Add(-1)
	}()
}

// count counts err if it is the bucket's fault.
func (c *call) count(err error) {
	if err == nil || err == io.EOF || c.ctx.Err() != nil {
		return
	}
	if !c.bucket.IsObjNotFoundErr(err) && !c.bucket.IsConditionNotMetErr(err) {
		c.bucket.failures.WithLabelValues(c.operation, "error").Inc()
	}
}

// stall ends a stalled call, and returns its error.
func (c *call) stall() error {
	c.bucket.reportStall(c.operation, c.name)
	err := series.Errorf(series.Unavailable, "bucket made no progress for %s", stallTimeout)
	c.cancel(err)
	return err
}

// finish runs a call without a body from beginning to end.
func finish[T any](c *call, f func(context.Context) (T, error)) (T, error) {
	defer c.cancel(nil)
	return begin(c, f)
}

// begin validates the name and sends the request.
func begin[T any](c *call, f func(context.Context) (T, error)) (zero T, _ error) {
	// validDir accepts the names of objects too.
	if !validDir(c.name) {
		return zero, errInvalidName(c.name)
	}
	return await(c, f)
}

func (b *watchedBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	return b.IterWithAttributes(ctx, dir, func(a objstore.IterObjectAttributes) error { return f(a.Name) }, o...)
}

func (b *watchedBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	c := b.newCall(ctx, "list", dir)
	defer c.cancel(nil)
	// The objects are handed over in batches, so that a slow f is no stall, and an abandoned listing cannot call f.
	batches := &batchedListing{bucket: b.current(), dir: dir, options: o}
	for {
		objects, err := begin(c, batches.next)
		if err != nil {
			return err
		}
		isLast := len(objects) < listingBatchSize
		// S3 can hold a key such as "a/../b", which Varve cannot have written. GCS and Azure list the empty object by
		// which other tools represent dir itself.
		objects = slices.DeleteFunc(objects, func(o objstore.IterObjectAttributes) bool {
			return !validDir(o.Name) || !strings.HasPrefix(o.Name, dir) || o.Name == dir
		})
		if err := objects.each(f); err != nil || isLast {
			return err
		}
	}
}

// listingBatchSize bounds the memory of a listing, which may have millions of objects.
const listingBatchSize = 10_000

// batchedListing lists a directory in the background, at most one batch ahead of its reader.
type batchedListing struct {
	bucket  objstore.BucketReader
	dir     string
	options []objstore.IterOption

	full chan listing // Closed once the provider's call has returned, and last and err are set.
	last listing
	err  error
}

// next returns the next batch. Only the last one is shorter than listingBatchSize. The first call starts the listing,
// which runs until it is complete or that call's ctx is canceled.
func (l *batchedListing) next(ctx context.Context) (listing, error) {
	if l.full == nil {
		l.full = make(chan listing)
		go l.run(ctx)
	}
	if objects, ok := <-l.full; ok {
		return objects, nil
	}
	return l.last, l.err
}

func (l *batchedListing) run(ctx context.Context) {
	defer close(l.full)
	l.err = l.bucket.IterWithAttributes(ctx, l.dir, func(o objstore.IterObjectAttributes) error {
		noteProgress(ctx) // Each object restarts the timeout.
		l.last = append(l.last, o)
		if len(l.last) < listingBatchSize {
			return nil
		}
		select {
		case l.full <- l.last:
			l.last = nil
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}, l.options...)
}

func (b *watchedBucket) Exists(ctx context.Context, name string) (bool, error) {
	return finish(b.newCall(ctx, "exists", name), func(ctx context.Context) (bool, error) {
		return b.current().Exists(ctx, name)
	})
}

func (b *watchedBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	return finish(b.newCall(ctx, "attributes", name), func(ctx context.Context) (objstore.ObjectAttributes, error) {
		return b.current().Attributes(ctx, name)
	})
}

func (b *watchedBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	_, err := finish(b.newCall(ctx, "upload", name), func(ctx context.Context) (any, error) {
		return nil, b.current().Upload(ctx, name, r, o...)
	})
	return err
}

func (b *watchedBucket) Delete(ctx context.Context, name string) error {
	_, err := finish(b.newCall(ctx, "delete", name), func(ctx context.Context) (any, error) {
		return nil, b.current().Delete(ctx, name)
	})
	return err
}

func (b *watchedBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	return b.newCall(ctx, "get", name).open(func(ctx context.Context) (io.ReadCloser, error) {
		return b.current().Get(ctx, name)
	})
}

func (b *watchedBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	return b.newCall(ctx, "get_range", name).open(func(ctx context.Context) (io.ReadCloser, error) {
		return b.current().GetRange(ctx, name, off, length)
	})
}

func (c *call) open(get func(context.Context) (io.ReadCloser, error)) (io.ReadCloser, error) {
	r, err := begin(c, get)
	if err != nil {
		c.cancel(nil)
		return nil, err
	}
	return &watchedBody{call: c, r: r}, nil
}

// watchedBody is the content of an object.
type watchedBody struct {
	*call
	reading sync.Mutex // Guards r against Close.
	r       io.ReadCloser
	buf     []byte // An abandoned read must not write to the caller's buffer.
}

func (b *watchedBody) Read(p []byte) (int, error) {
	if err := b.ctx.Err(); err != nil {
		return 0, err
	}
	size := min(len(p), maxReadBytes)
	// The buffer can be reused, because a stall cancels b.ctx, so no read gets here after an abandoned one.
	b.buf = slices.Grow(b.buf, size)
	n, err := await(b.call, func(context.Context) (int, error) {
		b.reading.Lock()
		defer b.reading.Unlock()
		return b.r.Read(b.buf[:size])
	})
	return copy(p, b.buf[:n]), err
}

// Close does not wait for an abandoned read.
func (b *watchedBody) Close() error {
	go func() {
		defer b.cancel(nil)
		b.reading.Lock()
		defer b.reading.Unlock()
		b.r.Close()
	}()
	return nil
}

// OpenFile opens an object of a filesystem bucket for random access. Reads of the file have no timeout.
func OpenFile(ctx context.Context, bkt objstore.BucketReader, name string) (*os.File, error) {
	r, err := bkt.Get(ctx, name)
	if err != nil {
		return nil, err
	}
	if body, ok := r.(*watchedBody); ok {
		body.cancel(nil)
		r = body.r
	}
	f, ok := r.(*os.File)
	if !ok {
		return nil, fmt.Errorf("filesystem bucket returned %T, expected *os.File", r)
	}
	return f, nil
}

// progressTransport notes the bytes of requests and successful responses as progress. The readers that providers take
// and return would not show it, because providers buffer up to 64 MiB.
type progressTransport struct{ http.RoundTripper }

func withProgress(rt http.RoundTripper) http.RoundTripper { return progressTransport{rt} }

func (t progressTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.Body != nil && req.Body != http.NoBody {
		req = new(*req) // A RoundTripper must not modify the original.
		req.Body = progressReader{ReadCloser: req.Body, ctx: req.Context()}
	}
	resp, err := t.RoundTripper.RoundTrip(req)
	// The GCS client retries errors forever, so a call would never time out if error responses counted as progress.
	if err == nil && resp.StatusCode/100 == 2 {
		resp.Body = progressReader{ReadCloser: resp.Body, ctx: req.Context()}
	}
	return resp, err
}

// progressReader notes each read as progress, and fails once ctx is done.
type progressReader struct {
	io.ReadCloser
	ctx context.Context
}

func (r progressReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	n, err := r.ReadCloser.Read(p)
	if n > 0 {
		noteProgress(r.ctx)
	}
	return n, err
}
