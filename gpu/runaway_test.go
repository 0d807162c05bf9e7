package gpu_test

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
)

const floodedGPU = `UUID="GPU-01",gpu="0",Hostname="n1",instance="n1:9400",job="dcgm",cluster="c",GPU_I_ID="",` +
	`namespace="ml",pod="train-0"`

// floodedExporters has what each exporter says about the node n1.
var floodedExporters = map[string]string{
	"dcgm": strings.ReplaceAll(`
		DCGM_FI_DEV_GPU_UTIL{$} 90
		DCGM_FI_DEV_GPU_TEMP{$} 60
		DCGM_FI_DEV_FB_USED{$} 9000
		DCGM_FI_DEV_XID_ERRORS{$} 43
		DCGM_FI_DEV_PCIE_REPLAY_COUNTER{$} 5
		DCGM_EXP_GPU_HEALTH_STATUS{$,health_error_code="DCGM_FR_IMEX"} 20`, "$", floodedGPU),
	"up": `up{instance="n1:9400",job="dcgm",cluster="c",pod="exporter"} 1`,
	"kubernetes": `
		kube_node_info{node="n1",cluster="c",instance="ksm"} 1
		kube_node_status_condition{node="n1",cluster="c",instance="ksm",condition="DiskError",status="true"} 1
		kube_node_spec_taint{node="n1",cluster="c",instance="ksm",key="repair",effect="NoSchedule"} 1
		kube_node_status_capacity{node="n1",cluster="c",instance="ksm",resource="nvidia_com_gpu"} 1
		kube_pod_owner{namespace="ml",pod="train-0",cluster="c",instance="ksm",owner_kind="Job",owner_name="train"} 1
		kube_pod_created{namespace="ml",pod="train-0",cluster="c",instance="ksm"} 1767225000
		kube_pod_status_phase{namespace="ml",pod="train-0",cluster="c",instance="ksm",phase="Running"} 1
		kube_pod_container_resource_requests{namespace="ml",pod="train-0",node="n1",cluster="c",instance="ksm",` +
		`container="main",resource="nvidia_com_gpu"} 1`,
	"hami": `hami_vgpu_core_allocated_ratio{device_uuid="GPU-01",namespace="ml",pod="train-0",container="main"} 50
		hami_vgpu_memory_allocated_bytes{device_uuid="GPU-01",namespace="ml",pod="train-0",container="main"} 1e9`,
	"vllm": `vllm:num_requests_running{namespace="ml",pod="train-0",instance="v:8000",engine="0"} 3`,
	"infiniband": `
		node_infiniband_state_id{instance="n1:9100",device="mlx5_0",port="1"} 4
		node_uname_info{instance="n1:9100",nodename="n1"} 1`,
}

// runaway names a label that runs away on all metrics of an exporter.
type runaway struct{ exporter, label string }

func (r runaway) String() string { return r.exporter + "/" + r.label }

var labelPair = regexp.MustCompile(`(\w+)="[^"]*"`)

// allRunaways lists each label of each exporter.
func allRunaways() (all []runaway) {
	for exporter, page := range floodedExporters {
		for _, pair := range labelPair.FindAllStringSubmatch(page, -1) {
			all = append(all, runaway{exporter, pair[1]})
		}
	}
	slices.SortFunc(all, func(a, b runaway) int { return strings.Compare(a.String(), b.String()) })
	return slices.Compact(all)
}

// flood returns a site in which the label has n further values from minute 1 on. The GPU 02 of the node n2 reports
// XID 79 at minute 2, which is the last.
func (r runaway) flood(n int) memDB {
	db := memDB{}
	for _, page := range floodedExporters {
		addPage(db, page, 0, 2)
	}
	const other = `{UUID="GPU-02",Hostname="n2",cluster="c",namespace="lab",pod="eval-0"}`
	db.Constant("DCGM_FI_DEV_GPU_UTIL"+other, 0, 2, 90)
	db.Constant("DCGM_FI_DEV_XID_ERRORS"+other, 2, 2, 79)

	value := regexp.MustCompile(`[{,]` + r.label + `="[^"]*`)
	for line := range strings.Lines(floodedExporters[r.exporter]) {
		at := value.FindStringIndex(line)
		for i := 0; at != nil && i < n; i++ {
			addPage(db, line[:at[1]]+"x"+strconv.Itoa(i)+line[at[1]:], 1, 2)
		}
	}
	return db
}

func TestRunawayLabelsSpareOtherGPUs(t *testing.T) {
	t.Parallel()
	runaways := allRunaways()
	if testing.Short() {
		runaways = []runaway{{"dcgm", "pod"}, {"dcgm", "GPU_I_ID"}, {"kubernetes", "instance"}, {"up", "pod"}}
	}
	for _, r := range runaways {
		t.Run(r.String(), func(t *testing.T) {
			o := gputest.Replay(t, builtinSpec(t), r.flood(inventory.MaxNodeGPUs+1), minute(0), minute(2))
			assert.Contains(t, o.Alerts(), "GPULost:critical=1")
			assert.Equal(t, "0-1", o.Spans(ledger.GPUSeconds+`{uuid="02",team="lab",state="busy"}`))
		})
	}
}

// Each step is within the bound of a read, but the 30 steps together are not.
func TestChurnOfALongRangeIsNoFlood(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for m := range 30 {
		db.Constant(fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-1",Hostname="n1",namespace="ml",pod="p%d"}`, m), m, m, 90)
	}
	thinned := 0
	query := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		m, err := db.Query(ctx, q)
		if q.Bound != nil && len(m) > 8 {
			thinned++
			q.OnAnnotations(annotations.New().Add(rules.ErrThinned))
			m = m[:8]
		}
		return m, err
	}
	replay := func(maxReadBytes int64) (string, error) {
		cfg := gpu.DefaultConfig()
		cfg.MaxReadBytes = maxReadBytes
		results := memDB{}
		r := rules.Replay{MinTime: minute(0), MaxTime: minute(29), Query: query, Append: results.Write}
		modelSpec(t, cfg).Recording().AddTo(&r)
		_, err := r.Run(t.Context())
		return results.Matrix().String(), err
	}
	want, err := replay(0)
	require.NoError(t, err)
	got, err := replay(1)
	require.NoError(t, err)
	require.Equal(t, want, got)
	require.Positive(t, thinned)
}

func TestRunawayIDAddsNoGPUs(t *testing.T) {
	t.Parallel()
	const n = inventory.MaxNodeGPUs
	db := runaway{"dcgm", "UUID"}.flood(n)
	o := gputest.Replay(t, builtinSpec(t), db, minute(0), minute(2))
	assert.Equal(t, map[string]float64{"01": 1, "02": 1}, o.By(minute(2), inventory.MetricInfo, "uuid"))
	assert.Equal(t, "1-2", o.Spans(fmt.Sprint("varve:gpu_model_skipped_series == ", n)))
	assert.Contains(t, o.Alerts(), "GPULost:critical=1")
}

// sharedGPUs has ten pods on the GPU 0, and one on each of seven partitions of the GPU 1. From minute 1 on, the GPUs 2
// and 3 name 50 pods each.
func sharedGPUs() memDB {
	db := memDB{}
	const temperature = `DCGM_FI_DEV_GPU_TEMP{UUID="GPU-%d",Hostname="n1",namespace="ml",pod="p%d",GPU_I_ID="%s"}`
	for pod := range 50 {
		if pod < 10 {
			db.Constant(fmt.Sprintf(temperature, 0, pod, ""), 0, 2, 50)
		}
		if pod < 7 {
			db.Constant(fmt.Sprintf(temperature, 1, pod, strconv.Itoa(pod)), 0, 2, 50)
		}
		db.Constant(fmt.Sprintf(temperature, 2, pod, ""), 1, 2, 50)
		db.Constant(fmt.Sprintf(temperature, 3, pod, ""), 1, 2, 50)
	}
	return db
}

func TestMostSharedGPUsAreCrowdedFirst(t *testing.T) {
	t.Parallel()
	for limit, skipped := range map[int]float64{9 + 2*49: 0, 9 + 2*49 - 1: 100, 9: 100, 8: 110} {
		t.Run(strconv.Itoa(limit), func(t *testing.T) {
			db := sharedGPUs()
			cfg := gpu.DefaultConfig()
			cfg.MaxSharers = limit
			spec := modelSpec(t, cfg)
			o := gputest.Replay(t, spec, db, minute(0), minute(2))
			assert.Equal(t, skipped, o.By(minute(2), "varve:gpu_model_skipped_series")[""])
			assert.Len(t, o.At(minute(2), inventory.MetricHealthy+" == 1"), 4)
			gputest.RequireSameAfterRestarts(t, spec, db, 2, "sharers")
		})
	}
}

func TestOnlyHolderOfGPUIsNoSharer(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i := range 3 {
		db.Constant(fmt.Sprintf(`DCGM_FI_DEV_GPU_TEMP{UUID="GPU-%d",Hostname="n1"}`, i), 0, 2, 50)
		db.Constant(fmt.Sprintf(`ceems_compute_unit_gpu_index_flag{gpuuuid="GPU-%d",uuid="10%[1]d"}`, i), 0, 2, 1)
	}
	cfg := gpu.DefaultConfig()
	cfg.MaxSharers = 1
	o := gputest.Replay(t, modelSpec(t, cfg), db, minute(0), minute(2))
	assert.Zero(t, o.By(minute(2), "varve:gpu_model_skipped_series")[""])
}

// BenchmarkRunawayLabel records three steps of a flood. Four times the series should take about four times as long.
func BenchmarkRunawayLabel(b *testing.B) {
	discard := func(context.Context, promql.Matrix) error { return nil }
	for _, r := range allRunaways() {
		for _, n := range []int{3000, 12_000} {
			b.Run(fmt.Sprint(r, "/", n), func(b *testing.B) {
				spec := builtinSpec(b)
				db := r.flood(n)
				steps := rules.Steps{Start: minute(0), End: minute(2), Interval: minute(1) - minute(0)}
				for b.Loop() {
					_, err := gpu.NewRecorder(spec, gpu.Options{}).Record(b.Context(), db.Query, steps, discard)
					require.NoError(b, err)
				}
			})
		}
	}
}

func builtinSpec(tb testing.TB) *gpu.Spec {
	model, err := defaultModel()
	require.NoError(tb, err)
	return model.Spec(nil, nil)
}
