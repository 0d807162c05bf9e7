package gpu_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

func TestPodsOfOneWorkload(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i, pod := range []string{"set-workers-0-0-x2x4z", "set-workers-1-0-b5b7k", "big-master-0", "big-worker-1024"} {
		addBusyGPU(db, 1, i, fmt.Sprintf(`namespace="ml", pod=%q`, pod), 2)
		ls := fmt.Sprintf(`namespace="monitoring", pod="ksm", exported_namespace="ml", exported_pod=%q`, pod)
		if i < 2 {
			db.Constant(fmt.Sprintf(`kube_pod_owner{%s, owner_kind="Job", owner_name="set-workers-%d"}`, ls, i), 0, 2, 1)
			db.Constant("kube_pod_labels{"+ls+`, label_jobset_sigs_k8s_io_jobset_name="set"}`, 0, 2, 1)
		} else {
			db.Constant("kube_pod_labels{"+ls+`, label_varve_ignore_stalls="true"}`, 0, 2, 1)
		}
	}
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(2))
	assert.Equal(t, map[string]float64{"set": 2, "big": 2}, o.By(minute(2), allocation.MetricShare, "workload"))
	assert.Equal(t, map[string]float64{"big": 1}, o.By(minute(2), "varve:workload_ignores_stalls", "workload"))
}

// dcgm-exporter collects every 30 s, whenever it is scraped, so the energy counter seems to grow unevenly.
func TestSpinningWithHeldReadings(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for at := int64(0); at <= 40*60; at += 25 {
		collected := float64(at / 30 * 30)
		for name, v := range map[string]float64{
			"GPU_UTIL": 100, "MEM_COPY_UTIL": 0, "POWER_USAGE": 110 + math.Sin(collected),
			"TOTAL_ENERGY_CONSUMPTION": 110e3 * collected,
		} {
			ls := labels.FromStrings("__name__", "DCGM_FI_DEV_"+name, "UUID", "GPU-a", "hpc_job", "a")
			db.Insert(promql.Series{Metric: ls, Floats: []promql.FPoint{{T: minute(0) + at*1000, F: v}}})
		}
	}
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(40))
	assert.Equal(t, "0-40", o.Spans(ledger.GPUSeconds+`{state="stalled"}`))
}

// Nodes 039a and 6a5e started work together. The GPUs of the first spun once the second had fallen off the bus.
func TestRealHang(t *testing.T) {
	if testing.Short() {
		t.Skip("replays a lot of data")
	}
	t.Parallel()
	data, err := realdata.Load("dcgm-sparse")
	require.NoError(t, err)
	const step = 10 * time.Minute
	episodes := func(data []realdata.Series) (list []string) {
		from, to, _ := realdata.Bounds(data)
		o := gputest.Replay(t, defaultSpec(t, step), realDB(data), from, to)
		expr := fmt.Sprintf(`count by (node, state, failed_node) (%s{state=~"stalled|blocked"})`, ledger.GPUSeconds)
		m, err := o.Recorded.Query(t.Context(), rules.Query{Expr: expr, Steps: rules.StepsIn(from, to, step)})
		require.NoError(t, err)
		for _, s := range m {
			for _, p := range s.Floats {
				at := time.UnixMilli(p.T).UTC().Format("2006-01-02 15:04")
				get := s.Metric.Get
				line := fmt.Sprintf("%s %v %s %.9s %.9s", at, p.F, get("state"), get("node"), get("failed_node"))
				list = append(list, strings.TrimSpace(line))
			}
		}
		return slices.Sorted(slices.Values(list))
	}
	assert.Equal(t, []string{
		"2025-03-15 13:50 4 stalled node_039a", "2025-03-15 14:00 4 stalled node_039a",
		"2025-03-15 14:10 4 stalled node_039a", "2025-03-15 14:20 2 stalled node_039a",
		"2025-03-15 14:30 2 stalled node_039a", "2025-03-15 14:40 2 stalled node_039a",
	}, episodes(data))

	// Given a common job label, the failure of 6a5e explains the hang, so the GPUs of 039a count as blocked.
	start := time.Date(2025, 3, 15, 12, 50, 0, 0, time.UTC)
	before := realdata.Between(data, start.Add(-12*time.Hour).UnixMilli(), start.UnixMilli())
	during := realdata.Between(data, start.UnixMilli(), start.Add(130*time.Minute).UnixMilli())
	for i, s := range during {
		if node := s.Labels.Get("Hostname"); strings.HasPrefix(node, "node_039a") || strings.HasPrefix(node, "node_6a5e") {
			during[i].Labels = labels.NewBuilder(s.Labels).Set("hpc_job", "1").Labels()
		}
	}
	want := []string{"2025-03-15 13:50 4 blocked node_039a node_6a5e"}
	for minutes := 0; minutes < 60; minutes += 10 {
		want = append(want, fmt.Sprintf("2025-03-15 14:%02d 4 blocked node_039a node_6a5e", minutes))
	}
	assert.Equal(t, want, episodes(slices.Concat(before, during)))
}
