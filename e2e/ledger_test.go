package e2e

import (
	"encoding/csv"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestLedger imports a day of telemetry, from which the ruler computes the GPU ledger (varve:ledger_*). The capacity
// report, PromQL and SQL must agree on each team's busy hours, also after the raw samples have expired.
func TestLedger(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	toolPath(t, "duckdb")
	start := time.Date(2025, 6, 10, 0, 0, 0, 0, time.UTC)
	dir := t.TempDir()
	block := writeFleetBlock(t, start, start.AddDate(0, 0, 1))
	runImport(t, "--tenant=anonymous", "--storage.path="+dir, filepath.Dir(block))
	// The day is past its raw retention already, and the compactor gets to it long before the ruler.
	flags := []string{
		"--retention={} raw 30d, downsampled 100y",
		"--compactor.interval=500ms", "--compactor.wait-period=1s", "--bucket-store.sync-interval=500ms",
	}
	varve := startVarve(t, dir, append(flags, "--gpu.model")...)
	// This is the ruler's line "recomputed the GPU model" for all series, and for the last day that the import affects.
	varve.waitLog(`series="" from="2025-06-11`) // The last samples count for some minutes of the next day.

	report := func() (valuesByLabels, string) {
		cmd := exec.Command(filepath.Join(binDir, "varve"), "capacity", "--url="+varve.url, "--table=teams",
			"--start=2025-06-10", "--end=2025-06-12")
		var notes strings.Builder
		cmd.Stderr = &notes
		out, err := cmd.Output()
		require.NoError(t, err, notes.String())
		records, err := csv.NewReader(strings.NewReader(string(out))).ReadAll()
		require.NoError(t, err)
		require.Equal(t, []string{"team", "busy"}, records[0][:2])
		hours := valuesByLabels{}
		for _, record := range records[1:] {
			if v, _ := strconv.ParseFloat(record[1], 64); v > 0 {
				hours.put(map[string]string{"team": record[0]}, v)
			}
		}
		return hours, notes.String()
	}
	want, notes := report()
	require.Greater(t, len(want), 1)
	// The report spans two days, and must note that only a part of them has data.
	require.Contains(t, notes, "of the 48.0 hours")

	varve.interrupt()
	varve = startVarve(t, dir, append(flags, "--clock-skew=73h")...)
	const promQL = `sum by (team) (sum_over_time(varve:ledger_team_seconds{state="busy"}[365d])) / 3600`
	// Aggregates cannot answer exactly at 12:07, so this query says when the raw samples are gone.
	waitFor(t, "the raw samples have expired", func() bool {
		out, _ := exec.Command(filepath.Join(binDir, "varve"), "query", "--url="+varve.url, "--time=2025-06-10T12:07:00Z",
			"sum(sum_over_time(varve:ledger_team_seconds[1h]))").CombinedOutput()
		return strings.Contains(string(out), "no longer available")
	})
	got, _ := report()
	require.Equal(t, want, got)
	require.Equal(t, want, varve.queryYear(promQL, false))
	require.Equal(t, want, rowsToValues(queryDuckDB(t, filepath.Join(dir, "bucket"), `
		SELECT team, sum(sum) / 3600 FROM aggregates('1h', 'varve:ledger_team_seconds') WHERE state = 'busy' GROUP BY ALL`)))
	// Two examples in docs/guides/analytics.md read the ledger (FROM gpu_hours).
	_, examples := analyticsExamples(t, true)
	require.Len(t, examples, 2)
	requireExamplesAgree(t, varve, filepath.Join(dir, "bucket"), examples)
}

// TestLedgerTooLate runs the ruler only after the raw samples of an imported day have expired.
func TestLedgerTooLate(t *testing.T) {
	t.Parallel()
	start := time.Date(2025, 6, 10, 0, 0, 0, 0, time.UTC)
	dir := t.TempDir()
	runImport(t, "--storage.path="+dir, filepath.Dir(writeFleetBlock(t, start, start.Add(2*time.Hour))))
	flags := append([]string{"--retention={} raw 30d, downsampled 100y", "--clock-skew=73h"}, hastyFlags...)
	varve := startVarve(t, dir, append(flags, "--rules.poll-interval=1h")...)
	varve.waitLog("resolution=5m0s") // The last step before the raw samples expire.
	varve.interrupt()

	flags = append(flags, "--gpu.model", "--rules.poll-interval=200ms", "--rules.evaluation-interval=1s")
	varve = startVarve(t, dir, flags...)
	waitFor(t, "the doctor names the day", func() bool {
		out, _ := exec.Command(filepath.Join(binDir, "varve"), "gpu", "doctor", "--url="+varve.url).CombinedOutput()
		return strings.Contains(string(out), "came too late for the samples from 2025-06-10")
	})
}
