package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// configMap is a limits file that is updated like a Kubernetes volume: by swapping a link to its directory.
type configMap struct {
	t         *testing.T
	dir, path string
}

func newConfigMap(t *testing.T, limits string) *configMap {
	m := &configMap{t: t, dir: t.TempDir()}
	m.path = filepath.Join(m.dir, "limits.yaml")
	require.NoError(t, os.Symlink("..data/limits.yaml", m.path))
	m.update(limits)
	return m
}

// update sets the limits of the default tenant.
func (m *configMap) update(limits string) {
	version := m.t.TempDir()
	link := filepath.Join(m.dir, "..data_tmp")
	content := "tenants:\n  anonymous: {" + limits + "}\n"
	require.NoError(m.t, os.WriteFile(filepath.Join(version, "limits.yaml"), []byte(content), 0o666))
	require.NoError(m.t, os.Symlink(version, link))
	require.NoError(m.t, os.Rename(link, filepath.Join(m.dir, "..data")))
}

func waitForLimit(t *testing.T, s *server, limit string, want float64) {
	t.Helper()
	waitFor(t, fmt.Sprint(limit, " is ", want), func() bool {
		return metricValue(t, s, `varve_tenant_limit{limit="`+limit+`",tenant="anonymous"}`) == want
	})
}

func TestReloadOnSignalAndChange(t *testing.T) {
	t.Parallel()
	m := newConfigMap(t, "max_series: 1")
	varve := startVarve(t, t.TempDir(), "--limits.file="+m.path)
	varve.signal(syscall.SIGHUP)
	varve.waitLog("reloaded file")

	m.update("max_series: many")
	varve.waitLog("line 2: max_series: expected a number")
	require.Zero(t, metricValue(t, varve, "varve_config_last_reload_successful"))
	waitForLimit(t, varve, "max_series", 1)

	m.update("max_series: 2")
	waitForLimit(t, varve, "max_series", 2)
	waitFor(t, "the reload is reported", func() bool {
		return metricValue(t, varve, "varve_config_last_reload_successful") == 1
	})
}

func TestClusterLimitsFile(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	m := newConfigMap(t, "max_series: 1000")
	c := newCluster(t, "--limits.file="+m.path)
	first, _ := c.startDefault()
	second := c.start("distributor-2", "distributor")
	second.waitReady()
	start := time.Now().Add(-20 * time.Minute)
	seconds := 0
	// write sends the next sample of the series [from, to), which all belong to one GPU server, and so to one slot.
	write := func(d *node, metric string, from, to int) (code int, text string) {
		e := remotewrite.NewEncoder(remotewrite.Protocol2)
		seconds++
		for i := from; i < to; i++ {
			e.Series(series.FromStrings("__name__", metric, "id", fmt.Sprint(i), "node", "n1"))
			e.Sample(0, start.UnixMilli()+1000*int64(seconds), 1)
		}
		waitFor(t, "the write stops returning 503", func() bool {
			code, text = d.post(remotewrite.Protocol2, e.Snappy())
			return code != 503
		})
		return code, text
	}
	mustWrite := func(d *node, metric string, from, to int) {
		t.Helper()
		code, text := write(d, metric, from, to)
		require.Equal(t, 204, code, text)
	}
	reload := func(limits, limit string, want float64) {
		m.update(limits)
		for _, n := range c.nodes {
			waitForLimit(t, n.server, limit, want)
		}
	}

	// Adding ingesters does not lower the series limit, and lowering it affects only new series.
	mustWrite(first, "m", 0, 800)
	for i := 3; i < 6; i++ {
		c.start(fmt.Sprint("ingester-", i), "ingester")
	}
	c.waitSettled(6)
	waitFor(t, "the new owners have all series", func() bool {
		mustWrite(first, "m", 0, 900)
		total := 0.
		for _, n := range c.nodes {
			total += metricValue(t, n.server, "varve_tenant_series")
		}
		// Each ingester reports its share of the replicated series, so the sum counts each series once.
		return total == 900
	})
	reload("max_series: 500", "max_series", 500)
	mustWrite(first, "m", 0, 900)
	code, text := write(first, "m", 900, 901)
	require.Equal(t, 400, code, text)
	require.Contains(t, text, "series limit of 500 exceeded")

	// Series that collide after relabeling are detected even if each has its own distributor.
	reload("metric_relabel_configs: [{action: labeldrop, regex: id}]", "metric_relabel_configs", 1)
	// The second series passes for a successor of the first, until the first returns; see ingester/origins.go.
	mustWrite(first, "x", 0, 1)
	mustWrite(second, "x", 1, 2)
	code, text = write(first, "x", 0, 1)
	require.Equal(t, 400, code, text)
	require.Contains(t, text, "relabel_collision: 1")

	// A batch that exceeds the burst size gets through eventually, and other tenants are not limited.
	reload("ingestion_rate: 1000, ingestion_burst_size: 1500", "ingestion_rate", 1000)
	for _, want := range []int{429, 204} {
		waitFor(t, fmt.Sprint("a write returns ", want), func() bool {
			code, text = write(first, "m", 0, 2000)
			if code == 429 {
				// The two distributors share the rate equally.
				require.Contains(t, text, "ingestion rate limit of 1000 samples/s (500 on this distributor)")
				mustWrite(&node{server: first.withTenant("b")}, "m", 0, 2000)
			}
			return code == want
		})
	}
}
