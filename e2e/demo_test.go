package e2e

import (
	"net"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestDemo runs the demo as a release archive has it: two binaries in one directory.
func TestDemo(t *testing.T) {
	t.Parallel()
	addr := freeAddress(t)
	fleetgen := filepath.Join(binDir, "fleetgen")
	args := []string{"demo", "--listen=" + addr}
	if testing.Short() {
		args = append(args, "--no-history")
	}
	varve := &server{url: "http://" + addr, process: startProcess(t, fleetgen, args...)}
	t.Cleanup(func() { // SIGKILL would leave Varve behind.
		varve.signal(os.Interrupt)
		varve.exitsWithin(time.Minute)
	})
	varve.waitLog("Press Ctrl-C")
	startProcess(t, fleetgen, args...).waitLog("to use another address") // A second demo finds the port taken.

	waitFor(t, "the incidents fire", func() bool {
		return strings.Contains(string(varve.get("/api/v1/alerts", nil).Data), "GPUWorkloadStalled")
	})
	require.Empty(t, varve.get("/api/v1/alerts", nil).Warnings, "the UI would show a banner")
	require.Len(t, varve.instant("varve:gpu_model_reporting_gpus == 128", time.Now()), 1)
	if !testing.Short() {
		varve.waitLog("The history is complete")
		// The ledger books every second of each of the demo's 128 GPUs, so a full month averages 128.
		const complete = `abs(sum(sum_over_time(varve:ledger_team_seconds[30d] offset 1h)) / (30 * 86400) - 128) < 0.2`
		waitFor(t, "the ledger has a month", func() bool { return len(varve.instant(complete, time.Now())) == 1 })
		waitFor(t, "one team overspends", func() bool {
			budgets := varve.get("/api/v1/capacity", url.Values{"parts": {"findings"}}).Data
			return regexp.MustCompile(`"1 (exceeded|at risk), 11 on track"`).Match(budgets)
		})
	}

	dir := regexp.MustCompile(`are in (.+),\n`).FindStringSubmatch(varve.log.String())[1]
	require.DirExists(t, dir)
	varve.interrupt()
	require.NoDirExists(t, dir)
	_, err := net.Dial("tcp", addr)
	require.Error(t, err)
}
