// Package gossip knows who is in the cluster: names, roles, addresses, zones, states and held
// slots of all members, by hashicorp/memberlist, which no other package imports. What it
// knows is advice: late by seconds, and different on each member for a while.
package gossip

import (
	"context"
	"errors"
	"fmt"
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
	"golang.org/x/sync/errgroup"
)

// Config says how a member gossips.
type Config struct {
	Self Self // Process, Generation and Started are filled in where they are zero
	// Cluster is a name that all members have in common; others are not listened to.
	Cluster string
	// Listen is the address for UDP and TCP, host:port.
	Listen string
	// Advertise is the IP address, and port, at which others reach Listen. Empty: a private
	// address of this machine if Listen is on all of them, that of its way out before others.
	Advertise string
	// Join are host:port addresses of members, names in DNS too, looked up again and again. The
	// member's own may be among them.
	Join []string
	// Keys are AES keys of 16, 24 or 32 bytes, which encrypt all gossip: with the first, and
	// all are understood, so that a key can be changed member by member. None: no encryption.
	Keys [][]byte
	// RejoinInterval is how often members are tried that do not answer, and the addresses of Join: so
	// that parts of a cluster that were cut off find each other again.
	RejoinInterval time.Duration
	// ForgetAfter is how long a member is in the list that does not answer.
	ForgetAfter time.Duration
	// Fast makes failure detection quicker and traffic greater, for tests on one machine.
	Fast bool
}

// DefaultConfig returns the defaults. Self and Listen remain to be set.
func DefaultConfig() Config {
	return Config{Cluster: "varve", RejoinInterval: 15 * time.Second, ForgetAfter: 7 * 24 * time.Hour}
}

// Validate returns what is wrong with c.
func (c *Config) Validate() error {
	if err := c.Self.Validate(); err != nil {
		return fmt.Errorf("gossip: %w", err)
	}
	for _, a := range []string{c.Listen, c.Advertise} {
		if _, _, err := splitAddress(a); err != nil && (a != "" || a == c.Listen) {
			return fmt.Errorf("gossip: address %q: %w", a, err)
		}
	}
	for _, a := range c.Join {
		if _, _, err := net.SplitHostPort(a); err != nil {
			return fmt.Errorf("gossip: address to join %q: %w", a, err)
		}
	}
	for _, k := range c.Keys {
		if err := memberlist.ValidateKey(k); err != nil {
			return fmt.Errorf("gossip: a key of %d bytes: %w", len(k), err)
		}
	}
	if c.RejoinInterval <= 0 || c.ForgetAfter <= 0 {
		return fmt.Errorf("gossip: intervals must be positive: rejoin %s, forget %s", c.RejoinInterval, c.ForgetAfter)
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
		return "", 0, fmt.Errorf("port %q is no port", text)
	}
	return host, int(n), nil
}

// Gossip is this process' membership.
type Gossip struct {
	cfg     Config
	log     *slog.Logger
	now     func() time.Time
	list    *memberlist.Memberlist
	address string // of list; memberlist writes its own copy again and again
	current atomic.Pointer[Snapshot]
	bad     prometheus.Counter
	said    *sayings

	strangers atomic.Bool // somebody answers who does not understand this member

	life context.Context
	stop context.CancelFunc
	done sync.WaitGroup

	telling sync.WaitGroup // of tell
	clocks  clocks

	mu      sync.Mutex // guards what follows; memberlist may call while it holds locks of its own
	self    Self
	members *members
	changed chan struct{} // self changed and the others do not know
	dirty   chan struct{} // members changed and current does not show it
	gaveWay bool          // to a younger process under this one's name

	younger chan Self // holds a process that this one has to give way to
	older   chan Self // holds one that gave way to this one
}

// Start begins to listen and to look for the others. It does not wait for them.
func Start(cfg Config, log *slog.Logger, reg prometheus.Registerer, now func() time.Time) (*Gossip, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	g := &Gossip{cfg: cfg, log: log, now: now, self: cfg.Self, members: newMembers(), said: newSayings(), changed: make(chan struct{}, 1), dirty: make(chan struct{}, 1), younger: make(chan Self, 1), older: make(chan Self, 1)}
	g.begin()
	g.current.Store(g.members.snapshot())
	g.register(reg)
	config, err := g.config()
	if err != nil {
		return nil, err
	}
	if g.list, err = memberlist.Create(config); err != nil {
		return nil, fmt.Errorf("gossip: listen on %s: %w", cfg.Listen, err)
	}
	g.address = g.list.LocalNode().Address()
	g.life, g.stop = context.WithCancel(context.Background())
	g.done.Go(func() { g.publishing(g.life) })
	g.telling.Go(func() { g.tell(g.life) })
	g.done.Go(func() { g.rejoin(g.life) })
	return g, nil
}

// begin fills in what makes this process one of its own.
func (g *Gossip) begin() {
	s := &g.self
	if s.Process == 0 {
		s.Process = rand.Uint64()
	}
	if s.Started.IsZero() {
		s.Started = g.now()
	}
	s.Started = s.Started.Truncate(time.Millisecond)
	if s.Generation == 0 {
		s.Generation = uint64(s.Started.UnixMilli())
	}
}

func (g *Gossip) config() (*memberlist.Config, error) {
	c := memberlist.DefaultLANConfig()
	c.Name = fmt.Sprintf("%s/%016x", g.self.Name, g.self.Process)
	c.Label = g.cfg.Cluster
	c.BindAddr, c.BindPort, _ = splitAddress(g.cfg.Listen)
	c.AdvertisePort = c.BindPort
	if g.cfg.Advertise != "" {
		c.AdvertiseAddr, c.AdvertisePort, _ = splitAddress(g.cfg.Advertise)
	} else if ip, err := netip.ParseAddr(c.BindAddr); c.BindAddr == "" || err == nil && ip.IsUnspecified() {
		c.AdvertiseAddr = ownAddress().String()
	}
	// What a member says of itself is mostly bits without a pattern: to compress them was a fifth of all CPU. Two of these fit into a packet, and after
	// a power cut all members have news at a time, which memberlist's own 15 packets a second take minutes to spread. Without news none is sent.
	c.EnableCompression = false
	c.GossipInterval = 100 * time.Millisecond
	if len(g.cfg.Keys) > 0 {
		keys, err := memberlist.NewKeyring(g.cfg.Keys, g.cfg.Keys[0])
		if err != nil {
			return nil, fmt.Errorf("gossip: keys: %w", err)
		}
		c.Keyring = keys
	}
	if g.cfg.Fast {
		c.ProbeInterval, c.ProbeTimeout = 400*time.Millisecond, 200*time.Millisecond
		c.GossipInterval, c.PushPullInterval = 50*time.Millisecond, 2*time.Second
		c.SuspicionMult, c.SuspicionMaxTimeoutMult = 3, 2
		c.GossipToTheDeadTime = 2 * time.Second
	}
	c.Delegate, c.Events, c.Alive, c.Ping = delegate{g}, delegate{g}, delegate{g}, delegate{g}
	c.Logger = memberlistLogger(g.log, g.said, g.now)
	return c, nil
}

// Address returns where this member gossips.
func (g *Gossip) Address() string { return g.address }

// Snapshot returns what is known now.
func (g *Gossip) Snapshot() *Snapshot { return g.current.Load() }

// Update changes what this member says about itself. Its name and its process stay.
func (g *Gossip) Update(change func(*Self)) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	s := g.self
	change(&s)
	s.Name, s.Process, s.Started, s.Rival = g.self.Name, g.self.Process, g.self.Started, g.self.Rival
	if s == g.self {
		return nil
	}
	if err := s.Validate(); err != nil {
		return err
	}
	g.self = s
	g.wake()
	return nil
}

// Younger receives a process that lives beside this one under its name, and began after it: this one has to end.
func (g *Gossip) Younger() <-chan Self { return g.younger }

// Older receives a process that lived beside this one under its name, and has called GiveWay: what it took in the meantime this one does not have.
func (g *Gossip) Older() <-chan Self { return g.older }

// GiveWay says that this process does nothing any more under its name, which is that of a younger one.
func (g *Gossip) GiveWay(to Self) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.gaveWay = true
	g.self.Rival, g.self.Generation = to.Process, 0 // so that nobody takes this one for the other
	g.wake()
}

// wake lets tell know that self changed.
func (g *Gossip) wake() {
	select {
	case g.changed <- struct{}{}:
	default:
	}
}

// tell broadcasts changes of self.
func (g *Gossip) tell(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.changed:
		}
		if err := g.list.UpdateNode(time.Second); err != nil {
			g.log.Warn("what this member says about itself has not reached others yet", "err", err)
		}
	}
}

// Leave says good-bye, so that others do not wait for this member, and ends. ctx bounds how
// long it tries.
func (g *Gossip) Leave(ctx context.Context) error {
	timeout := 5 * time.Second
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, max(time.Until(deadline), time.Millisecond))
	}
	g.stop()
	g.telling.Wait() // a good-bye is said once: a second one is refused, and who waits until others have it does so in vain
	if err := g.Update(func(s *Self) { s.State = Left }); err != nil {
		return errors.Join(err, g.Close())
	}
	if err := errors.Join(g.list.UpdateNode(timeout), g.list.Leave(timeout)); err != nil {
		g.log.Warn("not all members may have heard the good-bye of this one; those will find it gone", "err", err)
	}
	return g.Close()
}

// Close ends without a word: the others find out, and wait for this member to come back.
func (g *Gossip) Close() error {
	g.stop()
	err := g.list.Shutdown()
	g.telling.Wait()
	g.done.Wait()
	return err
}

// rejoin tries now and then to reach members that do not answer, and the addresses of Join.
func (g *Gossip) rejoin(ctx context.Context) {
	for {
		g.joinMissing(ctx)
		g.forget()
		pause := g.cfg.RejoinInterval/2 + rand.N(g.cfg.RejoinInterval)
		if len(g.list.Members()) == 1 {
			pause = min(pause, time.Second) // alone: the others may be starting, too
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
		}
	}
}

// joinsAtOnce bounds how many members are dialled at one time: one whose machine is gone takes ten seconds, and must not hold up
// those that are there.
const joinsAtOnce = 16

// joinMissing tries members that do not answer, and the addresses of Join, side by side.
func (g *Gossip) joinMissing(ctx context.Context) {
	var missing []string
	for _, m := range g.Snapshot().Members {
		if !m.Alive {
			missing = append(missing, m.Address)
		}
	}
	missing = append(missing, g.resolveAll(ctx)...)
	slices.Sort(missing)
	var all errgroup.Group
	all.SetLimit(joinsAtOnce)
	for _, address := range slices.Compact(missing) {
		all.Go(func() error {
			if ctx.Err() != nil || address == g.Address() || g.Snapshot().answers(address) {
				return nil
			}
			if _, err := g.list.Join([]string{address}); err != nil {
				g.complain(address, err)
			}
			return nil
		})
	}
	_ = all.Wait() // there are no errors
}

// resolveAll returns the addresses that the names of Join stand for now.
func (g *Gossip) resolveAll(ctx context.Context) []string {
	found := make([][]string, len(g.cfg.Join))
	var all sync.WaitGroup
	for i, name := range g.cfg.Join {
		all.Go(func() { found[i] = resolve(ctx, name, g.log) })
	}
	all.Wait()
	return slices.Concat(found...)
}

// complain says why a member cannot be reached: loudly where one answers and the two do not
// understand each other, which a key or the cluster's name may be the reason for.
func (g *Gossip) complain(address string, err error) {
	text := err.Error() // memberlist keeps no more
	switch {
	case strings.Contains(text, "dial tcp") || strings.Contains(text, "i/o timeout"):
		g.log.Debug("member does not answer", "address", address, "err", err)
		return
	case g.said.again(address, g.now()):
		g.log.Warn("cannot join: a member answers, but not as one of this cluster; its keys of gossip, or its cluster's name, may be others", "address", address, "err", err)
	}
	g.strangers.Store(true)
}

// Strangers tells whether somebody has answered who does not understand this member: then there may be others of its
// cluster that it cannot find.
func (g *Gossip) Strangers() bool { return g.strangers.Load() }

// Introduce returns once all members that answer have heard what this one says of itself now, from itself: but for
// those processes that are in told, where it adds them. It tells whether there were any. One that hangs is waited for
// some ten seconds.
func (g *Gossip) Introduce(told map[uint64]bool) (news bool) {
	var to []Member
	for _, m := range g.Snapshot().Members {
		if m.Alive && m.Address != g.Address() && !told[m.Process] {
			told[m.Process] = true
			to = append(to, m)
		}
	}
	if len(to) == 0 {
		return false
	}
	if err := g.list.UpdateNode(time.Second); err != nil {
		g.log.Debug("what this member says about itself has not spread yet", "err", err)
	}
	var all errgroup.Group
	all.SetLimit(joinsAtOnce)
	for _, m := range to {
		all.Go(func() error {
			if _, err := g.list.Join([]string{m.Address}); err != nil {
				g.log.Debug("a member may not know yet what this one says about itself", "member", m.Name, "err", err)
			}
			return nil
		})
	}
	_ = all.Wait() // there are no errors
	return true
}

// resolve returns the addresses that a name in DNS stands for now.
func resolve(ctx context.Context, hostPort string, log *slog.Logger) []string {
	host, port, _ := net.SplitHostPort(hostPort)
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		log.Warn("address of a member to join cannot be looked up", "address", hostPort, "err", err)
	}
	for i := range ips {
		ips[i] = net.JoinHostPort(ips[i], port)
	}
	return ips
}

// sayingsKept is how long a good-bye is remembered, so that nobody who was cut off
// meanwhile brings the member back.
const sayingsKept = 7 * 24 * time.Hour

func (g *Gossip) forget() {
	g.mu.Lock()
	defer g.mu.Unlock()
	now := g.now()
	if g.members.forget(now.Add(-g.cfg.ForgetAfter), now.Add(-sayingsKept)) > 0 {
		g.publish()
	}
}

// publish has the list that all see made anew. The caller holds mu.
func (g *Gossip) publish() {
	select {
	case g.dirty <- struct{}{}:
	default:
	}
}

// publishing makes the list that all see, not for each event: hundreds come at once when a
// member joins a large cluster, and a list takes longer to make than an event to come.
func (g *Gossip) publishing(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.dirty:
		}
		g.mu.Lock()
		s := g.members.snapshot()
		g.mu.Unlock()
		close(g.current.Swap(s).superseded)
		select {
		case <-ctx.Done():
			return
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// delegate is what memberlist calls. It never calls back into memberlist, which may hold a lock.
type delegate struct{ g *Gossip }

// NodeMeta returns what this member says about itself.
func (d delegate) NodeMeta(int) []byte {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	return d.g.self.encode(nil)
}

// NotifyAlive refuses processes that are gone for good, and members that cannot be understood.
func (d delegate) NotifyAlive(n *memberlist.Node) error {
	s, err := d.g.read(n)
	if err != nil {
		return err
	}
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	if d.g.members.hasLeft(&s) {
		return errors.New("it has left")
	}
	return nil
}

// NotifyJoin implements memberlist.EventDelegate.
func (d delegate) NotifyJoin(n *memberlist.Node) { d.alive(n) }

// NotifyUpdate implements memberlist.EventDelegate.
func (d delegate) NotifyUpdate(n *memberlist.Node) { d.alive(n) }

func (d delegate) alive(n *memberlist.Node) {
	s, err := d.g.read(n)
	if err != nil {
		return
	}
	g := d.g
	g.mu.Lock()
	defer g.mu.Unlock()
	g.defend(&s)
	if s.State == Left {
		g.members.gone(&s, true, g.now())
	} else {
		g.members.alive(s, n.Address(), g.now())
	}
	g.contest()
	g.publish()
}

// NotifyLeave implements memberlist.EventDelegate.
func (d delegate) NotifyLeave(n *memberlist.Node) {
	d.g.clocks.forget(n.Name)
	s, err := d.g.read(n)
	if err != nil {
		return
	}
	g := d.g
	g.mu.Lock()
	defer g.mu.Unlock()
	g.members.gone(&s, s.State == Left, g.now())
	g.contest()
	g.publish()
}

// newProcess is how long a process is new: then one that has its name is the one before it,
// whose end has not been noticed yet.
const newProcess = time.Minute

// defend keeps this process' name from another one that has it. The other may be gone, and others still tell of it: then this one's clock may be
// behind, and it takes a greater generation. But if the other knows of this one both live, and the younger one stays.
func (g *Gossip) defend(s *Self) {
	if s.Name != g.self.Name || s.Process == g.self.Process || g.gaveWay {
		return
	}
	if s.Rival == g.self.Process {
		heard := g.older
		if s.youngerThan(&g.self) {
			heard = g.younger
		}
		select {
		case heard <- *s:
		default: // who receives has one to act on
		}
	}
	if s.Generation >= g.self.Generation && g.now().Sub(g.self.Started) <= newProcess {
		g.self.Generation = s.Generation + 1
		g.wake()
	}
}

// contest tells an older process under this one's name that this one lives, one after the other if there are several.
func (g *Gossip) contest() {
	if rival := g.members.older(&g.self); rival != g.self.Rival && !g.gaveWay {
		g.self.Rival = rival
		g.wake()
	}
}

// read returns what a member says about itself.
func (g *Gossip) read(n *memberlist.Node) (Self, error) {
	s, err := decode(n.Meta)
	if err == nil {
		if name, _, _ := strings.Cut(n.Name, "/"); name != s.Name {
			err = fmt.Errorf("it is called %q and says %q", name, s.Name)
		}
	}
	if err != nil {
		g.bad.Inc()
		return s, fmt.Errorf("member %s at %s: %w", n.Name, n.Address(), err)
	}
	return s, nil
}

// LocalState is what is told to a member with which this one compares what they know, beside what memberlist itself tells.
func (d delegate) LocalState(bool) []byte {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	return encodeFarewells(d.g.members.left, d.g.now())
}

// MergeRemoteState takes what another member's LocalState told.
func (d delegate) MergeRemoteState(told []byte, _ bool) {
	g := d.g
	left, err := decodeFarewells(told, g.now())
	if err != nil {
		g.bad.Inc()
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	for process, f := range left {
		if process != g.self.Process && !g.members.hasLeft(&Self{Process: process}) {
			g.members.gone(&Self{Name: f.name, Process: process}, true, f.at)
			g.publish()
		}
	}
}

// NotifyMsg and GetBroadcasts are for messages of one's own; there are none.
func (delegate) NotifyMsg([]byte)                {}
func (delegate) GetBroadcasts(int, int) [][]byte { return nil }
