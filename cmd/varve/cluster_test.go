package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	holders "github.com/varvedb/varve/querier/quorum"
)

// newMember is a cluster of one ingester that has started, and of which nothing else runs.
func newMember(t *testing.T) *cluster {
	keys, log := slots.DefaultKeys(), slog.New(slog.DiscardHandler)
	cfg := ingester.DefaultConfig()
	cfg.Dir, cfg.MaintenanceInterval, cfg.HeadStripes = t.TempDir(), time.Hour, 64
	f := &flags{ReplicationFactor: 3}
	f.Node.Name, f.Storage.Path, f.Gossip.Fast = "i", t.TempDir(), true
	var c *cluster
	i, err := ingester.New(cfg, ingester.Options{Bucket: objstore.NewInMemBucket(), Logger: log, Now: f.now, Slots: &keys, LowerFloor: func(ctx context.Context, oldest int64) error { return c.own.lowerFloor(ctx, oldest) }})
	require.NoError(t, err)
	require.NoError(t, i.Start(context.Background()))
	i.SetFloor(0) // it is new
	t.Cleanup(func() { require.NoError(t, i.Close()) })

	gossiping := gossip.DefaultConfig()
	gossiping.Self = gossip.Self{Name: "i", Roles: gossip.Ingester}
	gossiping.Listen, gossiping.Fast = "127.0.0.1:0", true
	g, err := gossip.Start(gossiping, log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, g.Close()) })
	c = &cluster{v: &varve{flags: f, ingester: i, log: log, bucket: &bucket.Opened{Bucket: objstore.NewInMemBucket()}}, log: log, roles: gossip.Ingester, gossip: g, kick: make(chan struct{}, 1), reread: make(chan struct{}, 1)}
	c.own = newOwnEntry(c)
	c.life = t.Context()
	t.Cleanup(c.done.Wait)
	c.reading.Store(&reading{})
	c.v.cluster = c
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, owned: map[string]slots.Set{"i": slots.All()}})
	return c
}

var seriesX = series.FromStrings("__name__", "x")

// write puts one sample into the ingester.
func (c *cluster) write() error { return c.writeAt("a", time.Now()) }

func (c *cluster) writeAt(tenant string, at time.Time) error {
	return c.send(context.Background(), tenant, at)
}

func (c *cluster) send(ctx context.Context, tenant string, at time.Time) error {
	b := &series.Batch{Samples: []series.Sample{{T: at.UnixMilli(), V: 1}}}
	b.Entries = []series.Entry{{Labels: seriesX, Samples: series.Range{To: 1}}}
	var res series.Appended
	return errors.Join(c.v.ingester.Append(ctx, tenant, b, &res), res.ShedBy)
}

// says waits until this member is known to be in a state, and returns what else it said when it said so first.
func (c *cluster) says(t *testing.T, state gossip.State) gossip.Self {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		s := c.gossip.Snapshot()
		if m := s.Get("i"); m != nil && m.State == state {
			return m.Self
		}
		select {
		case <-s.Superseded():
		case <-time.After(10 * time.Millisecond):
		}
	}
	t.Fatalf("it does not say that it is %s", state)
	return gossip.Self{}
}

// Nobody hears that an ingester answers without hearing what it has: that it does not ask the registry for any more.
func TestActiveIsSaidWithWhatIsHeld(t *testing.T) {
	c := newMember(t)
	require.NoError(t, c.write())
	held := c.v.ingester.Held()
	require.Equal(t, 1, held.Len())
	none := c.says(t, gossip.Starting).Held
	require.True(t, none.Empty())
	require.NoError(t, c.active())
	require.Equal(t, held, c.says(t, gossip.Active).Held)
}

// Who waits for a member to be ready before another one is stopped can rely on it.
func TestReadyIsWhoTheOthersKnow(t *testing.T) {
	c := newMember(t)
	require.NoError(t, c.v.ingester.Ready())
	err := c.v.ready()
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "joining the cluster")
	joining := gossip.DefaultConfig()
	joining.Self = gossip.Self{Name: "other", Roles: gossip.Distributor}
	joining.Listen, joining.Join, joining.Fast = "127.0.0.1:0", []string{c.gossip.Address()}, true
	other, err := gossip.Start(joining, c.log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, other.Close()) })
	for c.gossip.Snapshot().Get("other") == nil {
		time.Sleep(time.Millisecond)
	}
	require.NoError(t, c.active())
	require.ErrorContains(t, c.v.ready(), "not all others may know yet")
	for c.v.ready() != nil {
		time.Sleep(time.Millisecond)
	}
	require.Equal(t, gossip.Active, other.Snapshot().Get("i").State)
	require.NoError(t, c.v.readyForNext())
	c.own.lost.Store(&lostSlots{slots: slots.Of(1), at: c.v.flags.now()})
	require.NoError(t, c.v.ready(), "it does its work")
	require.ErrorContains(t, c.v.readyForNext(), "lost samples")
	waits := *c.current.Load()
	waits.losses, waits.entries = []loss{{name: "i", at: 1, slots: slots.Of(1)}}, []registry.Entry{{Name: "away", Held: slots.Of(1)}}
	c.current.Store(&waits)
	require.NoError(t, c.v.readyForNext(), "the other one may be started only when this one is ready")
	waits.entries = nil
	require.ErrorContains(t, c.v.readyForNext(), "lost samples")
	c.v.flags.ClockSkew = 2 * time.Hour
	require.NoError(t, c.v.readyForNext(), "the others may need a restart")
	c.v.flags.ClockSkew = 0
	c.own.lost.Store(nil)
	c.v.ingester.StopWrites()
	require.ErrorContains(t, c.v.readyForNext(), "leaving")

	alone := &varve{flags: &flags{}, ingester: c.v.ingester}
	require.NoError(t, alone.ready())
	require.NoError(t, alone.readyForNext())
}

// A process that gossips with the wrong key, or looks for the others where nobody is, is never ready; the first one of a cluster is, though
// it finds nobody. Who was ready once stays so when the others are gone.
func TestReadyIsWhoHasFoundTheCluster(t *testing.T) {
	me, other := ingesterMember("me", true, gossip.Active, noon), ingesterMember("other", true, gossip.Starting, noon)
	querier, dead := ingesterMember("querier", true, gossip.Active, noon), ingesterMember("other", false, gossip.Active, noon)
	querier.Roles = gossip.Querier
	unread, ingesters := &holders.View{Fault: errors.New("the registry was not read")}, &holders.View{Members: make([]holders.Member, 1)}
	taker, down := []slots.Member{{Name: "x"}}, []slots.Member{{Name: "x", Down: true}}
	for name, s := range map[string]struct {
		roles gossip.Role
		seen  []gossip.Member
		views views
		fault string
	}{
		"first ingester":                 {gossip.Ingester, []gossip.Member{me}, views{read: ingesters, members: taker}, ""},
		"first of all roles":             {gossip.Ingester | gossip.Distributor | gossip.Querier, []gossip.Member{me}, views{read: ingesters, members: taker}, ""},
		"ingester without the bucket":    {gossip.Ingester, []gossip.Member{me}, views{read: unread}, "was not read"},
		"one that knows the others":      {gossip.Ingester, []gossip.Member{me, other}, views{read: unread}, ""},
		"ingester in the wrong place":    {gossip.Ingester, []gossip.Member{me, dead, querier}, views{read: ingesters, others: []string{"other"}, members: taker}, "knows other, and none"},
		"all restart":                    {gossip.Ingester, []gossip.Member{me, other}, views{read: ingesters, others: []string{"other"}}, ""},
		"distributor in the wrong place": {gossip.Distributor, []gossip.Member{querier}, views{read: ingesters, others: []string{"other"}, members: down}, "has not found the cluster"},
		"distributor before ingesters":   {gossip.Distributor, []gossip.Member{other}, views{read: ingesters, members: down}, "no ingester that takes writes"},
		"distributor":                    {gossip.Distributor, []gossip.Member{other}, views{read: unread, members: taker}, ""},
		"querier before ingesters":       {gossip.Querier, []gossip.Member{querier}, views{read: &holders.View{}}, "no ingester is known"},
		"querier without the bucket":     {gossip.Querier, []gossip.Member{querier, other}, views{read: unread}, "was not read"},
		"querier":                        {gossip.Querier, []gossip.Member{querier, other}, views{read: ingesters, others: []string{"other"}}, ""},
	} {
		t.Run(name, func(t *testing.T) {
			c := &cluster{v: &varve{flags: &flags{}}, roles: s.roles}
			c.v.flags.Node.Name = "me"
			s.views.snapshot = &gossip.Snapshot{Members: s.seen}
			c.acquaint(&s.views)
			c.current.Store(&s.views)
			err := c.unacquainted()
			if s.fault != "" {
				require.ErrorContains(t, err, s.fault)
				return
			}
			require.NoError(t, err)
			if s.roles != gossip.Querier || len(s.views.read.Members) > 0 {
				c.acquaint(&views{snapshot: &gossip.Snapshot{}})
				require.NoError(t, c.unacquainted(), "the others are gone")
			}
		})
	}
}

// An ingester that was to leave and does not takes writes again.
func TestOneThatStaysTakesWritesAgain(t *testing.T) {
	c := newMember(t)
	require.NoError(t, c.active())
	c.says(t, gossip.Active)
	require.NoError(t, c.gossip.Update(func(s *gossip.Self) { s.State = gossip.Leaving }))
	c.says(t, gossip.Leaving)
	c.v.ingester.StopWrites()
	require.Error(t, c.write())

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.ErrorIs(t, c.leave(ctx, false), context.Canceled)
	require.NoError(t, c.write())
	c.says(t, gossip.Active)

	require.NoError(t, c.gossip.Update(func(s *gossip.Self) { s.State = gossip.Starting }))
	require.NoError(t, c.stay())
	require.Equal(t, gossip.Starting, c.says(t, gossip.Starting).State, "it stops, and says so")
}

// Who leaves is asked back if nobody could write without it.
func TestLeavingThatWouldEndWrites(t *testing.T) {
	c := newMember(t)
	require.NoError(t, c.active())
	var end context.CancelFunc
	c.life, end = context.WithCancel(t.Context())
	end() // so that it comes to nothing
	ask := func(query string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		c.serveLeave(w, httptest.NewRequest(http.MethodPost, "/cluster/leave"+query, nil))
		c.done.Wait()
		return w
	}
	member := func(name string) slots.Member { return slots.Member{Name: name, Host: name} }
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, members: []slots.Member{member("a"), member("i")}})
	w := ask("")
	require.Equal(t, http.StatusConflict, w.Code)
	require.Contains(t, w.Body.String(), "1024 of 1024 slots have less than the 2 ingesters that a write needs")
	require.Equal(t, http.StatusAccepted, ask("?force=true").Code)
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, members: []slots.Member{member("a"), member("b"), member("i")}})
	require.Equal(t, http.StatusAccepted, ask("").Code)
}

// Of ingesters that are told to leave in the same second, none knows of the others yet. When they do, as many stay as writes need.
func TestNotAllLeaveAtOnce(t *testing.T) {
	c := newMember(t)
	c.v.flags.Gossip.Fast = true
	require.NoError(t, c.active())
	leaver := func(name string) gossip.Member {
		return gossip.Member{Self: gossip.Self{Name: name, Roles: gossip.Ingester, State: gossip.Leaving}, Alive: true}
	}
	member := func(name string) slots.Member { return slots.Member{Name: name, Host: name} }
	all := []gossip.Member{leaver("g"), leaver("h"), leaver("i")}
	c.current.Store(&views{snapshot: &gossip.Snapshot{Members: all}, read: &holders.View{}, members: []slots.Member{member("a")}})
	require.ErrorContains(t, c.leave(t.Context(), false), "it stays, as others leave too: without it 1024 of 1024 slots")
	c.says(t, gossip.Active)
	require.NoError(t, c.write())

	// Those before it wait for it to say so, and leave.
	later := slices.Repeat([]gossip.Member{leaver("j")}, 60) // so many that a slow machine does not get to its turn
	c.current.Store(&views{snapshot: &gossip.Snapshot{Members: append(later, all...)}, read: &holders.View{}, members: []slots.Member{member("a")}})
	done := make(chan error, 1)
	go func() { done <- c.checkSpare(t.Context()) }()
	c.current.Store(&views{snapshot: &gossip.Snapshot{Members: all}, read: &holders.View{}, members: []slots.Member{member("a"), member("j")}})
	require.NoError(t, <-done)
}

// Who has the address that another ingester had does not answer for it, neither for writes nor for queries.
func TestConnectionsAreForOneMember(t *testing.T) {
	c := newMember(t)
	c.v.flags.Target, c.v.flags.GRPC.Listen = []string{"ingester"}, "127.0.0.1:0"
	server, err := newCluster(c.v) // as i
	require.NoError(t, err)
	server.offer(nil)
	done := make(chan error, 1)
	go func() { done <- server.grpc.Serve(server.listen) }()
	defer func() { server.grpc.Stop(); require.NoError(t, <-done) }()

	c.peers, c.dial = map[string]*peer{}, server.dial
	address := server.listen.Addr().String()
	seen := func(name string, process uint64) gossip.Member {
		return gossip.Member{Self: gossip.Self{Name: name, Process: process}}
	}
	s := &gossip.Snapshot{Members: []gossip.Member{seen("gone", 1), seen("i", server.process)}}
	holders := []holder{{name: "i", grpc: address}, {name: "gone", grpc: address}}
	c.connect(s, holders)
	defer func() {
		for _, p := range c.peers {
			p.conn.Close()
		}
	}()
	_, err = c.peers["i"].store.Metadata(t.Context(), "a", "")
	require.NoError(t, err)
	_, err = c.peers["gone"].store.Metadata(t.Context(), "a", "")
	require.ErrorContains(t, err, "i has this address now, not gone")
	require.Equal(t, series.Unavailable, series.KindOf(err))

	// Who has not heard yet that it was restarted may count on what the process before had.
	before := c.peers["i"]
	s.Members[1].Process++
	c.connect(s, holders)
	_, err = c.peers["i"].store.Metadata(t.Context(), "a", "")
	require.ErrorContains(t, err, "i was restarted a moment ago")
	require.Equal(t, series.Unavailable, series.KindOf(err))
	_, err = before.store.Metadata(t.Context(), "a", "")
	require.NoError(t, err, "requests under way may still use the old connection")
	before.conn.Close()
}

// In a pod the host's name is none of a machine.
func TestPodsAreToldToNameTheirMachine(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
	for _, host := range []string{"", "--node.host=machine"} {
		args := []string{"--target=ingester", "--http.listen=127.0.0.1:0", "--grpc.listen=127.0.0.1:0", "--storage.path=" + t.TempDir()}
		if host != "" {
			args = append(args, host)
		}
		f, err := parseFlags(args, io.Discard, io.Discard)
		require.NoError(t, err)
		var log bytes.Buffer
		v, err := newVarve(t.Context(), f, slog.New(slog.NewTextHandler(&log, nil)))
		require.NoError(t, err)
		require.NoError(t, errors.Join(v.listener.Close(), v.cluster.listen.Close(), v.bucket.Close()))
		require.Equal(t, host == "", strings.Contains(log.String(), "spec.nodeName"), log.String())
	}
}

// Others remove an ingester from the registry that is silent for long, though it may only have been paused.
func TestWhoStoodStillIsWrittenDownAgain(t *testing.T) {
	c, ctx := newMember(t), t.Context()
	require.NoError(t, c.active())
	require.NoError(t, c.own.writeRegistry(ctx))
	known := func() *registry.Entry {
		e, err := registry.Read(ctx, c.v.bucket, "i")
		require.NoError(t, err)
		return e
	}
	require.NotNil(t, known())
	require.NoError(t, registry.Remove(ctx, c.v.bucket, "i"))
	now := c.v.flags.now()
	c.wakes(now.Add(-time.Second))
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Nil(t, known(), "it has no reason to look")
	c.wakes(now.Add(-10 * time.Second))
	require.NoError(t, c.own.writeRegistry(ctx))
	require.NotNil(t, known())
}

// The registry forgets what an ingester does not hold any more, once it is sure that no distributor sends it that.
func TestTheRegistryForgetsWhatMoved(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	held := func() slots.Set {
		e, err := registry.Read(ctx, c.v.bucket, "i")
		require.NoError(t, err)
		return e.Held
	}
	require.NoError(t, c.ensureRegistered(ctx))
	c.since.Store(new(time.Time))
	before := map[string]slots.Set{"i": slots.Of(1, 2, 3)}
	c.current.Store(&views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, owned: before})
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, slots.Of(1, 2, 3), held())

	now := views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, owned: map[string]slots.Set{"i": slots.Of(1)}, before: []formerOwners{{owned: before}}}
	c.current.Store(&now)
	c.v.flags.ClockSkew = lately
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, slots.Of(1, 2, 3), held(), "it may still be sent any of these")
	now.before = nil
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, slots.Of(1), held())
}

// An ingester that is to take the place of others writes that down before: queriers that do not reach it have no other way to know.
func TestSlotsAreWrittenDownBeforeTheyMove(t *testing.T) {
	t.Parallel() // it takes seconds
	c, ctx := newMember(t), t.Context()
	c.peers, c.began, c.v.flags.Cluster.RestartPatience = map[string]*peer{}, time.Now(), 10*time.Minute
	require.NoError(t, c.ensureRegistered(ctx))
	c.since.Store(new(time.Time))
	all, some := &gossip.Snapshot{}, &gossip.Snapshot{}
	for k, name := range []string{"a", "b", "c", "i", "j"} {
		all.Members = append(all.Members, ingesterMember(name, true, gossip.Active, time.Now()))
		some.Members = append(some.Members, ingesterMember(name, k >= 3, gossip.Active, time.Now()))
	}
	owned := func() slots.Set { return c.current.Load().owned["i"] }
	c.makeViews(all)
	require.NoError(t, c.own.writeRegistry(ctx))
	before := owned()
	c.makeViews(some)
	require.Equal(t, before, owned(), "the others may be back any moment")
	require.NoError(t, c.own.writeRegistry(ctx))
	c.v.flags.ClockSkew = doubt
	c.makeViews(some)
	require.Equal(t, slots.All(), owned())
	require.Equal(t, slots.All(), c.entry(t).Held)
	require.False(t, c.own.unwritten())
}
