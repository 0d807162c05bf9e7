package bucket

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	mathrand "math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/loop"
)

// Processes discover changes by listing the bucket, but providers charge over ten times as much for a LIST request as
// for a GET request. Some directories (see markerOf) therefore have a change marker: a small object that writers
// overwrite with a random value, and that readers fetch to learn whether their previous listings still hold.
//
// A writer updates the marker before and after each write, unless it has done so within markInterval. A reader reuses
// only listings that it started at least settleTime after it first saw the marker's current value. A listing therefore
// shows every write that has succeeded, like an uncached one. It also shows a write whose process crashed, unless that
// write took several seconds. Only durations are compared, so clocks need not agree.
//
// For example, a writer updates the marker at 0 s, and finishes another write at 4 s without updating it. A reader that
// sees the new value at 1 s and lists at once misses that write, so it does not keep the listing. It keeps one from
// 11 s on, when any further write has to change the marker again.
const (
	markerPrefix = "__varve__/changes/"
	markInterval = 5 * time.Second
	// markTimeout limits the update after a write.
	markTimeout = 30 * time.Second
	// maxMarkRetries limits the retries of a throttled update.
	maxMarkRetries = 10
	// INVARIANT: settleTime exceeds markInterval.
	settleTime = 2 * markInterval
	// maxListingAge bounds how long a change without a marker update, such as a manual one, goes unnoticed.
	maxListingAge = time.Hour
	// maxMarkers bounds the memory that requests for nonexistent tenants can take.
	maxMarkers = 100_000
	// maxCachedObjects is the length of the longest listing that is cached. A tenant can have millions of objects.
	maxCachedObjects = 1000
)

// markerOf returns the change marker that covers an object or directory, or "" if there is none.
// Each tenant's blocks have one. So do the directories of packages cluster/registry (ingesters), blocks/late (late)
// and ruler (rules), whose prefixes are repeated here.
func markerOf(name string) string {
	for _, dir := range []string{"ingesters", "late", "rules"} {
		if strings.HasPrefix(name, "__varve__/"+dir+"/") {
			return markerPrefix + dir
		}
	}
	rest, inBlocks := strings.CutPrefix(name, "__varve__/blocks/")
	if tenant, _, inTenant := strings.Cut(rest, "/"); inBlocks && inTenant {
		return markerPrefix + "blocks/" + tenant
	}
	return ""
}

// CacheListings returns a bucket that maintains change markers and uses them to avoid LIST requests. Open applies it
// to remote buckets. All writers of a bucket must use it.
func CacheListings(bkt objstore.Bucket) objstore.Bucket {
	return &listCache{Bucket: bkt, caches: map[string]*markerCache{}, markedAt: map[string]time.Time{}}
}

type listCache struct {
	objstore.Bucket

	mu        sync.Mutex              // Guards the fields below and those of each markerCache.
	caches    map[string]*markerCache // By marker.
	markedAt  map[string]time.Time    // A time after which the marker is known to have changed, by marker.
	clearedAt time.Time
}

// markerCache holds the listings that are valid while a marker has a certain value.
type markerCache struct {
	value    string
	seenAt   time.Time // When value was first read.
	pass     any       // The pass that need not read the marker again, if any; see WithPass.
	listings map[listingKey]listing
}

type listingKey struct {
	dir    string
	params objstore.IterParams
}

type passKey struct{}

// WithPass returns a context whose listings share one read of the change marker. They may therefore miss what other
// processes write after the first listing. After a cache miss, the next listing reads the marker again, so that it is
// not older than the one that went to the store.
func WithPass(ctx context.Context) context.Context {
	if ctx.Value(passKey{}) != nil {
		return ctx
	}
	return context.WithValue(ctx, passKey{}, new(int)) // The address identifies the pass.
}

type uncachedKey struct{}

// WithoutCache returns a context whose listings go straight to the store.
func WithoutCache(ctx context.Context) context.Context {
	return context.WithValue(ctx, uncachedKey{}, true)
}

func (c *listCache) Iter(ctx context.Context, dir string, f func(string) error, options ...objstore.IterOption) error {
	return c.IterWithAttributes(ctx, dir, func(o objstore.IterObjectAttributes) error { return f(o.Name) }, options...)
}

func (c *listCache) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, options ...objstore.IterOption,
) error {
	if markerOf(dir) == "" || ctx.Value(uncachedKey{}) != nil {
		return c.Bucket.IterWithAttributes(ctx, dir, f, options...)
	}
	cache, err := c.validCache(ctx, markerOf(dir))
	if err != nil {
		return err
	}
	key := listingKey{dir: dir, params: objstore.ApplyIterOptions(options...)}
	c.mu.Lock()
	objects, hit := cache.listings[key]
	if !hit {
		// A fresh listing may be newer than the cached ones, so the pass must check the marker before using those.
		cache.pass = nil
	}
	settled := time.Since(cache.seenAt) >= settleTime
	c.mu.Unlock()
	if hit {
		return objects.each(f)
	}

	// Hold the objects back while the listing may be short enough, so that it is cached even if f stops early.
	isTooLong := false
	err = c.Bucket.IterWithAttributes(ctx, dir, func(o objstore.IterObjectAttributes) error {
		if isTooLong {
			return f(o)
		}
		objects = append(objects, o)
		isTooLong = len(objects) > maxCachedObjects
		if isTooLong {
			return objects.each(f)
		}
		return nil
	}, options...)
	if err != nil || isTooLong {
		return err
	}
	if settled {
		c.mu.Lock()
		cache.listings[key] = objects
		c.mu.Unlock()
	}
	return objects.each(f)
}

// validCache returns the cache for the marker's current value.
func (c *listCache) validCache(ctx context.Context, marker string) (*markerCache, error) {
	pass := ctx.Value(passKey{})
	c.mu.Lock()
	c.expire()
	cache := c.caches[marker]
	checked := cache != nil && pass != nil && cache.pass == pass
	c.mu.Unlock()
	if checked {
		return cache, nil
	}

	value, err := c.readMarker(ctx, marker)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", marker, err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	cache = c.caches[marker]
	if cache == nil || cache.value != value {
		cache = &markerCache{value: value, seenAt: time.Now(), listings: map[listingKey]listing{}}
		c.caches[marker] = cache
	}
	cache.pass = pass
	return cache, nil
}

// expire drops all listings every maxListingAge, and the caches that had none. It does so early if there are
// maxMarkers caches, and keeps at most half that many. The caller must hold c.mu.
func (c *listCache) expire() {
	if time.Since(c.clearedAt) < maxListingAge && len(c.caches) < maxMarkers {
		return
	}
	for marker, cache := range c.caches {
		if len(cache.listings) == 0 || len(c.caches) > maxMarkers/2 {
			delete(c.caches, marker)
		}
		clear(cache.listings)
	}
	clear(c.markedAt)
	c.clearedAt = time.Now()
}

// readMarker returns "" if the marker does not exist.
func (c *listCache) readMarker(ctx context.Context, marker string) (string, error) {
	r, err := c.Bucket.Get(ctx, marker)
	if c.IsObjNotFoundErr(err) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	defer r.Close()

	// Stopping before the end saves the request with which resumingReader checks for truncation.
	const prefixBytes = 16
	value, err := io.ReadAll(io.LimitReader(r, prefixBytes))
	if c.IsObjNotFoundErr(err) {
		return "", nil
	}
	return string(value), err
}

// Get drops the cached listings if the object is missing, so that a caller that lists again does not find it again.
func (c *listCache) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := c.Bucket.Get(ctx, name)
	if c.IsObjNotFoundErr(err) {
		c.drop(markerOf(name))
	}
	return r, err
}

func (c *listCache) drop(marker string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.caches, marker)
}

func (c *listCache) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	return c.write(ctx, name, func() error { return c.Bucket.Upload(ctx, name, r, o...) })
}

func (c *listCache) Delete(ctx context.Context, name string) error {
	return c.write(ctx, name, func() error { return c.Bucket.Delete(ctx, name) })
}

// write calls f, which changes the named object, between two calls to mark.
func (c *listCache) write(ctx context.Context, name string, f func() error) error {
	marker := markerOf(name)
	if marker == "" {
		return f()
	}
	defer c.drop(marker)
	if err := c.mark(ctx, marker); err != nil {
		return err
	}
	writeErr := f()

	// Readers must learn of the write even if its caller has given up. That includes a write that reports an error,
	// because it may still have taken effect.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), markTimeout)
	defer cancel()
	markErr := c.mark(ctx, marker)
	if writeErr != nil {
		return writeErr
	}
	return markErr
}

// mark ensures that the marker has changed within the last markInterval.
func (c *listCache) mark(ctx context.Context, marker string) error {
	for attempt := 0; ; attempt++ {
		c.mu.Lock()
		start := time.Now()
		last := c.markedAt[marker]
		c.mu.Unlock()
		// Also check the wall clock, because the monotonic clock stops while the host is suspended.
		if max(start.Sub(last), start.Round(0).Sub(last)) < markInterval {
			return nil
		}
		err := c.Bucket.Upload(ctx, marker, strings.NewReader(rand.Text()))
		// GCS throttles writes to one object at one per second. Another writer's update is as good as this one.
		throttled := err != nil && httpStatus(err) == http.StatusTooManyRequests
		if err == nil || (throttled && c.awaitChange(ctx, marker)) {
			c.mu.Lock()
			defer c.mu.Unlock()
			// The marker changed at some time after start. A later time could let writes skip the update for more than
			// markInterval after readers have seen it.
			c.markedAt[marker] = start
			return nil
		}
		if !throttled || attempt == maxMarkRetries || ctx.Err() != nil {
			return fmt.Errorf("upload %s: %w", marker, err)
		}
	}
}

// awaitChange waits for a few seconds, and reports whether the marker is known to have changed meanwhile.
func (c *listCache) awaitChange(ctx context.Context, marker string) bool {
	before, errBefore := c.readMarker(ctx, marker)
	_ = loop.Sleep(ctx, time.Second+mathrand.N(2*time.Second)) // The next read reports a cancellation.
	after, errAfter := c.readMarker(ctx, marker)
	return errBefore == nil && errAfter == nil && before != after
}
