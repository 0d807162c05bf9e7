package gpumodel_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/gpumodel"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// The samples arrive on time, so only the group checkpoint tells the next ruler that steps are missing.
func TestOutageIsComputedDespiteACorruptCheckpoint(t *testing.T) {
	for name, content := range map[string]string{"empty": "", "truncated": `{"evaluated":17`} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			w.WithModel()
			sendGPU(w, 0, 0, 60)
			m := w.Run("r1")
			w.Until(10.5)
			m.Kill()
			object := "__varve__/ruler/" + gpumodel.ID("a")
			require.NoError(t, w.Bucket.Delete(t.Context(), object))
			require.NoError(t, w.Bucket.Upload(t.Context(), object, strings.NewReader(content)))
			w.Until(40.5)
			w.Run("r1")
			w.Until(55)
			require.Equal(t, 50.0, w.Value("count_over_time(varve:gpu_healthy[50m])", 50))
		})
	}
}

func TestBillIsCorrectedDespiteACorruptReport(t *testing.T) {
	rulertest.SimulateDamage(t, func(t *testing.T, w *rulertest.World, damage func(string)) {
		w.WithModel()
		sendUtilization(w, "x", "punctual", 0, 60)
		m := w.Run("r1")
		w.Until(20.5)
		m.Kill()
		sendUtilization(w, "y", "late", 0, 60)
		damage("__varve__/late/")
		gaps, err := w.Run("querier").Model.Gaps(t.Context(), "a")
		require.NoError(t, err)
		require.NotEmpty(t, gaps, "the bill is provisional")

		m = w.Run("r1")
		w.Until(35)
		w.RequireEmptyQueue()
		require.Equal(t, 1200.0, w.Value(`sum(sum_over_time(varve:ledger_gpu_seconds{team="ns"}[10m]))`, 15))
		require.Zero(t, w.Value(`count(last_over_time({__name__=~"varve:.+"}[8d]))`, -1), "the model has no earlier steps")
		require.Equal(t, "[]", problems(m))
	})
}

func TestCorruptReportReachesBackToTheOldestBlock(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		sendUtilization(w, "x", "first", 0, 20)
		m := w.Run("r1")
		w.Until(25.5)
		sendUtilization(w, "x", "second", 0, 20) // Its correction makes the block.
		w.Until(35)
		m.Kill()

		w.Until(10 * 24 * 60)
		require.NoError(t, w.Bucket.Upload(t.Context(), "__varve__/late/a/0.json", strings.NewReader("{")))
		gaps, err := w.Run("querier").Model.Gaps(t.Context(), "a")
		require.NoError(t, err)
		require.Len(t, gaps, 1)
		require.LessOrEqual(t, gaps[0].From, w.Start.UnixMilli())
	})
}
