package main

import (
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAge counts the manifests that each role reads of a history of 100 days.
func TestAge(t *testing.T) {
	// The last 30 days have 4 manifests each, less the 11 hourly ones of May, which has a monthly block like March and
	// April. The other 70 days have 2, and today has 6 uploads and 5 deduplicated copies with a projection.
	const all = 30*4 - 11 + 3 + 70*2 + 6 + 5*2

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
		{"querier", "An old day", 0, 12},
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
