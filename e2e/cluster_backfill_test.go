package e2e

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// TestClusterBackfillsRules replaces a day through one querier and reads it from another. It needs no ingester.
func TestClusterBackfillsRules(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	_, reader := c.startDefault()
	admin := c.start("admin", "querier", "--web.enable-admin-api")
	c.waitSettled(3) // The number of ingesters.
	day := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -3)
	backfill := func(value int) string {
		file := c.writeFile("rules.yml", fmt.Sprintf("groups: [{name: g, rules: [{record: r, expr: vector(%d)}]}]", value))
		out, err := exec.Command(filepath.Join(binDir, "varve"), "rules", "backfill", "--url="+admin.url, file, "--replace",
			"--start="+day.Format(time.DateOnly), "--end="+day.Add(time.Hour).Format(time.RFC3339)).CombinedOutput()
		require.NoError(t, err, "%s", out)
		return string(out)
	}
	// A backfill covers each UTC day that its range touches, so the hour above stands for the whole day.
	const stepsPerDay = 24 * 60 // The default evaluation interval is 1m.
	for _, value := range []int{1, 2} {
		require.Contains(t, backfill(value), "1 replaced")
		waitFor(t, "the other querier to return the results", func() bool {
			result := reader.instant("sum_over_time(r[2d])", day.Add(36*time.Hour))
			return len(result) == 1 && string(result[0].Value[1]) == fmt.Sprintf(`"%d"`, stepsPerDay*value)
		})
	}
	c.nodes["ingester-0"].kill()
	require.Contains(t, backfill(3), "1 replaced")
}
