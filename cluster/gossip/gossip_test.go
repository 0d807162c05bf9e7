package gossip

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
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

// A probe that memberlist has begun outlives its Shutdown by a timeout of ten seconds.
func TestMain(m *testing.M) {
	leaks.Main(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

// world starts members on loopback that know each other by seed.
type world struct {
	t    *testing.T
	seed string
	mu   sync.Mutex
	all  []*Gossip
}

func (w *world) start(name string, change func(*Config)) *Gossip {
	w.t.Helper()
	return w.startWith(name, slog.New(slog.DiscardHandler), change)
}

func (w *world) startWith(name string, log *slog.Logger, change func(*Config)) *Gossip {
	w.t.Helper()
	c := DefaultConfig()
	c.Self = Self{Name: name, Roles: Ingester, State: Active, Host: name, GRPC: "127.0.0.1:1"}
	c.Listen, c.Fast, c.RejoinInterval = "127.0.0.1:0", true, 300*time.Millisecond
	if w.seed != "" {
		c.Join = []string{w.seed}
	}
	if change != nil {
		change(&c)
	}
	g, err := Start(c, log, nil, time.Now)
	require.NoError(w.t, err)
	if w.seed == "" {
		w.seed = g.Address()
	}
	w.mu.Lock()
	w.all = append(w.all, g)
	w.mu.Unlock()
	w.t.Cleanup(func() { g.Close() })
	return g
}

// see waits until g's list satisfies is.
func (w *world) see(g *Gossip, what string, is func(*Snapshot) bool) {
	w.t.Helper()
	deadline := time.After(3 * time.Minute) // a message that is lost is made good by a sync every half minute
	for {
		s := g.Snapshot()
		if is(s) {
			return
		}
		select {
		case <-s.Superseded():
		case <-deadline:
			w.t.Fatalf("%s does not see %s: %d members, %s", g.self.Name, what, len(s.Members), brief(s))
		}
	}
}

// brief names the first members of a list.
func brief(s *Snapshot) (text string) {
	for _, m := range s.Members[:min(10, len(s.Members))] {
		text += fmt.Sprintf("%s (%s, alive %v, generation %d, held %d) ", m.Name, m.State, m.Alive, m.Generation, m.Held.Len())
	}
	return text
}

func alive(names ...string) func(*Snapshot) bool {
	return func(s *Snapshot) bool {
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

func TestMembersFindEachOther(t *testing.T) {
	w := &world{t: t}
	a := w.start("a", nil)
	b := w.start("b", func(c *Config) { c.Self.Zone, c.Self.Roles = "z2", Querier|Distributor })
	c := w.start("c", nil)
	for _, g := range []*Gossip{a, b, c} {
		w.see(g, "all", alive("a", "b", "c"))
	}
	m := a.Snapshot().Get("b")
	require.Equal(t, "z2", m.Zone)
	require.Equal(t, "distributor,querier", m.Roles.String())
	require.Nil(t, a.Snapshot().Get("d"))

	held := slots.Of(3, 1023)
	require.NoError(t, b.Update(func(s *Self) { s.Held, s.State, s.Name = held, Leaving, "other" }))
	for _, g := range []*Gossip{a, c} {
		w.see(g, "b's slots", func(s *Snapshot) bool { m := s.Get("b"); return m != nil && m.Held == held && m.State == Leaving })
	}
	require.ErrorContains(t, b.Update(func(s *Self) { s.Zone = strings.Repeat("z", 300) }), "255 are allowed")
}

// One that vanishes stays in the list; one that says good-bye does not, and nobody brings
// it back.
func TestVanishedAndLeft(t *testing.T) {
	w := &world{t: t}
	a, b, c := w.start("a", nil), w.start("b", nil), w.start("c", nil)
	w.see(a, "all", alive("a", "b", "c"))
	w.see(b, "all", alive("a", "b", "c"))
	require.NoError(t, c.Close())
	for _, g := range []*Gossip{a, b} {
		w.see(g, "that c is lost", func(s *Snapshot) bool { m := s.Get("c"); return m != nil && !m.Alive })
	}
	require.NoError(t, b.Leave(context.Background()))
	w.see(a, "that b left", func(s *Snapshot) bool { return s.Get("b") == nil })

	// What others may still tell of b.
	ghost := b.self
	ghost.State = Active
	require.ErrorContains(t, delegate{a}.NotifyAlive(node(&ghost)), "it has left")
	back := w.start("b", nil)
	w.see(a, "b again", alive("a", "b"))
	w.see(back, "c, which is lost, only from those who were there", func(s *Snapshot) bool { return s.Get("a") != nil })
}

// A member that leaves does not wait for what it has said already.
func TestAGoodByeIsSaidOnce(t *testing.T) {
	w := &world{t: t}
	a := w.start("a", nil)
	for range 3 {
		var log written
		b := w.startWith("b", slog.New(slog.NewTextHandler(&log, nil)), nil)
		w.see(a, "b", alive("a", "b"))
		w.see(b, "a", alive("a", "b"))
		require.NoError(t, b.Leave(context.Background()))
		w.see(a, "that b left", func(s *Snapshot) bool { return s.Get("b") == nil })
		require.NotContains(t, log.String(), "has not reached others yet")
		require.NotContains(t, log.String(), "may have heard the good-bye")
	}
}

// Who misses a good-bye is told of it later.
func TestAGoodByeThatWasMissed(t *testing.T) {
	w := &world{t: t}
	a, b, c := w.start("a", nil), w.start("b", nil), w.start("c", nil)
	w.see(a, "all", alive("a", "b", "c"))
	w.see(c, "all", alive("a", "b", "c"))
	require.NoError(t, b.Leave(context.Background()))
	w.see(a, "that b left", func(s *Snapshot) bool { return s.Get("b") == nil })
	w.see(c, "that b left", func(s *Snapshot) bool { return s.Get("b") == nil })

	c.mu.Lock()
	before := c.Snapshot()
	delete(c.members.left, b.self.Process)
	c.members.known[b.self.Process] = Member{Self: b.self, Since: time.Now()}
	c.publish()
	c.mu.Unlock()
	w.see(c, "b again, as lost, be it for a moment", func(s *Snapshot) bool { return s != before })
	w.see(c, "that b left", func(s *Snapshot) bool { return s.Get("b") == nil && !s.Left["b"].IsZero() })
}

// A process that comes back has its place at once, at another address, and with a clock that
// went back, whatever others believe of the one before.
func TestRestartTakesThePlace(t *testing.T) {
	w := &world{t: t}
	a, b := w.start("a", nil), w.start("b", nil)
	w.see(a, "both", alive("a", "b"))
	require.NoError(t, b.Close())
	again := w.start("b", func(c *Config) {
		c.Self.GRPC, c.Self.Generation = "127.0.0.1:2", 5
	})
	isNew := func(s *Snapshot) bool { m := s.Get("b"); return m != nil && m.Alive && m.GRPC == "127.0.0.1:2" }
	w.see(a, "the new b", isNew)
	w.see(again, "itself", isNew)
	// The old one is declared dead meanwhile: it must not take the new one along.
	time.Sleep(5 * time.Second)
	w.see(a, "the new b", isNew)
	require.Len(t, a.Snapshot().Members, 2)
}

// Parts that were cut off from each other find together again.
func TestRejoin(t *testing.T) {
	w := &world{t: t}
	a := w.start("a", nil)
	seed := w.seed
	w.seed = ""
	b := w.start("b", func(c *Config) { c.Join = nil })
	w.see(b, "itself alone", alive("b"))
	w.see(a, "itself alone", alive("a"))
	c := w.start("c", func(c *Config) { c.Join = []string{seed, b.Address(), "does-not-exist.invalid:1"} })
	for _, g := range []*Gossip{a, b, c} {
		w.see(g, "all", alive("a", "b", "c"))
	}
}

// Who accepts a connection and never says a word holds up nobody: all of them are waited for at one time.
func TestMembersAreJoinedSideBySide(t *testing.T) {
	const mutes = 3
	calls, over, everybody := make(chan int), make(chan struct{}), sync.WaitGroup{}
	mute := func() string {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		everybody.Go(func() { <-over; l.Close() })
		everybody.Go(func() {
			for {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				everybody.Go(func() { <-over; conn.Close() })
				tell := func(change int) {
					select {
					case calls <- change:
					case <-over:
					}
				}
				tell(1)
				_, _ = io.Copy(io.Discard, conn) // until the other side gives up
				tell(-1)
			}
		})
		return l.Addr().String()
	}
	join := []string{mute(), mute(), mute()}
	w := &world{t: t}
	w.start("a", func(c *Config) { c.Join = join })
	deadline := time.After(3 * time.Minute)
	for open := 0; open < mutes; {
		select {
		case change := <-calls:
			open += change
		case <-deadline:
			t.Fatal("one after the other")
		}
	}
	close(over)
	everybody.Wait()
}

func TestStrangersAreNotHeard(t *testing.T) {
	key, other := bytes.Repeat([]byte{1}, 32), bytes.Repeat([]byte{2}, 32)
	w := &world{t: t}
	a := w.start("a", func(c *Config) { c.Keys = [][]byte{key} })
	for name, change := range map[string]func(*Config){
		"plain":   nil,
		"another": func(c *Config) { c.Keys = [][]byte{other} },
		"cluster": func(c *Config) { c.Keys, c.Cluster = [][]byte{key}, "another" },
	} {
		w.start(name, change)
	}
	// A key is being changed: who knows both hears all, whichever it speaks.
	b := w.start("b", func(c *Config) { c.Keys = [][]byte{key, other} })
	w.see(b, "a", func(s *Snapshot) bool { return s.Get("a") != nil })
	c := w.start("c", func(c *Config) { c.Keys, c.Join = [][]byte{other, key}, []string{b.Address()} })
	w.see(c, "b", func(s *Snapshot) bool { return s.Get("b") != nil })
	w.see(b, "c", func(s *Snapshot) bool { return s.Get("c") != nil })
	time.Sleep(time.Second)
	for _, name := range []string{"plain", "another", "cluster"} {
		require.Nil(t, a.Snapshot().Get(name), name)
	}
}

func TestConfigIsChecked(t *testing.T) {
	good := func() Config {
		c := DefaultConfig()
		c.Self.Name, c.Listen = "a", "127.0.0.1:0"
		return c
	}
	c := good()
	require.NoError(t, c.Validate())
	for fault, change := range map[string]func(*Config){
		"has no name":      func(c *Config) { c.Self.Name = "" },
		"contains a slash": func(c *Config) { c.Self.Name = "a/b" },
		"are allowed":      func(c *Config) { c.Self.Name, c.Self.Zone = strings.Repeat("n", 200), strings.Repeat("z", 200) },
		`address ""`:       func(c *Config) { c.Listen = "" },
		"is no port":       func(c *Config) { c.Listen = "127.0.0.1:http" },
		"to join":          func(c *Config) { c.Join = []string{"host"} },
		"key of 5 bytes":   func(c *Config) { c.Keys = [][]byte{[]byte("12345")} },
		"positive":         func(c *Config) { c.ForgetAfter = 0 },
	} {
		c := good()
		change(&c)
		require.ErrorContains(t, c.Validate(), fault)
	}
	_, err := ParseRole("ingester, cook")
	require.ErrorContains(t, err, `role " cook"`)
	r, err := ParseRole("ingester, compactor")
	require.NoError(t, err)
	require.Equal(t, Ingester|Compactor, r)
}

// Who knocks each second with another key fills no log, and is told why it is not let in.
func TestFaultsAreSaidOnce(t *testing.T) {
	s, at := newSayings(), time.Unix(1000, 0)
	require.True(t, s.again("a", at))
	require.True(t, s.again("b", at))
	require.False(t, s.again("a", at.Add(59*time.Second)))
	require.True(t, s.again("a", at.Add(time.Minute)))
	for i := range 3 * mostSayings {
		s.again(fmt.Sprint(i), at)
	}
	require.LessOrEqual(t, len(s.last), mostSayings)
	require.Equal(t, "failed to receive: no key from=10.0.0.1", withoutPort("failed to receive: no key from=10.0.0.1:4711"))
	require.Equal(t, "suspect: 5", withoutPort("suspect: 5"))

	var theirs, ours written
	logTo := func(b *written) *slog.Logger { return slog.New(slog.NewTextHandler(b, nil)) }
	w := &world{t: t}
	a := w.startWith("a", logTo(&theirs), func(c *Config) { c.Keys = [][]byte{bytes.Repeat([]byte{1}, 32)} })
	b := w.startWith("b", logTo(&ours), func(c *Config) { c.Keys = [][]byte{bytes.Repeat([]byte{2}, 32)} })
	const undecipherable = "no installed keys could decrypt the message"
	require.Eventually(t, func() bool {
		return strings.Contains(ours.String(), "cannot join") && strings.Contains(theirs.String(), undecipherable)
	}, time.Minute, 10*time.Millisecond)
	time.Sleep(2 * time.Second) // some more tries
	require.NoError(t, b.Close())
	require.NoError(t, a.Close())
	require.Equal(t, 1, strings.Count(ours.String(), "cannot join"), ours.String())
	require.Contains(t, ours.String(), undecipherable)
	require.Contains(t, ours.String(), "address="+w.seed)
	require.Equal(t, 1, strings.Count(theirs.String(), undecipherable), theirs.String())
}

// written is a log that can be read while it is written.
type written struct {
	mu   sync.Mutex
	text strings.Builder
}

func (w *written) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.text.Write(p)
}

func (w *written) String() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.text.String()
}

func FuzzDecode(f *testing.F) {
	s := Self{Name: "ingester-0", Zone: "z", Host: "h", Roles: Ingester, GRPC: "10.0.0.1:9434", Held: slots.All(), Pending: 7, Started: time.UnixMilli(5)}
	f.Add(s.encode(nil))
	s.State, s.Fresh, s.Lost = Leaving, true, true
	f.Add(s.encode(nil))
	told, err := decode(s.encode(nil))
	require.NoError(f, err)
	require.Equal(f, s, told)
	s.Refuses = true
	told, err = decode(append(s.encode(nil), "what a later version says"...))
	require.NoError(f, err)
	require.Equal(f, s, told)
	s.Refuses = false
	told, err = decode(s.encode(nil)[:len(s.encode(nil))-1])
	require.NoError(f, err)
	require.Equal(f, s, told, "an older version says less")
	s.Version = strings.Repeat("v", 255)
	f.Add(s.encode(nil))
	told, err = decode(s.encode(nil))
	require.NoError(f, err, "no text is too long to count")
	require.Equal(f, s, told)
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := decode(b)
		if err != nil {
			return
		}
		again, err := decode(s.encode(nil))
		require.NoError(t, err)
		require.Equal(t, s, again)
	})
}

func FuzzDecodeFarewells(f *testing.F) {
	now := time.Unix(1_800_000_000, 0)
	left := map[uint64]farewell{1: {"a", now}, 1 << 60: {"distributor-7", now.Add(-time.Minute)}}
	f.Add(encodeFarewells(left, now))
	told, err := decodeFarewells(encodeFarewells(left, now), now)
	require.NoError(f, err)
	require.Equal(f, left, told)
	left[3] = farewell{"long ago", now.Add(-2 * farewellsAge)}
	told, err = decodeFarewells(encodeFarewells(left, now), now)
	require.NoError(f, err)
	require.Len(f, told, 2)
	f.Fuzz(func(t *testing.T, b []byte) {
		left, err := decodeFarewells(b, now)
		if err != nil {
			return
		}
		again, err := decodeFarewells(encodeFarewells(left, now), now)
		require.NoError(t, err)
		for process, f := range again {
			require.Equal(t, left[process], f)
		}
	})
}

func TestMetricsAndBadMembers(t *testing.T) {
	w := &world{t: t}
	a := w.start("a", nil)
	for _, meta := range [][]byte{nil, {1}, bytes.Repeat([]byte{7}, 400), (&Self{Name: "b"}).encode(nil)} {
		n := node(&Self{Name: "z"})
		n.Meta = meta
		require.Error(t, delegate{a}.NotifyAlive(n))
		delegate{a}.NotifyJoin(n) // it does not come so far; it must not do harm
		delegate{a}.NotifyLeave(n)
	}
	time.Sleep(50 * time.Millisecond)
	require.Len(t, a.Snapshot().Members, 1)
}

// TestConverge starts 30 members, or 300 (make gossip300), and tells how long it takes until each
// knows all, until all know of a change of one, and of one that is killed.
func TestConverge(t *testing.T) {
	n, settle := 30, time.Duration(0)
	if os.Getenv("VARVE_SOAK") != "" {
		n, settle = 300, 30*time.Second
	}
	w := &world{t: t}
	// Memberlist's own defaults: what a cluster has.
	slow := func(c *Config) { c.Fast, c.RejoinInterval = false, 15*time.Second }
	begin := time.Now()
	all := []*Gossip{w.start("m0", slow)}
	for i := 1; i < n; i++ {
		all = append(all, w.start(fmt.Sprintf("m%d", i), slow))
	}
	started := time.Now()
	know := func(is func(*Snapshot) bool) {
		for _, g := range all {
			w.see(g, "all", is)
		}
	}
	know(func(s *Snapshot) bool { return len(s.Members) == n })
	t.Logf("%d members know each other %.1f s after the first began to start, %.1f s after the last had", n, time.Since(begin).Seconds(), time.Since(started).Seconds())

	change := func(when string, held slots.Set) {
		begin := time.Now()
		require.NoError(t, all[0].Update(func(s *Self) { s.Held = held }))
		know(func(s *Snapshot) bool { return s.Get("m0").Held == held })
		t.Logf("%s, a change of slots is known to all after %.1f s", when, time.Since(begin).Seconds())
	}
	// The others still tell each other who began.
	change("at once", slots.Of(7))
	if settle > 0 {
		time.Sleep(settle)
		change(fmt.Sprint(settle, " later"), slots.Of(7, 8))
	}
	victim := all[rand.IntN(n-1)+1]

	t.Cleanup(func() {
		var all sync.WaitGroup
		for _, g := range w.all {
			all.Go(func() { g.Close() })
		}
		all.Wait()
	})
	begin = time.Now()
	require.NoError(t, victim.Close())
	for _, g := range all {
		if g != victim {
			w.see(g, "the loss", func(s *Snapshot) bool { return !s.Get(victim.self.Name).Alive })
		}
	}
	t.Logf("that one is lost is known to all after %.1f s", time.Since(begin).Seconds())
}

func node(s *Self) *memberlist.Node {
	return &memberlist.Node{Name: s.Name + "/0", Addr: net.IPv4(127, 0, 0, 1), Port: 1, Meta: s.encode(nil)}
}

// Of two that live under one name the older one is told to give way, also if both began at the same moment, and the younger one hears when it has.
func TestOfTwoWithOneNameTheYoungerStays(t *testing.T) {
	began := time.Now()
	for what, later := range map[string]time.Duration{"long after": time.Hour, "at the same moment": 0} {
		t.Run(what, func(t *testing.T) {
			w := &world{t: t}
			w.start("a", nil)
			older := w.start("b", func(c *Config) { c.Self.Process, c.Self.Started = 1, began.Add(-later) })
			younger := w.start("b", func(c *Config) { c.Self.Process, c.Self.Started = 2, began })
			var other Self
			select {
			case other = <-older.Younger():
			case <-time.After(3 * time.Minute):
				t.Fatal("the older one does not hear of the younger one")
			}
			require.Equal(t, uint64(2), other.Process)
			older.GiveWay(other)
			select {
			case other = <-younger.Older():
			case <-time.After(3 * time.Minute):
				t.Fatal("the younger one does not hear that the older one gave way")
			}
			require.Equal(t, uint64(1), other.Process)
			require.Empty(t, younger.Younger(), "exactly one stays")
			w.see(w.all[0], "the younger one", func(s *Snapshot) bool { m := s.Get("b"); return m != nil && m.Process == 2 })
		})
	}
}

// What others still tell of the process before ends nobody, whichever of the two clocks is behind, and whatever that one said last.
func TestARestartIsNoSecondProcess(t *testing.T) {
	for _, ahead := range []time.Duration{-time.Hour, time.Hour} {
		w := &world{t: t}
		b := w.start("b", nil)
		before := Self{Name: "b", Process: 7, Rival: 5, Started: time.Now().Add(ahead), State: Active}
		for generation := range uint64(3) {
			before.Generation = uint64(before.Started.UnixMilli()) + generation
			delegate{b}.NotifyUpdate(node(&before))
		}
		delegate{b}.NotifyLeave(node(&before))
		require.Empty(t, b.Younger())
		require.Empty(t, b.Older())
		w.see(b, "itself", func(s *Snapshot) bool { m := s.Get("b"); return m != nil && m.Process == b.self.Process })
	}
}
