package main

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

const (
	probeInterval = 10 * time.Second
	probeTimeout  = 15 * time.Second
)

// bucketProbe checks access to the bucket at startup. The process is not ready until the probe passes, which exposes a
// wrong endpoint, name or credentials during deployment. Readiness ignores the probe if the same bucket has passed
// before, because writes must continue during a bucket outage.
//
// A nil *bucketProbe is always ready.
type bucketProbe struct {
	bucket       *bucket.Client
	log          *slog.Logger
	needsWrite   bool
	markerFile   string // Records the location of the last bucket that passed the probe.
	passedBefore bool
	result       atomic.Pointer[error] // Nil until the first attempt finishes.
}

// newBucketProbe returns nil for a filesystem bucket, which is checked when it is opened.
func newBucketProbe(bkt *bucket.Client, roles gossip.Role, dir string, log *slog.Logger) *bucketProbe {
	if bkt.LocalDir != "" {
		return nil
	}
	p := &bucketProbe{bucket: bkt, log: log, markerFile: filepath.Join(dir, "bucket-probed")}
	p.needsWrite = roles.Has(gossip.Ingester) || roles.Has(gossip.Compactor) || roles.Has(gossip.Ruler)
	location, _ := os.ReadFile(p.markerFile) // An unreadable marker counts as absent.
	p.passedBefore = string(location) == p.location()
	return p
}

func (p *bucketProbe) location() string { return p.bucket.Location + "\n" + p.bucket.Endpoint }

// run probes the bucket until it succeeds or ctx is canceled.
func (p *bucketProbe) run(ctx context.Context) {
	if p == nil {
		return
	}
	lastLogged := ""
	for {
		err := p.try(ctx)
		if err == nil || ctx.Err() != nil {
			return
		}
		if err.Error() != lastLogged {
			lastLogged = err.Error()
			p.log.Error("bucket probe failed, retrying", "err", err)
		}
		if loop.Sleep(ctx, probeInterval) != nil {
			return
		}
	}
}

func (p *bucketProbe) try(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := p.bucket.Probe(ctx, p.needsWrite)
	if err == nil && !p.passedBefore {
		err = disk.WriteFile(p.markerFile, []byte(p.location()))
	}
	p.result.Store(&err)
	return err
}

// ready returns an error until the bucket has passed a probe.
func (p *bucketProbe) ready() error {
	if p == nil || p.passedBefore {
		return nil
	}
	result := p.result.Load()
	if result == nil {
		return series.Errorf(series.Unavailable, "waiting for bucket %s to respond", p.bucket.Location)
	}
	return *result
}
