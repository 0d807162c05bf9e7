package fair

import (
	"context"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// id parses "tenant" or "tenant/principal".
func id(s string) Client {
	name, principal, _ := strings.Cut(s, "/")
	return Client{Tenant: name, Principal: principal}
}

func takeAll(a *Account, limit int64) (n int) {
	for a.Take(1, limit) {
		n++
	}
	return n
}

func TestQuota(t *testing.T) {
	var q Quota
	flood := q.Open(id("a/x"))
	require.Equal(t, 80, takeAll(flood, 80), "a client that is alone gets everything")
	neighbor := q.Open(id("a/y"))
	require.Equal(t, 10, takeAll(neighbor, 80))
	require.Zero(t, takeAll(q.Open(id("a/z")), 80), "more principals give a tenant no more")
	other := q.Open(id("b"))
	require.Equal(t, 10, takeAll(other, 80))

	// What the flood releases goes to the others, up to their shares.
	flood.Add(-20)
	require.Zero(t, takeAll(flood, 80))
	flood.Add(-20)
	require.Equal(t, 30, takeAll(other, 80))
	require.EqualValues(t, 90, q.Used())

	for _, a := range []*Account{flood, neighbor, other} {
		a.Add(-a.Used())
		a.Close()
	}
	require.Len(t, q.tenants, 1)
	require.True(t, q.Open(id("c")).Take(math.MaxInt64, math.MaxInt64))
}

// grantOrder queues the clients at a full gate, and returns the order in which they would be granted a slot.
func grantOrder(clients ...string) (order []string) {
	g := NewGate(1, nil)
	g.quota.used.Add(10) // Rules out an overdraft.
	waiting := map[*Slot]string{}
	for _, c := range clients {
		waiting[g.Request(id(c))] = c
	}
	for len(waiting) > 0 {
		s := g.queue.next(func(*Slot) bool { return true })
		g.grant(s)
		order = append(order, waiting[s])
		delete(waiting, s)
		s.Release()
	}
	return order
}

func TestQueueOrder(t *testing.T) {
	require.Equal(t, strings.Fields("a b c a b a a"), grantOrder(strings.Fields("a a a a b b c")...))
	require.Equal(t, strings.Fields("a/x b a/y b a/x b a/x"), grantOrder(strings.Fields("a/x a/x a/x a/y b b b")...))
}

func TestGate(t *testing.T) {
	limit := 0
	g := NewGate(8, func(string) int { return limit })
	request := func(client string, n int) (slots []*Slot, granted int) {
		for range n {
			s := g.Request(id(client))
			if slots = append(slots, s); s.Granted() {
				granted++
			}
		}
		return slots, granted
	}
	flood, granted := request("a", 100)
	require.Equal(t, 8, granted)
	other, granted := request("b", 3)
	require.Equal(t, 2, granted, "another tenant does not wait for the flood")
	flood[0].Release()
	require.True(t, other[2].Granted())
	require.False(t, flood[8].Granted())

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	require.ErrorIs(t, flood[99].Wait(ctx), context.Canceled)
	for _, s := range append(flood[1:], other...) {
		s.Release()
	}
	require.Zero(t, g.quota.Used())
	require.Empty(t, g.quota.tenants)

	limit = 2
	_, granted = request("a", 3)
	require.Equal(t, 2, granted)
}

// simulation runs tasks on a fake clock, with sleeping in place of computation.
type simulation struct {
	*Scheduler
	ctx           context.Context
	wg            sync.WaitGroup
	running, peak atomic.Int64
}

func simulate(t *testing.T, procs int, f func(*testing.T, *simulation)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		s := &simulation{Scheduler: NewScheduler(procs), ctx: ctx}
		defer time.Sleep(time.Second) // For the last tick.
		defer s.wg.Wait()
		defer cancel()
		f(t, s)
	})
}

// flood runs endless tasks with the given goroutines each, which yield after each step. It returns the time computed.
func (s *simulation) flood(c Client, tasks, width int, step time.Duration) *atomic.Int64 {
	var computed atomic.Int64
	for range tasks {
		ctx, task := s.Begin(s.ctx, c)
		context.AfterFunc(ctx, task.End)
		for range width {
			Fork(ctx)
		}
		for range width {
			s.wg.Go(func() {
				for Yield(ctx) == nil {
					for n := s.running.Add(1); n > s.peak.Load(); {
						s.peak.Store(n)
					}
					time.Sleep(step)
					s.running.Add(-1)
					computed.Add(int64(step))
				}
			})
		}
	}
	return &computed
}

// cores returns the processors that each counter accounts for on average, once the scheduler has settled.
func cores(counters ...*atomic.Int64) (result []float64) {
	time.Sleep(time.Second)
	for _, c := range counters {
		c.Store(0)
	}
	time.Sleep(time.Second)
	for _, c := range counters {
		result = append(result, time.Duration(c.Load()).Seconds())
	}
	return result
}

// wait returns how long a new task waits for its first turn.
func (s *simulation) wait(c Client) time.Duration {
	start := time.Now()
	ctx, task := s.Begin(s.ctx, c)
	defer task.End()
	_ = Yield(ctx)
	return time.Since(start)
}

const step = time.Millisecond

func TestOneTenantIsNotDelayed(t *testing.T) {
	simulate(t, 4, func(t *testing.T, s *simulation) {
		reads, writes := s.flood(id("a/x"), 10, 1, step), s.flood(Client{"a", "y", true}, 10, 1, step)
		require.InDeltaSlice(t, []float64{10, 10}, cores(reads, writes), .1)
	})
}

func TestFloodLeavesAProcessorIdle(t *testing.T) {
	for _, width := range []int{1, 3} {
		simulate(t, 4, func(t *testing.T, s *simulation) {
			flood := s.flood(id("a"), 10, width, step)
			require.Zero(t, s.wait(id("b")))
			require.InDelta(t, 3, cores(flood)[0], .1)
			require.Zero(t, s.wait(id("b")))
			for name, want := range map[string]int{"a": 3, "b": 4} {
				ctx, task := s.Begin(s.ctx, id(name))
				require.Equal(t, want, Parallelism(ctx, 4))
				task.End()
			}

			s.mu.Lock()
			s.clients[id("b")].changed = time.Now().Add(-activeFor)
			s.mu.Unlock()
			require.InDelta(t, 10*width, cores(flood)[0], .5, "the flood is alone again")
		})
	}
}

// The number of tasks and the length of their turns make no difference.
func TestFloodsShareAllProcessors(t *testing.T) {
	simulate(t, 4, func(t *testing.T, s *simulation) {
		x, y := s.flood(id("a/x"), 40, 1, 5*step), s.flood(id("a/y"), 10, 1, step)
		writes := s.flood(Client{Tenant: "b", Write: true}, 10, 1, step)
		require.InDeltaSlice(t, []float64{1, 1, 2}, cores(x, y, writes), .1)
	})
	simulate(t, 1, func(t *testing.T, s *simulation) {
		a, b := s.flood(id("a"), 30, 1, 10*step), s.flood(id("b"), 10, 1, step)
		require.InDeltaSlice(t, []float64{.5, .5}, cores(a, b), .05)
	})
}

func TestWorkThatCannotYieldDelaysOnlyItsClient(t *testing.T) {
	simulate(t, 2, func(t *testing.T, s *simulation) {
		s.wait(id("light"))
		s.flood(id("a"), 10, 1, abandonAfter/2)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 1, s.peak.Load())
		require.InDelta(t, 1, cores(s.flood(id("b"), 10, 1, step))[0], .1)
	})
}

func TestBlockedTaskLosesItsTurn(t *testing.T) {
	for want, block := range map[time.Duration]func(context.Context){
		0: Idle, overdueAfter: Stream, abandonAfter: func(context.Context) {},
	} {
		simulate(t, 2, func(t *testing.T, s *simulation) {
			s.wait(id("light"))
			ctx, task := s.Begin(s.ctx, id("a"))
			defer task.End()
			require.NoError(t, Yield(ctx))
			block(ctx)
			require.Equal(t, want, s.wait(id("a")))
		})
	}
}

func TestSeveralTenantsAreEachCharged(t *testing.T) {
	var q Quota
	require.Equal(t, 80, takeAll(q.Open(id("1|fleet")), 80))
	require.Equal(t, 10, takeAll(q.Open(id("2|fleet")), 80), "this is only the overdraft within a tenant")
	require.Zero(t, takeAll(q.Open(id("3|fleet")), 80))
	require.Equal(t, 10, takeAll(q.Open(id("other")), 80))
	require.EqualValues(t, 90, q.Open(id("fleet")).TenantUsed())

	g := NewGate(10, func(tenant string) int { return map[string]int{"b": 1}[tenant] })
	first, second, third := g.Request(id("a|b")), g.Request(id("a|b")), g.Request(id("b"))
	require.Equal(t, []bool{true, false, false}, []bool{first.Granted(), second.Granted(), third.Granted()})
	first.Release()
	require.NotEqual(t, second.Granted(), third.Granted())
}
