package cluster

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/clusterpb"
)

// Config configures a cluster member.
type Config struct {
	NodeName string // Unique in the cluster and stable across restarts.
	Zone     string // Failure domain; may be empty.
	Host     string // Physical machine; may be empty.
	Roles    gossip.Role
	Version  string // Build version shown on the status page.
	Dir      string // Directory for an ingester's state files.

	// These must be the same on all members. SlotKeys are the labels that determine the slot of a series:
	// the unit in which series are assigned to ingesters.
	ClusterName       string
	ReplicationFactor int
	SlotKeys          slots.Keys
	BucketIdentity    string // See bucket.Client.Identity.

	Installation string // The ID on the disk at startup, if any. See Vouch.

	GRPCListenAddress   string
	GossipListenAddress string
	AdvertiseAddress    string        // IP address without a port; detected if empty.
	Join                []string      // Gossip addresses of seed members.
	FastGossip          bool          // Shortens protocol intervals, for tests.
	TLS                 transport.TLS // TLS.Secret also secures gossip.
	Insecure            bool          // Allows ports without authentication on addresses other than loopback.
	MaxInflightBytes    int64         // Limit on in-flight writes in the ingester's gRPC server.

	RestartTimeout      time.Duration // How long an unreachable ingester keeps its slots.
	CreationGracePeriod time.Duration // How far in the future a sample may be.
	VisibleAfter        time.Duration // How long until all queriers see an uploaded block.
	QueryTimeout        time.Duration

	// Now returns the current time. It must not be nil.
	Now func() time.Time
	// Uptime is a monotonic clock. It must not be nil.
	Uptime func() time.Duration
}

// Options holds the dependencies of a Cluster. All but Ingester are required.
type Options struct {
	Bucket   objstore.Bucket
	Ingester *ingester.Ingester // Nil unless the member has the ingester role.
	Logger   *slog.Logger
	HTTPAddr net.Addr // Address of the process's HTTP listener.
	Shutdown func()   // Called to stop the process when a running one has the same node name.
	// DiskID is called on an ingester, once it has read from Bucket, to get the ID of its data directory.
	DiskID func() string
	// ReloadTombstones is called when another member has created or canceled a deletion.
	ReloadTombstones func(ctx context.Context, tenant string) error
	// RereadCatalog is like ReloadTombstones for a member that may have missed that call. Requests wait for it.
	RereadCatalog func(ctx context.Context, tenant string) error
	// StoredTenants returns the tenants that have a catalog.
	StoredTenants func(context.Context) ([]string, error)
	// RuleStates is called on a ruler to get the state of a tenant's rule groups.
	RuleStates func(tenant string) *clusterpb.RuleStatesResponse
	// IngestionStatus is called on a distributor to learn what it has recently accepted and rejected for a tenant.
	IngestionStatus func(tenant string) *clusterpb.IngestionStatusResponse
}

// Validate returns an error if another host could use a cluster port without authentication, unless Insecure is set.
func (cfg *Config) Validate() error {
	const exposed = "--%s.listen-address=%s is not a loopback IP address: set --cluster.secret-file, or set " +
		"--cluster.insecure to give anyone who can reach the port full access to the cluster"
	if cfg.Insecure {
		return nil
	}
	switch {
	case cfg.TLS.Secret == nil && !isLoopback(cfg.GossipListenAddress):
		return fmt.Errorf(exposed, "gossip", cfg.GossipListenAddress)
	case !cfg.TLS.Enabled() && !isLoopback(cfg.GRPCListenAddress):
		return fmt.Errorf(exposed, "grpc", cfg.GRPCListenAddress)
	}
	return nil
}

// isLoopback is false for host names, because memberlist listens on all interfaces if it is given one.
func isLoopback(address string) bool {
	a, err := netip.ParseAddrPort(address)
	return err == nil && a.Addr().IsLoopback() && a.Addr().Zone() == ""
}

// clusterID identifies the cluster in the registry. It includes the replication factor, on which quorum reads depend.
func (cfg *Config) clusterID() string {
	return fmt.Sprintf("%s, replication factor %d", cfg.ClusterName, cfg.ReplicationFactor)
}

// gossipLabel returns the label that members must share in order to gossip. It includes SlotKeys, because a querier
// that hashes series differently would skip ingesters that it needs.
func (cfg *Config) gossipLabel() string {
	hash := xxhash.Sum64String(fmt.Sprintf("%q %q", cfg.SlotKeys.Cluster, cfg.SlotKeys.Node))
	return fmt.Sprintf("%s, slot keys %016x", cfg.clusterID(), hash)
}

// isUnreplicated reports whether each sample is on only one ingester, so that no peer can make up for its loss.
func (cfg *Config) isUnreplicated() bool { return cfg.ReplicationFactor < 2 }

// pace chooses between the normal value of a protocol interval and the one for FastGossip.
func (cfg *Config) pace(normal, fast time.Duration) time.Duration {
	if cfg.FastGossip {
		return fast
	}
	return normal
}

// propagationDelay is how long an ingester waits for queriers to see a registry update before acting on it. A querier
// that has not read the registry for this long may have missed an update.
func (cfg *Config) propagationDelay() time.Duration { return cfg.pace(8*time.Second, 3*time.Second) }

// registryPollInterval is how often queriers read the registry. It must be shorter than propagationDelay.
// partitioned means that enough ingesters to form a write quorum are unreachable from this member.
func (cfg *Config) registryPollInterval(partitioned bool) time.Duration {
	if partitioned {
		return cfg.pace(2*time.Second, time.Second)
	}
	return cfg.pace(5*time.Second, time.Second)
}

// maxWriteDelay is how long a sample can remain in flight to one ingester after another has acknowledged it. It matches
// the replicator's timeout.
func (cfg *Config) maxWriteDelay() time.Duration { return cfg.pace(15*time.Second, time.Second) }

// leaseTerm is how long a member may serve without a read of the catalog after it was last in touch with the ingesters.
func (cfg *Config) leaseTerm() time.Duration { return cfg.pace(time.Minute, 10*time.Second) }

// leaseMemory is how long peers wait for a member that is out of touch. The second term allows for the time that it
// takes to ask the ingesters, and for clocks that run at different rates.
func (cfg *Config) leaseMemory() time.Duration { return 2 * cfg.leaseTerm() }

func (cfg *Config) instant() state.Instant {
	return state.Instant{Uptime: cfg.Uptime(), Wall: cfg.Now()}
}

func (cfg *Config) stateConfig() state.Config {
	return state.Config{
		NodeName:            cfg.NodeName,
		Roles:               cfg.Roles,
		ReplicationFactor:   cfg.ReplicationFactor,
		RestartTimeout:      cfg.RestartTimeout,
		CreationGracePeriod: cfg.CreationGracePeriod,
		VisibleAfter:        cfg.VisibleAfter,
		ClusterID:           cfg.clusterID(),
		PropagationDelay:    cfg.propagationDelay(),
	}
}
