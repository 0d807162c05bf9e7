package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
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

// bucketProbe checks at startup that the bucket belongs to this installation, and that it works. The process is not
// ready until the probe passes, which exposes a wrong endpoint, name or credentials during deployment. Readiness
// ignores the probe if the same bucket has passed before, because writes must continue during a bucket outage.
//
// A store without atomic conditional writes stops all commits; see bucket.Client.CheckCommits. Founding an installation
// is one, so a first start never becomes ready on such a store. The processes of an existing installation do.
//
// An installation is a single process or a cluster, whose ID is in its bucket and on its disks. The guard admits the
// process to the bucket, refuses it, or has it wait for another process; see package installation. It is unrelated to
// server.guard, which authorizes HTTP requests.
type bucketProbe struct {
	bucket       *bucket.Client
	guard        *installation.Guard
	log          *slog.Logger
	commits      bool // A role of the process commits.
	passedBefore bool
	mayBeCopy    bool                  // The data directory must accept no samples until the probe passes.
	result       atomic.Pointer[error] // Of the last attempt.
}

// guardBucket keeps all components from the bucket until the process is admitted. If the bucket responds, a refusal
// comes here, before peers see this process or it accepts a write.
func (s *server) guardBucket(ctx context.Context) error {
	f := s.flags
	cfg := f.Installation()
	cfg.Single = !f.clustered()
	cfg.Ingester = f.roles.Has(gossip.Ingester)
	cfg.Place = placeOf(f.StoragePath)
	cfg.HeartbeatInterval = f.Ingester.HeartbeatInterval
	if cfg.Ingester && !cfg.Single {
		cfg.Member = f.Node.Name
	}
	guard, err := installation.NewGuard(cfg, s.bucket)
	if err != nil {
		return err
	}
	guard.CheckNoCluster = cluster.CheckNoIngesters
	guard.OnOutdated = s.reportOutdatedDisk
	s.bucket.Bucket = guard.Gate()

	s.probe = &bucketProbe{bucket: s.bucket, guard: guard, log: s.log}
	servesAdminAPI := f.roles.Has(gossip.Querier) && f.Web.EnableAdminAPI
	s.probe.commits = f.compacts() || f.roles.Has(gossip.Ruler) || servesAdminAPI
	pending := series.Errorf(series.Unavailable, "waiting for bucket %s to respond", s.bucket.Location)
	s.probe.result.Store(&pending)

	ctx, cancel := context.WithTimeout(ctx, firstProbeTimeout)
	defer cancel()
	// Only a refusal ends the process. After any other error, bucketProbe.run tries again.
	err = guard.Admit(ctx, installation.Peers{})
	if errors.Is(err, installation.ErrRefused) {
		return err
	}
	if cfg.Ingester { // It opens its heads, and may write checkpoints, even if the bucket has not responded.
		if err := guard.RaiseFormat(); err != nil {
			return err
		}
	}
	// A copy is a clone of a data directory whose original may still be in use. A copy must pass the probe again.
	// Until it has, startup blocks in bucketProbe.await; see lifecycle.go.
	s.probe.mayBeCopy = guard.MayBeCopy()
	s.probe.passedBefore = guard.Probed() && !isWaiting(err) && !s.probe.mayBeCopy
	return nil
}

// watchBucketConfig keeps the bucket's credentials up to date with --objstore.config-file.
func (s *server) watchBucketConfig(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx) // A provider keeps it to renew tokens, which it also needs during shutdown.
	return s.reloader.watch("bucket", s.flags.ObjstoreConfigFile, func(content []byte) error {
		return s.bucket.Reload(ctx, content, func(next *bucket.Client) error { return s.verifyBucket(ctx, next) })
	})
}

// verifyBucket checks that a new client finds this installation in the bucket, and can write if the process commits.
// The same name is no proof, because some stores give each account its own buckets.
func (s *server) verifyBucket(ctx context.Context, next *bucket.Client) error {
	const timeout = 5 * time.Second // No other file is reloaded meanwhile.
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var err error
	if s.flags.ReadOnly {
		_, err = installation.Read(ctx, next)
	} else {
		err = installation.Compare(ctx, s.flags.Installation(), next)
	}
	if errors.Is(err, installation.ErrRefused) { // Its advice is for a process that starts.
		return fmt.Errorf("with the new settings, bucket %s does not hold this installation; "+
			"use a key of the same account", next.Location)
	}
	// Even a rejection may pass, because a new key takes a while to become valid.
	if err != nil {
		return fmt.Errorf("%w; %w", next.ProbeError("identify", err), errReloadAgain)
	}
	if s.flags.ReadOnly || !s.probe.commits {
		return nil
	}
	if err := next.CheckRoundTrip(ctx); err != nil {
		return fmt.Errorf("%w; %w", err, errReloadAgain)
	}
	return nil
}

// placeOf describes where a directory is, such as "host-1:/var/lib/varve".
func placeOf(dir string) string {
	// Without the hostname or the path, a copy of the directory is still noticed, but up to one heartbeat later.
	host, _ := os.Hostname()
	abs, _ := filepath.Abs(dir)
	return host + ":" + abs
}

// reportOutdatedDisk implements installation.Guard.OnOutdated.
func (s *server) reportOutdatedDisk(ctx context.Context, bkt objstore.Bucket) error {
	if s.flags.clustered() {
		return s.cluster.ReportOutdatedDisk(ctx, bkt)
	}
	return s.standalone.SucceedDisk(ctx, bkt, s.flags.now())
}

// run probes the bucket until it succeeds, and then calls monitor. It returns once the process is refused or ctx is
// canceled. c is nil in a single process.
func (p *bucketProbe) run(ctx context.Context, c *cluster.Cluster) error {
	lastLogged := ""
	start := time.Now()
	for {
		err := p.try(ctx, c)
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
			p.log.Error("bucket probe failed, retrying", "err", err)
		}
		if loop.Sleep(ctx, pause) != nil {
			return nil
		}
	}
}

// monitor writes heartbeats and, if the process commits, tests conditional writes every hour.
func (p *bucketProbe) monitor(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return p.guard.RunHeartbeat(ctx, p.log) })
	if p.commits {
		group.Go(func() error {
			p.bucket.RunProbes(ctx)
			return nil
		})
	}
	return group.Wait()
}

// isWaiting reports whether admission depends on another process.
func isWaiting(err error) bool {
	return errors.Is(err, installation.ErrWaiting) || errors.Is(err, installation.ErrMayBeCopy)
}

// try makes one attempt to be admitted and to probe the bucket, and stores the result for ready.
func (p *bucketProbe) try(ctx context.Context, c *cluster.Cluster) (err error) {
	defer func() { p.result.Store(&err) }()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if err := p.admit(ctx, c); err != nil {
		if errors.Is(err, installation.ErrRefused) || isWaiting(err) {
			return err
		}
		return suggestReadOnly(p.bucket.ProbeError("identify", err))
	}
	if !p.passedBefore {
		err := p.bucket.Probe(ctx, p.commits)
		if err != nil && !errors.Is(err, bucket.ErrUnsafeStore) {
			return suggestReadOnly(err)
		}
	}
	return p.guard.SetProbed()
}

func (p *bucketProbe) admit(ctx context.Context, c *cluster.Cluster) error {
	if c == nil {
		return p.guard.Admit(ctx, installation.Peers{})
	}
	if err := p.guard.Admit(ctx, c.InstallationPeers()); err != nil {
		return err
	}
	// Gossip the installation's ID, so that members with new disks can be admitted too.
	return c.Vouch(p.guard.ID())
}

// suggestReadOnly adds advice to an error that a read-only bucket may have caused.
func suggestReadOnly(err error) error {
	if bucket.IsRejection(err) || errors.Is(err, os.ErrPermission) || errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("%w; to query a read-only copy, use --read-only", err)
	}
	return err
}

// ready returns an error until the bucket has passed a probe.
func (p *bucketProbe) ready() error {
	if p.passedBefore {
		return nil
	}
	return *p.result.Load()
}

// await blocks until ready succeeds or ctx is canceled.
func (p *bucketProbe) await(ctx context.Context) error {
	for p.ready() != nil {
		if err := loop.Sleep(ctx, 20*time.Millisecond); err != nil {
			return err
		}
	}
	return nil
}
