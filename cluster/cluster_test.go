package cluster

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/cluster/state"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/querier/quorum"
)

// testMember is a Cluster whose clock and bucket a test can manipulate.
type testMember struct {
	*Cluster
	bucket      *swappableBucket
	clockOffset time.Duration
}

type swappableBucket struct{ objstore.Bucket }

// newMember returns a member with a running ingester named "i" and no background loops.
func newMember(t *testing.T) *testMember {
	keys := slots.DefaultKeys()
	log := slog.New(slog.DiscardHandler)
	cfg := ingester.DefaultConfig()
	cfg.Dir = t.TempDir()
	cfg.MaintenanceInterval = time.Hour
	c := &testMember{bucket: &swappableBucket{objstore.NewInMemBucket()}}
	memberCfg := &Config{NodeName: "i", Roles: gossip.Ingester, Dir: t.TempDir(), ReplicationFactor: 3, FastGossip: true}
	memberCfg.Now = func() time.Time { return time.Now().Add(c.clockOffset) }
	memberCfg.Uptime = func() time.Duration { return c.clockOffset }
	i, err := ingester.New(cfg, ingester.Options{
		Catalog: catalog.New(objstore.NewInMemBucket()), Logger: log, Now: memberCfg.Now, SlotKeys: &keys,
		BeforeAppend:   func(ctx context.Context) error { return c.registration.beforeAppend(ctx) },
		LowerWatermark: func(ctx context.Context, t int64) error { return c.registration.lowerWatermark(ctx, t) },
	})
	require.NoError(t, err)
	require.NoError(t, i.Start(context.Background()))
	i.Watermark().Set(0) // A new ingester has no watermark.
	t.Cleanup(func() { require.NoError(t, i.Close()) })

	gossipCfg := gossip.DefaultConfig()
	gossipCfg.Self = gossip.Meta{Name: "i", Roles: gossip.Ingester}
	gossipCfg.Listen = "127.0.0.1:0"
	gossipCfg.Fast = true
	g, err := gossip.Start(gossipCfg, log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, g.Close()) })
	c.Cluster = &Cluster{
		cfg: memberCfg, ingester: i, bucket: c.bucket, log: log, gossip: g,
		opts:         Options{DiskID: func() string { return "own" }},
		wakeViewLoop: make(chan struct{}, 1), wakeRegistryReader: make(chan struct{}, 1),
	}
	c.registration = newRegistration(c.Cluster)
	c.holder = newLeaseHolder(memberCfg, c.opts)
	c.ctx = t.Context()
	t.Cleanup(c.wg.Wait)
	c.lastRegistryRead.Store(&registryCopy{})
	c.current.Store(newViews(state.State{Owned: map[string]slots.Set{"i": slots.All()}}))
	return c
}

var seriesX = series.FromStrings("__name__", "x")

func (c *testMember) write() error { return c.writeAt("a", time.Now()) }

func (c *testMember) writeAt(tenant string, at time.Time) error {
	return c.send(context.Background(), tenant, at)
}

func (c *testMember) send(ctx context.Context, tenant string, at time.Time) error {
	b := &series.Batch{Samples: []series.Sample{{T: at.UnixMilli(), V: 1}}}
	b.Entries = []series.Entry{{Labels: seriesX, Samples: series.Range{To: 1}}}
	var res series.AppendResult
	return errors.Join(c.ingester.Append(ctx, tenant, b, &res), res.ShedErr)
}

// Start fails at its second step if the metadata fits into gossip only without the member's addresses.
func TestCloseAfterFailedStart(t *testing.T) {
	t.Parallel()
	// The addresses take over 20 bytes, so one of these lengths leaves room for everything else.
	for length := 512; length > 0; length -= 10 {
		cfg := Config{
			NodeName: "q", Roles: gossip.Querier, Zone: strings.Repeat("z", length), ReplicationFactor: 3, Now: time.Now,
			GossipListenAddress: "127.0.0.1:0", GRPCListenAddress: "127.0.0.1:0", Uptime: func() time.Duration { return 0 },
		}
		c, err := New(cfg, Options{
			Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler), HTTPAddr: &net.TCPAddr{Port: 9433},
		})
		require.NoError(t, err)
		require.ErrorContains(t, c.Start(nil), "too long")
		require.NoError(t, c.Close(t.Context()))
		if c.gossip != nil {
			return
		}
	}
	t.Fatal("gossip never started")
}

// awaitState returns the first gossiped metadata with the wanted state.
func (c *testMember) awaitState(t *testing.T, want gossip.State) gossip.Meta {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); {
		s := c.gossip.Membership()
		if m := s.Get("i"); m != nil && m.State == want {
			return m.Meta
		}
		select {
		case <-s.Superseded():
		case <-time.After(10 * time.Millisecond):
		}
	}
	t.Fatalf("timed out waiting for state %s", want)
	return gossip.Meta{}
}

func TestActiveStateIncludesHeldSlots(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.write())
	held := c.ingester.Slots().Held()
	require.Equal(t, 1, held.Len())
	initial := c.awaitState(t, gossip.Starting).Held
	require.True(t, initial.Empty())
	require.NoError(t, c.markActive())
	require.Equal(t, held, c.awaitState(t, gossip.Active).Held)
}

func TestReadiness(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.ingester.Ready())
	err := c.Ready()
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "joining the cluster")

	peerCfg := gossip.DefaultConfig()
	peerCfg.Self = gossip.Meta{Name: "other", Roles: gossip.Distributor}
	peerCfg.Listen = "127.0.0.1:0"
	peerCfg.Join = []string{c.gossip.Address()}
	peerCfg.Fast = true
	other, err := gossip.Start(peerCfg, c.log, nil, time.Now)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, other.Close()) })
	for c.gossip.Membership().Get("other") == nil {
		time.Sleep(time.Millisecond)
	}
	require.NoError(t, c.markActive())
	require.ErrorContains(t, c.Ready(), "waiting for peers")
	for c.Ready() != nil {
		time.Sleep(time.Millisecond)
	}
	require.Equal(t, gossip.Active, other.Membership().Get("i").State)
	require.NoError(t, c.ReadyForNext())

	c.registration.loss.Store(&localLoss{slots: slots.Of(1), detectedAt: c.cfg.Now()})
	require.NoError(t, c.Ready(), "data loss does not prevent serving")
	require.ErrorContains(t, c.ReadyForNext(), "data loss")
	v := *c.current.Load()
	v.Losses = []state.Loss{{Name: "i", Time: 1, Slots: slots.Of(1)}}
	v.Entries = []registry.Entry{{Name: "unavailable", Held: slots.Of(1)}}
	c.current.Store(&v)
	require.NoError(t, c.ReadyForNext(), "must not wait for a peer that is down")
	v.Entries = nil
	require.NoError(t, c.ReadyForNext(), "must not wait if no peer has data to protect")
	// The survivor has uploaded its data for the loss at time 1, but queriers may not see the upload yet.
	v.Entries = []registry.Entry{{Name: "survivor", Held: slots.Of(1), RecoveryUploads: map[string]int64{"i": 1}}}
	require.ErrorContains(t, c.ReadyForNext(), "data loss")
	c.clockOffset = 2 * time.Hour
	require.NoError(t, c.ReadyForNext(), "must stop waiting after recoveryTimeout")

	c.clockOffset = 0
	c.registration.loss.Store(nil)
	c.ingester.StopWrites()
	require.ErrorContains(t, c.ReadyForNext(), "leaving")
}

// A member is not ready until it finds its cluster, unless it is the first. It then stays ready if its peers fail.
func TestCheckDiscovery(t *testing.T) {
	t.Parallel()
	type members = []gossip.Member
	var (
		self        = ingesterMember("self", true, gossip.Active, noon)
		other       = ingesterMember("other", true, gossip.Starting, noon)
		dead        = ingesterMember("other", false, gossip.Active, noon)
		querierPeer = ingesterMember("querier", true, gossip.Active, noon)

		unread         = &quorum.View{Err: errors.New("the registry was not read")}
		hasIngesters   = &quorum.View{Members: make([]quorum.Member, 1)}
		writable       = []slots.Member{{Name: "x"}}
		down           = []slots.Member{{Name: "x", Down: true}}
		otherIngesters = []string{"other"}
	)
	querierPeer.Roles = gossip.Querier
	for _, tc := range []struct {
		name       string
		roles      gossip.Role
		seen       members        // The gossip membership.
		read       *quorum.View   // The ingesters that queries would read.
		registered []string       // The other ingesters in the bucket's registry.
		candidates []slots.Member // The ingesters that writes could go to.
		wantErr    string
	}{
		{name: "first ingester", roles: gossip.Ingester, seen: members{self}, read: hasIngesters, candidates: writable},
		{
			name:       "first member with all roles",
			roles:      gossip.Ingester | gossip.Distributor | gossip.Querier,
			seen:       members{self},
			read:       hasIngesters,
			candidates: writable,
		},
		{
			name:    "ingester without the bucket",
			roles:   gossip.Ingester,
			seen:    members{self},
			read:    unread,
			wantErr: "was not read",
		},
		// Having seen another ingester, a member needs the registry only for queries. So too for "distributor" below.
		{name: "ingester with a peer", roles: gossip.Ingester, seen: members{self, other}, read: unread},
		{
			name:       "isolated ingester",
			roles:      gossip.Ingester,
			seen:       members{self, dead, querierPeer},
			read:       hasIngesters,
			registered: otherIngesters,
			candidates: writable,
			wantErr:    "none of the registered ingesters (other)",
		},
		{
			name:       "full restart",
			roles:      gossip.Ingester,
			seen:       members{self, other},
			read:       hasIngesters,
			registered: otherIngesters,
		},
		{
			name:       "isolated distributor",
			roles:      gossip.Distributor,
			seen:       members{querierPeer},
			read:       hasIngesters,
			registered: otherIngesters,
			candidates: down,
			wantErr:    "cluster not found",
		},
		{
			name:       "distributor before ingesters",
			roles:      gossip.Distributor,
			seen:       members{other},
			read:       hasIngesters,
			candidates: down,
			wantErr:    "no writable ingester",
		},
		{name: "distributor", roles: gossip.Distributor, seen: members{other}, read: unread, candidates: writable},
		{
			name:    "querier before ingesters",
			roles:   gossip.Querier,
			seen:    members{querierPeer},
			read:    &quorum.View{},
			wantErr: "no ingester found",
		},
		{
			name:    "querier without the bucket",
			roles:   gossip.Querier,
			seen:    members{querierPeer, other},
			read:    unread,
			wantErr: "was not read",
		},
		{
			name:       "querier",
			roles:      gossip.Querier,
			seen:       members{querierPeer, other},
			read:       hasIngesters,
			registered: otherIngesters,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := &Cluster{cfg: &Config{NodeName: "self", Now: time.Now, Roles: tc.roles}, holder: &leaseHolder{}}
			s := state.State{
				Gossip: &gossip.Membership{Members: tc.seen}, OtherIngesters: tc.registered, Candidates: tc.candidates,
			}
			c.recordContact(s.Gossip)
			c.recordWritable(s.Candidates)
			c.current.Store(&views{State: s, read: tc.read})
			err := c.checkDiscovery()
			if tc.wantErr != "" {
				require.ErrorContains(t, err, tc.wantErr)
				return
			}
			require.NoError(t, err)
			c.recordContact(&gossip.Membership{})
			c.recordWritable(nil)
			require.NoError(t, c.checkDiscovery(), "must stay ready without peers")
		})
	}
}

func TestAbortedLeaveResumesWrites(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.markActive())
	c.awaitState(t, gossip.Active)
	require.NoError(t, c.gossip.Update(func(s *gossip.Meta) { s.State = gossip.Leaving }))
	c.awaitState(t, gossip.Leaving)
	c.ingester.StopWrites()
	require.Error(t, c.write())

	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	require.ErrorIs(t, c.leave(ctx, false), context.Canceled)
	require.NoError(t, c.write())
	c.awaitState(t, gossip.Active)

	// A member that is shutting down gossips the state Starting.
	require.NoError(t, c.gossip.Update(func(s *gossip.Meta) { s.State = gossip.Starting }))
	require.NoError(t, c.abortLeave())
	require.Equal(t, gossip.Starting, c.awaitState(t, gossip.Starting).State, "an abort must not undo a shutdown")
}

func TestLeaveRequiresWriteQuorum(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	var cancel context.CancelFunc
	c.ctx, cancel = context.WithCancel(t.Context())
	cancel() // Makes every accepted leave abort.
	require.NoError(t, c.markActive())
	postLeave := func(query string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		c.serveLeave(w, httptest.NewRequest(http.MethodPost, "/cluster/leave"+query, nil))
		c.wg.Wait()
		return w
	}
	member := func(name string) slots.Member { return slots.Member{Name: name, Host: name} }
	c.current.Store(newViews(state.State{Candidates: []slots.Member{member("a"), member("i")}}))
	w := postLeave("")
	require.Equal(t, http.StatusConflict, w.Code)
	require.Contains(t, w.Body.String(), "1024 of 1024 slots would have fewer than the 2 ingesters needed")
	require.Equal(t, http.StatusAccepted, postLeave("?force=true").Code)
	c.current.Store(newViews(state.State{Candidates: []slots.Member{member("a"), member("b"), member("i")}}))
	require.Equal(t, http.StatusAccepted, postLeave("").Code)
}

// When several ingesters start leaving at once, enough of them abort to preserve the write quorum.
func TestConcurrentLeave(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	require.NoError(t, c.markActive())
	leaver := func(name string) gossip.Member {
		return gossip.Member{Meta: gossip.Meta{Name: name, Roles: gossip.Ingester, State: gossip.Leaving}, Alive: true}
	}
	observe := func(members []gossip.Member, candidates ...slots.Member) {
		c.current.Store(newViews(state.State{Gossip: &gossip.Membership{Members: members}, Candidates: candidates}))
	}
	a, j := slots.Member{Name: "a", Host: "a"}, slots.Member{Name: "j", Host: "j"}
	// Only a would remain, and a quorum takes two. i sorts last among the leavers, so checkCanLeave gives up at once.
	leavers := []gossip.Member{leaver("g"), leaver("h"), leaver("i")}
	observe(leavers, a)
	require.ErrorContains(t, c.leave(t.Context(), false), "other ingesters are leaving: 1024 of 1024 slots")
	c.awaitState(t, gossip.Active)
	require.NoError(t, c.write())

	// Ingester i waits for j, whose name sorts later, to abort. That restores the quorum, so i can leave.
	later := slices.Repeat([]gossip.Member{leaver("j")}, 60) // Makes i wait up to 60 rounds, for slow machines.
	observe(append(later, leavers...), a)
	done := make(chan error, 1)
	go func() { done <- c.checkCanLeave(t.Context()) }()
	observe(leavers, a, j)
	require.NoError(t, <-done)
}

// An ingester rejects requests meant for another ingester that used to have its address.
func TestConnectionBoundToProcess(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	server := c.serve(t)
	c.peers = map[string]*peer{}
	address := server.listener.Addr().String()
	seen := func(name string, process uint64) gossip.Member {
		return gossip.Member{Meta: gossip.Meta{Name: name, Process: process}}
	}
	s := &gossip.Membership{Members: []gossip.Member{seen("gone", 1), seen("i", server.processID)}}
	replicas := []state.Replica{{Name: "i", GRPC: address}, {Name: "gone", GRPC: address}}
	c.connect(s, replicas)
	defer func() {
		for _, p := range c.peers {
			p.conn.Close()
		}
	}()
	_, err := c.peers["i"].store.Metadata(t.Context(), "a", "")
	require.NoError(t, err)
	_, err = c.peers["gone"].store.Metadata(t.Context(), "a", "")
	require.ErrorContains(t, err, "address now belongs to i, not gone")
	require.Equal(t, series.Unavailable, series.KindOf(err))

	// Requests meant for another process with the same name are also rejected.
	before := c.peers["i"]
	s.Members[1].Process++
	c.connect(s, replicas)
	_, err = c.peers["i"].store.Metadata(t.Context(), "a", "")
	require.ErrorContains(t, err, "i has restarted")
	require.Equal(t, series.Unavailable, series.KindOf(err))
	_, err = before.store.Metadata(t.Context(), "a", "")
	require.NoError(t, err, "the old connection stays open for in-flight requests")
	before.conn.Close()
}

// An ingester registers again after being suspended, because its peers may have removed its registry entry.
func TestReregisterAfterPause(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	require.NoError(t, c.markActive())
	require.NoError(t, c.registration.syncEntry(ctx))
	require.NotNil(t, c.lookup(t, "i"))
	require.NoError(t, registry.Remove(ctx, c.bucket, "i"))
	now := c.cfg.Now()
	c.detectPause(now.Add(-time.Second)) // maxPause is 5s.
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Nil(t, c.lookup(t, "i"), "a short pause triggers no write")
	c.detectPause(now.Add(-10 * time.Second))
	require.NoError(t, c.registration.syncEntry(ctx))
	require.NotNil(t, c.lookup(t, "i"), "a long pause triggers a write")
}

// A slot that has moved to another ingester is removed from the registry entry after state.HandoverPeriod.
func TestStaleSlotsUnregistered(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	require.NoError(t, c.ensureRegistered(ctx))
	// Active since the zero time, which is long enough to drop slots; see prepareSlots.
	c.activeSince.Store(new(time.Time))
	before := map[string]slots.Set{"i": slots.Of(1, 2, 3)}
	c.current.Store(newViews(state.State{Owned: before}))
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, slots.Of(1, 2, 3), c.entry(t).Held)

	v := newViews(state.State{Owned: map[string]slots.Set{"i": slots.Of(1)}})
	v.FormerOwners = []state.Ownership{{Owned: before}}
	c.current.Store(v)
	c.clockOffset = state.HandoverPeriod
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, slots.Of(1, 2, 3), c.entry(t).Held, "still in the handover period")
	v.FormerOwners = nil
	require.NoError(t, c.registration.syncEntry(ctx))
	require.Equal(t, slots.Of(1), c.entry(t).Held)
}

// An ingester registers the slots of unreachable peers before it takes them over, because queriers on the other side of
// a partition can learn of the takeover only from the registry.
func TestSlotsRegisteredBeforeTakeover(t *testing.T) {
	t.Parallel()
	c := newMember(t)
	ctx := t.Context()
	c.peers = map[string]*peer{}
	c.startedAt = time.Now()
	c.cfg.RestartTimeout = 10 * time.Minute
	require.NoError(t, c.ensureRegistered(ctx))
	c.activeSince.Store(new(time.Time))
	healthy := &gossip.Membership{}
	partitioned := &gossip.Membership{}
	for k, name := range []string{"a", "b", "c", "i", "j"} {
		healthy.Members = append(healthy.Members, ingesterMember(name, true, gossip.Active, time.Now()))
		partitioned.Members = append(partitioned.Members, ingesterMember(name, k >= 3, gossip.Active, time.Now()))
	}
	owned := func() slots.Set { return c.current.Load().Owned["i"] }
	c.updateViews(healthy)
	require.NoError(t, c.registration.syncEntry(ctx))
	before := owned()
	c.updateViews(partitioned)
	require.Equal(t, before, owned(), "peers that were only just declared dead keep their slots")
	require.NoError(t, c.registration.syncEntry(ctx))
	c.clockOffset = 10 * time.Second // Long enough for the peers to count as down.
	c.updateViews(partitioned)
	// With a, b and c down, i and j own every slot. The entry lists them already, although it was last written earlier.
	require.Equal(t, slots.All(), owned())
	require.Equal(t, slots.All(), c.entry(t).Held)
	require.False(t, c.registration.needsWrite())
}

var noon = time.Date(2026, 12, 9, 12, 0, 0, 0, time.UTC)

func ingesterMember(name string, alive bool, st gossip.State, since time.Time) gossip.Member {
	meta := gossip.Meta{
		Name: name, Zone: "z", Host: "host-" + name, Roles: gossip.Ingester, State: st,
		GRPC: name + ":9434", Held: slots.Of(1),
	}
	return gossip.Member{Meta: meta, Alive: alive, Since: since}
}

func newViews(s state.State) *views {
	if s.Gossip == nil {
		s.Gossip = &gossip.Membership{}
	}
	return &views{State: s, read: &quorum.View{}}
}
