package main

import (
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
)

const twoYears = 730 * day

func (s *simulation) restartAt(now time.Time) {
	s.stop()
	s.setTime(now)
	s.start()
}

func (s *simulation) eraseMatching(match string) {
	s.mustAdmin("erase", url.Values{"id": {s.deleteMatching(match)}, "confirm": {"true"}})
}

// awaitErasure lets up to ten days pass, with a sender that keeps the tenant's head open, until the last deletion has
// completed.
func (s *simulation) awaitErasure() {
	s.t.Helper()
	deadline := s.now.Add(10 * day)
	for s.logged(catalog.KindDeletion)[0].State != "completed" {
		require.True(s.t, s.now.Before(deadline), "the erasure has not completed")
		s.setTime(s.now.Add(5 * time.Hour))
		s.sendSeries(pastSeries{"live", s.now.Add(-time.Minute), s.now})
		require.NoError(s.t, s.server.ingester.Flush(s.t.Context())) // Package ingester tests its own schedule.
		if s.now.After(deadline.Add(-5 * day)) {
			time.Sleep(time.Second) // On a busy machine, the ingester's maintenance may not have run yet.
		}
		s.compact()
	}
}

// The server runs with a clock that is two years ahead, and then with the right one. Nothing that it has dated in
// between may make an erasure or a compaction wait for those two years.
func TestClockAheadPostponesNothing(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name         string
		whileAhead   func(*simulation)
		erasesAtOnce bool // The deletion is made before the clock is corrected.
	}{
		{
			name: "the GPU model is computed",
			whileAhead: func(s *simulation) {
				s.requireBackfill("", 9, "added", "--gpu")
			},
		},
		{
			name: "a block is uploaded",
			whileAhead: func(s *simulation) {
				require.NoError(s.t, s.server.ingester.Flush(s.t.Context()))
			},
		},
		{
			name:         "the deletion is made",
			whileAhead:   func(*simulation) {},
			erasesAtOnce: true,
		},
		{
			name: "the deletion is made, and its sender has the same clock",
			whileAhead: func(s *simulation) {
				s.sendSeries(pastSeries{"secret", s.now.Add(-10 * time.Minute), s.now})
			},
			erasesAtOnce: true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			// With an idle timeout, a jump of the clock could upload and close the head.
			s := newSimulation(t, 0, "--ingester.idle-timeout=0s")
			from := pastDay(9)
			to := from.Add(10 * time.Minute)
			s.sendSeries(pastSeries{"secret", from, to}, pastSeries{"kept", from, to}, gpuSeries("0", from, to))

			s.serveFlags = append(s.serveFlags, "--gpu.model")
			s.restartAt(simulationStart.Add(twoYears))
			c.whileAhead(s)
			if c.erasesAtOnce {
				s.eraseMatching("secret")
			}
			s.serveFlags = s.serveFlags[:1] // The model would only slow the test down.
			s.restartAt(simulationStart.Add(time.Hour))
			if !c.erasesAtOnce {
				s.eraseMatching("secret")
			}

			s.compact()
			_, metrics := s.server.request(t, http.MethodGet, "/metrics", "")
			// The gauge also counts deletions that end in the future, as one made under the wrong clock does.
			require.Equal(t, c.erasesAtOnce, strings.Contains(metrics, "\nvarve_compactor_overdue_erasures 1\n"))

			s.awaitErasure()
			s.compactFor(day)
			require.Contains(t, s.storedMetrics(9, time.Hour.Milliseconds()), "kept")
			s.restart()
			s.requireValues("", "count_over_time(secret[3y])", simulationStart.Add(twoYears))
			s.requireValues("10", "count_over_time(kept[3y])", simulationStart.Add(twoYears))
		})
	}
}

// The long wait period stalls the compactor. A day is overdue three days after its end and its last upload, and an
// erasure three days after its undo window of seven. Days below count from the start of the test.
func TestOverdueWorkIsReported(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0, "--compactor.wait-period=20d")
	requireOverdue := func(days, erasures string) {
		t.Helper()
		_, metrics := s.server.request(t, http.MethodGet, "/metrics", "")
		require.Contains(t, metrics, "\nvarve_compactor_overdue_days "+days+"\n")
		require.Contains(t, metrics, "\nvarve_compactor_overdue_erasures "+erasures+"\n")
	}
	s.sendSeries(pastSeries{"secret", pastDay(8), pastDay(8).Add(time.Hour)})
	require.NoError(t, s.server.ingester.Flush(t.Context()))
	s.importSeries(pastSeries{"kept", pastDay(8), pastDay(9)})
	s.deleteMatching("secret")
	s.compactFor(2 * day)
	requireOverdue("0", "0")
	s.compactFor(6*day, 2*day) // Day 10. The compactor ended the undo window in its run on day 8.
	requireOverdue("1", "0")

	s.restart()
	s.compactFor(2 * day) // Day 12.
	requireOverdue("1", "1")
	log, err := os.ReadFile(s.serverLog.Name())
	require.NoError(t, err)
	require.Contains(t, string(log), "oldest="+pastDay(8).Format(time.DateOnly))
	require.Contains(t, string(log), "erasure is overdue")

	s.compactFor(9 * day) // Day 21, after the wait period.
	s.awaitErasure()
	requireOverdue("0", "0")
}
