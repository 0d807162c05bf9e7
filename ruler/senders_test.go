package ruler_test

import (
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler"
)

func TestUnmergedPairIsLoggedOnceAndAlerts(t *testing.T) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) { o.Logger = slog.New(slog.NewTextHandler(log, nil)) })
		const utilization = `DCGM_FI_DEV_GPU_UTIL{%s, replica=%q}`
		w.send(fmt.Sprintf(utilization, fleetLabels(0), "a"), 0, 40, constant(90))
		w.send(fmt.Sprintf(utilization, fleetLabels(0), "b"), 0, 12, constant(90))
		r := w.run("r1")
		w.until(12.5)
		require.Equal(t, "firing", w.episodes("HAPairNotDeduplicated"))
		require.Contains(t, r.alertsBody(), "start Varve with --deduplication.replica-label=replica.")
		w.until(35.5)
		require.Equal(t, "resolved", w.episodes("HAPairNotDeduplicated"))
	})
	text, err := os.ReadFile(log.Name())
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(text), "--deduplication.replica-label=replica,"), "%s", text)
}
