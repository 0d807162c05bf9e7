package quarantine_test

import (
	"os"
	"path/filepath"
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ruler/internal/rulertest"
)

func TestCrashReportIsReadOnce(t *testing.T) {
	defer func() { require.NoError(t, debug.SetCrashOutput(nil, debug.CrashOptions{})) }()
	dir := t.TempDir()
	path := filepath.Join(dir, "crash-report")
	// The label has the ID and the fingerprint of the group that was running. The ruler must quarantine it.
	const header = `goroutine 7 [running labels:{"rule_group": "a/1.json 2"}]:` + "\n"
	require.NoError(t, os.WriteFile(path, []byte(header), 0o600))
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		require.NoError(t, w.Run("querier").Guard.TrackCrashes(t.Context(), dir))
		require.Equal(t, []string{"__varve__/quarantine/a/1.json"}, crashRecords(w))
	})
	report, err := os.ReadFile(path)
	require.NoError(t, err)
	require.Empty(t, report)
}
