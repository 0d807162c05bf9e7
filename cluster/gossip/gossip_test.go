package gossip

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/memberlist"
	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/slots"
)

// An in-flight memberlist probe can outlive Shutdown by up to 10 s.
func TestMain(m *testing.M) {
	// The tests spend much of their time waiting for gossip, so run more of them than there are CPUs.
	// The command line is parsed later and takes precedence.
	if err := flag.Set("test.parallel", "16"); err != nil {
		panic(err)
	}
	leaks.Main(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

// testCluster starts members on loopback, using the first as the seed.
type testCluster struct {
	t       testing.TB
	seed    string
	mu      sync.Mutex
	members []*Gossip
}

func (tc *testCluster) start(name string, change func(*Config)) *Gossip {
	tc.t.Helper()
	return tc.startWith(name, slog.New(slog.DiscardHandler), change)
}

func (tc *testCluster) startWith(name string, log *slog.Logger, change func(*Config)) *Gossip {
	tc.t.Helper()
	c := DefaultConfig()
	c.Self = Meta{Name: name, Roles: Ingester, State: Active, Host: name, GRPC: "127.0.0.1:1"}
	c.Listen = "127.0.0.1:0"
	c.Fast = true
	c.rejoinInterval = 300 * time.Millisecond
	if tc.seed != "" {
		c.Join = []string{tc.seed}
	}
	if change != nil {
		change(&c)
	}
	g, err := Start(c, log, nil, time.Now)
	require.NoError(tc.t, err)
	if c.Self.State == Active {
		// Among processes with the same name, peers prefer one that has claimed it.
		g.ClaimName()
	}
	if tc.seed == "" {
		tc.seed = g.Address()
	}
	tc.mu.Lock()
	tc.members = append(tc.members, g)
	tc.mu.Unlock()
	tc.t.Cleanup(func() { g.Close() })
	return g
}

// waitFor blocks until g's membership satisfies cond.
func (tc *testCluster) waitFor(g *Gossip, desc string, cond func(*Membership) bool) {
	tc.t.Helper()
	deadline := time.After(3 * time.Minute) // A dropped message is only repaired by the next sync, every 30 s.
	for {
		s := g.Membership()
		if cond(s) {
			return
		}
		select {
		case <-s.Superseded():
		case <-deadline:
			tc.t.Fatalf("%s timed out waiting for %s: %d members, %s", g.self.Name, desc, len(s.Members), summarize(s))
		}
	}
}

func summarize(s *Membership) (text string) {
	for _, m := range s.Members[:min(10, len(s.Members))] {
		text += fmt.Sprintf("%s (%s, alive %v, incarnation %d, held %d) ",
			m.Name, m.State, m.Alive, m.incarnation, m.Held.Len())
	}
	return text
}

// alive returns the condition that exactly the named members are alive.
func alive(names ...string) func(*Membership) bool {
	return func(s *Membership) bool {
		n := 0
		for _, m := range s.Members {
			if m.Alive {
				n++
			}
		}
		for _, name := range names {
			if m := s.Get(name); m == nil || !m.Alive {
				return false
			}
		}
		return n == len(names)
	}
}

func TestJoinAndUpdate(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	b := tc.start("b", func(c *Config) {
		c.Self.Zone = "z2"
		c.Self.Roles = Querier | Distributor
	})
	c := tc.start("c", nil)
	for _, g := range []*Gossip{a, b, c} {
		tc.waitFor(g, "all members", alive("a", "b", "c"))
	}
	m := a.Membership().Get("b")
	require.Equal(t, "z2", m.Zone)
	require.Equal(t, "distributor,querier", m.Roles.String())
	require.Nil(t, a.Membership().Get("d"))

	held := slots.Of(3, 1023)
	require.NoError(t, b.Update(func(s *Meta) {
		s.Held = held
		s.State = Leaving
		// Update must ignore a change of the name.
		s.Name = "other"
	}))
	for _, g := range []*Gossip{a, c} {
		tc.waitFor(g, "b's slots", func(s *Membership) bool {
			m := s.Get("b")
			return m != nil && m.Held == held && m.State == Leaving
		})
	}
	require.ErrorContains(t, b.Update(func(s *Meta) { s.Zone = strings.Repeat("z", 400) }), "too long")
}

// An unreachable member stays listed. A member that left is removed, and stale gossip cannot resurrect it.
func TestUnreachableAndLeft(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	b := tc.start("b", nil)
	c := tc.start("c", nil)
	tc.waitFor(a, "all members", alive("a", "b", "c"))
	tc.waitFor(b, "all members", alive("a", "b", "c"))
	require.NoError(t, c.Close())
	for _, g := range []*Gossip{a, b} {
		tc.waitFor(g, "c to become unreachable", func(s *Membership) bool {
			m := s.Get("c")
			return m != nil && !m.Alive
		})
	}
	require.NoError(t, b.Leave(context.Background()))
	tc.waitFor(a, "b to leave", func(s *Membership) bool { return s.Get("b") == nil })

	// Replay stale gossip about b.
	stale := b.self
	stale.State = Active
	require.ErrorContains(t, delegate{a}.NotifyAlive(node(&stale)), "member has left")
	restarted := tc.start("b", nil)
	tc.waitFor(a, "b again", alive("a", "b"))
	tc.waitFor(restarted, "a", func(s *Membership) bool { return s.Get("a") != nil })
}

func TestLeaveBroadcastsOnce(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	for range 3 {
		var log syncBuffer
		b := tc.startWith("b", slog.New(slog.NewTextHandler(&log, nil)), nil)
		tc.waitFor(a, "b", alive("a", "b"))
		tc.waitFor(b, "a", alive("a", "b"))
		require.NoError(t, b.Leave(context.Background()))
		tc.waitFor(a, "b to leave", func(s *Membership) bool { return s.Get("b") == nil })
		require.NotContains(t, log.String(), "failed to broadcast member metadata")
		require.NotContains(t, log.String(), "failed to broadcast leave message")
	}
}

func TestSyncRepairsMissedLeave(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	b := tc.start("b", nil)
	c := tc.start("c", nil)
	tc.waitFor(a, "all members", alive("a", "b", "c"))
	tc.waitFor(c, "all members", alive("a", "b", "c"))
	tc.waitFor(b, "all members", alive("a", "b", "c")) // b announces its departure only to members that it knows.
	require.NoError(t, b.Leave(context.Background()))
	tc.waitFor(a, "b to leave", func(s *Membership) bool { return s.Get("b") == nil })
	tc.waitFor(c, "b to leave", func(s *Membership) bool { return s.Get("b") == nil })

	// Make c forget that b left, as if it had missed the broadcast.
	c.mu.Lock()
	before := c.Membership()
	delete(c.members.left, b.self.Process)
	c.members.known[b.self.Process] = Member{Meta: b.self, Since: time.Now()}
	c.schedulePublish()
	c.mu.Unlock()
	// The next push/pull sync with a brings the leave record back; see delegate.MergeRemoteState.
	tc.waitFor(c, "the injected membership", func(s *Membership) bool { return s != before })
	tc.waitFor(c, "b to leave", func(s *Membership) bool { return s.Get("b") == nil && !s.Left["b"].IsZero() })
}

// A restarted process replaces its predecessor immediately, even with a new address and a lower incarnation.
func TestRestartReplacesPredecessor(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("waits for the old process to be declared dead")
	}
	tc := &testCluster{t: t}
	a, b := tc.start("a", nil), tc.start("b", nil)
	tc.waitFor(a, "both", alive("a", "b"))
	require.NoError(t, b.Close())
	restarted := tc.start("b", func(c *Config) {
		c.Self.GRPC = "127.0.0.1:2"
		// The incarnation begins as the start time, so Gossip.supersede must raise it above the old process's.
		c.Self.Started = time.Now().Add(-30 * time.Second)
	})
	isNew := func(s *Membership) bool {
		m := s.Get("b")
		return m != nil && m.Alive && m.GRPC == "127.0.0.1:2"
	}
	tc.waitFor(a, "the new b", isNew)
	tc.waitFor(restarted, "itself", isNew)
	// Declaring the old process dead must not affect the new one.
	time.Sleep(5 * time.Second)
	tc.waitFor(a, "the new b", isNew)
	require.Len(t, a.Membership().Members, 2)
}

// Two partitions merge through a member that can reach both.
func TestRejoin(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	seed := tc.seed
	tc.seed = ""
	b := tc.start("b", func(c *Config) { c.Join = nil })
	tc.waitFor(b, "only itself", alive("b"))
	tc.waitFor(a, "only itself", alive("a"))
	c := tc.start("c", func(c *Config) { c.Join = []string{seed, b.Address(), "does-not-exist.invalid:1"} })
	for _, g := range []*Gossip{a, b, c} {
		tc.waitFor(g, "all members", alive("a", "b", "c"))
	}
}

// A seed that accepts connections but never responds must not delay joining the other seeds.
func TestJoinConcurrently(t *testing.T) {
	t.Parallel()
	const numSeeds = 3
	calls := make(chan int)
	done := make(chan struct{})
	wg := sync.WaitGroup{}
	hangingSeed := func() string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		wg.Go(func() {
			<-done
			l.Close()
		})
		wg.Go(func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				wg.Go(func() {
					<-done
					conn.Close()
				})
				report := func(change int) {
					select {
					case calls <- change:
					case <-done:
					}
				}
				report(1)
				_, _ = io.Copy(io.Discard, conn) // Blocks until the client disconnects.
				report(-1)
			}
		})
		return l.Addr().String()
	}
	join := []string{hangingSeed(), hangingSeed(), hangingSeed()}
	tc := &testCluster{t: t}
	tc.start("a", func(c *Config) { c.Join = join })
	deadline := time.After(3 * time.Minute)
	for open := 0; open < numSeeds; {
		select {
		case change := <-calls:
			open += change
		case <-deadline:
			t.Fatal("seeds were not dialed concurrently")
		}
	}
	close(done)
	wg.Wait()
}

func TestIncompatiblePeersIgnored(t *testing.T) {
	t.Parallel()
	old := randomSecret()
	next := randomSecret()
	secret := withSecrets(t, old)
	tc := &testCluster{t: t}
	a := tc.start("a", secret)
	strangers := map[string]*Gossip{
		"plain":  tc.start("plain", nil),
		"secret": tc.start("secret", withSecrets(t, next)),
		"cluster": tc.start("cluster", func(c *Config) {
			secret(c)
			c.Cluster = "another"
		}),
		"bucket": tc.start("bucket", func(c *Config) {
			secret(c)
			c.Self.Bucket = 1
		}),
	}
	tc.waitFor(a, "the foreign ingester", func(s *Membership) bool { return slices.Equal(s.Foreign, []string{"bucket"}) })
	tc.waitFor(strangers["bucket"], "a", func(s *Membership) bool { return slices.Contains(s.Foreign, "a") })
	// During a rotation, members with both secrets interoperate regardless of their order.
	b := tc.start("b", withSecrets(t, old, next))
	tc.waitFor(b, "a", func(s *Membership) bool { return s.Get("a") != nil })
	c := tc.start("c", func(c *Config) {
		withSecrets(t, next, old)(c)
		c.Join = []string{b.Address()}
	})
	tc.waitFor(c, "b", func(s *Membership) bool { return s.Get("b") != nil })
	tc.waitFor(b, "c", func(s *Membership) bool { return s.Get("c") != nil })
	for name, g := range strangers {
		<-g.Joined()
		require.Nil(t, a.Membership().Get(name), name)
		require.Nil(t, g.Membership().Get("a"), name)
		// With another bucket, the join itself succeeds. Only then does NotifyAlive reject the members.
		require.Equal(t, name != "bucket", g.SawIncompatiblePeer(), name)
	}
}

func TestConfigValidate(t *testing.T) {
	t.Parallel()
	good := func() Config {
		c := DefaultConfig()
		c.Self.Name = "a"
		c.Listen = "127.0.0.1:0"
		return c
	}
	c := good()
	require.NoError(t, c.validate())
	long := strings.Repeat("x", 200)
	for _, tc := range []struct {
		wantErr string
		change  func(*Config)
	}{
		{"name is empty", func(c *Config) { c.Self.Name = "" }},
		{"contains a slash", func(c *Config) { c.Self.Name = "a/b" }},
		{"too long", func(c *Config) {
			c.Self.Name = long
			c.Self.Zone = long
		}},
		{`address ""`, func(c *Config) { c.Listen = "" }},
		{"invalid port", func(c *Config) { c.Listen = "127.0.0.1:http" }},
		{"invalid join address", func(c *Config) { c.Join = []string{"host"} }},
	} {
		t.Run(tc.wantErr, func(t *testing.T) {
			c := good()
			tc.change(&c)
			require.ErrorContains(t, c.validate(), tc.wantErr)
		})
	}
	_, err := ParseRole("ingester, bogus")
	require.ErrorContains(t, err, `role " bogus"`)
	r, err := ParseRole("ingester, compactor")
	require.NoError(t, err)
	require.Equal(t, Ingester|Compactor, r)
}

// Repeated joins with the wrong secret are logged once on each side.
func TestLogRateLimit(t *testing.T) {
	t.Parallel()
	var seedLog, joinerLog syncBuffer
	logTo := func(b *syncBuffer) *slog.Logger { return slog.New(slog.NewTextHandler(b, nil)) }
	tc := &testCluster{t: t}
	a := tc.startWith("a", logTo(&seedLog), withSecrets(t, randomSecret()))
	b := tc.startWith("b", logTo(&joinerLog), withSecrets(t, randomSecret()))
	const rejection = "tls: bad certificate"
	require.Eventually(t, func() bool {
		return strings.Contains(joinerLog.String(), "cannot join") && strings.Contains(seedLog.String(), rejection)
	}, time.Minute, 10*time.Millisecond)
	time.Sleep(2 * time.Second) // Allow several more attempts.
	require.NoError(t, b.Close())
	require.NoError(t, a.Close())
	require.Equal(t, 1, strings.Count(joinerLog.String(), "cannot join"), joinerLog.String())
	require.Contains(t, joinerLog.String(), "certificate signed by unknown authority")
	require.Contains(t, joinerLog.String(), "address="+tc.seed)
	require.Equal(t, 1, strings.Count(seedLog.String(), rejection), seedLog.String())
}

// syncBuffer is a buffer that is safe for concurrent use.
type syncBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

func FuzzDecode(f *testing.F) {
	s := Meta{
		Name: "ingester-0", Zone: "z", Host: "h", Roles: Ingester, GRPC: "10.0.0.1:9434",
		Held: slots.All(), PendingUploads: 7, Started: time.UnixMilli(5),
	}
	f.Add(s.encode())
	s.State = Leaving
	s.FreshDisk = true
	s.DataLoss = true
	f.Add(s.encode())
	got, err := decode(s.encode())
	require.NoError(f, err)
	require.Equal(f, s, got)
	s.ReadOnly = true
	got, err = decode(append(s.encode(), "future fields"...))
	require.NoError(f, err)
	require.Equal(f, s, got)
	s.ReadOnly = false
	_, err = decode(s.encode()[:len(s.encode())-1])
	require.Error(f, err, "truncated metadata")
	s.Version = strings.Repeat("v", 255)
	f.Add(s.encode())
	got, err = decode(s.encode())
	require.NoError(f, err, "maximum string length")
	require.Equal(f, s, got)
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := decode(b)
		if err != nil {
			return
		}
		decoded, err := decode(s.encode())
		require.NoError(t, err)
		require.Equal(t, s, decoded)
	})
}

func FuzzDecodeLeaveRecords(f *testing.F) {
	now := time.Unix(1_800_000_000, 0)
	left := map[uint64]leaveRecord{1: {"a", now}, 1 << 60: {"distributor-7", now.Add(-time.Minute)}}
	f.Add(encodeLeaveRecords(left, now))
	got, err := decodeLeaveRecords(encodeLeaveRecords(left, now), now)
	require.NoError(f, err)
	require.Equal(f, left, got)
	left[3] = leaveRecord{"expired", now.Add(-2 * maxSyncedLeaveAge)}
	got, err = decodeLeaveRecords(encodeLeaveRecords(left, now), now)
	require.NoError(f, err)
	require.Len(f, got, 2)
	f.Fuzz(func(t *testing.T, b []byte) {
		left, err := decodeLeaveRecords(b, now)
		if err != nil {
			return
		}
		decoded, err := decodeLeaveRecords(encodeLeaveRecords(left, now), now)
		require.NoError(t, err)
		for process, rec := range decoded {
			require.Equal(t, left[process], rec)
		}
	})
}

func TestInvalidMetadata(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	a := tc.start("a", nil)
	// The last one is well-formed, but names another member than the node does.
	for _, meta := range [][]byte{nil, {1}, bytes.Repeat([]byte{7}, 400), (&Meta{Name: "b"}).encode()} {
		n := node(&Meta{Name: "z"})
		n.Meta = meta
		require.Error(t, delegate{a}.NotifyAlive(n))
		delegate{a}.NotifyJoin(n) // Memberlist would not call this after a rejection, but it must be harmless.
		delegate{a}.NotifyLeave(n)
	}
	require.NoError(t, a.Update(func(s *Meta) { s.Zone = "updated" }))
	tc.waitFor(a, "a later membership", func(s *Membership) bool {
		return s.Get("a") != nil && s.Get("a").Zone == "updated"
	})
	require.Len(t, a.Membership().Members, 1)
}

// TestConverge logs how long joins, updates and failures take to reach 300 members.
func TestConverge(t *testing.T) {
	n := 300
	settle := 30 * time.Second
	timings := func(c *Config) { // As in production.
		c.Fast = false
		c.rejoinInterval = 15 * time.Second
	}
	if testing.Short() {
		t.Parallel()
		n = 4
		settle = 0
		timings = nil
	}
	tc := &testCluster{t: t}
	start := time.Now()
	members := []*Gossip{tc.start("m0", timings)}
	for i := 1; i < n; i++ {
		members = append(members, tc.start(fmt.Sprintf("m%d", i), timings))
	}
	started := time.Now()
	waitAll := func(cond func(*Membership) bool) {
		for _, g := range members {
			tc.waitFor(g, "all members", cond)
		}
	}
	waitAll(func(s *Membership) bool { return len(s.Members) == n })
	t.Logf("%d members converged %.1f s after the first start, %.1f s after the last",
		n, time.Since(start).Seconds(), time.Since(started).Seconds())

	change := func(when string, held slots.Set) {
		start := time.Now()
		require.NoError(t, members[0].Update(func(s *Meta) { s.Held = held }))
		waitAll(func(s *Membership) bool { return s.Get("m0").Held == held })
		t.Logf("%s: slot update propagated in %.1f s", when, time.Since(start).Seconds())
	}
	// Join messages are still circulating at this point.
	change("immediately", slots.Of(7))
	time.Sleep(settle)
	change(fmt.Sprint(settle, " later"), slots.Of(7, 8))
	victim := members[rand.IntN(n-1)+1]

	t.Cleanup(func() {
		var wg sync.WaitGroup
		for _, g := range members {
			wg.Go(func() { g.Close() })
		}
		wg.Wait()
	})
	start = time.Now()
	require.NoError(t, victim.Close())
	for _, g := range members {
		if g != victim {
			tc.waitFor(g, "failure detection", func(s *Membership) bool { return !s.Get(victim.self.Name).Alive })
		}
	}
	t.Logf("failure propagated in %.1f s", time.Since(start).Seconds())
}

func node(s *Meta) *memberlist.Node {
	return &memberlist.Node{Name: s.Name + "/0", Addr: net.IPv4(127, 0, 0, 1), Port: 1, Meta: s.encode()}
}

// Peers keep using the process that has claimed a name, and only the newcomer sees a rival, whatever its clock says.
func TestNewcomerHasRival(t *testing.T) {
	t.Parallel()
	for _, ahead := range []time.Duration{-time.Hour, time.Hour} {
		tc := &testCluster{t: t}
		holder := tc.start("b", func(c *Config) { c.Self.Process = 2 })
		require.NoError(t, holder.broadcast(time.Second))
		newcomer := tc.start("b", func(c *Config) {
			// The lower process ID would win a tie in Meta.precedes. Starting keeps tc.start from claiming the name.
			c.Self.Process = 1
			c.Self.State = Starting
			c.Self.Started = time.Now().Add(ahead)
		})
		<-newcomer.Joined()
		require.Len(t, newcomer.Rivals(), 1)
		peer := tc.start("a", func(c *Config) { c.Join = []string{newcomer.Address()} })
		<-peer.Joined()
		tc.waitFor(holder, "the peer", alive("a", "b"))
		require.Empty(t, holder.Rivals())
		require.EqualValues(t, 2, holder.Membership().Get("b").Process)
	}
}
