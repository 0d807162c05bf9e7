package gossip

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOnlyIngestersStayListedWhenDead(t *testing.T) {
	const dropAfter = 2 * time.Minute
	for _, tc := range []struct {
		name   string
		roles  Role
		dead   time.Duration
		listed bool
	}{
		{name: "distributor within the limit", roles: Distributor, dead: dropAfter, listed: true},
		{name: "distributor", roles: Distributor, dead: dropAfter + time.Second},
		{name: "all other roles", roles: Querier | Ruler | Compactor, dead: dropAfter + time.Second},
		{name: "ingester", roles: Ingester, dead: 24 * time.Hour, listed: true},
		{name: "ingester with another role", roles: Ingester | Querier, dead: 24 * time.Hour, listed: true},
	} {
		t.Run(tc.name, func(t *testing.T) {
			now := time.Unix(1000, 0)
			l := newMembers()
			meta := Meta{Name: "a", Process: 1, Roles: tc.roles}
			l.markAlive(meta, "a:1", now.Add(-time.Hour))
			require.False(t, l.expire(now, dropAfter), "a live member stays")
			l.markGone(&meta, false /* graceful */, now)
			l.expire(now.Add(tc.dead), dropAfter)
			require.Equal(t, tc.listed, l.membership().Get("a") != nil)
			require.False(t, l.hasLeft(&meta), "a member that was only paused must be able to return")
		})
	}
}

func TestCrashedProcessDoesNotReturnWhenItsSuccessorLeaves(t *testing.T) {
	now := time.Unix(1000, 0)
	l := &members{known: map[uint64]Member{}, left: map[uint64]leaveRecord{}}
	crashed := Meta{Name: "a", Process: 1}
	successor := Meta{Name: "a", Process: 2}
	l.markAlive(crashed, "a:1", now)
	l.markGone(&crashed, false /* graceful */, now)
	l.markAlive(successor, "a:1", now)
	l.markGone(&successor, true /* graceful */, now)
	require.Equal(t, map[uint64]bool{successor.Process: true}, l.membership().LeftProcesses)
	for _, m := range l.membership().Members {
		require.NotEqual(t, crashed.Process, m.Process)
	}
}
