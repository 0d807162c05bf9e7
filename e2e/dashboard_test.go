package e2e

import (
	"encoding/json"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"github.com/stretchr/testify/require"
)

// mayBeEmpty lists the panels that show faults, which a short simulation of a small fleet may not produce. It maps each
// title to a query for the panel's input series, which must exist even if the panel is empty.
var mayBeEmpty = map[string]string{
	"Thermal throttling over the range": "DCGM_FI_DEV_THERMAL_VIOLATION",
	"Nodes with missing GPUs":           "DCGM_FI_DEV_GPU_TEMP",
	"NVLink replays over the range":     "DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL",
	"Degraded PCIe links": "DCGM_FI_DEV_PCIE_LINK_WIDTH and on (cluster, node, UUID) " +
		"DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH",
	"Leaks": "coolant_leak_detected",
}

// maxValue returns the largest value in the result of an instant or range query, or 0 if there is no positive value.
func maxValue(t *testing.T, data json.RawMessage) float64 {
	t.Helper()
	var resp struct {
		Result []struct {
			Value  model.SamplePair
			Values []model.SamplePair
		}
	}
	mustUnmarshal(t, data, &resp)
	largest := 0.0
	for _, r := range resp.Result {
		for _, p := range append(r.Values, r.Value) {
			largest = max(largest, float64(p.Value))
		}
	}
	return largest
}

// TestDashboard runs every query of the fleet dashboard against two hours of a simulated fleet with frequent failures.
// No query may fail, and every panel except those in mayBeEmpty must show data.
func TestDashboard(t *testing.T) {
	t.Parallel()
	varve := startVarve(t, t.TempDir())
	// The time is fixed for determinism. The samples are not rejected as too old, because the out-of-order window is
	// measured from the tenant's newest sample rather than from the current time.
	end := time.Date(2026, 11, 2, 12, 0, 0, 0, time.UTC)
	load := exec.Command(filepath.Join(binDir, "fleetgen"), "load", "--url="+varve.url+"/api/v1/write",
		"--nodes=24", "--gpus-per-node=8", "--profile=h100-147", "--interval=1m",
		"--failures=300", "--churn=20", "--mig=0.2", "--exp", "--garbage=1e-3",
		"--from="+end.Add(-2*time.Hour).Format(time.RFC3339), "--to="+end.Format(time.RFC3339))
	out, err := load.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), ", 0 rejected")

	content, err := os.ReadFile("../deploy/grafana/dashboards/fleet.json")
	require.NoError(t, err)
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct {
				Expr    string
				Instant bool
			}
		}
	}
	require.NoError(t, json.Unmarshal(content, &dashboard))
	variables := strings.NewReplacer("$__rate_interval", "4m", "$__range", "2h", "$__interval", "1m",
		"$cluster", ".*", "$rack", ".*", "$node", ".*", "$modelName", ".*", "$namespace", ".*")
	queries := 0
	for _, panel := range dashboard.Panels {
		shown := len(panel.Targets) == 0 // Rows have no queries.
		for _, target := range panel.Targets {
			queries++
			params := url.Values{"query": {variables.Replace(target.Expr)}}
			path := "/api/v1/query"
			if target.Instant {
				params.Set("time", formatTime(end))
			} else {
				path = "/api/v1/query_range"
				params.Set("start", formatTime(end.Add(-2*time.Hour)))
				params.Set("end", formatTime(end))
				params.Set("step", "300")
			}
			resp := varve.get(path, params)
			require.Equal(t, "success", resp.Status, "panel %q: %s: %s", panel.Title, target.Expr, resp.Error)
			require.Empty(t, resp.Warnings, "panel %q: %s", panel.Title, target.Expr)
			if _, n := canonicalResults(t, resp.Data, false); n > 0 {
				shown = true
			}
			isUtilization := strings.Contains(strings.ToLower(panel.Title), "utilization")
			if isUtilization && !strings.Contains(target.Expr, "count(") {
				require.LessOrEqual(t, maxValue(t, resp.Data), 100.0, "panel %q shows out-of-range values", panel.Title)
			}
		}
		switch base := mayBeEmpty[panel.Title]; {
		case shown:
		case base != "":
			require.NotEmpty(t, varve.instant(base, end), "the series for panel %q do not exist", panel.Title)
		default:
			t.Errorf("panel %q is empty: %s", panel.Title, variables.Replace(panel.Targets[0].Expr))
		}
	}
	require.Greater(t, queries, 50)
}
