package cluster

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

const (
	probeInterval = 10 * time.Second
	probeTimeout  = 15 * time.Second
	// firstProbeTimeout is how long a bucket outage can delay a restart.
	firstProbeTimeout = 3 * time.Second
)

// BucketProbe checks at startup that the bucket belongs to this installation, and that it works. The process is not
// ready until the probe passes, which exposes a wrong endpoint, name or credentials during deployment. Readiness
// ignores the probe if the same bucket has passed before, because writes must continue during a bucket outage.
//
// A store without atomic conditional writes stops all commits; see bucket.Client.CheckCommits. Founding an installation
// is one, so a first start never becomes ready on such a store. The processes of an existing installation do.
//
// An installation is a single process or a cluster, whose ID is in its bucket and on its disks. The guard admits the
// process to the bucket, refuses it, or has it wait for another process; see package installation.
type BucketProbe struct {
	Bucket  *bucket.Client
	Guard   *installation.Guard
	Log     *slog.Logger
	Commits bool // A role of the process commits.
	// MayBeCopy is set by Start if the data directory may be a clone whose original is still in use. It must then
	// accept no samples until Await returns.
	MayBeCopy bool

	passedBefore bool
	result       atomic.Pointer[error] // Of the last attempt.
}

// Start makes a brief first attempt to be admitted. Only a refusal is an error: after any other, Run tries again.
func (p *BucketProbe) Start(ctx context.Context) error {
	pending := series.Errorf(series.Unavailable, "waiting for bucket %s to respond", p.Bucket.Location)
	p.result.Store(&pending)

	ctx, cancel := context.WithTimeout(ctx, firstProbeTimeout)
	defer cancel()
	err := p.Guard.Admit(ctx, installation.Peers{})
	if errors.Is(err, installation.ErrRefused) {
		return err
	}
	p.MayBeCopy = p.Guard.MayBeCopy()
	p.passedBefore = p.Guard.Probed() && !isWaiting(err) && !p.MayBeCopy // A copy must pass the probe again.
	return nil
}

// Run probes the bucket until it succeeds, and then calls monitor. It returns once the process is refused or ctx is
// canceled. c is nil in a single process.
func (p *BucketProbe) Run(ctx context.Context, c *Cluster) error {
	lastLogged := ""
	start := time.Now()
	for {
		err := p.Try(ctx, c)
		if err == nil {
			return p.monitor(ctx)
		}
		if ctx.Err() != nil {
			return nil
		}
		if errors.Is(err, installation.ErrRefused) {
			return err
		}

		pause := probeInterval
		worthLogging := true
		if isWaiting(err) {
			// A short wait for another process is normal, so poll quickly and quietly at first.
			waited := time.Since(start)
			pause = min(100*time.Millisecond+waited/20, probeInterval)
			worthLogging = waited >= 5*time.Second
		}
		if worthLogging && err.Error() != lastLogged {
			lastLogged = err.Error()
			p.Log.Error("bucket probe failed, retrying", "err", err)
		}
		if loop.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}

// monitor writes heartbeats and, if the process commits, tests conditional writes every hour.
func (p *BucketProbe) monitor(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return p.Guard.RunHeartbeat(ctx, p.Log) })
	if p.Commits {
		group.Go(func() error {
			p.Bucket.RunProbes(ctx)
			return nil
		})
	}
	return group.Wait()
}

// isWaiting reports whether admission depends on another process.
func isWaiting(err error) bool {
	return errors.Is(err, installation.ErrWaiting) || errors.Is(err, installation.ErrMayBeCopy)
}

// Try makes one attempt to be admitted and to probe the bucket, and stores the result for Ready.
func (p *BucketProbe) Try(ctx context.Context, c *Cluster) (err error) {
	defer func() { p.result.Store(&err) }()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if err := p.admit(ctx, c); err != nil {
		if errors.Is(err, installation.ErrRefused) || isWaiting(err) {
			return err
		}
		return bucket.SuggestReadOnly(p.Bucket.ProbeError("identify", err))
	}
	if !p.passedBefore {
		err := p.Bucket.Probe(ctx, p.Commits)
		if err != nil && !errors.Is(err, bucket.ErrUnsafeStore) {
			return bucket.SuggestReadOnly(err)
		}
	}
	return p.Guard.SetProbed()
}

func (p *BucketProbe) admit(ctx context.Context, c *Cluster) error {
	if c == nil {
		return p.Guard.Admit(ctx, installation.Peers{})
	}
	if err := p.Guard.Admit(ctx, c.InstallationPeers()); err != nil {
		return err
	}
	// Gossip the installation's ID, so that members with new disks can be admitted too.
	return c.Vouch(p.Guard.ID())
}

// Ready returns an error until the bucket has passed a probe.
func (p *BucketProbe) Ready() error {
	if p.passedBefore {
		return nil
	}
	return *p.result.Load()
}

// Await blocks until Ready succeeds or ctx is canceled.
func (p *BucketProbe) Await(ctx context.Context) error {
	for p.Ready() != nil {
		if err := loop.Sleep(ctx, 20*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}
