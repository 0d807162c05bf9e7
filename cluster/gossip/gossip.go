// Package gossip tracks cluster membership: each member's name, roles, addresses and state, and the slots for
// which it has data. It is the only package that imports hashicorp/memberlist.
//
// Gossip is eventually consistent, so a Membership may be stale and differ between members. A member that stops
// responding stays listed as unreachable, an ingester for days and any other for Config.DropAfter. A process that left
// gracefully is removed at once, and cannot rejoin.
package gossip

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/transport"
)

// Config configures gossip.
type Config struct {
	Self Meta // Process and Started are filled in if zero.
	// Cluster is the memberlist label. Messages with a different label are dropped.
	Cluster string
	// Listen is the host:port to bind for UDP and TCP.
	Listen string
	// Advertise is the IP:port at which peers reach this member. It defaults to Listen or, if that is a wildcard
	// address, to a detected local address.
	Advertise string
	// Join lists the host:port of seed members and may include this member. DNS names are resolved periodically.
	Join []string
	// Secret authenticates and encrypts all messages. If it is nil, anyone who can reach the port can join.
	Secret *transport.Secret
	// DropAfter is how long an unreachable member stays listed, unless it is an ingester. It can still return later.
	DropAfter time.Duration
	// rejoinInterval is how often seeds and unreachable members are contacted to heal partitions.
	rejoinInterval time.Duration
	// Fast speeds up failure detection at the cost of more traffic. It is meant for tests.
	Fast bool
}

// DefaultConfig returns the default configuration. The caller must set Self and Listen.
func DefaultConfig() Config {
	return Config{Cluster: "varve", DropAfter: memberRetention, rejoinInterval: 15 * time.Second}
}

func (c *Config) validate() error {
	if err := c.Self.validate(); err != nil {
		return fmt.Errorf("gossip: %w", err)
	}
	if _, _, err := splitAddress(c.Listen); err != nil {
		return fmt.Errorf("gossip: invalid address %q: %w", c.Listen, err)
	}
	if c.Advertise != "" {
		if _, _, err := splitAddress(c.Advertise); err != nil {
			return fmt.Errorf("gossip: invalid address %q: %w", c.Advertise, err)
		}
	}
	for _, a := range c.Join {
		if _, _, err := net.SplitHostPort(a); err != nil {
			return fmt.Errorf("gossip: invalid join address %q: %w", a, err)
		}
	}
	return nil
}

func splitAddress(a string) (host string, port int, err error) {
	host, text, err := net.SplitHostPort(a)
	if err != nil {
		return "", 0, err
	}
	n, err := strconv.ParseUint(text, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("invalid port %q", text)
	}
	return host, int(n), nil
}

// Gossip is the local member of the gossip cluster. It is safe for concurrent use.
type Gossip struct {
	cfg             Config
	log             *slog.Logger
	now             func() time.Time
	list            *memberlist.Memberlist
	address         string // Cached because memberlist mutates its copy concurrently.
	current         atomic.Pointer[Membership]
	invalidMessages prometheus.Counter
	logLimiter      transport.LogLimiter

	joined          chan struct{} // See Joined.
	sawIncompatible atomic.Bool

	ctx    context.Context
	cancel context.CancelFunc
	wg     sync.WaitGroup

	broadcastWG sync.WaitGroup // Tracks broadcastLoop.
	broadcastMu sync.Mutex     // Serializes broadcast.

	mu             sync.Mutex // Guards the fields below. Memberlist callbacks acquire it under memberlist's locks.
	self           Meta
	members        *members
	selfChanged    chan struct{} // Wakes broadcastLoop.
	membersChanged chan struct{} // Wakes publishLoop.
}

// Start opens the listener and joins the cluster in the background. reg may be nil.
func Start(cfg Config, log *slog.Logger, reg prometheus.Registerer, now func() time.Time) (*Gossip, error) {
	if err := cfg.validate(); err != nil {
		return nil, err
	}
	g := &Gossip{
		cfg: cfg, log: log, now: now, self: cfg.Self, members: newMembers(),
		selfChanged: make(chan struct{}, 1), membersChanged: make(chan struct{}, 1),
		joined: make(chan struct{}),
	}
	g.initIdentity()
	g.current.Store(g.members.membership())
	g.registerMetrics(reg)
	config, err := g.memberlistConfig()
	if err != nil {
		return nil, err
	}
	if g.list, err = memberlist.Create(config); err != nil {
		return nil, fmt.Errorf("gossip: listen on %s: %w", cfg.Listen, err)
	}
	g.address = g.list.LocalNode().Address()
	g.ctx, g.cancel = context.WithCancel(context.Background())
	g.wg.Go(func() { g.publishLoop(g.ctx) })
	g.broadcastWG.Go(func() { g.broadcastLoop(g.ctx) })
	g.wg.Go(func() { g.rejoinLoop(g.ctx) })
	g.wg.Go(func() { g.expireLoop(g.ctx) })
	return g, nil
}

func (g *Gossip) initIdentity() {
	self := &g.self
	if self.Process == 0 {
		self.Process = rand.Uint64()
	}
	if self.Started.IsZero() {
		self.Started = g.now()
	}
	self.Started = self.Started.Truncate(time.Millisecond)
}

func (g *Gossip) memberlistConfig() (*memberlist.Config, error) {
	c := memberlist.DefaultLANConfig()
	// To memberlist, a restarted process is a new node. members.membership picks one process for each name.
	c.Name = fmt.Sprintf("%s/%016x", g.self.Name, g.self.Process)
	c.Label = g.cfg.Cluster
	c.BindAddr, c.BindPort, _ = splitAddress(g.cfg.Listen)
	c.AdvertisePort = c.BindPort
	if g.cfg.Advertise != "" {
		c.AdvertiseAddr, c.AdvertisePort, _ = splitAddress(g.cfg.Advertise)
	} else if isWildcard(c.BindAddr) {
		c.AdvertiseAddr = detectAddress().String()
	}

	c.EnableCompression = false // Metadata is mostly an incompressible bitmap; compression took 20% of the CPU time.
	// Only two updates fit in a packet, so at the default 15 packets/s a full cluster restart would take minutes to
	// converge. The shorter interval adds no traffic when idle.
	c.GossipInterval = 100 * time.Millisecond
	if g.cfg.Fast {
		c.ProbeInterval = 400 * time.Millisecond
		c.ProbeTimeout = 200 * time.Millisecond
		c.GossipInterval = 50 * time.Millisecond
		c.PushPullInterval = 2 * time.Second
		c.SuspicionMult = 3
		c.SuspicionMaxTimeoutMult = 2
		c.GossipToTheDeadTime = 2 * time.Second
	}

	d := delegate{g}
	c.Delegate = d
	c.Events = d
	c.Alive = d
	c.Ping = d
	c.Logger = log.New(logWriter{log: g.log, limiter: &g.logLimiter, now: g.now}, "", 0)
	if secret := g.cfg.Secret; secret != nil {
		var err error
		if c.Keyring, err = memberlist.NewKeyring(secret.GossipKeys, secret.GossipKeys[0]); err != nil {
			return nil, fmt.Errorf("gossip: create keyring: %w", err)
		}
		if err := listenSecurely(c, secret.TLS); err != nil {
			return nil, fmt.Errorf("gossip: listen on %s: %w", g.cfg.Listen, err)
		}
	}
	return c, nil
}

// isWildcard reports whether binding to host listens on all interfaces.
func isWildcard(host string) bool {
	if host == "" {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && ip.IsUnspecified()
}

// Address returns the advertised gossip address.
func (g *Gossip) Address() string { return g.address }

// Membership returns the current membership.
func (g *Gossip) Membership() *Membership { return g.current.Load() }

// Update applies change to the local metadata and broadcasts the result asynchronously. Changes to Name, Process,
// Started and Bucket are ignored.
func (g *Gossip) Update(change func(*Meta)) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	s := g.self
	change(&s)
	s.Name = g.self.Name
	s.Process = g.self.Process
	s.Started = g.self.Started
	s.Bucket = g.self.Bucket
	if s == g.self {
		return nil
	}
	if err := s.validate(); err != nil {
		return err
	}
	g.self = s
	loop.Notify(g.selfChanged)
	return nil
}

// broadcast sends the local metadata to peers. Memberlist's UpdateNode is not safe for concurrent use.
func (g *Gossip) broadcast(timeout time.Duration) error {
	g.broadcastMu.Lock()
	defer g.broadcastMu.Unlock()
	return g.list.UpdateNode(timeout)
}

func (g *Gossip) broadcastLoop(ctx context.Context) {
	for loop.Receive(ctx, g.selfChanged) == nil {
		if err := g.broadcast(time.Second); err != nil {
			g.log.Warn("failed to broadcast member metadata", "err", err)
		}
	}
}

// Leave announces a graceful departure, so that peers do not expect this member back, and closes g. The deadline of ctx
// limits the wait for each broadcast.
func (g *Gossip) Leave(ctx context.Context) error {
	timeout := 5 * time.Second
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, max(time.Until(deadline), time.Millisecond))
	}
	g.cancel()
	g.broadcastWG.Wait() // Otherwise broadcastLoop would also send the Left state, and the duplicate would time out.
	if err := g.Update(func(s *Meta) { s.State = Left }); err != nil {
		return errors.Join(err, g.Close())
	}
	if err := errors.Join(g.broadcast(timeout), g.list.Leave(timeout)); err != nil {
		g.log.Warn("failed to broadcast leave message", "err", err)
	}
	return g.Close()
}

// Close stops gossiping without notifying peers, which will mark this member unreachable.
func (g *Gossip) Close() error {
	g.cancel()
	err := g.list.Shutdown()
	g.broadcastWG.Wait()
	g.wg.Wait()
	return err
}

func (g *Gossip) rejoinLoop(ctx context.Context) {
	joined := sync.OnceFunc(func() { close(g.joined) })
	for {
		g.joinMissing(ctx, joined)
		joined()
		pause := g.cfg.rejoinInterval/2 + rand.N(g.cfg.rejoinInterval)
		seesOnlyItself := len(g.list.Members()) == 1
		if seesOnlyItself {
			pause = min(pause, time.Second) // Retry quickly, since peers may still be starting.
		}
		if loop.Sleep(ctx, pause) != nil {
			return
		}
	}
}

// maxConcurrentJoins limits parallel dials. Dialing a dead host takes 10 s and must not delay the other joins.
const maxConcurrentJoins = 16

// joinMissing contacts unreachable members and seeds that are not yet members. It calls joined after each success.
func (g *Gossip) joinMissing(ctx context.Context, joined func()) {
	var missing []string
	for _, m := range g.Membership().Members {
		if !m.Alive {
			missing = append(missing, m.address)
		}
	}
	missing = append(missing, g.resolveSeeds(ctx)...)
	slices.Sort(missing)
	loop.All(maxConcurrentJoins, slices.Compact(missing), func(_ int, address string) {
		if ctx.Err() != nil || address == g.Address() || g.Membership().aliveAt(address) {
			return
		}
		if _, err := g.list.Join([]string{address}); err != nil {
			g.handleJoinError(address, err)
		} else {
			joined()
		}
	})
}

func (g *Gossip) resolveSeeds(ctx context.Context) []string {
	addrs := make([][]string, len(g.cfg.Join))
	var wg sync.WaitGroup
	for i, name := range g.cfg.Join {
		wg.Go(func() { addrs[i] = resolve(ctx, name, g.log) })
	}
	wg.Wait()
	return slices.Concat(addrs...)
}

// handleJoinError logs a failed join. It warns only if the peer responded, which suggests a mismatched secret or
// cluster name.
func (g *Gossip) handleJoinError(address string, err error) {
	text := err.Error() // Memberlist does not wrap the cause.
	unreachable := strings.Contains(text, "dial tcp") || strings.Contains(text, "i/o timeout") ||
		strings.Contains(text, context.DeadlineExceeded.Error())
	if unreachable {
		g.log.Debug("member unreachable", "address", address, "err", err)
		return
	}
	if g.logLimiter.Allow(address, g.now()) {
		g.log.Warn("cannot join incompatible peer, check its port, the cluster secret, name and replication factor",
			"address", address, "err", err)
	}
	g.sawIncompatible.Store(true)
}

// SawIncompatiblePeer reports whether a join has ever failed even though the peer responded. If so, this member may be
// misconfigured and unable to see its cluster.
func (g *Gossip) SawIncompatiblePeer() bool { return g.sawIncompatible.Load() }

// SyncNewPeers pushes the local metadata directly to every live peer whose process ID is not in synced, adds those IDs
// to synced, and reports whether there were any. An unresponsive peer blocks it for about 10 s.
func (g *Gossip) SyncNewPeers(synced map[uint64]bool) bool {
	var peers []string
	for _, m := range g.Membership().Members {
		if m.Alive && m.address != g.Address() && !synced[m.Process] {
			synced[m.Process] = true
			peers = append(peers, m.address)
		}
	}
	if len(peers) == 0 {
		return false
	}
	if err := g.broadcast(time.Second); err != nil {
		g.log.Debug("failed to broadcast member metadata", "err", err)
	}
	// Joining a known peer forces a push/pull sync, which carries the metadata that broadcast has given to memberlist.
	loop.All(maxConcurrentJoins, peers, func(_ int, address string) {
		if _, err := g.list.Join([]string{address}); err != nil {
			g.log.Debug("failed to sync with member", "address", address, "err", err)
		}
	})
	return true
}

func resolve(ctx context.Context, hostPort string, log *slog.Logger) []string {
	host, port, _ := net.SplitHostPort(hostPort)
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		log.Warn("failed to resolve join address", "address", hostPort, "err", err)
	}
	for i := range ips {
		ips[i] = net.JoinHostPort(ips[i], port)
	}
	return ips
}

func (g *Gossip) expireLoop(ctx context.Context) {
	for loop.Sleep(ctx, time.Second) == nil {
		g.expire()
	}
}

func (g *Gossip) expire() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.members.expire(g.now(), g.cfg.DropAfter) {
		g.schedulePublish()
	}
}

// schedulePublish makes publishLoop build a new membership. The caller must hold mu.
func (g *Gossip) schedulePublish() { loop.Notify(g.membersChanged) }

// publishLoop builds each new Membership. It coalesces events, because joining a large cluster produces hundreds at
// once.
func (g *Gossip) publishLoop(ctx context.Context) {
	for loop.Receive(ctx, g.membersChanged) == nil {
		g.mu.Lock()
		s := g.members.membership()
		g.mu.Unlock()
		// Wake those who wait on the previous Membership's Superseded channel.
		close(g.current.Swap(s).superseded)
		if loop.Sleep(ctx, 20*time.Millisecond) != nil {
			return
		}
	}
}

// delegate implements the memberlist callbacks. They may run under memberlist's locks and must not call back into it.
type delegate struct{ g *Gossip }

// NodeMeta implements memberlist.Delegate.
func (d delegate) NodeMeta(int) []byte {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	return d.g.self.encode()
}

// NotifyAlive rejects processes that have left, use another bucket or have invalid metadata. It implements
// memberlist.AliveDelegate.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	meta, err := d.g.decodeNode(n)
	if err != nil {
		return err
	}
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	if meta.Bucket != d.g.self.Bucket {
		// Remember the rejected ingester for Membership.Foreign.
		if meta.State == Active && meta.Roles.Has(Ingester) {
			d.g.members.foreign[meta.Name] = d.g.now()
			d.g.schedulePublish()
		}
		return errors.New("member uses another bucket")
	}
	if d.g.members.hasLeft(&meta) {
		return errors.New("member has left")
	}
	return nil
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.handleAlive(n) }

// NotifyUpdate implements memberlist.EventDelegate.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.handleAlive(n) }

func (d delegate) handleAlive(n *memberlist.Node) {
	meta, err := d.g.decodeNode(n)
	if err != nil {
		return
	}
	g := d.g
	g.mu.Lock()
	defer g.mu.Unlock()
	// Of the processes with one name, peers prefer the highest incarnation. If this is the local member's predecessor
	// and its clock was ahead, supersede (name.go) raises the local incarnation above the predecessor's.
	g.supersede(&meta)
	if meta.State == Left {
		g.members.markGone(&meta, true, g.now())
	} else {
		g.members.markAlive(meta, n.Address(), g.now())
	}
	g.schedulePublish()
}

// NotifyLeave implements memberlist.EventDelegate.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	meta, err := d.g.decodeNode(n)
	if err != nil {
		return
	}
	g := d.g
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.members.clockOffsets, n.Name)
	g.members.markGone(&meta, meta.State == Left, g.now())
	g.schedulePublish()
}

func (g *Gossip) decodeNode(n *memberlist.Node) (Meta, error) {
	reject := func(err error) error {
		g.invalidMessages.Inc()
		return fmt.Errorf("member %s at %s: %w", n.Name, n.Address(), err)
	}
	meta, err := decode(n.Meta)
	if err != nil {
		return meta, reject(err)
	}
	name, _, _ := strings.Cut(n.Name, "/") // Memberlist knows a process as "<node name>/<process ID>".
	if name != meta.Name {
		return meta, reject(fmt.Errorf("node name %q does not match metadata name %q", name, meta.Name))
	}
	return meta, nil
}

// LocalState implements memberlist.Delegate. It adds recent leave records to a push/pull sync; see leaverecords.go.
func (d delegate) LocalState(bool) []byte {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	return encodeLeaveRecords(d.g.members.left, d.g.now())
}

// MergeRemoteState implements memberlist.Delegate. It applies the leave records from a peer's LocalState.
func (d delegate) MergeRemoteState(buf []byte, _ bool) {
	g := d.g
	left, err := decodeLeaveRecords(buf, g.now())
	if err != nil {
		g.invalidMessages.Inc()
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for process, rec := range left {
		if process != g.self.Process && !g.members.hasLeft(&Meta{Process: process}) {
			g.members.markGone(&Meta{Name: rec.name, Process: process}, true, rec.at)
			g.schedulePublish()
		}
	}
}

// GetBroadcasts implements memberlist.Delegate. Varve broadcasts no user messages.
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }

// NotifyMsg implements memberlist.Delegate. Varve sends no user messages.
func (delegate) NotifyMsg([]byte) {}
