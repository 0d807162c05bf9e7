package main

import (
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

// The server changes how it finds teams, as an upgrade can. A verdict must not apply that to the recorded past.
func TestVerdictIsPendingUntilItsBackfill(t *testing.T) {
	t.Parallel()
	midnight := pastDay(4)
	from, to := midnight.Add(-30*time.Minute), midnight.Add(30*time.Minute)
	s := newSimulation(t, 0, gpuModelFlags...)
	s.importSeries(trainingGPU("east", "a", from, to))
	s.settle()
	seconds := func(matchers string) string {
		return s.values(fmt.Sprintf("sum(sum_over_time(varve:ledger_team_seconds{%s}[40m]))", matchers),
			midnight.Add(20*time.Minute))
	}
	pending := func() string {
		return regexp.MustCompile(`varve rules backfill .*`).FindString(s.verdicts())
	}
	backfill := func(command string) {
		t.Helper()
		_, err := s.client(strings.Fields(command)[1:]...)
		require.NoError(t, err)
		s.setTime(s.now.Add(time.Second))
	}
	command := func(first, end int) string {
		return fmt.Sprintf("varve rules backfill --gpu --replace --start=%s --end=%s --tenant=%s",
			pastDay(first).Format(time.DateOnly), pastDay(end).Format(time.DateOnly), modelTenant)
	}
	restartWith := func(flag string) {
		s.serveFlags = append(slices.Clip(gpuModelFlags), flag)
		s.restart()
	}
	decide := func(flags string) {
		t.Helper()
		_, err := s.decide(midnight.Add(-5*time.Minute), midnight.Add(5*time.Minute), flags)
		require.ErrorContains(t, err, "is pending")
		s.settle()
	}

	backfill(command(3, 5)) // One from before the verdict does not count.
	restartWith("--gpu.team-labels=zero")
	decide(declareFailure)
	require.Equal(t, "2400", seconds(`team="a", state="idle"`), "the recorded owner stays")
	require.Equal(t, command(3, 5), pending())

	// Nor does one of the tenant's own rules.
	const ownRule = "groups: [{name: g, rules: [{record: own, expr: sum(DCGM_FI_DEV_GPU_UTIL)}]}]"
	_, err := s.replay("backfill", ownRule, pastDay(3), pastDay(5), "--replace")
	require.NoError(t, err)
	require.Equal(t, command(3, 5), pending())

	backfill(command(3, 4))
	require.Equal(t, command(4, 5), pending())
	backfill(pending())
	require.Empty(t, pending())
	require.Equal(t, "600", seconds(`team="1", state="blocked"`))

	var last int
	for _, op := range s.logged(catalog.KindRuleBackfill) {
		last = max(last, op.ID)
	}
	s.mustAdmin("undo", url.Values{"id": {fmt.Sprint(last)}})
	require.Equal(t, command(4, 5), pending())
	backfill(pending())

	// A verdict stays in force through the next change, but its withdrawal needs a backfill again.
	s.compactFully() // This ends the backfills' undo windows.
	restartWith("--gpu.team-labels=namespace")
	require.Empty(t, pending())
	decide("--workload=train --withdraw")
	require.Contains(t, s.verdicts(), "withdrawal 2 by anonymous is pending")
	backfill(pending())
	require.Empty(t, pending())

	// A verdict that is withdrawn while it is pending needs none.
	restartWith("--gpu.team-labels=zero")
	decide(declareFailure)
	decide("--workload=train --withdraw")
	require.Empty(t, pending())
}
