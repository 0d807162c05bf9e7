package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/installation"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Vouch tells the other members which installation (cluster or single process) this one's disk belongs to, so that
// those with new disks can join. It also rereads the registry, which is unavailable until package installation has
// admitted this process to the bucket.
func (c *Cluster) Vouch(id string) error {
	loop.Notify(c.wakeRegistryReader)
	return c.gossip.Update(func(s *gossip.Meta) { s.Installation = id })
}

// InstallationPeers returns what the other members vouch for. Call it after Start.
func (c *Cluster) InstallationPeers() installation.Peers {
	s := c.gossip.Membership()
	waited := c.cfg.Now().Sub(c.startedAt)
	// An ingester may claim an unclaimed bucket only once Searched is set, and stops waiting for the cluster that owns
	// a claimed one once TimedOut is. A minute allows several attempts: members contact missing peers about every 15 s.
	peers := installation.Peers{Foreign: len(s.Foreign) > 0, TimedOut: waited >= time.Minute}
	select {
	case <-c.nameClaimed: // This follows the first attempt to join.
		peers.Searched = waited >= c.cfg.pace(gossipDelay, gossipDelay/4)
	default:
	}
	for _, m := range s.Members {
		if m.Alive && m.Process != c.processID && m.Installation != "" {
			peers.IDs = append(peers.IDs, m.Installation)
		}
	}
	return peers
}

// WasStandalone reports whether a data directory may hold samples that a single process has accepted.
func WasStandalone(dir string) bool {
	_, err := os.Stat(filepath.Join(dir, standaloneFile))
	return !errors.Is(err, os.ErrNotExist)
}

// SucceedStandalone makes the cluster the successor of a single process, if there was one. That process's samples have
// no replicas, so a quorum read would miss them. They are uploaded, or reported as lost if this is not its disk. Only
// then does release admit the other members. Call it before Activate.
func (c *Cluster) SucceedStandalone(ctx context.Context, release func(context.Context) error) error {
	if WasStandalone(c.cfg.Dir) {
		if err := c.uploadUnreplicated(ctx); err != nil {
			return err
		}
	}
	return retry(ctx, c.log, "take over the bucket", func(ctx context.Context) error {
		if err := c.predecessor.checkEarlierDisk(ctx); err != nil {
			return err
		}
		for _, lost := range c.predecessor.LostRanges() {
			if err := c.recordLostRange(ctx, lost); err != nil {
				return err
			}
		}
		// Do not delete a record that a newer release has written.
		if err := format.CheckObjects(ctx, c.bucket, standaloneObject); err != nil {
			return err
		}
		if err := bucket.Delete(ctx, c.bucket, standaloneObject); err != nil {
			return err
		}
		if err := release(ctx); err != nil {
			return err
		}
		// The local file goes last, so that WasStandalone still holds after a crash and these steps are repeated.
		return os.RemoveAll(c.predecessor.file)
	})
}

func (c *Cluster) uploadUnreplicated(ctx context.Context) error {
	c.log.Info("uploading the samples of the single process before joining")
	// A block that is missing from the bucket would lower the watermark (see ingester/placement), which only an active
	// member can do. Nothing is older than MinInt64, so the flush never has to.
	original := c.ingester.Watermark().Get()
	defer c.ingester.Watermark().Set(original)
	c.ingester.Watermark().Set(math.MinInt64)
	return retry(ctx, c.log, "flush ingester", c.ingester.Flush)
}

// reportLoss implements ingester.Options.OnDataLoss.
func (c *Cluster) reportLoss(lost series.LostRange) error {
	if !c.registration.registered() && WasStandalone(c.cfg.Dir) {
		return c.predecessor.ReportLoss(lost) // No peer has a replica.
	}
	return c.registration.reportCorruption()
}

// ReportOutdatedDisk implements installation.Guard.OnOutdated: the heartbeat has shown that the local ingester's disk
// was restored from an older copy, and so lacks the samples that were written since.
func (c *Cluster) ReportOutdatedDisk(ctx context.Context, bkt objstore.Bucket) error {
	if !c.registration.registered() && WasStandalone(c.cfg.Dir) {
		return c.predecessor.SucceedDisk(ctx, bkt, c.cfg.Now()) // No peer has a replica.
	}
	return c.registration.recordLoss("disk restored from an older copy")
}

// CheckNoIngesters refuses a single process while a cluster may have samples that are not in the bucket.
func CheckNoIngesters(ctx context.Context, bkt objstore.Bucket) error {
	entries, err := registry.NewReader(bkt).List(ctx)
	if err != nil {
		return err
	}
	entries, _ = state.SplitMarkers(entries) // Keep only the entries that describe ingesters.
	if names := state.OtherIngesters(state.ExceptNone, entries); len(names) > 0 {
		return fmt.Errorf("%w: it belongs to a cluster, and a single process would miss the recent samples of the "+
			"ingesters %s. Start this process as a member. To dissolve the cluster, then POST /cluster/leave?force=true to "+
			"each ingester, and /cluster/forget?name=<ingester> for each that is gone",
			installation.ErrRefused, state.FormatNames(names))
	}
	return nil
}
