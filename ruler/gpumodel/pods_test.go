package gpumodel_test

import (
	"fmt"
	"math"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// shortPods is a cluster of 64 GPUs that runs pods of two to five minutes. Times are in minutes.
type shortPods struct {
	w        *rulertest.World
	replicas int
	// schedulerPhase is when in each half minute kube-state-metrics is scraped.
	schedulerPhase float64
	keepsEnded     bool // Pods stay listed after their end, as those of a Job do.
}

const podMinutes = 23

type scraped struct{ floats samples.Floats }

func (s scraped) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	return &samples.Iterator{Floats: s.floats}
}

// scrape writes a series that has a value from one time until another, as its senders see it every 30 seconds.
func (c shortPods) scrape(phase, from, to, v float64, pairs ...string) {
	merged := dedup.Series{MaxTime: c.w.Minute(podMinutes + 5).UnixMilli(), Now: c.w.Minute(600).UnixMilli()}
	for replica := range c.replicas {
		stored := scraped{}
		for at := math.Mod(phase+0.2*float64(replica), 0.5) - 1; at < to+0.5; at += 0.5 {
			if at >= to {
				stored.floats.Add(c.w.Minute(at).UnixMilli(), math.Float64frombits(value.StaleNaN), 0)
			} else if at >= from {
				stored.floats.Add(c.w.Minute(at).UnixMilli(), v, 0)
			}
		}
		merged.Replicas = append(merged.Replicas, dedup.Replica{ID: fmt.Sprint(replica), Samples: stored})
	}
	s := promql.Series{Metric: labels.FromStrings(append([]string{"__name__"}, pairs...)...)}
	for it := merged.Iterator(nil); it.Next() != 0; {
		t, f := it.At()
		s.Floats = append(s.Floats, promql.FPoint{T: t, F: f})
	}
	_ = c.w.Write("a", promql.Matrix{s})
}

// run writes the cluster's series, and returns the GPU-minutes of its pods.
func (c shortPods) run() (used float64) {
	const always = podMinutes + 5
	// Multiples of irrational numbers spread starts and ends evenly over a minute, so that rounding to steps cancels out.
	pods := 0.0
	fraction := func(of float64) float64 { return math.Mod(pods*of, 1) }
	for i := range 64 {
		node, phase := fmt.Sprint("n", i/8), float64(i/8)/16
		gpu := []string{"DCGM_FI_DEV_GPU_UTIL", "UUID", fmt.Sprint("GPU-", i), "Hostname", node, "gpu", fmt.Sprint(i % 8)}
		if i%8 == 0 {
			c.scrape(c.schedulerPhase, -1, always, 1, "kube_node_info", "node", node)
			c.scrape(c.schedulerPhase, -1, always, 8, "kube_node_status_capacity", "node", node, "resource", "nvidia_com_gpu")
		}
		free := -1.0
		for minute := 1.0; minute+5 < podMinutes; pods++ {
			start := minute + fraction(math.Phi)
			end := minute + 3 + math.Mod(pods, 2) + fraction(math.Sqrt2)
			pod := []string{"namespace", "ml", "pod", fmt.Sprint("p", pods)}
			c.scrape(phase, free, start, 0, gpu...)
			c.scrape(phase, start, end, 90, append(gpu, pod...)...)
			c.list(node, pod, start, end)
			used += end - start
			free, minute = end, math.Ceil(end)
		}
		c.scrape(phase, free, always, 0, gpu...)
	}
	return used
}

// list writes what kube-state-metrics says about a pod.
func (c shortPods) list(node string, pod []string, start, end float64) {
	listed := end
	if c.keepsEnded {
		listed = podMinutes + 5
		c.scrape(c.schedulerPhase, end, listed, 1, append([]string{"kube_pod_status_phase", "phase", "Succeeded"}, pod...)...)
	}
	c.scrape(c.schedulerPhase, start, end, 1, append([]string{"kube_pod_status_phase", "phase", "Running"}, pod...)...)
	request := []string{"kube_pod_container_resource_requests", "node", node, "resource", "nvidia_com_gpu"}
	c.scrape(c.schedulerPhase, start, listed, 1, append(request, pod...)...)
}

// The exporter and the scheduler see a pod's start and end at different moments. That must not lengthen the pod.
func TestShortPodsAreBilledAsTheyRan(t *testing.T) {
	for _, c := range []shortPods{
		{replicas: 1, schedulerPhase: 0.03},
		{replicas: 1, schedulerPhase: 0.47, keepsEnded: true},
		{replicas: 2, schedulerPhase: 0.47},
		{replicas: 2, schedulerPhase: 0.03, keepsEnded: true},
	} {
		name := fmt.Sprint(c.replicas, c.schedulerPhase, c.keepsEnded)
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			c.w = w
			used := c.run()
			w.WithModel()
			w.Run("r1")
			w.Until(podMinutes + 2.5)
			minutes := func(selector string) float64 {
				expr := fmt.Sprintf("sum(sum_over_time(%s[1h])) / 60 or vector(0)", selector)
				m, err := w.QueryTenant(t.Context(), "a", rules.Query{Expr: expr, Steps: rules.At(w.Minute(30).UnixMilli())})
				require.NoError(t, err)
				return m[0].Floats[0].F
			}
			side := func(name string) float64 {
				return minutes(fmt.Sprintf(`%s{check="allocation", side=%q}`, allocation.CheckSeconds, name))
			}
			assert.InEpsilon(t, used, minutes(ledger.TeamSeconds+`{team="ml"}`), 0.01, "billed")
			assert.InDelta(t, side(allocation.SideScheduler), side(allocation.SideLedger), used/100, "reconciliation")
			assert.Less(t, minutes(ledger.UnownedSeconds), used/100, "without an owner")
		})
	}
}
