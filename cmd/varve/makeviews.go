package main

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/distributor/replicate"
	"github.com/varvedb/varve/ingester/remote"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	storewire "github.com/varvedb/varve/pkg/storerpc"
	wire "github.com/varvedb/varve/pkg/transport"
	holders "github.com/varvedb/varve/querier/quorum"
)

// views are what is made of one state of the cluster. They are never changed.
type views struct {
	snapshot *gossip.Snapshot
	members  []slots.Member // candidates
	owners   *slots.Owners
	owned    map[string]slots.Set
	before   []formerOwners
	moved    time.Time      // when slots changed their owners last
	later    []slots.Member // candidates, if those who do not answer stay away
	soon     slots.Set      // of this ingester: what it owns then
	holders  []holder
	whole    time.Time // since when nobody left
	split    time.Time // since when so many do not answer that they may go on without this process; zero: they do not

	clock   error     // why the clock of this process is wrong; nil: it is not
	strayed error     // why this process may be in the wrong place; nil: it is not
	strays  time.Time // since when it looked so; zero: it does not

	losses       []loss           // that have no end yet
	entries      []registry.Entry // of the registry, but for those who left since
	scarce       []registry.Entry // notes that are there beside the ingesters
	registryRead time.Time        // when it had these; zero: it was never read
	others       []string         // ingesters beside this one that the registry knows
	write        *replicate.View
	read         *holders.View
	compact      slots.Names // who share the compactor's work
}

// writeView and readView are those of this moment.
func (c *cluster) writeView() *replicate.View { return c.current.Load().write }
func (c *cluster) readView() *holders.View    { return c.current.Load().read }

// holdsSince is since when no ingester has left.
func (c *cluster) holdsSince() time.Time { return c.current.Load().whole }

// compacts tells whether some of the compactor's work is this process' at the moment. Where views differ it may be done twice, or
// by nobody for a moment.
func (c *cluster) compacts(work string) bool {
	return c.current.Load().compact.Of(work) == c.v.flags.Node.Name
}

// keepViews makes the views anew whenever something changed.
func (c *cluster) keepViews(ctx context.Context) {
	defer c.closePeers(nil)
	patience := time.NewTicker(time.Second) // somebody's time may be over
	defer patience.Stop()
	last := c.v.flags.now()
	for {
		last = c.wakes(last)
		if err := c.tell(func(*gossip.Self) {}); err != nil {
			c.log.Error("tell the cluster which slots are held here", "err", err)
		}
		s := c.gossip.Snapshot()
		c.makeViews(s)
		select {
		case <-ctx.Done():
			return
		case <-s.Superseded():
		case <-c.kick:
		case <-patience.C:
		}
	}
}

// stoodStill is for how long this process, or its machine, may have been paused without others having taken it for gone.
const stoodStill = 5 * time.Second

// wakes is called each second with what it returned last. If that is long ago others may have removed this ingester's entry from the registry, which is written again.
func (c *cluster) wakes(last time.Time) time.Time {
	now := c.v.flags.now()
	if c.own != nil && now.Sub(last) > stoodStill {
		c.own.renew()
	}
	return now
}

func (c *cluster) makeViews(s *gossip.Snapshot) {
	f, last := c.v.flags, c.current.Load()
	at := f.now()
	known := c.reading.Load()
	ingesters, scarce := apart(known.entries)
	entries, read := standing(ingesters, known.at, s), known.at
	now := &views{snapshot: s, entries: entries, scarce: scarce, registryRead: read, members: candidates(s, entries, c.began, at, f.Cluster.RestartPatience)}
	now.others = othersThan(f.Node.Name, entries)
	now.losses = lossesIn(entries, scarce, goneOf(s, entries, c.began, at))
	now.clock = wrongClock(c.gossip.Behind(), f.Write.FutureTolerance)
	if err := strayed(s, entries, f.Node.Name, f.bucketOwner()); err != nil && !read.IsZero() {
		if now.strays = last.strays; now.strays.IsZero() {
			now.strays = at
			poke(c.reread)
		}
		if read.After(now.strays) { // else the registry was read before they were there
			now.strayed = err
		}
	}
	c.acquaint(now)
	now.before, now.moved = stillAsked(last.before, at), last.moved
	if slices.Equal(now.members, last.members) {
		now.owners, now.owned = last.owners, last.owned
	} else {
		now.owners = slots.Assign(now.members, f.ReplicationFactor)
		now.owned = ownedBy(now.owners)
		if !maps.Equal(now.owned, last.owned) {
			now.before, now.moved = append(now.before, formerOwners{last.owned, at}), at
		}
	}
	if newInRegistry(last.snapshot, s) {
		poke(c.reread)
	}
	if c.v.ingester != nil {
		now.later = candidates(s, entries, c.began, at.Add(foresight), f.Cluster.RestartPatience)
		now.soon = now.ownedLater(last, f.Node.Name, f.ReplicationFactor)
	}
	now.holders = holdersOf(s, entries, read, ownedLately(now.owned, now.before), at)
	now.split = splitSince(now.holders, f.ReplicationFactor, last.split, at)
	if c.roles.Has(gossip.Querier) && !now.split.IsZero() && at.Sub(now.split) > f.readWithin() && at.Sub(read) > f.readWithin() {
		suspect(now.holders)
	}
	boundSilence(now.holders, c.met.Load(), f)
	now.whole = wholeSince(last.holders, now.holders, last.whole, now.moved, at)
	c.connect(s, now.holders)

	now.write = c.ownersToWriteTo(now)
	now.read = c.holdersToRead(now)
	now.compact = slots.NewNames(compactorsOf(s)...)
	c.current.Store(now)
	if c.v.ingester != nil {
		c.v.ingester.NoteOwned()
		if c.own.unwritten() {
			poke(c.rewrite)
		}
	}
	if now.split.IsZero() != last.split.IsZero() {
		poke(c.reread) // when it is over: others may have taken this one for gone, too, and have removed its entry
	}
}

// newInRegistry tells whether the registry has news, by what gossip says: an ingester has left, or was started, and
// may have noted a loss before, or has lost samples.
func newInRegistry(last, s *gossip.Snapshot) bool {
	for _, m := range last.Members {
		if s.Get(m.Name) == nil {
			return true
		}
	}
	return slices.ContainsFunc(s.Members, func(m gossip.Member) bool {
		if !m.Roles.Has(gossip.Ingester) || m.State != gossip.Active {
			return false
		}
		before := last.Get(m.Name)
		return before == nil || before.State != m.State || before.Process != m.Process || before.Lost != m.Lost
	})
}

// ownersToWriteTo is what distributors go by, in a state of the cluster to whose members there are connections.
func (c *cluster) ownersToWriteTo(now *views) *replicate.View {
	v := &replicate.View{Owners: now.owners}
	for _, m := range now.owners.Members() {
		owner := replicate.NewOwner(m.Name, nil) // that it cannot be reached shows when it is to get something
		if p := c.peers[m.Name]; p != nil {
			owner = p.owner
		}
		v.Ingesters = append(v.Ingesters, owner)
	}
	return v
}

// holdersToRead is what queriers go by.
func (c *cluster) holdersToRead(now *views) *holders.View {
	v := &holders.View{ReplicationFactor: c.v.flags.ReplicationFactor, InBucket: c.inBucket, Fault: now.strayed, Sure: func() bool { return now.sure(c.v.flags) }}
	if now.registryRead.IsZero() {
		v.Fault = errors.New("the registry in the bucket has not been read yet")
	}
	for _, h := range now.holders {
		m := holders.Member{Name: h.name, Holds: h.holds, Lost: h.lost, Newest: h.newest, Fault: h.fault, Doubted: h.doubt}
		if in := now.snapshot.Get(h.name); in != nil {
			m.Zone = in.Zone
		}
		if p := c.peers[h.name]; p != nil && h.grpc != "" {
			m.Ingester, m.Fault = p.store, ""
			if !h.lost.Empty() {
				m.Recovered, m.Fault = now.afterLoss(&h, c.v.flags)
			}
		} else if m.Fault == "" {
			m.Fault = "it has no address that can be dialled"
		}
		if m.Ingester == nil && !h.gone {
			m.Newest = 0 // it goes on, and takes samples any moment
		}
		v.Members = append(v.Members, m)
	}
	return v
}

// place is where a process of the cluster is reached.
type place struct {
	address string
	process uint64 // see gossip.Self
}

// peer is an ingester that can be reached.
type peer struct {
	place
	conn  *grpc.ClientConn
	owner *replicate.Owner
	store *storewire.Client
}

// connect opens connections to the ingesters that can be asked, and closes those to others. A connection is made when
// it is used first, and by itself again when it breaks. One that was restarted gets another one: it may have lost its
// disk, and is asked by those only who have heard what it says of itself now.
func (c *cluster) connect(s *gossip.Snapshot, all []holder) {
	wanted := map[string]place{}
	for _, h := range all {
		if h.grpc != "" {
			wanted[h.name] = place{h.grpc, s.Get(h.name).Process}
		}
	}
	c.closePeers(wanted)
	for name, at := range wanted {
		if p := c.peers[name]; p != nil {
			if p.conn.GetState() == connectivity.TransientFailure {
				p.conn.ResetConnectBackoff() // the cluster says that it is there: now, not in seconds
			}
			continue
		}
		conn, err := grpc.NewClient("passthrough:///"+at.address, append(wire.ForMember(name, at.process), c.dial...)...)
		if err != nil {
			c.log.Error("address of a member cannot be dialled", "member", name, "address", at.address, "err", err)
			continue
		}
		c.peers[name] = &peer{
			place: at, conn: conn,
			owner: replicate.NewOwner(name, watch(name, owner{remote.NewClient(name, conn)}, c.log)),
			store: storewire.NewClient("ingester "+name, conn),
		}
	}
}

// closePeers closes all connections but those to wanted, an address by name.
func (c *cluster) closePeers(wanted map[string]place) {
	for name, p := range c.peers {
		if wanted[name] == p.place {
			continue
		}
		delete(c.peers, name)
		// Requests under way may still use it: they have a view that does.
		time.AfterFunc(max(lingering, c.v.flags.Query.Timeout), func() { p.conn.Close() })
	}
}

// lingering is how long a connection stays open at least that no new request uses.
const lingering = time.Minute

// owner makes of a client what the replicator expects.
type owner struct{ *remote.Client }

func (o owner) Begin(tenant string, b *series.Batch) replicate.Call { return o.Client.Begin(tenant, b) }

func (o owner) Again(tenant string, b *series.Batch, entries []int) replicate.Call {
	return o.Client.Again(tenant, b, entries)
}
