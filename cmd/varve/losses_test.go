package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/gossip"
	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/slots"
	holders "github.com/varvedb/varve/querier/quorum"
)

// A loss has an end when each of the others that had some of its slots has answered it, and not before.
func TestLossIsAnsweredByAllOthers(t *testing.T) {
	l := loss{name: "a", at: 7, slots: slots.Of(1, 2)}
	a := registry.Entry{Name: "a", Held: slots.Of(1, 2), Lost: slots.Of(1, 2)}
	b := registry.Entry{Name: "b", Held: slots.Of(2, 3), Answered: map[string]int64{"a": 7}}
	for name, s := range map[string]struct {
		c    registry.Entry
		want []string
	}{
		"it has":                                  {registry.Entry{Held: slots.Of(1), Answered: map[string]int64{"a": 7}}, nil},
		"it has not":                              {registry.Entry{Held: slots.Of(1)}, []string{"c"}},
		"it has answered an earlier loss":         {registry.Entry{Held: slots.Of(1), Answered: map[string]int64{"a": 6, "b": 9}}, []string{"c"}},
		"it has answered a later loss":            {registry.Entry{Held: slots.Of(1), Answered: map[string]int64{"a": 8}}, nil},
		"it never had these slots":                {registry.Entry{Held: slots.Of(7)}, nil},
		"it has lost what it had":                 {registry.Entry{Held: slots.Of(7), Lost: slots.Of(1)}, []string{"c"}},
		"it has lost it, and brought what it has": {registry.Entry{Held: slots.Of(7), Lost: slots.Of(1), Answered: map[string]int64{"a": 7}}, nil},
	} {
		s.c.Name = "c"
		require.Equal(t, s.want, l.awaited([]registry.Entry{a, b, s.c}), name)
	}
}

func TestLossesIn(t *testing.T) {
	ingesters := []registry.Entry{
		{Name: "gone", Held: slots.Of(1), Lost: slots.Of(2), LostAt: noon, Written: noon.Add(time.Second)},
		{Name: "lost", Held: slots.Of(3), Lost: slots.Of(4), LostAt: noon, Written: noon.Add(time.Second)},
		{Name: "whole", Held: slots.Of(5), Written: noon},
	}
	notes := []registry.Entry{{Name: "note", Held: slots.Of(6), Written: noon, Scarce: true}}
	require.Equal(t, []loss{
		{"gone", noon.Add(time.Second).UnixMilli(), slots.Of(1, 2), true},
		{"lost", noon.UnixMilli(), slots.Of(4), false},
		{"note", noon.UnixMilli(), slots.Of(6), true},
	}, lossesIn(ingesters, notes, []string{"gone"}))
}

func TestGoneOf(t *testing.T) {
	s := &gossip.Snapshot{Members: []gossip.Member{
		ingesterMember("alive", true, gossip.Active, noon.Add(-9*time.Hour)),
		ingesterMember("away", false, gossip.Active, noon.Add(-2*time.Hour)),
		ingesterMember("cut off", false, gossip.Active, noon.Add(-4*time.Hour)),
		ingesterMember("dead", false, gossip.Active, noon.Add(-4*time.Hour)),
	}}
	entries := []registry.Entry{{Name: "alive"}, {Name: "away"}, {Name: "cut off", Written: noon.Add(-time.Hour)}, {Name: "dead"}, {Name: "never seen"}}
	require.Equal(t, []string{"dead", "never seen"}, goneOf(s, entries, noon.Add(-4*time.Hour), noon))
	require.Equal(t, []string{"dead"}, goneOf(s, entries, noon.Add(-time.Hour), noon), "it may be on its way")
}

// Who died has nothing newer than that. Two that are gone may be alive, and acknowledge samples between them.
func TestSilenceOfTheDeadIsBounded(t *testing.T) {
	f := &flags{ReplicationFactor: 3}
	newest := func(at time.Time) int64 { return at.Add(clocksApart).UnixMilli() }
	dead, unseen := holder{name: "dead", gone: true, since: noon}, holder{name: "unseen", gone: true}
	lost, alive := holder{name: "lost", lost: slots.Of(1), since: noon}, holder{name: "alive"}
	found := noon.Add(-time.Hour)

	all := []holder{alive, dead, lost}
	boundSilence(all, &found, f)
	require.Equal(t, []int64{0, newest(noon), newest(noon)}, []int64{all[0].newest, all[1].newest, all[2].newest})
	all = []holder{unseen}
	boundSilence(all, &found, f)
	require.Equal(t, newest(found), all[0].newest)
	all = []holder{unseen}
	boundSilence(all, nil, f)
	require.Zero(t, all[0].newest)
	all = []holder{dead, lost, unseen}
	boundSilence(all, &found, f)
	require.Equal(t, []int64{0, newest(noon), 0}, []int64{all[0].newest, all[1].newest, all[2].newest})
	all = []holder{alive, dead, {name: "in doubt", doubt: true}}
	boundSilence(all, &found, f)
	require.Zero(t, all[1].newest, "the one in doubt may be with it")
}

// Whoever lost samples, the others put theirs into the bucket at once, and say so. Then the loss has an end, by itself.
func TestLossesEndOnceTheOthersHaveAnswered(t *testing.T) {
	c, ctx := newMember(t), t.Context()
	now := c.v.flags.now()
	write := func(e registry.Entry) { require.NoError(t, new(registry.Writer).Write(ctx, c.v.bucket, e, time.Now())) }
	registered := func(name string) *registry.Entry {
		e, err := registry.Read(ctx, c.v.bucket, name)
		require.NoError(t, err)
		return e
	}
	see := func() *views {
		entries, err := registry.NewReader(c.v.bucket).List(ctx)
		require.NoError(t, err)
		ingesters, notes := apart(entries)
		v := &views{snapshot: &gossip.Snapshot{}, read: &holders.View{}, owned: map[string]slots.Set{"i": slots.Of(1, 2)}, entries: ingesters, losses: lossesIn(ingesters, notes, []string{"gone"}), registryRead: c.v.flags.now()}
		c.current.Store(v)
		return v
	}
	see()
	require.NoError(t, c.ensureRegistered(ctx))
	require.NoError(t, c.write())
	require.NoError(t, c.active())
	require.NoError(t, c.own.writeDown(ctx))

	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now})
	write(registry.Entry{Name: "gone", Held: slots.All(), Written: now.Add(-20 * time.Hour)})
	write(registry.Entry{Name: scarce("x"), Held: slots.All(), Written: now, Scarce: true})
	see()
	losses := c.unanswered()
	require.Len(t, losses, 3)
	require.NoError(t, c.answer(ctx, losses))
	require.Empty(t, c.unanswered())
	require.NoError(t, c.own.writeRegistry(ctx))
	require.Equal(t, map[string]int64{"lost": now.UnixMilli(), "gone": now.Add(-20 * time.Hour).UnixMilli(), scarce("x"): now.UnixMilli()}, registered("i").Answered)
	c.settle(ctx)
	require.NotNil(t, registered("gone"), "lost has not answered")
	everything := map[string]int64{"gone": now.UnixMilli(), scarce("x"): now.UnixMilli()}
	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now, Answered: everything})
	c.v.flags.Ingester.VisibleAfter = time.Hour
	see()
	c.settle(ctx)
	require.NotNil(t, registered("gone"), "not every querier knows")
	c.v.flags.ClockSkew = time.Hour
	see()
	c.settle(ctx)
	require.Nil(t, registered("gone"))
	require.NotNil(t, registered(scarce("x")), "until now the one that is gone could have had the last copies")
	see()
	c.settle(ctx)
	c.v.flags.ClockSkew += time.Hour
	see()
	c.settle(ctx)
	require.Nil(t, registered(scarce("x")))
	require.NotNil(t, registered("lost"), "it is at work")

	// This one loses what it had, too.
	require.NoError(t, c.own.damaged())
	require.NoError(t, c.own.writeDown(ctx))
	at := c.own.lost.Load().at.UnixMilli()
	see()
	c.settle(ctx)
	c.v.flags.ClockSkew += time.Hour
	see()
	c.settle(ctx)
	require.NotNil(t, c.own.lost.Load(), "the other one has not answered")
	write(registry.Entry{Name: "lost", Held: slots.All(), Lost: slots.All(), LostAt: now, Written: now, Answered: map[string]int64{"i": at}})
	see()
	c.settle(ctx)
	require.NotNil(t, c.own.lost.Load())
	c.v.flags.ClockSkew += time.Hour
	see()
	c.settle(ctx)
	require.Nil(t, c.own.lost.Load(), "what only these two had is nowhere, and nobody waits for it")
	require.Empty(t, registered("i").Lost)
	kept, err := readLost(c.own.registeredFile())
	require.NoError(t, err)
	require.Nil(t, kept)
}
