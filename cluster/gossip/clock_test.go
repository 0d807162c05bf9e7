package gossip

import (
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestMedianClockOffset(t *testing.T) {
	t.Parallel()
	// The local clock adds an offset of 0 to each list. Of two middle values, the one closer to 0 wins.
	const m = time.Minute
	for _, test := range []struct {
		name  string
		ahead []time.Duration
		want  time.Duration
	}{
		{"no peers", nil, 0},
		{"two members have no majority", []time.Duration{15 * m}, 0},
		{"local clock is behind", []time.Duration{15 * m, 15 * m}, 15 * m},
		{"one peer is ahead", []time.Duration{15 * m, 0}, 0},
		{"local clock and one peer are ahead", []time.Duration{-15 * m, -14 * m, 0, -15 * m}, -14 * m},
		{"all clocks differ", []time.Duration{-m, m, 20 * m}, 0},
		{"tie", []time.Duration{15 * m, 15 * m, 0}, 0},
	} {
		t.Run(test.name, func(t *testing.T) {
			offsets := slices.Sorted(slices.Values(test.ahead))
			require.Equal(t, test.want, medianOffset(offsets, len(offsets)))
		})
	}
	// The median of 0 and 15m would hide a skewed local clock, so a sole measurement among several peers is used as is.
	require.Equal(t, 15*m, medianOffset([]time.Duration{15 * m}, 2), "only one of two peers measured")
}

func TestClockLag(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	others := []*Gossip{tc.start("a", nil), tc.start("b", nil)}
	c := DefaultConfig()
	c.Self = Meta{Name: "slow", Roles: Distributor, State: Active}
	c.Listen = "127.0.0.1:0"
	c.Join = []string{tc.seed}
	c.Fast = true
	slow, err := Start(c, slog.New(slog.DiscardHandler), nil, func() time.Time { return time.Now().Add(-time.Hour) })
	require.NoError(t, err)
	defer slow.Close()
	lagDetected := func() bool { return (slow.ClockLag() - time.Hour).Abs() < time.Minute }
	require.Eventually(t, lagDetected, time.Minute, 10*time.Millisecond)
	for _, g := range others {
		require.Eventually(t, func() bool { return g.ClockLag().Abs() < time.Minute }, time.Minute, 10*time.Millisecond)
	}
}
