package fleet

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func kubePrometheusFleet(t *testing.T, interval time.Duration, inject ...Injection) *Fleet {
	return testFleet(t, func(c *Config) {
		c.KubePrometheus = true
		c.Nodes = 2
		c.Inference = 0
		c.Training = false
		c.Failures = 0
		c.Rollouts = 0
		c.ScrapeInterval = interval
		c.Inject = inject
	})
}

// valuesOf returns a label's value in each of a metric's series that has it.
func (c *recorder) valuesOf(metric, name string) (values []string) {
	c.each(metric, func(ls series.LabelBytes, _ []point) {
		if v := ls.Get(name); len(v) > 0 {
			values = append(values, string(v))
		}
	})
	return values
}

func TestKubePrometheusSeries(t *testing.T) {
	f := kubePrometheusFleet(t, time.Minute)
	c := collect(f, "", testTime, testTime+minute)
	require.InDelta(t, 2*11_850, len(c.series), 300)
	for encoded, points := range c.series {
		ls := series.LabelBytes(encoded)
		require.NoError(t, ls.Validate())
		require.Len(t, points, 1, "%s is exposed twice", ls)
		require.NotContains(t, encoded, "exported_")
		require.NotContains(t, encoded, "datagen", "the name of the captured node remains")
	}
	require.Len(t, c.valuesOf("node_cpu_seconds_total", "cpu"), 2*192*8)
	require.Len(t, c.valuesOf("kube_node_status_allocatable", "resource"), 2*9)
	devices := c.valuesOf("node_infiniband_info", "device")
	require.ElementsMatch(t, devices, c.valuesOf("node_infiniband_state_id", "device"))

	for _, name := range []string{"pod", "uid"} {
		values := slices.Sorted(slices.Values(c.valuesOf("kube_pod_info", name)))
		require.Len(t, slices.Compact(slices.Clone(values)), len(values), "two pods share a %s", name)
	}
	require.Subset(t, c.valuesOf("kube_pod_info", "pod"), c.valuesOf("container_memory_rss", "pod"))
	require.Subset(t, c.valuesOf("kube_pod_info", "pod"), c.valuesOf("DCGM_FI_DEV_GPU_TEMP", "pod"))

	var page strings.Builder
	require.NoError(t, f.NewPage(f.target("/kube-state-metrics/gpu-eu-01-node-00001/metrics")).Write(&page, testTime))
	require.Equal(t, 1, strings.Count(page.String(), "# TYPE kube_pod_info "))
}

func TestKubePrometheusValues(t *testing.T) {
	c := collect(kubePrometheusFleet(t, 5*time.Second), "", testTime, testTime+minute)
	type changes struct{ rises, falls bool }
	for metric, want := range map[string]changes{
		"node_softnet_processed_total":                    {rises: true},
		"container_cpu_user_seconds_total":                {rises: true},
		"container_last_seen":                             {rises: true},
		"container_memory_rss":                            {rises: true, falls: true},
		"node_cpu_scaling_frequency_hertz":                {rises: true, falls: true},
		"node_cpu_scaling_frequency_max_hertz":            {},
		"node_infiniband_port_discards_transmitted_total": {},
		"container_fs_inodes_total":                       {},
		"kube_pod_created":                                {},
	} {
		require.NotEmpty(t, c.valuesOf(metric, "job"), metric)
		var got changes
		c.each(metric, func(_ series.LabelBytes, points []point) {
			for i, p := range points[1:] {
				got.rises = got.rises || p.v > points[i].v
				got.falls = got.falls || p.v < points[i].v
			}
		})
		require.Equal(t, want, got, metric)
	}
}

func TestKubePrometheusReplacesWorkloads(t *testing.T) {
	c := collect(kubePrometheusFleet(t, time.Hour), kubeStateTarget, testTime, testTime+7*hour)
	ended := map[string]int{}
	c.each("kube_pod_scheduler", func(ls series.LabelBytes, points []point) {
		if value.IsStaleNaN(points[len(points)-1].v) {
			ended[string(ls.Get("namespace"))]++
		}
	})
	require.Equal(t, map[string]int{"scraper": 2 * 16}, ended)
}

func TestKubePrometheusWhileNodesAreDown(t *testing.T) {
	f := kubePrometheusFleet(t, time.Minute, Injection{Kind: "node_down", Target: "all", Start: time.UnixMilli(testTime)})
	c := collect(f, "", testTime+minute, testTime+2*minute)
	require.Empty(t, c.valuesOf("node_load5", "job"))
	require.Empty(t, c.valuesOf("container_memory_rss", "job"))
	var ready []string
	c.each("kube_node_status_condition", func(ls series.LabelBytes, points []point) {
		if string(ls.Get("condition")) == "Ready" && points[0].v == 1 {
			ready = append(ready, string(ls.Get("status")))
		}
	})
	require.Equal(t, []string{"false", "false"}, ready)
}
