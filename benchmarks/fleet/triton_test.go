package fleet

import (
	"math"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func onlyTriton(c *Config) {
	c.Triton, c.Failures, c.Inference, c.Video, c.MIG, c.Nodes = true, 0, 1, 0, 0, 4
	c.Cooling, c.Training, c.VLLM, c.TargetSeries = false, false, false, false
}

func TestTritonSeries(t *testing.T) {
	for name, summaries := range map[string]bool{"counters": false, "counters and summaries": true} {
		f := testFleet(t, func(c *Config) { onlyTriton(c); c.TritonSummaries = summaries })
		page := firstPage(t, f, tritonTarget, testTime)
		sets := labelSets(page)
		model, gpu := []string{"model version namespace pod"}, []string{"gpu_uuid namespace pod"}
		want := map[string][]string{
			"nv_inference_request_success": model, "nv_inference_count": model, "nv_inference_exec_count": model,
			"nv_inference_pending_request_count": model,
			"nv_inference_request_failure":       {"model version namespace pod reason"},
			"nv_gpu_utilization":                 gpu, "nv_gpu_power_usage": gpu, "nv_gpu_power_limit": gpu,
			"nv_energy_consumption": gpu, "nv_gpu_memory_used_bytes": gpu, "nv_gpu_memory_total_bytes": gpu,
		}
		for _, stage := range []string{"request", "queue", "compute_input", "compute_infer", "compute_output"} {
			want["nv_inference_"+stage+"_duration_us"] = model
			if summaries {
				want["nv_inference_"+stage+"_summary_us"] = []string{"model version namespace pod quantile"}
				want["nv_inference_"+stage+"_summary_us_sum"] = model
				want["nv_inference_"+stage+"_summary_us_count"] = model
			}
		}
		require.Equal(t, want, sets, name)
		require.Equal(t, summaries, strings.Contains(page, "# TYPE nv_inference_request_summary_us summary\n"))
		tg, servers := &f.targets[0], 0
		for i := range f.targets {
			if f.targets[i].Kind == tritonTarget {
				tg = &f.targets[i]
				break
			}
		}
		jobs, _ := f.servingJobs(tg.node, testTime)
		gpus := 0
		for _, j := range jobs {
			servers, gpus = servers+1, gpus+j.numGPUs
		}
		perModel := 13 // 7 counts, 1 gauge and 5 durations
		if summaries {
			perModel += 5 * 7 // 5 summaries, each with 5 quantiles, _sum and _count
		}
		wantSeries := servers*len(tritonModels)*perModel + gpus*len(tritonGPU)
		require.Len(t, scrapeRange(f, tg, testTime, testTime+15*second).order, wantSeries, name)
	}
}

func TestTritonCountersMonotonic(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyTriton(c); c.TritonSummaries = true })
	c := collect(f, tritonTarget, testTime, testTime+2*hour)
	increased := 0
	for _, k := range c.order {
		ls := series.LabelBytes(k)
		name := string(ls.Get("__name__"))
		isGauge := strings.HasPrefix(name, "nv_gpu_") || strings.HasSuffix(name, "pending_request_count")
		if isGauge || ls.Get("quantile") != nil {
			continue
		}
		ps := c.series[k]
		for i := 1; i < len(ps); i++ {
			require.True(t, ps[i].v >= ps[i-1].v || value.IsStaleNaN(ps[i].v), "%s decreased from %v to %v",
				ls, ps[i-1].v, ps[i].v)
		}
		if ps[len(ps)-1].v > ps[0].v {
			increased++
		}
	}
	require.Greater(t, increased, len(c.order)/4)
}

func TestTritonConsistency(t *testing.T) {
	f := testFleet(t, func(c *Config) { onlyTriton(c); c.TritonSummaries = true })
	c := collect(f, tritonTarget, testTime, testTime+15*second)
	byModel := func(name string) map[string]float64 { return lastValues(c, name, "pod", "model") }
	done, batches := byModel("nv_inference_count"), byModel("nv_inference_exec_count")
	total, stageSums := byModel("nv_inference_request_duration_us"), map[string]float64{}
	for _, stage := range []string{"queue", "compute_input", "compute_infer", "compute_output"} {
		for id, v := range byModel("nv_inference_" + stage + "_duration_us") {
			stageSums[id] += v
		}
	}
	require.NotEmpty(t, done)
	for id, n := range done {
		require.LessOrEqual(t, batches[id], n, id)
		require.GreaterOrEqual(t, total[id], stageSums[id], id)
		require.Equal(t, n, byModel("nv_inference_request_summary_us_count")[id], id)
		require.Equal(t, total[id], byModel("nv_inference_request_summary_us_sum")[id], id)
	}
	quantiles := map[string][][2]float64{}
	c.each("nv_inference_request_summary_us", func(ls series.LabelBytes, ps []point) {
		q, err := strconv.ParseFloat(string(ls.Get("quantile")), 64)
		require.NoError(t, err)
		id := string(ls.Get("pod")) + string(ls.Get("model"))
		quantiles[id] = append(quantiles[id], [2]float64{q, ps[0].v})
	})
	for id, qs := range quantiles {
		require.Len(t, qs, len(tritonQuantiles), id)
		slices.SortFunc(qs, func(a, b [2]float64) int { return int(1000 * (a[0] - b[0])) })
		for i := 1; i < len(qs); i++ {
			require.True(t, qs[i][1] > qs[i-1][1] || math.IsNaN(qs[i][1]), "%s: %v", id, qs)
		}
	}
	for id, v := range lastValues(c, "nv_gpu_utilization", "gpu_uuid") {
		require.True(t, v >= 0 && v <= 1 && hasDecimals(v, 2), "%s: %v", id, v)
	}
}

func TestTritonUUIDsMatchDCGM(t *testing.T) {
	f := testFleet(t, onlyTriton)
	c := collect(f, "", testTime, testTime+15*second)
	known := lastValues(c, "DCGM_FI_DEV_GPU_TEMP", "UUID")
	seen := lastValues(c, "nv_energy_consumption", "gpu_uuid")
	require.NotEmpty(t, seen)
	for id := range seen {
		require.Contains(t, known, id)
	}
}
