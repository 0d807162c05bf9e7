package main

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

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester/remote"
	"github.com/varvedb/varve/pkg/slots"
	storewire "github.com/varvedb/varve/pkg/storerpc"
	wire "github.com/varvedb/varve/pkg/transport"
	"github.com/varvedb/varve/proto/ingesterpb"
	holders "github.com/varvedb/varve/querier/quorum"
)

// cluster is this process' place among the others: who is there, who owns and who holds what,
// and the connections to them.
type cluster struct {
	v     *varve
	log   *slog.Logger
	roles gossip.Role

	process uint64 // see gossip.Self

	gossip *gossip.Gossip
	grpc   *grpc.Server // nil, as listen: this process is no ingester, and nobody asks it for anything
	listen net.Listener
	dial   []grpc.DialOption

	peers   map[string]*peer // by name; of the one who makes views
	current atomic.Pointer[views]
	kick    chan struct{}           // something changed that gossip does not tell of here
	reread  chan struct{}           // the registry changed
	rewrite chan struct{}           // this ingester may hold more than the registry has
	reading atomic.Pointer[reading] // the latest of the registry

	stage
	own    *ownEntry                 // nil: this process is no ingester
	met    atomic.Pointer[time.Time] // when gossip saw another ingester alive first
	known  atomic.Bool               // all others have heard that it is active
	writes atomic.Bool               // gossip has seen an ingester that takes writes
	leaves atomic.Bool               // it was told to leave
	left   chan struct{}             // closed when it has left

	answeredSince map[loss]time.Time // of settle: when it saw first that all others have answered a loss

	telling sync.Mutex // held by tell
	refusal refusal    // guarded by telling

	began time.Time       // when it joined
	life  context.Context // ends with close
	stop  context.CancelFunc
	done  sync.WaitGroup
}

// stage is how far this process has come.
type stage struct {
	since     atomic.Pointer[time.Time]   // when it became active, and knew what it holds; nil: it is starting
	leaving   atomic.Bool                 // what it had is in the bucket, and nobody waits for it
	successor atomic.Pointer[gossip.Self] // the younger process under its name that it gives way to; nil: there is none
}

// answers tells whether this process is active, and knows what it holds.
func (s *stage) answers() bool { return s.since.Load() != nil }

// newCluster opens the gRPC listener of an ingester; nothing runs yet.
func newCluster(v *varve) (*cluster, error) {
	f := v.flags
	c := &cluster{
		v: v, log: v.log.With("component", "cluster"), roles: f.roles(), process: rand.Uint64(), peers: map[string]*peer{},
		kick: make(chan struct{}, 1), reread: make(chan struct{}, 1), rewrite: make(chan struct{}, 1), left: make(chan struct{}),
	}
	c.reading.Store(&reading{})
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, owners: slots.Assign(nil, f.ReplicationFactor), write: &replicate.View{Owners: slots.Assign(nil, f.ReplicationFactor)}, read: &holders.View{Fault: errors.New("it has just started")}})
	if v.ingester != nil {
		c.own = newOwnEntry(c)
	}
	var err error
	if c.dial, err = wire.DialOptions(f.tls(c.log)); err != nil {
		return nil, err
	}
	if !c.roles.Has(gossip.Ingester) {
		return c, nil
	}
	options, err := wire.ServerOptions(f.tls(c.log))
	if err != nil {
		return nil, err
	}
	if c.listen, err = net.Listen("tcp", f.GRPC.Listen); err != nil {
		return nil, fmt.Errorf("listen for gRPC: %w", err)
	}
	c.grpc = grpc.NewServer(append(options, wire.AsMember(f.Node.Name, c.process)...)...)
	return c, nil
}

// offer makes this process' ingester answer to gRPC.
func (c *cluster) offer(reg prometheus.Registerer) {
	ingesterpb.RegisterIngesterServer(c.grpc, remote.NewServer(c.v.ingester, int64(c.v.flags.Memory.Limit/8), reg))
	storewire.Register(c.grpc, c.v.ingester)
}

// start joins the cluster. What this process has is not answered for before it says that it is
// active.
func (c *cluster) start(reg prometheus.Registerer) error {
	f := c.v.flags
	cfg := gossip.DefaultConfig()
	cfg.Cluster, cfg.Listen, cfg.Join = f.clusterName(), f.Gossip.Listen, f.Cluster.Join
	if f.Cluster.Advertise != "" {
		_, port, err := net.SplitHostPort(f.Gossip.Listen)
		if err != nil {
			return fmt.Errorf("--gossip.listen=%s: %w", f.Gossip.Listen, err)
		}
		cfg.Advertise = net.JoinHostPort(f.Cluster.Advertise, port)
	}
	keys, err := f.gossipKeys()
	if err != nil {
		return err
	}
	cfg.Keys, cfg.Fast = keys, f.Gossip.Fast
	cfg.Self = gossip.Self{Name: f.Node.Name, Zone: f.Node.Zone, Host: f.Node.Host, Roles: c.roles, State: gossip.Starting, Version: buildInfo().Version, Process: c.process}
	cfg.Self.Fresh = c.own != nil && !c.own.registered()
	if len(cfg.Self.Version) > 24 {
		cfg.Self.Version = cfg.Self.Version[:24] // there are 512 bytes for all
	}
	if c.gossip, err = gossip.Start(cfg, c.log, reg, f.now); err != nil {
		return err
	}
	host, _, err := net.SplitHostPort(c.gossip.Address())
	if err != nil {
		return errors.Join(err, c.gossip.Close())
	}
	err = c.gossip.Update(func(s *gossip.Self) {
		s.HTTP = reachable(c.v.listener.Addr(), host)
		if c.listen != nil {
			s.GRPC = reachable(c.listen.Addr(), host)
		}
	})
	if err != nil {
		return errors.Join(err, c.gossip.Close())
	}
	if c.grpc != nil {
		c.offer(reg)
		c.done.Go(func() {
			if err := c.grpc.Serve(c.listen); err != nil {
				c.log.Error("serve gRPC", "err", err)
			}
		})
	}
	c.registerMetrics(reg)
	c.began = f.now()
	c.life, c.stop = context.WithCancel(context.Background())
	c.done.Go(func() { c.keepViews(c.life) })
	c.done.Go(func() { c.keepRegistryRead(c.life) })
	c.done.Go(func() { c.keepName(c.life) })
	if c.v.ingester != nil {
		c.done.Go(func() { c.keepRegistryWritten(c.life) })
		c.done.Go(func() { c.keepAnswering(c.life) })
	}
	return nil
}

// registerMetrics tells of ingesters that queries cannot do without although they are gone.
func (c *cluster) registerMetrics(reg prometheus.Registerer) {
	count := func(name, help string, is func(*holder) bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			n, all := 0, c.current.Load().holders
			for i := range all {
				if is(&all[i]) {
					n++
				}
			}
			return float64(n)
		})
	}
	reg.MustRegister(
		count("varve_cluster_ingesters_vanished", "Ingesters that did not leave and do not answer: what they had may not be in the bucket.", func(h *holder) bool { return h.gone }),
		prometheus.NewGaugeFunc(prometheus.GaugeOpts{
			Name: "varve_cluster_clock_behind_seconds", Help: "How far this process' clock is behind those of most members; less than 0: ahead.",
		}, func() float64 { return c.gossip.Behind().Seconds() }),
		count("varve_cluster_ingesters_with_loss", "Ingesters that have lost samples with their disk, of which others may not have put their copies into the bucket.", func(h *holder) bool { return !h.lost.Empty() }),
	)
}

// reachable is the address of a listener as others see it: host is that of this process where it
// listens on all.
func reachable(a net.Addr, host string) string {
	at, err := netip.ParseAddrPort(a.String())
	if err != nil || !at.Addr().IsUnspecified() {
		return a.String()
	}
	return net.JoinHostPort(host, fmt.Sprint(at.Port()))
}

// active says that this process answers now, and in the same breath for what: who hears that it is active does not look
// into the registry any more for what it has.
func (c *cluster) active() error {
	err := c.tell(func(s *gossip.Self) {
		if s.State < gossip.Active {
			s.State = gossip.Active
		}
	})
	if err != nil {
		return fmt.Errorf("tell the cluster that this member is active: %w", err)
	}
	now := c.v.flags.now()
	c.since.Store(&now)
	c.wake()
	c.done.Go(func() { c.introduce(c.life) })
	return nil
}

// introduce tells each member that this one is active, until for a while none is new: these know all others by then,
// too, and have acted on what they heard.
func (c *cluster) introduce(ctx context.Context) {
	told := map[uint64]bool{}
	c.gossip.Introduce(told)
	for sleep(ctx, spread) == nil {
		if !c.gossip.Introduce(told) && c.unacquainted() == nil {
			c.known.Store(true)
			return
		}
	}
}

// tell says to the others what this process holds now, and what change adds to it.
func (c *cluster) tell(change func(*gossip.Self)) error {
	c.telling.Lock() // what was found first is not told last
	defer c.telling.Unlock()
	if c.v.ingester == nil {
		return c.gossip.Update(change)
	}
	held, pending, lost := c.v.ingester.Held(), uint16(min(c.v.ingester.Pending(), math.MaxUint16)), c.own.lost.Load() != nil
	refuses := c.refusal.note(c.v.ingester.DiskFault() != nil, c.v.flags.now())
	return c.gossip.Update(func(s *gossip.Self) {
		s.Held, s.Pending, s.Lost, s.Refuses = held, pending, lost, refuses
		change(s)
	})
}

func (c *cluster) wake() { poke(c.kick) }

// poke wakes whoever waits for the channel, which has room for one.
func poke(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// sleep waits for so long, or until ctx ends, which is an error.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

// close ends this process' membership: with a good-bye if it leaves for good, else without, and
// the others wait for it to come back.
func (c *cluster) close(ctx context.Context) error {
	if c.gossip == nil {
		return nil // it has not begun
	}
	var errs []error
	// One that is superseded says no good-bye: it would be that of its name, and the other one has it.
	leaves := (c.leaving.Load() || c.v.ingester == nil) && c.successor.Load() == nil
	if leaves {
		errs = append(errs, c.gossip.Leave(ctx)) // who holds nothing is not waited for
	} else {
		// It will be back. Nobody asks one that starts; so they do not find out the hard way.
		errs = append(errs, c.gossip.Update(func(s *gossip.Self) { s.State, s.Fresh = gossip.Starting, false }))
	}
	time.Sleep(farewell) // until all have heard of it, it still answers
	if c.grpc != nil {
		stopped := make(chan struct{})
		go func() { c.grpc.GracefulStop(); close(stopped) }()
		select {
		case <-stopped:
		case <-ctx.Done():
			c.grpc.Stop()
			<-stopped
		}
	}
	c.stop()
	c.done.Wait()
	if !leaves {
		errs = append(errs, c.gossip.Close())
	}
	return errors.Join(errs...)
}

// farewell is how long a process that stops waits until the others know.
const farewell = 500 * time.Millisecond
