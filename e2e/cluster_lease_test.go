package e2e

import (
	"io"
	"net/http"
	"net/url"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// TestClusterOutlivesMembers replaces a killed distributor under a new name, and pauses a member with two roles.
// Deletions and backfills must stop waiting for both, and the paused member must apply them to its first requests.
func TestClusterOutlivesMembers(t *testing.T) {
	t.Parallel()
	// One ingester keeps the test cheap. With these intervals, no periodic sync can take the place of the reread.
	c := newCluster(t, "--replication-factor=1", "--bucket-store.sync-interval=5m", "--ingester.visible-after=30m")
	c.start("ingester", "ingester")
	admin := c.start("admin", "querier", "--web.enable-admin-api")
	killed := c.start("killed", "distributor")
	paused := c.start("paused", "distributor,querier")
	c.waitSettled(1)

	post := func(path string, form url.Values) (int, string) {
		resp, err := http.PostForm(admin.url+path, form)
		require.NoError(t, err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return resp.StatusCode, string(body)
	}
	remove := func(metric string) (int, string) {
		return post("/api/v1/admin/tsdb/delete_series", url.Values{"match[]": {metric}})
	}
	write := func(metric string, at time.Time) (int, string) {
		e := remotewrite.NewEncoder(remotewrite.Protocol2)
		e.Series(series.FromStrings("__name__", metric))
		e.Sample(0, at.UnixMilli(), 1)
		return paused.post(remotewrite.Protocol2, e.Snappy())
	}
	written := time.Now().Add(-time.Minute)
	waitFor(t, "a write succeeds", func() bool {
		code, _ := write("m", written)
		return code == http.StatusNoContent
	})
	require.Len(t, paused.instant("m", written.Add(time.Second)), 1)

	killed.kill()
	code, text := remove("other")
	require.Equal(t, http.StatusOK, code)
	require.Contains(t, text, "killed", "want a warning while the distributor may still hold a lease")
	paused.signal(syscall.SIGSTOP)
	t.Cleanup(func() { paused.signal(syscall.SIGCONT) })
	c.start("successor", "distributor")
	waitFor(t, "the distributor is known to be dead", func() bool {
		code, text = post("/cluster/forget", url.Values{"name": {"killed"}})
		return code == http.StatusOK
	})
	require.Contains(t, text, "stores no samples")
	require.NoDirExists(t, filepath.Join(c.dir, "bucket/__varve__/ingesters/killed%20%28under-replicated%29.d"))
	admin.waitStatus("lists only the running members", func(s clusterStatus) bool {
		for _, m := range s.Members {
			if m.Name == killed.name || m.Name == paused.name {
				return false
			}
		}
		return true
	})

	code, text = remove("m")
	require.Equal(t, http.StatusNoContent, code, text)
	day := time.Now().UTC().Truncate(24*time.Hour).AddDate(0, 0, -3)
	rules := c.writeFile("rules.yml", "groups: [{name: g, interval: 1h, rules: [{record: r, expr: vector(1)}]}]")
	out, err := exec.Command(filepath.Join(binDir, "varve"), "rules", "backfill", "--url="+admin.url, rules, "--replace",
		"--start="+day.Format(time.DateOnly), "--end="+day.Add(time.Hour).Format(time.RFC3339)).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Contains(t, string(out), "1 replaced")

	paused.signal(syscall.SIGCONT)
	require.Empty(t, paused.instant("m", written.Add(time.Second)))
	code, text = write("m", written.Add(time.Second))
	require.Equal(t, http.StatusBadRequest, code)
	require.Contains(t, text, "deletion")
	code, text = write("r", day.Add(time.Minute))
	require.Equal(t, http.StatusBadRequest, code)
	require.Contains(t, text, "has replaced the series")
	require.Len(t, paused.instant("count_over_time(r[2d])", day.Add(36*time.Hour)), 1)
}
