package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/series"
)

// run serves until ctx is canceled, the member leaves its cluster or the HTTP server fails, and then shuts down.
func (s *server) run(ctx context.Context) error {
	ctx, s.shutdown = context.WithCancel(ctx)
	defer s.shutdown()
	serveErr := make(chan error, 1)
	go func() { serveErr <- s.http.Serve(s.listener) }()
	s.log.Info("listening", "http", s.flags.webScheme()+"://"+s.listener.Addr().String(), "data", s.flags.StoragePath,
		"bucket", s.bucket.Name(), "version", versionText())

	// Background work has its own context, so that it goes on while the process drains.
	backgroundCtx, stopBackground := context.WithCancel(context.Background())
	if s.distributor != nil {
		s.goBackground(func() { s.distributor.Run(backgroundCtx) })
		s.goBackground(func() { s.reportLateSamples(backgroundCtx) })
	}
	if s.reads != nil {
		s.goBackground(func() { s.reads.Run(backgroundCtx) })
	}
	// In a single process, left stays nil and so never ends awaitShutdown.
	var left <-chan struct{}
	if s.cluster != nil {
		left = s.cluster.Left()
	}

	err := s.start(ctx)
	if err == nil {
		s.log.Info("started")
		s.startPeriodicWork(backgroundCtx)
		err = s.awaitShutdown(ctx, left, serveErr)
	} else if ctx.Err() != nil {
		err = nil // Interrupted during startup.
	}

	s.shutdown()
	stopBackground()
	err = errors.Join(err, s.probing.Wait(), s.stop())
	if s.cluster != nil {
		err = errors.Join(s.cluster.Err(), err)
	}
	return err
}

// goBackground runs f in a goroutine that stop waits for.
func (s *server) goBackground(f func()) {
	s.background.Go(func() error {
		f()
		return nil
	})
}

// startPeriodicWork starts the loops that run only once start has succeeded.
func (s *server) startPeriodicWork(ctx context.Context) {
	if s.standalone != nil {
		s.goBackground(func() { s.standalone.Run(ctx, s.ingester.NextWatermark) })
	}
	if s.backupDue != nil {
		s.goBackground(func() { s.watchBackupDue(ctx) })
	}
	if s.compactor != nil {
		s.background.Go(func() error { return s.compactor.Run(ctx) })
	}
	if s.flags.roles.Has(gossip.Ruler) {
		s.goBackground(func() { s.ruler.Run(ctx) })
	}
}

// awaitShutdown waits for a reason to shut down. It then drains the process, unless the HTTP server has failed.
func (s *server) awaitShutdown(ctx context.Context, left <-chan struct{}, serveErr <-chan error) error {
	select {
	case <-ctx.Done():
		s.log.Info("shutting down")
	case <-left:
		s.log.Info("left the cluster, shutting down")
	case err := <-serveErr:
		return fmt.Errorf("serve HTTP: %w", err)
	}
	s.drain()
	return nil
}

// start starts the stateful components. Gossip starts before the WAL replay, so that peers wait for this ingester
// instead of assigning its series to others.
func (s *server) start(ctx context.Context) error {
	if s.flags.ReadOnly {
		return nil
	}
	// Lock the data directory before joining the cluster. If another process uses the directory, the resulting conflict
	// of node names would make this one write there.
	if s.ingester != nil {
		if err := s.ingester.Dir().Lock(); err != nil {
			return err
		}
	}
	if s.cluster != nil {
		if err := s.cluster.Start(s.registry); err != nil {
			return err
		}
	} else if err := s.standalone.MarkDisk(); err != nil {
		return err
	}

	// The probe checks that the bucket works and belongs to this installation. It runs concurrently, so that a bucket
	// outage does not delay the WAL replay. The replay waits only if the data directory may be a copy of another, which
	// must accept no samples before the probe has passed.
	s.probing.Go(func() error {
		err := s.probe.Run(ctx, s.cluster)
		if err != nil {
			s.shutdown()
		}
		return err
	})
	if s.probe.MayBeCopy {
		if err := s.probe.Await(ctx); err != nil {
			return err
		}
	}

	if s.distributor != nil {
		s.goBackground(func() { s.loadTombstones(ctx) })
	}
	// A single process accepts a tenant's samples while it still replays others, so it needs a boot marker already. One
	// that an earlier process has left must stay until all tenants are open.
	if s.cluster == nil && !cluster.NewBootMarker(s.flags.StoragePath).Exists() {
		s.setBootMarker()
	}
	if s.ingester != nil {
		if err := s.ingester.Start(ctx); err != nil {
			return err
		}
	}

	if s.cluster != nil {
		return s.activate(ctx)
	}
	s.setBootMarker()
	return nil
}

func (s *server) setBootMarker() {
	s.bootMarker = cluster.NewBootMarker(s.flags.StoragePath)
	if err := s.bootMarker.Set(); err != nil {
		s.log.Warn("failed to write boot marker, data loss from a host crash will go undetected", "err", err)
	}
}

// loadTombstones prepares the distributor for a bucket outage, as soon as the process may use the bucket.
func (s *server) loadTombstones(ctx context.Context) {
	if s.probe.Await(ctx) == nil {
		s.distributor.LoadTombstones(ctx)
	}
}

// activate makes a member active once it may use the bucket.
func (s *server) activate(ctx context.Context) error {
	if err := s.probe.Await(ctx); err != nil {
		return err
	}
	// If a single process used the bucket before, its samples have no replicas, so a quorum read would miss them. Its
	// successor holds the bucket, which keeps the other members out, until they are uploaded or reported as lost.
	guard := s.probe.Guard
	if s.ingester != nil && (guard.Holds() || cluster.WasStandalone(s.flags.StoragePath)) {
		if err := s.cluster.SucceedStandalone(ctx, guard.Release); err != nil {
			return err
		}
	}
	return s.cluster.Activate(ctx)
}

// ready returns the reason why the process cannot serve requests, or nil.
func (s *server) ready() error {
	if s.stopping.Load() {
		return series.Errorf(series.Unavailable, "shutting down")
	}
	if s.flags.ReadOnly {
		return nil
	}
	if err := s.probe.Ready(); err != nil {
		return err
	}
	if s.ingester != nil {
		if err := s.ingester.Ready(); err != nil {
			return err
		}
	}
	if s.cluster != nil {
		if err := s.cluster.Ready(); err != nil {
			return err
		}
	}
	if s.standalone != nil {
		if err := s.standalone.Ready(); err != nil {
			return err
		}
	}
	if s.distributor != nil {
		return s.distributor.Ready()
	}
	return nil
}

// readyForNext returns the reason why a rolling restart must not proceed to the next member, or nil. It is stricter
// than ready: it also fails while the ingester is recovering from data loss or rejecting writes.
func (s *server) readyForNext() error {
	if err := s.ready(); err != nil {
		return err
	}
	if s.cluster == nil {
		return nil
	}
	return s.cluster.ReadyForNext()
}

// loadBalanced reports whether the process serves client requests that another member could take over.
func (s *server) loadBalanced() bool {
	return s.cluster != nil && (s.flags.roles.Has(gossip.Distributor) || s.queryAPI != nil)
}

// drain marks the process as not ready and gives load balancers time to notice.
func (s *server) drain() {
	s.stopping.Store(true)
	if s.loadBalanced() {
		s.log.Info("waiting for shutdown delay", "delay", s.flags.ShutdownDelay)
		time.Sleep(s.flags.ShutdownDelay)
	}
}

// stop stops each component before those that it depends on.
func (s *server) stop() error {
	var errs []error
	for _, c := range []struct {
		name    string
		enabled bool
		stop    func() error
	}{
		{"http", true, s.stopHTTP},
		{"background", true, s.background.Wait},
		{"reads", s.reads != nil, s.reads.Close},
		{"distributor", s.distributor != nil, s.stopDistributor},
		{"cluster", s.cluster != nil, s.stopCluster},
		{"bucket-store", s.bucketStore != nil, s.bucketStore.Close},
		{"range-cache", s.rangeCache != nil, s.rangeCache.Close},
		{"ingester", s.ingester != nil, s.ingester.Close},
		{"bucket", true, s.bucket.Close},
	} {
		if !c.enabled {
			continue
		}
		start := time.Now()
		if err := c.stop(); err != nil {
			errs = append(errs, fmt.Errorf("stop %s: %w", c.name, err))
		}
		s.log.Info("stopped", "component", c.name, "duration", time.Since(start).Round(time.Millisecond))
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	// Only a clean stop is known to have synced the WALs. Otherwise the marker stays, to reveal a crash of the host.
	return s.bootMarker.Remove()
}

// shutdownTimeout returns how long to wait for in-flight requests at shutdown. A cluster member waits for the full
// query timeout. Otherwise a long query could lose one ingester after another during a rolling restart, and fail.
func (f *serveCmd) shutdownTimeout() time.Duration {
	const minTimeout = 30 * time.Second
	if f.clustered() {
		return max(minTimeout, f.Query.Timeout)
	}
	return minTimeout
}

// stopHTTP waits for in-flight requests and aborts those that outlast the shutdown timeout.
func (s *server) stopHTTP() error {
	ctx, cancel := context.WithTimeout(context.Background(), s.flags.shutdownTimeout())
	defer cancel()
	err := s.http.Shutdown(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		s.log.Warn("shutdown timeout exceeded, aborting requests", "timeout", s.flags.shutdownTimeout())
		return s.http.Close()
	}
	return err
}

// stopDistributor reports the late samples that have arrived since the last periodic report.
func (s *server) stopDistributor() error {
	s.distributor.ReportLate(context.Background())
	return nil
}

// stopCluster waits for in-flight replication and then stops gossip and gRPC.
func (s *server) stopCluster() error {
	ctx, cancel := context.WithTimeout(context.Background(), s.flags.shutdownTimeout())
	defer cancel()
	if s.replicator != nil {
		s.replicator.Close()
	}
	return s.cluster.Close(ctx)
}
