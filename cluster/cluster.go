// Package cluster manages a process's membership in a Varve cluster: joining, leaving, data loss recovery and the
// connections to peers. It feeds gossip and the registry (a directory in the bucket with one entry per ingester) to
// package state, and publishes the result as views for distributors, queriers and compactors.
//
// The package maintains one invariant: an ingester's registry entry lists the [slots.Slot] of every sample that the
// ingester has acknowledged and that queriers cannot yet read from the bucket.
// Queriers can therefore tell when a result may be incomplete. See docs/design/replication.md.
package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/thanos-io/objstore"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/proto/ingesterpb"
	"github.com/varvedb/varve/querier/quorum"
	"github.com/varvedb/varve/querier/split"
)

// Cluster is the local process's membership in a cluster. Its lifecycle is New, Start, Activate, Close.
type Cluster struct {
	cfg      *Config
	bucket   objstore.Bucket
	ingester *ingester.Ingester
	log      *slog.Logger
	opts     Options
	queries  LocalQueries // Nil unless the member is a querier.

	processID uint64 // See gossip.Meta.Process.
	gossip    *gossip.Gossip
	grpc      *grpc.Server
	listener  net.Listener
	dialOpts  []grpc.DialOption

	grpcAddress string // As advertised.
	holder      *leaseHolder
	grants      *grants

	peers            map[string]*peer // By node name. Accessed only by viewLoop.
	current          atomic.Pointer[views]
	lastRegistryRead atomic.Pointer[registryCopy]

	wakeViewLoop, wakeRegistryReader, wakeRegistryWriter chan struct{} // See loop.Notify.

	lifecycle
	registration   *registration             // Nil without an ingester.
	predecessor    *Standalone               // Nil without an ingester. See SucceedStandalone.
	firstContact   atomic.Pointer[time.Time] // When another live ingester was first seen.
	peersSynced    atomic.Bool               // Whether all peers know that this member is active.
	sawWritable    atomic.Bool               // Whether a writable ingester has ever been seen.
	registryFailed atomic.Bool               // Whether a read of the registry has ever failed.
	leaveRequested atomic.Bool
	nameClaimed    chan struct{} // Closed once no other process is known to have the node name.
	left           chan struct{} // See Left.

	uploadsCompleteAt map[state.Loss]time.Time // When resolveLosses first saw that all peers had uploaded their data.

	metaMu   sync.Mutex
	readOnly state.Debouncer // Guarded by metaMu.

	startedAt time.Time
	ctx       context.Context // Canceled by Close.
	cancel    context.CancelFunc
	wg        sync.WaitGroup
}

// lifecycle is the state that a Cluster shares with its registration.
type lifecycle struct {
	activeSince  atomic.Pointer[time.Time]   // Nil while starting.
	deregistered atomic.Bool                 // The member is leaving and must not write to the registry again.
	nameHolder   atomic.Pointer[gossip.Meta] // Set if this process has yielded its name to another.
}

func (s *lifecycle) isActive() bool { return s.activeSince.Load() != nil }

// New returns a Cluster that has not joined yet. It opens the gRPC listener.
func New(cfg Config, opts Options) (*Cluster, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	c := &Cluster{
		cfg:                &cfg,
		bucket:             opts.Bucket,
		ingester:           opts.Ingester,
		log:                opts.Logger,
		opts:               opts,
		processID:          rand.Uint64(),
		holder:             newLeaseHolder(&cfg, opts),
		grants:             newGrants(&cfg),
		peers:              map[string]*peer{},
		wakeViewLoop:       make(chan struct{}, 1),
		wakeRegistryReader: make(chan struct{}, 1),
		wakeRegistryWriter: make(chan struct{}, 1),
		nameClaimed:        make(chan struct{}),
		left:               make(chan struct{}),
	}
	c.lastRegistryRead.Store(&registryCopy{})
	initial := state.Initial(cfg.ReplicationFactor)
	c.current.Store(&views{
		State: *initial,
		write: &replicate.View{Owners: initial.Owners},
		read:  &quorum.View{Err: errors.New("member is starting: ingesters have not been discovered yet")},
	})
	if c.ingester != nil {
		c.registration = newRegistration(c)
		c.predecessor = NewStandalone(c.bucket, cfg.Dir, cfg.Now(), c.log)
	}

	var err error
	if c.dialOpts, err = transport.DialOptions(cfg.TLS); err != nil {
		return nil, err
	}
	options, err := transport.ServerOptions(cfg.TLS)
	if err != nil {
		return nil, err
	}
	if c.listener, err = net.Listen("tcp", cfg.GRPCListenAddress); err != nil {
		return nil, fmt.Errorf("listen for gRPC: %w", err)
	}
	c.grpc = grpc.NewServer(append(options, transport.AsMember(cfg.NodeName, c.processID))...)
	return c, nil
}

func (c *Cluster) registerServices(reg prometheus.Registerer) {
	clusterpb.RegisterMemberServer(c.grpc, memberServer{c: c})
	if c.ingester != nil {
		ingesterpb.RegisterIngesterServer(c.grpc, rpc.NewWriteServer(c.ingester, c.cfg.MaxInflightBytes, reg))
		rpc.RegisterReader(c.grpc, c.ingester, c.ingester.Queries())
	}
}

// ServePieces lets other queriers send pieces of their queries to h. A querier must call it before Start.
func (c *Cluster) ServePieces(h split.Handler) { split.Register(c.grpc, h) }

// Start joins the cluster in the starting state. Peers send the member no requests until it calls Activate.
func (c *Cluster) Start(reg prometheus.Registerer) error {
	cfg := c.cfg
	gossipCfg := gossip.DefaultConfig()
	gossipCfg.Cluster = cfg.gossipLabel()
	gossipCfg.Listen = cfg.GossipListenAddress
	gossipCfg.Join = cfg.Join
	if cfg.AdvertiseAddress != "" {
		_, port, err := net.SplitHostPort(cfg.GossipListenAddress)
		if err != nil {
			return fmt.Errorf("invalid --gossip.listen-address %q: %w", cfg.GossipListenAddress, err)
		}
		gossipCfg.Advertise = net.JoinHostPort(cfg.AdvertiseAddress, port)
	}
	gossipCfg.Secret = cfg.TLS.Secret
	gossipCfg.Fast = cfg.FastGossip
	gossipCfg.DropAfter = cfg.leaseMemory()
	gossipCfg.Self = gossip.Meta{
		Name: cfg.NodeName, Zone: cfg.Zone, Host: cfg.Host, Roles: cfg.Roles, State: gossip.Starting,
		Process:      c.processID,
		Installation: cfg.Installation,
		Bucket:       xxhash.Sum64String(cfg.BucketIdentity),
		Version:      cfg.Version[:min(len(cfg.Version), 24)], // Gossip metadata is limited to 512 bytes.
		FreshDisk:    c.registration != nil && !c.registration.registered(),
	}

	var err error
	if c.gossip, err = gossip.Start(gossipCfg, c.log, reg, cfg.Now); err != nil {
		return err
	}
	host, _, err := net.SplitHostPort(c.gossip.Address())
	if err != nil {
		return errors.Join(err, c.gossip.Close())
	}
	c.grpcAddress = advertisedAddr(c.listener.Addr(), host)
	err = c.gossip.Update(func(s *gossip.Meta) {
		s.HTTP = advertisedAddr(c.opts.HTTPAddr, host)
		s.GRPC = c.grpcAddress
	})
	if err != nil {
		return errors.Join(err, c.gossip.Close())
	}

	c.registerServices(reg)
	c.wg.Go(func() {
		if err := c.grpc.Serve(c.listener); err != nil {
			c.log.Error("gRPC server failed", "err", err)
		}
	})
	c.registerMetrics(reg)

	c.startedAt = cfg.Now()
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.wg.Go(func() { c.viewLoop(c.ctx) })
	c.wg.Go(func() { c.registryReadLoop(c.ctx) })
	c.wg.Go(func() { c.nameConflictLoop(c.ctx) })
	if cfg.Roles.Serves() {
		c.wg.Go(func() { c.renewLoop(c.ctx) })
		c.wg.Go(func() { c.holder.catchUpLoop(c.ctx) })
	}
	if c.ingester != nil {
		c.wg.Go(func() { c.registryWriteLoop(c.ctx) })
		c.wg.Go(func() { c.recoveryLoop(c.ctx) })
	}
	return nil
}

func (c *Cluster) registerMetrics(reg prometheus.Registerer) {
	count := func(name, help string, match func(*state.Replica) bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			n := 0
			replicas := c.current.Load().Replicas
			for i := range replicas {
				if match(&replicas[i]) {
					n++
				}
			}
			return float64(n)
		})
	}
	reg.MustRegister(
		count("varve_cluster_ingesters_unreachable", "Number of unreachable ingesters that may have data to upload.",
			func(r *state.Replica) bool { return r.Unreachable }),
		count("varve_cluster_ingesters_with_data_loss", "Number of ingesters that have not recovered from data loss.",
			func(r *state.Replica) bool { return !r.Lost.Empty() }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "varve_cluster_zones_unreachable",
			Help: "Number of zones that keep their slots although none of their ingesters is reachable.",
		}, func() float64 { return float64(len(c.current.Load().UnreachableZones)) }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "varve_cluster_clock_behind_seconds",
			Help: "How far the local clock is behind the cluster median. Negative if it is ahead.",
		}, func() float64 { return c.gossip.ClockLag().Seconds() }),
	)
}

// advertisedAddr returns a, with a wildcard IP replaced by host.
func advertisedAddr(a net.Addr, host string) string {
	addr, err := netip.ParseAddrPort(a.String())
	if err != nil || !addr.Addr().IsUnspecified() {
		return a.String()
	}
	return net.JoinHostPort(host, fmt.Sprint(addr.Port()))
}

// markActive gossips the active state. The same update lists the slots for which the ingester has data, because peers
// assume that this list is complete as soon as the member is active.
func (c *Cluster) markActive() error {
	err := c.updateMeta(func(s *gossip.Meta) {
		// A member that has begun to leave must not become active again.
		if s.State < gossip.Active {
			s.State = gossip.Active
		}
	})
	if err != nil {
		return fmt.Errorf("announce active state: %w", err)
	}
	now := c.cfg.Now()
	c.activeSince.Store(&now)
	c.refreshViews()
	c.wg.Go(func() { c.syncPeers(c.ctx) })
	return nil
}

// syncPeers pushes the active state to each peer until no new peer has appeared for gossipDelay, which also gives the
// peers time to update their views. The member reports that it is not ready until this has set peersSynced.
func (c *Cluster) syncPeers(ctx context.Context) {
	synced := map[uint64]bool{}
	c.gossip.SyncNewPeers(synced)
	for loop.Sleep(ctx, gossipDelay) == nil {
		if !c.gossip.SyncNewPeers(synced) && c.checkDiscovery() == nil {
			c.peersSynced.Store(true)
			return
		}
	}
}

// updateMeta applies change to the gossiped metadata, after refreshing the fields that describe the ingester.
func (c *Cluster) updateMeta(change func(*gossip.Meta)) error {
	c.metaMu.Lock() // Prevents an older status from overwriting a newer one.
	defer c.metaMu.Unlock()
	if c.ingester == nil {
		return c.gossip.Update(change)
	}
	held := c.ingester.Slots().Held()
	lost := c.registration.loss.Load() != nil
	pending := uint16(min(c.ingester.PendingUploads(), math.MaxUint16))
	readOnly := c.readOnly.Update(c.ingester.Dir().Err() != nil, c.cfg.Now())
	return c.gossip.Update(func(s *gossip.Meta) {
		s.Held = held
		s.PendingUploads = pending
		s.DataLoss = lost
		s.ReadOnly = readOnly
		change(s)
	})
}

func (c *Cluster) refreshViews() { loop.Notify(c.wakeViewLoop) }

// Close stops the member. An ingester that has not left the cluster is expected to restart and keeps its slots; any
// other member leaves. In-flight RPCs are aborted when ctx is done.
func (c *Cluster) Close(ctx context.Context) error {
	started := c.cancel != nil // If Start has failed, it has closed gossip itself.
	if !started {
		return c.listener.Close()
	}
	var errs []error
	// If another process has the node name, announcing a departure would tell peers that the name has left.
	permanent := (c.deregistered.Load() || c.ingester == nil) && c.nameHolder.Load() == nil
	if permanent {
		errs = append(errs, c.gossip.Leave(ctx))
	} else {
		// Peers do not send requests to a starting member, so this avoids failed requests during the restart.
		errs = append(errs, c.gossip.Update(func(s *gossip.Meta) {
			s.State = gossip.Starting
			// FreshDisk may still be set from Start. Unless the registry shows that it has been active, package state
			// takes a starting ingester with that flag for a new one, which owns no slots.
			s.FreshDisk = false
		}))
	}

	time.Sleep(shutdownDelay)
	cancelForcedStop := context.AfterFunc(ctx, c.grpc.Stop)
	c.grpc.GracefulStop()
	cancelForcedStop()
	c.cancel()
	c.wg.Wait()
	if !permanent {
		errs = append(errs, c.gossip.Close())
	}
	return errors.Join(errs...)
}

// shutdownDelay is how long a stopping member keeps serving while its new state propagates.
const shutdownDelay = 500 * time.Millisecond

// Left returns a channel that is closed when the member has left the cluster and the process should exit.
func (c *Cluster) Left() <-chan struct{} { return c.left }

// Err returns an error if the member shut down because another process has its node name.
func (c *Cluster) Err() error { return c.conflictErr() }

// SetIngesterHooks connects an ingester's callbacks to its Cluster. The ingester has to be created first, so the
// callbacks look the Cluster up through get, which must return it by the time the ingester starts.
func SetIngesterHooks(opts *ingester.Options, get func() *Cluster) {
	opts.OnSlotAdded = func() { get().refreshViews() }
	opts.OnDataLoss = func(lost series.LostRange) error { return get().reportLoss(lost) }
	opts.OwnedSlots = func() slots.Set { return get().ownedSlots() }
	opts.PeerSlots = func() slots.Set { return get().slotsHeldByPeers() }
	opts.BeforeAppend = func(ctx context.Context) error { return get().registration.beforeAppend(ctx) }
	opts.LowerWatermark = func(ctx context.Context, oldest int64) error {
		return get().registration.lowerWatermark(ctx, oldest)
	}
}
