package gossip

import (
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestWhoseClockIsWrong(t *testing.T) {
	const m = time.Minute
	for _, test := range []struct {
		ahead []time.Duration
		want  time.Duration
	}{
		{nil, 0},
		{[]time.Duration{15 * m}, 0}, // of two nobody can tell
		{[]time.Duration{15 * m, 15 * m}, 15 * m},
		{[]time.Duration{15 * m, 0}, 0},
		{[]time.Duration{-15 * m, -14 * m, 0, -15 * m}, -14 * m},
		{[]time.Duration{-m, m, 20 * m}, 0},
		{[]time.Duration{15 * m, 15 * m, 0}, 0}, // two against two
	} {
		var c clocks
		for i, by := range test.ahead {
			c.note(string(rune('a'+i)), by)
		}
		c.note("gone", 99*m)
		c.forget("gone")
		require.Equal(t, test.want, c.median(len(test.ahead)), "%v", test.ahead)
	}
	var c clocks
	c.note("a", 15*m)
	require.Equal(t, 15*m, c.median(2), "the other one is not known yet")
}

func TestMembersCompareTheirClocks(t *testing.T) {
	w := &world{t: t}
	others := []*Gossip{w.start("a", nil), w.start("b", nil)}
	c := DefaultConfig()
	c.Self, c.Listen, c.Join, c.Fast = Self{Name: "slow", Roles: Distributor, State: Active}, "127.0.0.1:0", []string{w.seed}, true
	slow, err := Start(c, slog.New(slog.DiscardHandler), nil, func() time.Time { return time.Now().Add(-time.Hour) })
	require.NoError(t, err)
	defer slow.Close()
	require.Eventually(t, func() bool { return (slow.Behind() - time.Hour).Abs() < time.Minute }, time.Minute, 10*time.Millisecond)
	for _, g := range others {
		require.Eventually(t, func() bool { return g.Behind().Abs() < time.Minute }, time.Minute, 10*time.Millisecond)
	}
}
