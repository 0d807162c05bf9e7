package main

import (
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestDoctorFindsReplicaLabels(t *testing.T) {
	admit := startClinic(t)
	const flag = "--deduplication.replica-label=prometheus_replica,__replica__,"
	for _, c := range []struct {
		name, label string
		upLabel     string // In which the series of up differ. If it is empty, up is not sent.
		reported    bool
	}{
		{name: "thanos", label: "replica", upLabel: "replica", reported: true},
		{name: "any-name", label: "scraper", upLabel: "scraper", reported: true},
		{name: "without-up", label: "replica", reported: true},
		{name: "configured", label: "prometheus_replica", upLabel: "prometheus_replica"},
		{name: "from-the-exporter", label: "slice", upLabel: "prometheus_replica"},
		{name: "shared-by-pods", label: "pod"},
		{name: "mig", label: "GPU_I_ID"},
		{name: "two-jobs", label: "job", upLabel: "job"},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := admit(t)
			for _, value := range []string{"1", "2"} {
				p.add("DCGM_FI_DEV_GPU_UTIL", 60, 0, "UUID", "GPU-1", "instance", "n1", c.label, value)
				if c.upLabel != "" {
					p.add("up", 1, 0, "instance", "n1", c.upLabel, value)
				}
			}
			if c.reported {
				assert.Contains(t, p.examine(), flag+c.label)
			} else {
				assert.NotContains(t, p.examine(), flag)
			}
		})
	}
	t.Run("changed-label", func(t *testing.T) {
		p := admit(t)
		for minutes, version := range []string{"new", "new", "old", "old"} {
			ls := labels.FromStrings("__name__", "DCGM_FI_DEV_GPU_UTIL", "UUID", "GPU-1", "chart", version)
			p.Sample(series.AppendLabels(nil, ls), p.at.Add(-time.Duration(minutes)*time.Minute).UnixMilli(), 60)
		}
		assert.NotContains(t, p.examine(), flag)
	})
}

func TestSilentHAServer(t *testing.T) {
	t.Parallel()
	s := startGPUServer(t, "--tenant.default=default", "--deduplication.replica-label=replica")
	s.writeGPUs(t, func(b gpuBatch) {
		write := func(pairs ...string) {
			b.Sample(series.AppendLabels(nil, labels.FromStrings(pairs...)), time.Now().UnixMilli(), 1)
		}
		up := func(cluster, instance, server string) {
			write("__name__", "up", "k8s_cluster_name", cluster, "instance", instance, "replica", server)
		}
		write("__name__", "DCGM_FI_DEV_GPU_UTIL", "UUID", "GPU-1")
		up("pair", "n1", "a")
		up("pair", "n1", "b")
		up("shards", "n1", "a")
		up("shards", "n2", "b")
		up("halved", "n1", "a")
		for _, pod := range []string{"a", "b", "c", "d"} {
			up("renamed", "n1", pod)
		}
	})
	s.waitModel(t, `count(varve:ha_partners{cluster="pair"} == 1) == 2`)
	s.waitModel(t, `count(varve:ha_partners{cluster="shards"} == 0) == 2`)
	s.waitModel(t, `count(varve:ha_partners{cluster="renamed"} == 1) == 4`)

	// Give the third cluster a past of 15 minutes as a pair.
	var past []promql.FPoint
	start := time.Now().Add(-30 * time.Minute).UnixMilli()
	for second := range int64(15 * 60) {
		past = append(past, promql.FPoint{T: start + 1000*second, F: 1})
	}
	for _, server := range []string{"a", "b"} {
		ls := labels.FromStrings("__name__", "varve:ha_partners", "cluster", "halved", "server", server)
		rejected, err := s.distributor.WriteResults(t.Context(), "default", promql.Matrix{{Metric: ls, Floats: past}})
		require.NoError(t, err)
		require.Zero(t, rejected.Total())
	}
	s.waitModel(t, `ALERTS{alertname="HAServerSilent", cluster="halved", server="b"}`)
}
