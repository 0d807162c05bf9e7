package main

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestImportIsBilledDespiteCorruptState(t *testing.T) {
	t.Parallel()
	from := pastDay(0).Add(time.Hour)
	to := from.Add(time.Hour)
	s := newSimulation(t, 0, append(gpuModelFlags, "--rules.evaluation-interval=5m")...)
	s.stop()
	s.importSeries(trainingGPU("east", "a", from, to))
	overwriteFiles(t, filepath.Join(s.dir, "bucket", "__varve__", "late"), ".json")
	require.NoError(t, os.WriteFile(filepath.Join(s.dir, "inventory-ingester.json"), nil, 0o600))
	s.start()
	s.settle()

	const query = "/api/v1/query?query=sum(sum_over_time(varve:ledger_gpu_seconds[30m]))&time=%d"
	body := s.mustGet(fmt.Sprintf(query, to.Add(-10*time.Minute).Unix()))
	require.Contains(t, body, `"1800"`)
	require.Contains(t, body, "may be missing", "only the inventory could have ruled out a loss")
}
