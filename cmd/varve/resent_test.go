package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// The ingester no longer has the samples, so it accepts other values. No reader may ever see them.
func TestResentSamplesKeepTheirFirstValues(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name     string
		replicas []string
		days     int    // For which the compactor runs before the samples are sent again.
		stored   string // The number of series that then remain.
	}{
		{name: "uploaded", replicas: []string{""}, stored: "1"},
		{name: "compacted", replicas: []string{""}, days: 1, stored: "1"},
		{name: "uploaded by a pair", replicas: []string{"a", "b"}, stored: "2"},
		{name: "compacted with both replicas", replicas: []string{"a", "b"}, days: 1, stored: "2"},
		{name: "replicas removed", replicas: []string{"a", "b"}, days: 5, stored: "1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s := newSimulation(t, 0, "--ingester.local-retention=1h", "--compactor.ha-replica-retention=48h")
			from, to := s.now.Add(-5*time.Hour), s.now.Add(-time.Hour)
			send := func(from, to time.Time, rate float64) {
				for _, replica := range c.replicas {
					s.mustSend(from, to, rate, "__name__", "m", "prometheus_replica", replica)
				}
			}
			send(from, to, 1)
			s.flush()
			s.setTime(s.now.Add(time.Hour))
			s.waitUntilUploadsAreDeleted()
			for range c.days {
				s.setTime(s.now.Add(day))
				s.compact()
			}
			require.Equal(t, c.stored, s.values("count(m)", to, "dedup", "false"))

			const total = "sum_over_time(m[6h])"
			dashboard := panel{query: "m", span: to.Sub(from), step: time.Minute, end: to}
			wantTotal, wantDashboard := s.values(total, to), s.refresh(dashboard)
			require.NotEmpty(t, wantTotal)
			requireFirstValues := func(stage string) {
				s.logf("check %s", stage)
				s.requireValues(wantTotal, total, to)
				require.Equal(t, wantDashboard, s.refresh(dashboard), stage)
			}

			for _, rate := range []float64{2, 0.5} {
				send(from.Add(time.Hour), from.Add(time.Hour+2*scrapeInterval), rate)
				send(from.Add(150*time.Minute), to, rate)
				requireFirstValues("in the head")
				s.flush()
				requireFirstValues("after the upload")
				s.setTime(s.now.Add(time.Hour))
				s.waitUntilUploadsAreDeleted()
				requireFirstValues("in the bucket alone")
			}
			s.compactFully()
			requireFirstValues("after compaction")
		})
	}
}
