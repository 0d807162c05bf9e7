package bucket

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Commits rely on conditional writes: of several writers that create the same object, exactly one must succeed. Some
// stores ignore the condition, perhaps only once a bucket is versioned. Others test it before they write, without a
// lock, which shows only if requests overlap. The probe therefore lets writers race for a new name, in several rounds.
//
// A store fails in one of two ways. If it lets several writers win, it can lose commits, and may pass the next probe by
// chance, so that failure is final. If it only refuses a valid write, nothing is lost, and the cause may be a proxy's
// passing fault. A refusal thus counts only if a second probe confirms it, and only until a probe passes.
const (
	// ProbePrefix is the directory of the probe's objects. Any process may delete them once they are an hour old.
	ProbePrefix = "__varve__/probes/"

	probeRounds  = 10
	probeWriters = 4
	// roundsPerBatch is how many rounds run at once. A round can take seconds: SeaweedFS 4.18 serves one of its writers
	// per second. Later batches have open connections, so their requests arrive closer together.
	roundsPerBatch = 5
	// maxBatches allows for rounds that errors leave undecided.
	maxBatches = 5
	// probeValidity is how long a passed probe allows conditional writes.
	probeValidity = time.Hour
	// confirmationDelay is the pause before the probe that confirms a refusal.
	confirmationDelay = 3 * time.Second
	// refusalValidity is how long a confirmed refusal stops conditional writes without another probe.
	refusalValidity = time.Minute
	// probeRetryInterval is how soon RunProbes continues an interrupted probe.
	probeRetryInterval  = 10 * time.Second
	probeCleanupTimeout = 5 * time.Second
)

// ErrUnsafeStore means that the store has failed the probe. Such errors are of kind series.Unavailable.
var ErrUnsafeStore = errors.New("the object store does not support conditional writes (If-None-Match)")

// These are the two ways to fail the probe.
var (
	errSeveralWinners = errors.New("writers could overwrite each other's commits")
	errRefused        = errors.New("a valid write has failed")
)

// unsafeStore adds advice to the error of a failed probe.
func unsafeStore(failure error) error {
	advice := "Upgrade or reconfigure the store, or use another"
	if errors.Is(failure, errSeveralWinners) {
		advice += "; running servers then need a restart"
	}
	return series.Errorf(series.Unavailable, "%w: %w. Nothing is committed. %s", ErrUnsafeStore, failure, advice)
}

// probedBucket makes conditional writes only while the store has recently passed the probe.
type probedBucket struct {
	objstore.Bucket
	log *slog.Logger

	probing *semaphore.Weighted // Held during a probe. Guards rounds.
	// rounds counts the passed rounds of the unfinished probe. They outlast an interruption, so that a slow or flaky
	// store eventually passes.
	rounds int

	mu       sync.Mutex // Guards the fields below.
	probedAt time.Time  // When the last probe passed or failed. It is zero if another probe is due.
	failure  error      // Of the last probe. INVARIANT: errSeveralWinners is never replaced.
}

func newProbedBucket(bkt objstore.Bucket) *probedBucket {
	return &probedBucket{Bucket: bkt, log: slog.New(slog.DiscardHandler), probing: semaphore.NewWeighted(1)}
}

// CheckCommits returns nil if conditional writes are safe, and probes the store unless it has passed within the last
// hour. Every conditional write makes this check, so call it only to fail before the work that leads to a commit.
//
// It returns ErrUnsafeStore while the store fails the probe, and for good once the store has let several writers win.
// Any other error may be temporary.
func (c *Client) CheckCommits(ctx context.Context) error {
	if c.probed == nil { // The client wraps a test's bucket.
		return nil
	}
	return c.probed.check(ctx)
}

// RunProbes probes the store now and then every hour, so that a failure is noticed even while nothing is committed. It
// returns once the store has failed for good, or ctx is canceled.
func (c *Client) RunProbes(ctx context.Context) {
	wasInterrupted := false
	for {
		err := c.CheckCommits(ctx)
		if errors.Is(err, errSeveralWinners) || ctx.Err() != nil {
			return
		}
		isInterrupted := err != nil && !errors.Is(err, ErrUnsafeStore)
		if isInterrupted && !wasInterrupted {
			c.probed.log.Warn("bucket probe interrupted, retrying", "err", err)
		}
		wasInterrupted = isInterrupted
		if loop.Sleep(ctx, probeRetryInterval) != nil {
			return
		}
	}
}

func (b *probedBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if !objstore.ApplyObjectUploadOptions(o...).IfNotExists {
		return b.Bucket.Upload(ctx, name, r, o...)
	}
	if err := b.check(ctx); err != nil {
		return err
	}
	err := b.Bucket.Upload(ctx, name, r, o...)
	if isNotImplemented(err) {
		b.requireProbe()
		return series.Errorf(series.Unavailable, "the object store has refused a conditional write: %w", err)
	}
	return err
}

// verdict reports whether the last probe still decides about conditional writes, and whether it has failed.
func (b *probedBucket) verdict() (valid bool, failure error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch age := time.Since(b.probedAt); {
	case b.failure == nil:
		return age < probeValidity, nil
	case errors.Is(b.failure, errRefused):
		return age < refusalValidity, b.failure
	}
	return true, b.failure
}

// requireProbe makes the next conditional write wait for a probe.
func (b *probedBucket) requireProbe() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.probedAt = time.Time{}
}

// conclude stores and returns the result of a finished probe, which is nil if the store has passed.
func (b *probedBucket) conclude(failure error) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch {
	case errors.Is(failure, errSeveralWinners):
		b.log.Error("bucket probe failed, committing nothing until a restart", "err", failure)
	case failure != nil && b.failure == nil:
		b.log.Error("bucket probe failed, committing nothing until one passes", "err", failure)
	case failure == nil && b.failure != nil:
		b.log.Info("bucket probe passed, committing again")
	}
	b.probedAt = time.Now()
	b.failure = failure
	return failure
}

func (b *probedBucket) check(ctx context.Context) error {
	if valid, failure := b.verdict(); valid { // Do not wait for a finished probe to clean up.
		return failure
	}
	if err := b.probing.Acquire(ctx, 1); err != nil {
		return err
	}
	defer b.probing.Release(1)
	if valid, failure := b.verdict(); valid { // Another caller has probed meanwhile.
		return failure
	}

	prefix := ProbePrefix + rand.Text() + "-"
	defer b.cleanUp(ctx, prefix)
	err := b.runRounds(ctx, prefix)
	if errors.Is(err, errRefused) {
		b.rounds = 0
		if err = loop.Sleep(ctx, confirmationDelay); err == nil {
			err = b.runRounds(ctx, prefix+"again-")
		}
	}
	hasFailed := errors.Is(err, errRefused) || errors.Is(err, errSeveralWinners)
	if err != nil && !hasFailed {
		return series.Errorf(series.Unavailable, "test conditional writes: %w", err)
	}

	b.rounds = 0
	if hasFailed {
		return b.conclude(unsafeStore(err))
	}
	return b.conclude(nil)
}

// runRounds runs the remaining rounds of the probe, on new names that begin with prefix.
func (b *probedBucket) runRounds(ctx context.Context, prefix string) error {
	for batch := 1; ; batch++ {
		results := concurrently(min(roundsPerBatch, probeRounds-b.rounds), func(i int) error {
			return race(ctx, b.Bucket, fmt.Sprintf("%s%d-%d", prefix, batch, i))
		})
		var refusal, undecided error
		for _, err := range results {
			switch {
			case err == nil:
				b.rounds++
			case errors.Is(err, errSeveralWinners):
				return err
			case errors.Is(err, errRefused):
				refusal = err
			default:
				undecided = err
			}
		}
		if refusal != nil {
			return refusal
		}
		if b.rounds == probeRounds {
			return nil
		}
		givesUp := batch >= maxBatches || IsRejection(undecided) || ctx.Err() != nil
		if undecided != nil && givesUp {
			return undecided
		}
	}
}

// concurrently calls f(0) to f(n-1) as simultaneously as it can, and returns their results.
func concurrently(n int, f func(i int) error) []error {
	results := make([]error, n)
	start := make(chan struct{})
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			<-start
			results[i] = f(i)
		})
	}
	close(start)
	wg.Wait()
	return results
}

// race lets several writers create the same new object at once. It returns nil if the store has let one of them win
// against another, and errSeveralWinners or errRefused if it has broken the rules. After any other error, the round is
// undecided.
func race(ctx context.Context, bkt objstore.Bucket, name string) error {
	results := concurrently(probeWriters, func(i int) error {
		// The contents differ, so that the store cannot take one request for the repetition of another.
		return uploadIfAbsent(ctx, bkt, name, fmt.Appendf(nil, "writer %d\n", i))
	})

	winners, losers := 0, 0
	var refusal, otherErr error
	for _, err := range results {
		switch {
		case err == nil:
			winners++
		case bkt.IsConditionNotMetErr(err):
			losers++
		case isNotImplemented(err):
			refusal = fmt.Errorf("%w, with 501 Not Implemented (%s)", errRefused, err.Error())
		default:
			otherErr = err
		}
	}
	switch {
	case winners > 1:
		return fmt.Errorf("it let %d of %d writers create the same object, so %w",
			winners, probeWriters, errSeveralWinners)
	case refusal != nil:
		return refusal
	case winners == 1 && losers > 0:
		return nil
	case otherErr != nil:
		return otherErr
	}

	// All writers have lost. That is in order if the winner's response went missing, and its client tried again.
	exists, err := bkt.Exists(ctx, name)
	if err != nil || exists {
		return err
	}
	return fmt.Errorf("%w: it refused to create an object that does not exist", errRefused)
}

// cleanUp deletes the objects whose names begin with prefix, and those that crashed probes have left behind.
func (b *probedBucket) cleanUp(ctx context.Context, prefix string) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeCleanupTimeout)
	defer cancel()
	objects, listErr := listAll(ctx, b.Bucket, ProbePrefix, []objstore.IterOption{objstore.WithUpdatedAt()})

	var deletions errgroup.Group
	deletions.SetLimit(probeRounds)
	for _, name := range finishedProbeObjects(objects, prefix) {
		deletions.Go(func() error { return Delete(ctx, b.Bucket, name) })
	}
	if err := cmp.Or(listErr, deletions.Wait()); err != nil {
		b.log.Warn("failed to delete the objects of the bucket probe", "prefix", ProbePrefix, "err", err)
	}
}

// finishedProbeObjects returns the names that begin with prefix, and those of objects that are over an hour older.
//
// Deleting the object of another process's race would let a second writer win it. Ages therefore compare only the
// store's own timestamps, which the clock of this process cannot distort.
func finishedProbeObjects(objects listing, prefix string) (names []string) {
	isOwn := func(o objstore.IterObjectAttributes) bool { return strings.HasPrefix(o.Name, prefix) }
	own := slices.IndexFunc(objects, isOwn)
	if own < 0 {
		return nil
	}
	now, _ := objects[own].LastModified()
	for _, o := range objects {
		modified, known := o.LastModified()
		if isOwn(o) || (known && now.Sub(modified) > time.Hour) {
			names = append(names, o.Name)
		}
	}
	return names
}
