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
	const m = time.Minute
	for _, test := range []struct {
		ahead []time.Duration
		want  time.Duration
	}{
		{nil, 0},
		{[]time.Duration{15 * m}, 0}, // Two members have no majority.
		{[]time.Duration{15 * m, 15 * m}, 15 * m},
		{[]time.Duration{15 * m, 0}, 0},
		{[]time.Duration{-15 * m, -14 * m, 0, -15 * m}, -14 * m},
		{[]time.Duration{-m, m, 20 * m}, 0},
		{[]time.Duration{15 * m, 15 * m, 0}, 0}, // Tie.
	} {
		require.Equal(t, test.want, medianOffset(slices.Sorted(slices.Values(test.ahead)), len(test.ahead)), "%v", test.ahead)
	}
	require.Equal(t, 15*m, medianOffset([]time.Duration{15 * m}, 2), "only one of two peers measured")
}

func TestClockLag(t *testing.T) {
	t.Parallel()
	tc := &testCluster{t: t}
	others := []*Gossip{tc.start("a", nil), tc.start("b", nil)}
	c := DefaultConfig()
	c.Self = Meta{Name: "slow", Roles: Distributor, State: Active}
	c.Listen, c.Join, c.Fast = "127.0.0.1:0", []string{tc.seed}, true
	slow, err := Start(c, slog.New(slog.DiscardHandler), nil, func() time.Time { return time.Now().Add(-time.Hour) })
	require.NoError(t, err)
	defer slow.Close()
	lagDetected := func() bool { return (slow.ClockLag() - time.Hour).Abs() < time.Minute }
	require.Eventually(t, lagDetected, time.Minute, 10*time.Millisecond)
	for _, g := range others {
		require.Eventually(t, func() bool { return g.ClockLag().Abs() < time.Minute }, time.Minute, 10*time.Millisecond)
	}
}
