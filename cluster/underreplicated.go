package cluster

import (
	"context"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/slots"
)

func markerName(name string) string { return name + registry.MarkerSuffix }

// markUnderReplicated adds a marker to the registry to say that the named ingester may be missing samples in the held
// slots, after a host crash or /cluster/forget. A quorum read could miss a sample's only remaining replica, so
// queriers read all replicas until the remaining ones are uploaded and the marker is removed; see recovery.go.
// lost is the data that is given up, if any.
func (cfg *Config) markUnderReplicated(
	ctx context.Context, bkt objstore.Bucket, name string, held slots.Set, lost *localLoss,
) error {
	if cfg.isUnreplicated() || held.Empty() {
		return nil
	}
	now := cfg.Now()
	e := registry.Entry{Name: markerName(name), UnderReplicated: true, Cluster: cfg.clusterID(), Held: held, Written: now}
	if lost != nil {
		lost.copyTo(&e)
	}
	return new(registry.Writer).Write(ctx, bkt, e, now)
}

// reportHostCrash calls markUnderReplicated if the host crashed, and waits for queriers to notice. On failure, it
// leaves the BootMarker unchanged, so that the next call detects the crash again.
func (r *registration) reportHostCrash(ctx context.Context) {
	if err := r.tryReportHostCrash(ctx); err != nil && ctx.Err() == nil {
		r.log.Warn("failed to check for or report host crash, will retry", "err", err)
	}
}

func (r *registration) tryReportHostCrash(ctx context.Context) error {
	// The boot marker holds the kernel's boot ID while an ingester runs. One from an earlier boot reveals a host crash.
	crashed, err := r.bootMarker.HostCrashed()
	if err != nil {
		return err
	}
	if crashed {
		r.log.Warn("host crash detected, peers will upload their replicas as a precaution")
		writeCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
		err := r.cfg.markUnderReplicated(writeCtx, r.bucket, r.cfg.NodeName, r.ingester.Slots().Announced(), nil)
		cancel()
		if err != nil {
			return err
		}
		if err := loop.Sleep(ctx, r.cfg.propagationDelay()); err != nil {
			return err
		}
	}
	return r.bootMarker.Set()
}
