package demo

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/simulator/fleet"
)

// TestStory checks the ground truth behind the demo's questions, which must not depend on the day on which it runs.
func TestStory(t *testing.T) {
	for i := range 12 {
		// 751 hours are 31 days and 7 hours, so the month, the weekday and the time of day all vary.
		s := Scenario{Start: time.Date(2026, 11, 2, 1, 0, 0, 0, time.UTC).Add(time.Duration(i) * 751 * time.Hour)}
		f, err := fleet.New(s.Config())
		require.NoError(t, err)

		// The wasteful team has held the most idle GPUs in the last week.
		idle := map[string]float64{}
		for at := s.Start.Add(-7 * day); at.Before(s.Start); at = at.Add(11 * time.Hour) {
			for _, gpu := range f.GPUs(at.UnixMilli()) {
				for _, owner := range gpu.Owners {
					if gpu.Health == fleet.Healthy && gpu.Utilization < 0.05 {
						idle[owner.Team] += owner.Share
					}
				}
			}
		}
		for team := range idle {
			require.GreaterOrEqual(t, idle["robotics"], idle[team], "%s: %v", s.Start, idle)
		}

		// Demand (allocated plus queued GPUs) must visibly grow to Demand.Level. The simulator queues work to reach its
		// trend line, but cannot remove jobs, so the allocated share must start well below that level.
		const days, gpus = 14, 128
		allocated, first := 0.0, s.Past()[0].From
		for i := range days {
			for _, gpu := range f.GPUs(first.Add(time.Duration(i) * day).UnixMilli()) {
				allocated += min(1, float64(len(gpu.Owners))) / days / gpus
			}
		}
		require.Less(t, allocated, s.Config().Demand.Level-0.1, s.Start)

		today := s.Start.Truncate(day)
		require.False(t, first.After(today.AddDate(0, 0, 1-today.Day()).AddDate(0, -1, 0)), "it lacks the last month")
		monday := s.Start.Truncate(7 * day) // The zero time is a Monday.
		require.True(t, slices.ContainsFunc(s.Config().Inject, func(in fleet.Injection) bool {
			return in.Kind == "blocked_job" && in.Start.After(monday.Add(-7*day)) && in.Start.Before(monday.Add(-time.Hour))
		}), "%s: no job was blocked last week", s.Start)

		hot := 0
		for _, gpu := range f.GPUs(s.Start.UnixMilli()) {
			// Scenario.Config injects the coolant loss into this rack, which has 32 GPUs.
			if gpu.Rack == "gpu-eu-01-r0003" && gpu.Celsius >= 84 {
				hot++
			}
		}
		require.GreaterOrEqual(t, hot, 8, "%s: the alert needs a quarter of the rack", s.Start)
	}
}
