package ruler_test

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
)

// A node is drained from minute 10 on. The verdict on its first minutes must reach all later steps, and live
// evaluation, which does not read it.
func TestVerdictReachesLaterSteps(t *testing.T) {
	for _, tc := range []struct {
		name string
		end  float64
	}{
		{"range ended long ago", 15},
		{"range ends now", 60},
	} {
		t.Run(tc.name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.withModel()
				w.sendGPU(3, 0, 110)
				w.send(`slurm_node_status{node="n0", status="idle"}`, 0, 110, changeAt(10, 1, 0))
				w.send(`slurm_node_status{node="n0", status="drained"}`, 10, 110, constant(1))
				w.send(`slurm_node_drain_reason_info{node="n0", reason="ticket 7"}`, 10, 110, constant(1))
				m := w.run("r1")
				decide := func(verdict string) {
					path := fmt.Sprintf("/api/v1/admin/gpu/correct?node=n0&start=%d&end=%d&reason=planned&verdict=%s",
						w.minute(5).Unix(), w.minute(tc.end).Unix(), verdict)
					resp := m.request("a", http.MethodPost, path, "")
					require.Equal(t, http.StatusOK, resp.Code, resp.Body)
				}
				const minutesDown = "sum(count_over_time(varve:ledger_failure_down_seconds[2h]))"

				w.until(60.5)
				require.Equal(t, 50.0, w.value(minutesDown, 59))
				decide("no-failure")
				w.until(80.5)
				require.Zero(t, w.value(minutesDown, 79))
				decide("withdrawn")
				w.until(100.5)
				require.Equal(t, 90.0, w.value(minutesDown, 99))
				w.requireEmptyQueue()
			})
		})
	}
}
