package main

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAge counts the manifests that each role reads of a history of 100 days.
func TestAge(t *testing.T) {
	const (
		today = 6 + 5*2 // Six uploads, of which five have a deduplicated copy and a projection.
		// A day has a deduplicated block and two downsampled ones, and for 30 days one with both HA replicas.
		recentDay = 4
		present   = today + 3*recentDay
		// March to May, which has 11 of the recent days, have a monthly block instead of one for each day.
		all = today + 30*recentDay - 11 + 70*2 + 3
	)

	out, err := report(t, "age", "--dir="+t.TempDir(), "--days=100", "--metrics=25", "--shards=2", "--corrections=12",
		"--idle=1s", "--store=varve-roles,arg=--gossip.fast,binary="+buildVarve(t))
	require.NoError(t, err, out)
	t.Log(out)
	require.Contains(t, out, strconv.Itoa(all)+" manifests")

	for _, tc := range []struct {
		process, step string
		least, most   int
	}{
		{"compactor", "Start", all, all},
		{"ingester", "Start", 0, 0},
		{"distributor", "Start", 0, 0},
		{"querier", "Start", 0, 0},
		{"querier", "Metric names, no times", all, all},
		{"ruler", "Start", 0, today + 10*recentDay}, // The GPU model looks for its last step in the past week.
		{"ruler", "Present, by a rule", 0, present},
		{"querier", "Present, while a year loads", present, today + 7*recentDay}, // The year gets the last week.
		{"querier", "Present", present, present},
		{"querier", "An old day", 3, 12},
		{"querier", "A year", all - present - 12, all - present},
		{"compactor", "Idle for 1s", 0, 0},
		{"querier", "Idle for 1s", 0, 0},
	} {
		t.Run(tc.process+"/"+tc.step, func(t *testing.T) {
			gets := manifestGets(t, out, tc.process, tc.step)
			require.GreaterOrEqual(t, gets, tc.least)
			require.LessOrEqual(t, gets, tc.most)
		})
	}
}

// manifestGets returns a cell of the age command's report.
func manifestGets(t *testing.T, report, process, step string) int {
	t.Helper()
	_, row, ok := strings.Cut(report, " | "+process+" | "+step+" | ")
	require.True(t, ok, "the report has no such row")
	const column = 4 // After the heap, the RSS, the CPU time and the wall time.
	gets, err := strconv.Atoi(strings.Split(row, " | ")[column])
	require.NoError(t, err)
	return gets
}
