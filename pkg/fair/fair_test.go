package fair

import (
	"context"
	"math"
	"strings"
	"testing"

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

// With a limit of 80, a principal below its share may raise the total to 90, and a tenant below its share to 100.
func TestQuota(t *testing.T) {
	var q Quota
	flood := q.Open(id("a/x"))
	require.Equal(t, 80, takeAll(flood, 80), "a client that is alone gets everything")
	neighbor := q.Open(id("a/y"))
	require.Equal(t, 10, takeAll(neighbor, 80), "another principal may overdraw by an eighth")
	require.Zero(t, takeAll(q.Open(id("a/z")), 80), "more principals give a tenant no more")
	other := q.Open(id("b"))
	require.Equal(t, 10, takeAll(other, 80), "another tenant may overdraw by a second eighth")

	// What the flood releases goes to the others, up to their shares.
	flood.Add(-20)
	require.Zero(t, takeAll(flood, 80))
	flood.Add(-20)
	// The total is now 60. Tenant b holds 10, and may overdraw until it has its share of 80/2.
	require.Equal(t, 30, takeAll(other, 80))
	require.EqualValues(t, 90, q.Used())

	for _, a := range []*Account{flood, neighbor, other} {
		a.Add(-a.Used())
		a.Close()
	}
	// The account a/z is still open.
	require.Len(t, q.tenants, 1)
	require.True(t, q.Open(id("c")).Take(math.MaxInt64, math.MaxInt64))
}

// grantOrder queues the clients at a full gate, and returns the order in which they would be granted a slot.
func grantOrder(clients ...string) (order []string) {
	g := NewGate(1, nil)
	// No request is granted on arrival, so that all are queued before the loop below grants them by hand.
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

// Tenants take turns, and so do the principals within a tenant.
func TestQueueOrder(t *testing.T) {
	require.Equal(t, strings.Fields("a b c a b a a"), grantOrder(strings.Fields("a a a a b b c")...))
	require.Equal(t, strings.Fields("a/x b a/y b a/x b a/x"), grantOrder(strings.Fields("a/x a/x a/x a/y b b b")...))
}

func TestGate(t *testing.T) {
	// This is the limit per tenant, where 0 means none.
	limit := 0
	g := NewGate(8, func(string) int { return limit })
	request := func(client string, n int) (slots []*Slot, granted int) {
		for range n {
			s := g.Request(id(client))
			slots = append(slots, s)
			if s.Granted() {
				granted++
			}
		}
		return slots, granted
	}
	flood, granted := request("a", 100)
	require.Equal(t, 8, granted)
	// A tenant below its share may overdraw by two eighths of the 8 slots.
	other, granted := request("b", 3)
	require.Equal(t, 2, granted, "another tenant does not wait for the flood")
	// This leaves 9 slots in use, which is above the limit. Only b, with 2 of its share of 4, may take the tenth.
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

// "1|fleet" is a query of the tenants 1 and fleet. Pairing fleet with ever new tenants must not gain it more.
func TestSeveralTenantsAreEachCharged(t *testing.T) {
	var q Quota
	require.Equal(t, 80, takeAll(q.Open(id("1|fleet")), 80))
	require.Equal(t, 10, takeAll(q.Open(id("2|fleet")), 80), "this is only the overdraft within a tenant")
	require.Zero(t, takeAll(q.Open(id("3|fleet")), 80))
	require.Equal(t, 10, takeAll(q.Open(id("other")), 80))
	require.EqualValues(t, 90, q.Open(id("fleet")).TenantUsed())

	g := NewGate(10, func(tenant string) int {
		if tenant == "b" {
			return 1
		}
		return 0
	})
	first := g.Request(id("a|b"))
	second := g.Request(id("a|b"))
	third := g.Request(id("b"))
	require.True(t, first.Granted())
	require.False(t, second.Granted())
	require.False(t, third.Granted())
	first.Release()
	require.NotEqual(t, second.Granted(), third.Granted())
}

func TestAcquireLeavesTheQueueWhenItGivesUp(t *testing.T) {
	g := NewGate(1, nil)
	release, err := g.Acquire(t.Context())
	require.NoError(t, err)

	canceled, cancel := context.WithCancel(t.Context())
	cancel()
	_, err = g.Acquire(canceled)
	require.ErrorIs(t, err, context.Canceled)

	next := g.Request(Client{})
	require.False(t, next.Granted())
	release()
	require.True(t, next.Granted())
}
