package gpu

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// operator has the labels that a scrape under the GPU Operator adds.
const operator = `job="dcgm",instance="10.0.1.5:9400",namespace="gpu-operator",pod="nvidia-dcgm-exporter-bcdf2"`

// fleetCases follow public reports. Each line of a page is a series and its constant value. The ledger holds the
// seconds of ten minutes by state, team and workload.
var fleetCases = map[string]struct {
	page   string
	ledger map[string]float64
	holds  []string // Expressions that must have a result.
}{
	"a failed check of IMEX is no fault, but one of memory is": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",namespace="ml",pod="train-0"} 90
		DCGM_EXP_GPU_HEALTH_STATUS{UUID="GPU-01",health_watch="NVLINK",health_error_code="DCGM_FR_IMEX_UNHEALTHY"} 20
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",Hostname="n1"} 0
		DCGM_EXP_GPU_HEALTH_STATUS{UUID="GPU-02",health_watch="MEM",health_error_code="DCGM_FR_VOLATILE_DBE_DETECTED"} 20`,
		map[string]float64{"busy/ml/train": 600, "unhealthy//": 600}, nil},
	"virtual functions without serial numbers": {`
		amd_gpu_gfx_activity{gpu_id="0",gpu_partition_id="0",hostname="n1",card_series="MI300X VF",pod="a",namespace="ml"} 90
		amd_gpu_gfx_activity{gpu_id="1",gpu_partition_id="0",hostname="n1",card_series="MI300X VF",serial_number="N/A"} 0
		amd_gpu_gfx_activity{gpu_id="1",gpu_partition_id="0",hostname="n2",card_series="MI300X VF",serial_number="N/A"} 0`,
		map[string]float64{"busy/ml/a": 600, "free//": 1200}, []string{`varve:gpu_info{uuid="n1/0",model="MI300X VF"}`}},
	"Slurm in pods": {`
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="slurm",exported_pod="worker-0",hpc_job="4711"} 90
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-02",exported_namespace="slurm",exported_pod="worker-0"} 0
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-03",exported_namespace="slurm",exported_pod="worker-1"} 0
		slurm_job_info{job_id="4711",account="physics",user="ada"} 1`,
		map[string]float64{"busy/physics/4711": 600, "free//": 1200}, nil},
	"MIG with four slices, and with an unknown number": {`
		DCGM_FI_DEV_GPU_TEMP{RTX,UUID="GPU-01",GPU_I_ID="3",GPU_I_PROFILE="1g.24gb",namespace="ml",pod="a"} 50
		DCGM_FI_PROF_GR_ENGINE_ACTIVE{RTX,UUID="GPU-01",GPU_I_ID="3",GPU_I_PROFILE="1g.24gb",namespace="ml",pod="a"} 1
		DCGM_FI_DEV_GPU_TEMP{RTX,UUID="GPU-02",GPU_I_ID="3",GPU_I_PROFILE="4g.96gb",namespace="ml",pod="b"} 50
		DCGM_FI_PROF_GR_ENGINE_ACTIVE{RTX,UUID="GPU-02",GPU_I_ID="3",GPU_I_PROFILE="4g.96gb",namespace="ml",pod="b"} 1
		DCGM_FI_DEV_GPU_TEMP{modelName="Z9",UUID="GPU-03",GPU_I_ID="3",GPU_I_PROFILE="1g.9gb",namespace="ml",pod="c"} 50
		DCGM_FI_PROF_GR_ENGINE_ACTIVE{modelName="Z9",UUID="GPU-03",GPU_I_ID="3",GPU_I_PROFILE="1g.9gb"} 1`,
		map[string]float64{"busy/ml/a": 150, "busy/ml/b": 600, "free//": 450, "unknown//": 600}, nil},
	"OTLP": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="pod-1",k8s_node_name="n1",k8s_cluster_name="c1"} 90
		DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION_total{UUID="GPU-01",Hostname="pod-1",k8s_cluster_name="c1"} 5000`,
		map[string]float64{"busy//": 600}, []string{`varve:gpu_energy_joules_total{cluster="c1",node="n1"} == 5`}},
	"DRA": {`
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="shared",exported_pod="train-0",dra_claim_name="gpu"} 90
		kube_pod_labels{namespace="shared",pod="train-0",label_team="vision"} 1
		kube_pod_owner{namespace="shared",pod="train-0",owner_kind="Job",owner_name="real-owner"} 1`,
		map[string]float64{"busy/vision/real-owner": 600}, nil},
	"shared resources": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",node="n1"} 0
		kube_node_status_allocatable{node="n1",resource="nvidia_com_gpu"} 0
		kube_node_status_allocatable{node="n1",resource="nvidia_com_gpu_shared"} 8`,
		map[string]float64{"free//": 600}, []string{`varve:scheduler_gpus{state="capacity"} == 8`}},
	"utilization per pod": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01"} 90
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",vgpu="0",pod_uid="a",namespace="ml",pod="busy-0"} 90
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",vgpu="1",pod_uid="b",namespace="lab",pod="sleeper-0"} 0`,
		map[string]float64{"busy/ml/busy": 300, "idle/lab/sleeper": 300}, nil},
	"only the exporter names the cluster": {`
		amd_gpu_gfx_activity{serial_number="9",hostname="n1",cluster_name="amd",card_model="102-G0",` +
		`card_series="MI300X",namespace="shared",pod="train-0"} 90
		kube_pod_labels{namespace="shared",pod="train-0",label_team="vision"} 1
		kube_node_info{node="n1"} 1
		kube_node_labels{node="n1",label_rack="r1"} 1`,
		map[string]float64{"busy/vision/train": 600},
		[]string{`varve:gpu_info{rack="r1",scheduler="kubernetes",model="MI300X"}`}},
	"only the scheduler names the cluster, once and twice": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",namespace="shared",pod="a"} 90
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",namespace="shared",pod="b"} 90
		kube_pod_labels{cluster="c1",namespace="shared",pod="a",label_team="vision"} 1
		kube_pod_labels{cluster="c1",namespace="shared",pod="b",label_team="vision"} 1
		kube_pod_labels{cluster="c2",namespace="shared",pod="b",label_team="speech"} 1`,
		map[string]float64{"busy/vision/a": 600, "busy/shared/b": 600}, nil},
	"the scrape target has a team": {`
		DCGM_FI_DEV_GPU_UTIL{OP,team="platform",UUID="GPU-01",exported_namespace="shared",exported_pod="train-0"} 90
		up{OP,team="platform"} 1
		kube_pod_labels{team="platform",namespace="shared",pod="train-0",label_team="vision"} 1`,
		map[string]float64{"busy/vision/train": 600}, nil},
	"the exporter's pod has an unusual name": {`
		DCGM_FI_DEV_GPU_UTIL{instance="a:9400",UUID="GPU-01",namespace="monitoring",pod="probe-x"} 0
		up{instance="a:9400",namespace="monitoring",pod="probe-x"} 1`,
		map[string]float64{"free//": 600}, []string{"absent(varve:gpu_allocated)"}},
	"two scrapes": {`
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="ml",exported_pod="train-0"} 90
		DCGM_FI_DEV_GPU_UTIL{job="pods",UUID="GPU-01",namespace="ml",pod="train-0"} 90`,
		map[string]float64{"busy/ml/train": 600}, []string{"count(varve:gpu_workload_share_ratio) == 1"}},
	"a reservation of KAI": {`
		DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="kai-resource-reservation",exported_pod="gpu-n1-bcdfg"} 90`,
		map[string]float64{"busy//": 600}, []string{"varve:gpu_allocated == 1"}},
	"one of two partitions is exported": {`
		amd_gpu_gfx_activity{serial_number="9",gpu_partition_id="0",gpu_compute_partition_type="dpx",pod="a"} 90`,
		map[string]float64{"busy//a": 300, "unknown//": 300}, nil},
	"an application uses a metric name of AMD's": {`
		DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01"} 90
		gpu_power_usage{gpu_id="0",gpu="cuda:0",instance="app:80"} 1
		gpu_power_usage{gpu_id="0",gpu="total",instance="app:80"} 2
		amd_gpu_power_usage{gpu_id="0",gpu="total",instance="app:80"} 2`,
		map[string]float64{"busy//": 600}, []string{"varve:gpu_model_skipped_series == 2"}},
	"throttling has two causes": {`
		amd_gpu_gfx_activity{serial_number="9"} 90
		amd_gpu_violation_socket_thermal_residency_percentage{serial_number="9"} 1
		amd_gpu_violation_hbm_thermal_residency_percentage{serial_number="9"} 60`,
		map[string]float64{"busy//": 600}, []string{"varve:gpu_thermal_throttling_ratio == 0.6"}},
	"Intel": {`
		xpum_power_watts{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",kube_namespace="ml",kube_pod="a"} 300
		xpum_power_watts{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",sub_dev="0"} 140
		xpum_engine_ratio{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",kube_namespace="ml",kube_pod="a"} 0.8`,
		map[string]float64{"busy/ml/a": 600}, []string{`varve:gpu_power_watts == 300`, `varve:gpu_info{vendor="intel"}`}},
}

func TestReportedFleets(t *testing.T) {
	t.Parallel()
	g := defaultGroup(t, time.Minute)
	expand := strings.NewReplacer("{OP,", "{"+operator+",", "RTX,", `modelName="NVIDIA RTX PRO 6000 Blackwell",`)
	for name, c := range fleetCases {
		db := memDB{}
		for line := range strings.Lines(expand.Replace(strings.TrimSpace(c.page))) {
			series, text, _ := strings.Cut(line, "} ")
			var v float64
			_, err := fmt.Sscan(text, &v)
			require.NoError(t, err, line)
			db.constant(series+"}", 0, 9, v)
		}
		o := replayGroup(t, g, db, minute(0), minute(9))
		ledger := o.by(minute(9), "sum_over_time("+LedgerGPUSeconds+"[1h])", "state", "team", "workload")
		assert.Equal(t, c.ledger, ledger, name)
		for _, expr := range c.holds {
			assert.NotEmpty(t, o.at(minute(9), expr), "%s: %s", name, expr)
		}
	}
}

func TestBadSourceFiles(t *testing.T) {
	for file, want := range map[string]string{
		"source: dcgm\nfields:\n  watts: [{metric: a}]":                      `line 3: unknown field "watts"`,
		"source: dcgm\nfields:\n  power_watts: [{metric: a + b}]":            "line 3: ",
		"source: dcgm\npresence: ['{__name__=~\"a|b\"}']":                    "line 2: selector",
		"source: dcgm\nfields:\n  power_watts: [{metric: a, if: or b}]":      "line 3: invalid condition",
		"source: dcgm\nfields:\n  power_watts: [{metric: a, function: sin}]": "line 3: unknown function",
		"source: dcgm\nfields:\n  power_watts: [{factor: 2}]":                "power_watts: an entry has no metric",
		"source: dcgm\n\nexporter_pods: (":                                   "line 3: error parsing regexp",
		"source: dcgm\nlabel: {}":                                            "line 2: field label not found",
		"source: new\nfields:\n  power_watts: [{metric: a}]":                 "has no presence",
		"source: new\npresence: [a]":                                         "id, index or slot is required",
		"source: dcgm\npresence: [null]":                                     "presence: an entry is empty",
	} {
		_, err := Parse("my.yml", []byte(file), DefaultConfig().Defaults)
		assert.ErrorContains(t, err, "my.yml: ", file)
		assert.ErrorContains(t, err, want, file)
	}
}

func TestMemoryWithoutStalenessMarkers(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i, pod := range []string{"a", ""} {
		labels := fmt.Sprintf(`{UUID="a", modelName="A100", GPU_I_ID="3", GPU_I_PROFILE="1g.10gb", pod=%q}`, pod)
		db.constant("DCGM_FI_DEV_GPU_TEMP"+labels, 10*i, 10*i+9, 40)
		db.constant("DCGM_FI_DEV_FB_USED"+labels, 10*i, 10*i+9, []float64{9000, 10}[i])
		db.constant("DCGM_FI_DEV_FB_FREE"+labels, 10*i, 10*i+9, []float64{1000, 9990}[i])
	}
	db.dropStaleMarkers()
	o := replayGroup(t, defaultGroup(t, time.Minute), db, minute(0), minute(19))
	assert.Equal(t, "0-9", o.spans(metricAllocated+" == 1"))
	assert.Equal(t, "0-19", o.spans("varve:gpu_memory_total_bytes == 10000 * 2^20"))
}
