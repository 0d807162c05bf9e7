package usage

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// resolution is how far a time in the bucket may lag behind a repeated read. It spares the bucket a write for each
	// refresh of a dashboard. Any other read is saved within saveInterval.
	resolution   = 10 * time.Minute
	saveInterval = 2 * time.Second
	saveTimeout  = 10 * time.Second

	objectPrefix   = "__varve__/reads/"
	maxObjectBytes = 64 << 20 // Holds a full Record even if JSON escapes each of its characters.
)

// Options holds the dependencies of a Recorder. All are required.
type Options struct {
	Bucket objstore.Bucket
	// MayExist is false for a tenant without data, which gets no record. A client can make up any number of those.
	MayExist func(ctx context.Context, tenant string) bool
	Logger   *slog.Logger
	Now      func() time.Time
}

// Recorder adds the reads of this process to the tenants' records in the bucket. It is safe for concurrent use.
//
// A tenant's record is the merge of all objects in its directory. A process saves by writing that merge, with its own
// reads, under a new name, and then deleting the objects that it has merged. Two processes that do so at once leave two
// objects, and lose nothing. No object belongs to a process, so none is left behind by one.
type Recorder struct {
	opts    Options
	started int64               // Unix seconds.
	syncing *semaphore.Weighted // Held by Sync, which would otherwise miss the reads that another call is saving.

	mu      sync.Mutex
	unsaved map[string]*Record // By tenant.
	saved   map[string]savedRecord
}

// savedRecord is a tenant's record as the bucket had it at some time. It is immutable.
type savedRecord struct {
	Record
	at time.Time
}

// NewRecorder returns a Recorder, which saves nothing by itself until Run is called.
func NewRecorder(opts Options) *Recorder {
	return &Recorder{
		opts: opts, started: opts.Now().Unix(), syncing: semaphore.NewWeighted(1),
		unsaved: map[string]*Record{}, saved: map[string]savedRecord{},
	}
}

// Add records a read of the metrics that the selectors match. It does no I/O.
func (r *Recorder) Add(tenant string, selectors ...[]*labels.Matcher) {
	now := r.opts.Now().Unix()
	r.mu.Lock()
	defer r.mu.Unlock()
	record := r.unsaved[tenant]
	if record == nil {
		record = newRecord(now)
		r.unsaved[tenant] = record
	}
	for _, selector := range selectors {
		record.add(selector, now)
	}
}

// Run saves reads until ctx is canceled.
func (r *Recorder) Run(ctx context.Context) {
	var warned time.Time
	for loop.Sleep(ctx, saveInterval) == nil {
		err := r.syncAll(ctx, r.dueTenants(r.opts.Now()))
		if err != nil && ctx.Err() == nil && time.Since(warned) > resolution {
			r.opts.Logger.Warn("failed to save reads, other queriers may report their metrics as unused", "err", err)
			warned = time.Now()
		}
	}
}

// Close saves the remaining reads. It only logs a failure, because a bucket outage must not fail a shutdown.
func (r *Recorder) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), saveTimeout)
	defer cancel()
	allDue := r.opts.Now().Add(resolution)
	if err := r.syncAll(ctx, r.dueTenants(allDue)); err != nil {
		r.opts.Logger.Warn("failed to save the last reads, their metrics may be reported as unused", "err", err)
		return nil
	}
	// Without this, the next process would take the time since a tenant's last read for a pause. That errs on the safe
	// side, so a failure does not matter.
	quiet, _ := r.quietTenants(ctx)
	_ = r.syncAll(ctx, quiet)
	return nil
}

// quietTenants returns the tenants that have a record, which this process has not just saved.
func (r *Recorder) quietTenants(ctx context.Context) (tenants []string, _ error) {
	dirs, err := bucket.List(bucket.FailFast(ctx), r.opts.Bucket, objectPrefix)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, dir := range dirs {
		tenant, isDir := strings.CutSuffix(strings.TrimPrefix(dir, objectPrefix), "/")
		if _, isSaved := r.saved[tenant]; isDir && !isSaved {
			tenants = append(tenants, tenant)
		}
	}
	return tenants, nil
}

// dueTenants returns the tenants with reads that must be saved by the given time.
func (r *Recorder) dueTenants(now time.Time) (tenants []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	outdated := now.Add(-resolution)
	for tenant, saved := range r.saved {
		if !saved.at.After(outdated) {
			delete(r.saved, tenant)
		}
	}

	lags := func(saved, unsaved map[string]int64) bool {
		for key := range unsaved {
			if saved[key] <= outdated.Unix() {
				return true
			}
		}
		return false
	}
	for tenant, unsaved := range r.unsaved {
		saved, isKnown := r.saved[tenant]
		overflowed := unsaved.Forgotten != 0
		if !isKnown || overflowed || lags(saved.Names, unsaved.Names) || lags(saved.Patterns, unsaved.Patterns) {
			tenants = append(tenants, tenant)
		}
	}
	return tenants
}

func (r *Recorder) syncAll(ctx context.Context, tenants []string) (lastErr error) {
	for _, tenant := range tenants {
		if _, err := r.Sync(ctx, tenant); err != nil {
			lastErr = err
		}
	}
	return lastErr
}

// Sync saves a tenant's reads, and returns the record of the whole cluster, which the caller must not modify. It writes
// even without new reads: if this process may not, its peers probably may not either, and the record lacks their reads.
func (r *Recorder) Sync(ctx context.Context, tenant string) (*Record, error) {
	if err := r.syncing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer r.syncing.Release(1)

	own := r.takeUnsaved(tenant)
	merged, err := r.save(ctx, tenant, own)
	if errors.Is(err, errNoTenant) {
		return own, nil
	}
	if err != nil {
		r.keepUnsaved(ctx, tenant, own)
		return nil, series.Errorf(series.Unavailable, "update the record of reads: %w", err)
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.saved[tenant] = savedRecord{Record: *merged, at: r.opts.Now()}
	return merged, nil
}

// keepUnsaved keeps reads for the next attempt to save them. It drops those of a tenant without data, which have
// returned nothing. Otherwise, made-up tenants would pile up for as long as the bucket is down.
func (r *Recorder) keepUnsaved(ctx context.Context, tenant string, own *Record) {
	ctx, cancel := context.WithTimeout(ctx, saveTimeout)
	defer cancel()
	if !r.opts.MayExist(ctx, tenant) {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if meanwhile := r.unsaved[tenant]; meanwhile != nil {
		own.merge(meanwhile)
	}
	r.unsaved[tenant] = own
}

func (r *Recorder) takeUnsaved(tenant string) *Record {
	r.mu.Lock()
	defer r.mu.Unlock()
	record := r.unsaved[tenant]
	if record == nil {
		return newRecord(r.opts.Now().Unix())
	}
	delete(r.unsaved, tenant)
	return record
}

var errNoTenant = errors.New("tenant has no data")

// save merges own into the tenant's record in the bucket, and returns the result.
func (r *Recorder) save(ctx context.Context, tenant string, own *Record) (*Record, error) {
	ctx, cancel := context.WithTimeout(bucket.FailFast(ctx), saveTimeout)
	defer cancel()
	dir := objectPrefix + tenant + "/"
	merged, objects, err := r.load(ctx, dir)
	// If a listed object is gone, another process has just merged it into a new one.
	for err != nil && r.opts.Bucket.IsObjNotFoundErr(err) && loop.Sleep(ctx, 50*time.Millisecond) == nil {
		merged, objects, err = r.load(ctx, dir)
	}
	if err != nil {
		return nil, err
	}
	if len(objects) == 0 && !r.opts.MayExist(ctx, tenant) {
		return nil, errNoTenant
	}

	merged.merge(own)
	merged.noteRecorder(r.started, r.opts.Now().Unix())
	if err := format.WriteObject(ctx, r.opts.Bucket, dir+rand.Text()+".json", merged); err != nil {
		return nil, err
	}
	if err := bucket.Delete(ctx, r.opts.Bucket, objects...); err != nil { // The next save merges them again.
		r.opts.Logger.Warn("failed to delete an old record of reads", "err", err)
	}
	return merged, nil
}

// load returns the merge of the objects in a directory, and their names.
func (r *Recorder) load(ctx context.Context, dir string) (merged *Record, objects []string, _ error) {
	objects, err := bucket.List(ctx, r.opts.Bucket, dir)
	if err != nil {
		return nil, nil, err
	}
	objects = slices.DeleteFunc(objects, func(name string) bool { return !bucket.IsJSON(name) })
	now := r.opts.Now().Unix()
	merged = newRecord(now)
	for _, name := range objects {
		data, err := bucket.ReadObject(ctx, r.opts.Bucket, name, maxObjectBytes)
		if err != nil {
			return nil, nil, err
		}
		var part Record
		err = format.Unmarshal(data, &part)
		if errors.Is(err, format.ErrNewer) {
			return nil, nil, fmt.Errorf("%s: %w", name, err)
		}
		if err != nil || part.Started == 0 {
			r.opts.Logger.Warn("record of reads is corrupt, starting over", "object", name, "err", err)
			part = Record{Started: now, Forgotten: now}
		}
		merged.merge(&part)
	}
	return merged, objects, nil
}
