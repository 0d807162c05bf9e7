package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
)

// leaseHistory applies events to a lease with a term of one minute.
type leaseHistory struct {
	lease Lease
	now   Instant
}

func (h *leaseHistory) wait(d time.Duration) {
	h.now = Instant{Uptime: h.now.Uptime + d, Wall: h.now.Wall.Add(d)}
}

func (h *leaseHistory) renew(r Renewal) {
	r.AskedAt = h.now
	r.EndedAt = h.now
	h.lease = h.lease.Renewed(r)
}

var unanimous = Renewal{Asked: 3, Granted: 3}

// keepAsking repeats a renewal for two terms.
func (h *leaseHistory) keepAsking(r Renewal) {
	for range 40 {
		h.wait(3 * time.Second)
		h.renew(r)
	}
}

func (h *leaseHistory) returnAfter(d time.Duration) {
	h.wait(d)
	h.renew(unanimous)
}

func (h *leaseHistory) catchUp(succeeded bool) { h.lease = h.lease.CaughtUp(h.lease, succeeded) }

func TestLease(t *testing.T) {
	for _, tc := range []struct {
		name   string
		events func(*leaseHistory) // They follow a successful renewal.
		want   Staleness
	}{
		{"two of three ingesters", func(h *leaseHistory) { h.keepAsking(Renewal{Asked: 3, Granted: 2}) }, Current},
		{"half of the ingesters", func(h *leaseHistory) { h.keepAsking(Renewal{Asked: 4, Granted: 2}) }, Current},
		{"the only ingester", func(h *leaseHistory) { h.keepAsking(Renewal{Asked: 1, Granted: 1}) }, Current},
		{"minority", func(h *leaseHistory) { h.keepAsking(Renewal{Asked: 3, Granted: 1}) }, Stale},
		{"no ingester", func(h *leaseHistory) { h.keepAsking(Renewal{}) }, Stale},
		{"short pause", func(h *leaseHistory) { h.wait(doubtAfter) }, Doubtful},
		{"long pause", func(h *leaseHistory) { h.wait(time.Minute) }, Stale},
		{"a renewal does not make up for a pause", func(h *leaseHistory) { h.returnAfter(time.Minute) }, Stale},
		{"a short pause does not hide a long one", func(h *leaseHistory) {
			h.returnAfter(time.Minute)
			h.returnAfter(doubtAfter)
		}, Stale},
		{"pause while the answers are on their way", func(h *leaseHistory) {
			r := unanimous
			r.AskedAt = h.now
			h.wait(time.Minute)
			r.EndedAt = h.now
			h.lease = h.lease.Renewed(r)
			h.catchUp(true)
		}, Stale},
		{"caught up", func(h *leaseHistory) {
			h.returnAfter(time.Minute)
			h.catchUp(true)
		}, Current},
		{"long pause in a bucket outage", func(h *leaseHistory) {
			h.returnAfter(time.Minute)
			h.catchUp(false)
		}, Stale},
		{"short pause in a bucket outage", func(h *leaseHistory) {
			h.returnAfter(doubtAfter)
			h.catchUp(false)
		}, Current},
		{"pause while catching up", func(h *leaseHistory) {
			h.returnAfter(time.Minute)
			before := h.lease
			h.returnAfter(time.Minute)
			h.lease = h.lease.CaughtUp(before, true)
		}, Stale},
		{"wall clock jumps ahead", func(h *leaseHistory) { h.now.Wall = h.now.Wall.Add(time.Hour) }, Doubtful},
		{"wall clock is set back during a pause", func(h *leaseHistory) { h.now.Uptime += time.Minute }, Stale},
		{"both clocks stood still", func(h *leaseHistory) { h.renew(Renewal{Asked: 3, Granted: 3, Lapsed: 2}) }, Stale},
		{"one ingester was cut off", func(h *leaseHistory) { h.renew(Renewal{Asked: 3, Granted: 3, Lapsed: 1}) }, Current},
		{"first lease", func(h *leaseHistory) {
			h.lease = NewLease(time.Minute, h.now)
			h.renew(Renewal{Asked: 3, Granted: 3, Lapsed: 3})
		}, Current},
		{"slow start", func(h *leaseHistory) {
			h.lease = NewLease(time.Minute, h.now)
			h.returnAfter(time.Hour)
		}, Doubtful},
	} {
		t.Run(tc.name, func(t *testing.T) {
			h := &leaseHistory{now: Instant{Wall: time.Unix(1000, 0)}}
			h.lease = NewLease(time.Minute, h.now)
			h.renew(unanimous)
			tc.events(h)
			require.Equal(t, tc.want, h.lease.Staleness(h.now))
		})
	}
}

// However the ingesters are split, a member cannot keep its lease on one side while the other side overlooks it.
func TestLeaseQuorumsOverlap(t *testing.T) {
	for ingesters := range 10 {
		for granted := range ingesters + 1 {
			h := &leaseHistory{lease: NewLease(time.Minute, Instant{})}
			h.keepAsking(Renewal{Asked: ingesters, Granted: granted})
			keepsLease := h.lease.Staleness(h.now) == Current
			require.False(t, keepsLease && KnowsAllHolders(ingesters-granted, ingesters), "%d of %d", granted, ingesters)
		}
	}
}

func TestAwaitedAndGrantors(t *testing.T) {
	readAt := time.Unix(1000, 0)
	member := func(name string, roles gossip.Role, alive bool) gossip.Member {
		return gossip.Member{Meta: gossip.Meta{Name: name, Roles: roles, Process: 1}, Alive: alive}
	}
	g := &gossip.Membership{LeftProcesses: map[uint64]bool{3: true}, Members: []gossip.Member{
		member("all roles, dead", gossip.Ingester|gossip.Distributor, false),
		member("all roles, forgotten", gossip.Ingester|gossip.Distributor, false),
		member("all roles, forgotten but holding", gossip.Ingester|gossip.Distributor, false),
		member("compactor", gossip.Compactor, true),
		member("distributor, restarted", gossip.Distributor, true),
		member("ingester, joining", gossip.Ingester, true),
		member("ruler, just died", gossip.Ruler, false),
	}}
	s := &State{Gossip: g, RegistryReadAt: readAt, Entries: []registry.Entry{{Name: "all roles, dead"}, {Name: "down"}}}
	holders := []gossip.Meta{
		{Name: "all roles, forgotten but holding", Process: 1},
		{Name: "distributor, restarted", Process: 2},
		{Name: "left", Process: 3},
		{Name: "unknown to gossip", Process: 4},
		{Name: "unknown to gossip", Process: 4},
	}
	names := func(members []gossip.Member) []string {
		return (&gossip.Membership{Members: members}).Names(func(*gossip.Member) bool { return true })
	}
	require.ElementsMatch(t, []string{
		"all roles, dead", "all roles, forgotten but holding", "distributor, restarted", "ruler, just died",
		"unknown to gossip",
	}, names(s.Awaited(g, holders)))
	require.ElementsMatch(t, []string{"all roles, dead", "ingester, joining", "down"}, names(s.Grantors()))
}
