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
