package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/reload"
)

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

	servesAdminAPI := f.roles.Has(gossip.Querier) && f.Web.EnableAdminAPI
	commits := f.compacts() || f.roles.Has(gossip.Ruler) || servesAdminAPI
	s.probe = &cluster.BucketProbe{Bucket: s.bucket, Guard: guard, Log: s.log, Commits: commits}
	if err := s.probe.Start(ctx); err != nil {
		return err
	}
	if cfg.Ingester { // It opens its heads, and may write checkpoints, even if the bucket has not responded.
		return guard.RaiseFormat()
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

// watchBucketConfig keeps the bucket's credentials up to date with --objstore.config-file.
func (s *server) watchBucketConfig(ctx context.Context) error {
	ctx = context.WithoutCancel(ctx) // A provider keeps it to renew tokens, which it also needs during shutdown.
	return s.reloader.Watch("bucket", s.flags.ObjstoreConfigFile, func(content []byte) error {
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
		return fmt.Errorf("%w; %w", next.ProbeError("identify", err), reload.ErrTryAgain)
	}
	if s.flags.ReadOnly || !s.probe.Commits {
		return nil
	}
	if err := next.CheckRoundTrip(ctx); err != nil {
		return fmt.Errorf("%w; %w", err, reload.ErrTryAgain)
	}
	return nil
}
