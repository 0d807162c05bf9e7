package ingester

import (
	"context"
	"flag"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan/scantest"
	"github.com/varvedb/varve/pkg/leaks"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestMain(m *testing.M) {
	// The tests spend much of their time waiting for the disk, so run more of them than there are CPUs.
	// The command line is parsed later and takes precedence.
	if err := flag.Set("test.parallel", "16"); err != nil {
		panic(err)
	}
	leaks.Main(m)
}

func TestDirectoryLock(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	second, err := New(ti.cfg, Options{Catalog: catalog.New(ti.bkt), Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	require.ErrorContains(t, second.Start(t.Context()), "another process")
	require.NoError(t, second.Close())
	require.Equal(t, 1, ti.append("a", new(batch).floats(metric("x"), sampleAt(0, 1))).Samples)
}

// The lock file must not collide with a tenant directory.
func TestTenantNamedLock(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := new(batch).floats(metric("x"), sampleAt(0, 1))
	require.Equal(t, 1, ti.append("lock", x).Samples)
	ti.restart()
	require.Len(t, ti.read("lock", byName("x")), 1)
	require.Error(t, tenant.Validate(lockFile))
}

// A tenant that fails to open returns errors instead of empty results, does not affect other tenants, and recovers once
// the cause is fixed.
func TestTenantFailsToOpen(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	x := new(batch).floats(metric("x"), sampleAt(0, 1))
	ti.append("good", x)
	ti.append("bad", x)
	require.NoError(t, ti.Close())
	repair := ti.breakTenant("bad")
	ti.start()

	require.Len(t, ti.read("good", byName("x")), 1)
	_, err := ti.Scan(t.Context(), scantest.Request("bad", 0, math.MaxInt64))
	require.Equal(t, series.Unavailable, series.KindOf(err))
	_, err = ti.tryAppend("bad", x)
	require.Equal(t, series.Unavailable, series.KindOf(err))
	ti.runMaintenance(t.Context()) // Fails again.

	repair()
	ti.runMaintenance(t.Context())
	require.Len(t, ti.read("bad", byName("x")), 1)
	require.Equal(t, 1, ti.append("bad", new(batch).floats(metric("x"), sampleAt(time.Second, 2))).Samples)
}

// Each distinct metadata entry is stored once, and survives a crash that tears the last line.
func TestMetadataPersistence(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, func(c *Config) { c.maxMetadataFamilies = 2 })
	entry := func(family, help string) series.Metadata {
		return series.Metadata{Family: family, Metadata: metadata.Metadata{Type: model.MetricTypeGauge, Help: help}}
	}
	b := new(batch)
	b.Metadata = []series.Metadata{
		entry("a", "one"), entry("a", "one"), entry("a", "two"), entry("b", "x"), entry("c", "too many"),
	}
	res := ti.append("t", b)
	require.Equal(t, map[series.Reason]int{series.ReasonMetadataLimit: 1}, countByReason(&res.Dropped))

	require.NoError(t, ti.Close())
	file := filepath.Join(ti.cfg.Dir, "t", metadataFile)
	intact, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(file, append(intact, `{"family":"torn`...), 0o666))
	ti.start()
	got, err := ti.Metadata(context.Background(), "t", "")
	require.NoError(t, err)
	require.Equal(t, map[string][]metadata.Metadata{
		"a": {entry("a", "one").Metadata, entry("a", "two").Metadata},
		"b": {entry("b", "x").Metadata},
	}, got)
	got, err = ti.Metadata(context.Background(), "t", "b")
	require.NoError(t, err)
	require.Len(t, got, 1)
}

func TestHeadStats(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("a", new(batch).
		floats(metric("x", "UUID", "1"), sampleAt(0, 1)).
		floats(metric("x", "UUID", "2"), sampleAt(0, 1)))
	stats, err := ti.HeadStats(t.Context(), "a", nil)
	require.NoError(t, err)
	require.EqualValues(t, 2, stats.Series)
	require.EqualValues(t, 2, stats.Chunks)
	require.Equal(t, "x", stats.Metrics.Sorted()[0].Name)
	stats, err = ti.HeadStats(t.Context(), "unknown", nil)
	require.NoError(t, err)
	require.Nil(t, stats)
}

func TestHeadStatsAbbreviateLongValues(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	long := strings.Repeat("é", 1000)
	ti.append("a", new(batch).
		floats(metric("x", "id", long+"1"), sampleAt(0, 1)).
		floats(metric("x", "id", long+"2"), sampleAt(0, 1)))
	stats, err := ti.HeadStats(t.Context(), "a", nil)
	require.NoError(t, err)
	require.Len(t, stats.Pairs, 3)
	for pair := range stats.Pairs {
		require.Regexp(t, `^(__name__=x|id=é{100}\.{3}[0-9a-f]{16})$`, pair)
	}
}

func TestMetricsByTenant(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	for _, tenant := range []string{"a", "b"} {
		ti.append(tenant, new(batch).floats(metric("x"), sampleAt(0, 1)))
	}
	families, err := ti.opts.Registerer.(prometheus.Gatherer).Gather()
	require.NoError(t, err)
	seen := map[string]float64{}
	for _, f := range families {
		if f.GetName() == "varve_tenant_series" {
			for _, m := range f.Metric {
				seen[m.Label[0].GetValue()] = m.GetGauge().GetValue()
			}
		}
	}
	require.Equal(t, map[string]float64{"a": 1, "b": 1}, seen)
}
