package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
)

func TestPendingUploaders(t *testing.T) {
	// Ingester "a" lost slots 1 and 2 at time 7, and "b" has already uploaded its data in response. The cases vary "c".
	l := Loss{Name: "a", Time: 7, Slots: slots.Of(1, 2)}
	a := registry.Entry{Name: "a", Held: slots.Of(1, 2), Lost: slots.Of(1, 2)}
	b := registry.Entry{Name: "b", Held: slots.Of(2, 3), RecoveryUploads: map[string]int64{"a": 7}}
	for _, tc := range []struct {
		name       string
		held, lost slots.Set
		uploads    map[string]int64
		empty      bool
		want       []string
	}{
		{name: "uploaded", held: slots.Of(1), uploads: map[string]int64{"a": 7}},
		{name: "not uploaded", held: slots.Of(1), want: []string{"c"}},
		{
			name:    "uploaded for earlier loss",
			held:    slots.Of(1),
			uploads: map[string]int64{"a": 6, "b": 9},
			want:    []string{"c"},
		},
		{name: "uploaded for later loss", held: slots.Of(1), uploads: map[string]int64{"a": 8}},
		{name: "empty", held: slots.All(), empty: true},
		{name: "no shared slots", held: slots.Of(7)},
		{name: "also lost, not uploaded", held: slots.Of(7), lost: slots.Of(1), want: []string{"c"}},
		{name: "also lost, uploaded", held: slots.Of(7), lost: slots.Of(1), uploads: map[string]int64{"a": 7}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			c := registry.Entry{Name: "c", Held: tc.held, Lost: tc.lost, RecoveryUploads: tc.uploads, Empty: tc.empty}
			require.Equal(t, tc.want, l.PendingUploaders([]registry.Entry{a, b, c}))
		})
	}
}

// An abandoned ingester ("dead") loses all of its slots as of its last registry write, and any other only its Lost
// slots as of LostAt. A marker is no ingester, but a warning that its Held slots may have only one replica left.
func TestLosses(t *testing.T) {
	ingesters := []registry.Entry{
		{Name: "dead", Held: slots.Of(1), Lost: slots.Of(2), LostAt: noon, Written: noon.Add(time.Second)},
		{Name: "lost", Held: slots.Of(3), Lost: slots.Of(4), LostAt: noon, Written: noon.Add(time.Second)},
		{Name: "healthy", Held: slots.Of(5), Written: noon},
	}
	markers := []registry.Entry{{Name: "marker", Held: slots.Of(6), Written: noon, UnderReplicated: true}}
	require.Equal(t, []Loss{
		{Name: "dead", Time: noon.Add(time.Second).UnixMilli(), Slots: slots.Of(1, 2), RemoveEntry: true},
		{Name: "lost", Time: noon.UnixMilli(), Slots: slots.Of(4)},
		{Name: "marker", Time: noon.UnixMilli(), Slots: slots.Of(6), RemoveEntry: true},
	}, Losses(ingesters, markers, []string{"dead"}))
}

func TestAbandonedIngesters(t *testing.T) {
	s := &gossip.Membership{Members: []gossip.Member{ // Must be sorted by name.
		ingesterMember("alive", true, gossip.Active, noon.Add(-9*time.Hour)),
		ingesterMember("dead", false, gossip.Active, noon.Add(-4*time.Hour)),
		ingesterMember("partitioned", false, gossip.Active, noon.Add(-4*time.Hour)),
		ingesterMember("unavailable", false, gossip.Active, noon.Add(-2*time.Hour)),
	}}
	// An ingester is abandoned after three hours of both being unreachable and not renewing its entry. "partitioned"
	// has renewed it, whereas the far-future time of "dead" is no sign of life.
	entries := []registry.Entry{
		{Name: "alive"}, {Name: "unavailable"}, {Name: "partitioned", Written: noon.Add(-time.Hour)},
		{Name: "dead", Written: noon.AddDate(2, 0, 0)}, {Name: "never seen"},
	}
	require.Equal(t, []string{"dead", "never seen"}, abandonedIngesters(s, entries, noon.Add(-4*time.Hour), noon))
	require.Equal(t, []string{"dead"}, abandonedIngesters(s, entries, noon.Add(-time.Hour), noon),
		"an ingester unknown to gossip is not abandoned if the local member started only recently")
}
