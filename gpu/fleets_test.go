package gpu_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// operator has the labels that a scrape under the GPU Operator adds.
const operator = `job="dcgm",instance="10.0.1.5:9400",namespace="gpu-operator",pod="nvidia-dcgm-exporter-bcdf2"`

// expand replaces the abbreviations for sets of labels.
var expand = strings.NewReplacer(
	"{OP,", "{"+operator+",",
	"{RTX,", `{modelName="NVIDIA RTX PRO 6000 Blackwell",`,
	"{A30,", `{UUID="GPU-02",gpu="2",modelName="NVIDIA A30",GPU_I_PROFILE="1g.6gb",`,
	"{H100,", `{UUID="GPU-01",modelName="NVIDIA H100 80GB HBM3",GPU_I_PROFILE="1g.10gb",`,
	"{VF,", `{gpu_id="0",card_series="Instinct MI300X VF",gpu_compute_partition_type="spx",cluster_name="amd",`,
	"{DPX,", `{card_series="MI300X",gpu_compute_partition_type="dpx",`,
	"{CPX,", `{serial_number="9",node="n1",card_series="MI300X",gpu_compute_partition_type="cpx",gpu_partition_id="0",`,
)

// fleetCases follow public reports. Each line of a page is a series and its constant value. The ledger holds the
// seconds of ten minutes by state, team and workload.
// A whole GPU thus has 600 seconds. A partition has its share: 150 for a MIG profile "1g" on a GPU with four slices
// (A30, RTX), and 300 in AMD's mode DPX. Unless something names a team, it is the namespace. The workload is the pod's
// owner, or else its name without generated suffixes.
var fleetCases = []struct {
	name   string
	page   string
	ledger map[string]float64
	holds  []string // Expressions that must have a result.
}{
	{
		name: "a failed check of IMEX is no fault, but one of memory is",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",namespace="ml",pod="train-0"} 90
			DCGM_EXP_GPU_HEALTH_STATUS{UUID="GPU-01",health_watch="NVLINK",health_error_code="DCGM_FR_IMEX_UNHEALTHY"} 20
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",Hostname="n1"} 0
			DCGM_EXP_GPU_HEALTH_STATUS{UUID="GPU-02",health_watch="MEM",health_error_code="DCGM_FR_VOLATILE_DBE_DETECTED"} 20`,
		ledger: map[string]float64{"busy/ml/train": 600, "unhealthy//": 600},
		holds: []string{
			`varve:gpu_healthy{uuid="01"} == 1`,
			`absent(last_over_time(varve:ledger_gpu_failures{uuid="01"}[1h]))`,
		},
	},
	{
		name: "virtual functions without serial numbers",
		page: `
		amd_gpu_gfx_activity{gpu_id="0",gpu_partition_id="0",hostname="n1",card_series="MI300X VF",pod="a",namespace="ml"} 90
		amd_gpu_gfx_activity{gpu_id="1",gpu_partition_id="0",hostname="n1",card_series="MI300X VF",serial_number="N/A"} 0
		amd_gpu_gfx_activity{gpu_id="1",gpu_partition_id="0",hostname="n2",card_series="MI300X VF",serial_number="N/A"} 0`,
		ledger: map[string]float64{"busy/ml/a": 600, "free//": 1200},
		holds:  []string{`varve:gpu_info{uuid="n1/amd/0",model="MI300X VF"}`, "sum(varve:gpu_allocated) == 1"},
	},
	{
		name: "Slurm in pods",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="slurm",exported_pod="worker-0",hpc_job="4711"} 90
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-02",exported_namespace="slurm",exported_pod="worker-0"} 0
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-03",exported_namespace="slurm",exported_pod="worker-1"} 0
			slurm_job_info{job_id="4711",account="physics",user="ada"} 1`,
		// A pod that runs a Slurm job is no owner. Nor is worker-1, because observeClaim notes such pods by
		// their name without the suffix. GPU-02 and GPU-03 are thus free, not idle.
		ledger: map[string]float64{"busy/physics/4711": 600, "free//": 1200},
		holds:  []string{"sum(varve:gpu_allocated) == 1"},
	},
	{
		name: "MIG with four slices, and with an unknown number",
		page: `
			DCGM_FI_DEV_GPU_TEMP{RTX,UUID="GPU-01",GPU_I_ID="3",GPU_I_PROFILE="1g.24gb",namespace="ml",pod="a"} 50
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{RTX,UUID="GPU-01",GPU_I_ID="3",GPU_I_PROFILE="1g.24gb",namespace="ml",pod="a"} 1
			DCGM_FI_DEV_GPU_TEMP{RTX,UUID="GPU-02",GPU_I_ID="3",GPU_I_PROFILE="4g.96gb",namespace="ml",pod="b"} 50
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{RTX,UUID="GPU-02",GPU_I_ID="3",GPU_I_PROFILE="4g.96gb",namespace="ml",pod="b"} 1
			DCGM_FI_DEV_GPU_TEMP{modelName="Z9",UUID="GPU-03",GPU_I_ID="3",GPU_I_PROFILE="1g.9gb",namespace="ml",pod="c"} 50
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{modelName="Z9",UUID="GPU-03",GPU_I_ID="3",GPU_I_PROFILE="1g.9gb"} 1`,
		// GPU-01 has three unused slices. The model Z9 has an unknown number of slices, so all its time is unknown.
		ledger: map[string]float64{"busy/ml/a": 150, "busy/ml/b": 600, "free//": 450, "unknown//": 600},
		holds:  []string{`varve:gpu_utilization_ratio{uuid="01"} == 0.25`, `varve:gpu_workload_share_ratio{uuid="02"} == 1`},
	},
	{
		name: "OTLP",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="pod-1",k8s_node_name="n1",k8s_cluster_name="c1"} 90
			DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION_total{UUID="GPU-01",Hostname="pod-1",k8s_cluster_name="c1"} 5000`,
		ledger: map[string]float64{"busy//": 600},
		holds:  []string{`varve:gpu_energy_joules_total{cluster="c1",node="n1"} == 5`},
	},
	{
		name: "DRA",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="shared",exported_pod="train-0",dra_claim_name="gpu"} 90
			DCGM_FI_DEV_GPU_TEMP{OP,UUID="GPU-01",exported_namespace="shared",exported_pod="train-0",dra_claim_name="gpu"} 60
			kube_pod_labels{namespace="shared",pod="train-0",label_team="vision"} 1
			kube_pod_owner{namespace="shared",pod="train-0",owner_kind="Job",owner_name="real-owner"} 1
			kube_pod_container_resource_requests{namespace="shared",pod="train-0",resource="cpu",node="n1"} 1`,
		ledger: map[string]float64{"busy/vision/real-owner": 600},
		holds:  []string{`varve:scheduler_gpus{state="allocated"} == 1`},
	},
	{
		name: "shared resources",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",node="n1"} 0
			kube_node_status_allocatable{node="n1",resource="nvidia_com_gpu"} 0
			kube_node_status_allocatable{node="n1",resource="nvidia_com_gpu_shared"} 8
			kube_node_status_allocatable{cluster="b",node="n2",resource="amd_com_cpx_nps4"} 64`,
		ledger: map[string]float64{"free//": 600},
		holds:  []string{`varve:scheduler_gpus{state="capacity"} == 8`, `varve:scheduler_gpus{cluster="b"} == 64`},
	},
	{
		name: "utilization per pod",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",vgpu="0",pod_uid="a",namespace="ml",pod="busy-0"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",vgpu="1",pod_uid="b",namespace="lab",pod="sleeper-0"} 0`,
		ledger: map[string]float64{"busy/ml/busy": 300, "idle/lab/sleeper": 300},
	},
	{
		name: "only the exporter names the cluster",
		page: `
			amd_gpu_gfx_activity{serial_number="9",hostname="n1",cluster_name="amd",card_model="102-G0",` +
			`card_series="MI300X",namespace="shared",pod="train-0"} 90
			kube_pod_labels{namespace="shared",pod="train-0",label_team="vision"} 1
			kube_node_info{node="n1"} 1
			kube_node_labels{node="n1",label_rack="r1"} 1`,
		ledger: map[string]float64{"busy/vision/train": 600},
		holds:  []string{`varve:gpu_info{rack="r1",scheduler="kubernetes",model="MI300X"}`},
	},
	{
		name: "only the scheduler names the cluster, once and twice",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",namespace="shared",pod="a"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",namespace="shared",pod="b"} 90
			kube_pod_labels{cluster="c1",namespace="shared",pod="a",label_team="vision"} 1
			kube_pod_labels{cluster="c1",namespace="shared",pod="b",label_team="vision"} 1
			kube_pod_labels{cluster="c2",namespace="shared",pod="b",label_team="speech"} 1`,
		// Pod b exists in two clusters, so its team is ambiguous and falls back to the namespace.
		ledger: map[string]float64{"busy/vision/a": 600, "busy/shared/b": 600},
	},
	{
		name: "the scrape target has a team",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,team="platform",UUID="GPU-01",exported_namespace="shared",exported_pod="train-0"} 90
			up{OP,team="platform"} 1
			kube_pod_labels{team="platform",namespace="shared",pod="train-0",label_team="vision"} 1`,
		ledger: map[string]float64{"busy/vision/train": 600},
	},
	{
		name: "the scrape targets have a team, and up is not sent",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,team="infra",UUID="GPU-01",exported_namespace="shared",exported_pod="train-0"} 90
			kube_pod_labels{team="platform",namespace="shared",pod="train-0",label_team="vision"} 1`,
		ledger: map[string]float64{"busy/vision/train": 600},
	},
	{
		// A GPU without a UUID is identified by its position, as in "n2/nvidia/1".
		name: "a position is too long for a label",
		page: `
			DCGM_FI_DEV_GPU_UTIL{RTX,gpu="0",Hostname="` + strings.Repeat("n", 8192) + `"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01"} 0`,
		ledger: map[string]float64{"free//": 600},
		holds:  []string{"varve:gpu_model_skipped_series == 1"},
	},
	{
		name: "placeholders for UUIDs and slots",
		page: `
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n1",gpu="0",UUID="<<<NULL>>>",pci_bus_id="N/A"} 0
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n1",gpu="1",UUID="<<<NULL>>>",pci_bus_id="N/A"} 0
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n2",gpu="0",UUID="00000000-0000-0000",pci_bus_id="00000000:00:00.0"} 0
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n2",gpu="1",UUID="00000000-0000-0000",pci_bus_id="00000000:00:00.0"} 0`,
		ledger: map[string]float64{"free//": 2400},
		holds:  []string{`varve:gpu_info{uuid="n2/nvidia/1"}`},
	},
	{
		name: "two vendors at one index",
		page: `
			gpu_gfx_activity{VF,hostname="n1"} 0
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n1",gpu="0",cluster="amd"} 90`,
		ledger: map[string]float64{"free//": 600, "busy//": 600},
	},
	{
		name: "placeholders for workloads, and UUIDs in either case",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-AB12CD34-0000-4000-8000-00000000000F",hpc_job="0"} 0
			nvidia_smi_gpu_info{uuid="gpu-ab12cd34-0000-4000-8000-00000000000f"} 1
			gpu_gfx_activity{serial_number="PCB5",job_id="N/A",pod="N/A"} 0`,
		ledger: map[string]float64{"free//": 1200},
		holds:  []string{`varve:gpu_info{uuid="PCB5"}`},
	},
	{
		name: "a MIG instance has no activity",
		page: `
			DCGM_FI_DEV_GPU_TEMP{A30,GPU_I_ID="1",pod="a"} 50
			DCGM_FI_DEV_GPU_TEMP{A30,GPU_I_ID="2",pod="b"} 50
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{A30,GPU_I_ID="1",pod="a"} 1`,
		ledger: map[string]float64{"busy//a": 150, "busy//b": 150, "free//": 300},
	},
	{
		// up has the same pod label, which shows that it names the scrape target and not a workload.
		name: "the exporter's pod has an unusual name",
		page: `
			DCGM_FI_DEV_GPU_UTIL{instance="a:9400",UUID="GPU-01",namespace="monitoring",pod="probe-x"} 0
			up{instance="a:9400",namespace="monitoring",pod="probe-x"} 1`,
		ledger: map[string]float64{"free//": 600},
		holds:  []string{"absent(varve:gpu_allocated)"},
	},
	{
		name: "two scrapes",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="ml",exported_pod="train-0"} 90
			DCGM_FI_DEV_GPU_UTIL{job="pods",UUID="GPU-01",namespace="ml",pod="train-0"} 90`,
		ledger: map[string]float64{"busy/ml/train": 600},
		holds:  []string{"count(varve:gpu_workload_share_ratio) == 1"},
	},
	{
		// The KAI scheduler holds a shared GPU with a placeholder pod, which is not the real owner.
		name: "a reservation of KAI",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="kai-resource-reservation",exported_pod="gpu-n1-bcdfg"} 90`,
		ledger: map[string]float64{"busy//": 600},
		holds:  []string{"varve:gpu_allocated == 1"},
	},
	{
		name: "one of two partitions is exported",
		page: `
			amd_gpu_gfx_activity{serial_number="9",gpu_partition_id="0",gpu_compute_partition_type="dpx",pod="a"} 90`,
		ledger: map[string]float64{"busy//a": 300, "unknown//": 300},
	},
	{
		// Without a serial number, a model or a partition profile, these series show no GPU; see Row.ShowsGPU.
		name: "an application uses a metric name of AMD's",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01"} 90
			gpu_power_usage{gpu_id="0",gpu="cuda:0",instance="app:80"} 1
			gpu_power_usage{gpu_id="0",gpu="total",instance="app:80"} 2
			amd_gpu_power_usage{gpu_id="0",gpu="total",instance="app:80"} 2`,
		ledger: map[string]float64{"busy//": 600},
		holds:  []string{"varve:gpu_model_skipped_series == 2"},
	},
	{
		name: "throttling has two causes",
		page: `
			amd_gpu_gfx_activity{serial_number="9"} 90
			amd_gpu_violation_socket_thermal_residency_percentage{serial_number="9"} 1
			amd_gpu_violation_hbm_thermal_residency_percentage{serial_number="9"} 60`,
		ledger: map[string]float64{"busy//": 600},
		holds:  []string{"varve:gpu_thermal_throttling_ratio == 0.6"},
	},
	{
		name: "Intel",
		page: `
			xpum_power_watts{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",kube_namespace="ml",kube_pod="a"} 300
			xpum_power_watts{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",sub_dev="0"} 140
			xpum_engine_ratio{node="n1",pci_bdf="0000:3a:00.0",dev_name="Max 1550",kube_namespace="ml",kube_pod="a"} 0.8`,
		ledger: map[string]float64{"busy/ml/a": 600},
		holds:  []string{`varve:gpu_power_watts == 300`, `varve:gpu_info{vendor="intel"}`},
	},
	// ROCm/device-metrics-exporter#233.
	{
		name: "a guest without serial number or partition number",
		page: `
			amd_gpu_gfx_activity{VF,hostname="vm1",gpu_partition_id="4294967295",namespace="ml",pod="a"} 90
			amd_gpu_gfx_activity{VF,hostname="vm2",gpu_partition_id="4294967295"} 0`,
		ledger: map[string]float64{"busy/ml/a": 600, "free//": 600},
		holds:  []string{"count(varve:gpu_info) == 2"},
	},
	// NVIDIA/dcgm-exporter#736.
	{
		name: "MIG without profiling fields, beside another model",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",gpu="1",modelName="NVIDIA RTX 2000 Ada Generation"} 40
			DCGM_FI_DEV_GPU_TEMP{A30,GPU_I_ID="3",namespace="ml",pod="server-d6bc4f55-72xbz"} 40
			DCGM_FI_DEV_FB_USED{A30,GPU_I_ID="3",namespace="ml",pod="server-d6bc4f55-72xbz"} 3000
			DCGM_FI_DEV_GPU_TEMP{A30,GPU_I_ID="4"} 40
			DCGM_FI_DEV_FB_USED{A30,GPU_I_ID="4"} 12`,
		// The A30 has no utilization at all, so divide books even its three unheld slices as unknown instead of free.
		ledger: map[string]float64{"busy//": 600, "busy/ml/server": 150, "unknown//": 450},
	},
	// NVIDIA/dcgm-exporter#512.
	{
		name: "MIG without memory fields",
		page: `
			DCGM_FI_DEV_GPU_TEMP{H100,GPU_I_ID="7",namespace="ml",pod="asr-00003-deployment-6c8d9f7b54-wq2lp"} 40
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{H100,GPU_I_ID="7",namespace="ml",pod="asr-00003-deployment-6c8d9f7b54-wq2lp"} 0
			DCGM_FI_DEV_GPU_TEMP{H100,GPU_I_ID="8"} 40
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{H100,GPU_I_ID="8"} 0`,
		// One of seven slices has 60/7 seconds of each step, which the ledger rounds up or down to 1/64.
		ledger: map[string]float64{"idle/ml/asr-00003-deployment": 85.703125, "free//": 514.296875},
		holds:  []string{"absent(varve:gpu_memory_used_bytes)"},
	},
	// After a line that the source of Kaiwo quotes.
	{
		name: "CPX with a partition number that repeats",
		page: `
			amd_gpu_gfx_activity{CPX,gpu_id="46",pod="default-metrics-exporter-bcdfg"} 0
			amd_gpu_gfx_activity{CPX,gpu_id="47",pod="default-metrics-exporter-bcdfg"} 0
			amd_gpu_gfx_activity{serial_number="8",gpu_compute_partition_type="spx",gpu_partition_id="0",pod="load-57ls6"} 99`,
		// CPX has eight partitions. Both series count as partition 0, so the other seven are unknown.
		ledger: map[string]float64{"busy//load": 600, "free//": 75, "unknown//": 525},
		holds:  []string{"count(varve:gpu_info) == 2"},
	},
	{
		name: "AMD GPUs with neither a serial number nor a model",
		page: `
			gpu_gfx_activity{hostname="n1",gpu_id="0",gpu_partition_id="4294967295",gpu_compute_partition_type="spx"} 0
			gpu_gfx_activity{hostname="n1",gpu_id="1",gpu_partition_id="4294967295",gpu_compute_partition_type="spx"} 0`,
		ledger: map[string]float64{"free//": 1200},
	},
	{
		name: "the exporter's pod is in another label, and its host name is that of a container",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="1",pod_name="nvidia-dcgm-exporter-bcdf2",instance="n1:9400",Hostname="0a1b2c3d4e5f"} 0
			DCGM_FI_DEV_GPU_UTIL{UUID="2",pod_name="nvidia-dcgm-exporter-bcdf2",pod="train-0",exported_namespace="ml"} 90`,
		ledger: map[string]float64{"free//": 600, "busy/ml/train": 600},
		holds:  []string{`varve:gpu_info{uuid="1",node="n1"}`},
	},
	{
		name: "Deployments whose names end in numbers",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="1",namespace="ml",pod="llama-3-7d9f8b6c5d-x2k4b"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="2",namespace="ml",pod="llama-4-7d9f8b-x2k4b"} 90
			kube_pod_owner{namespace="ml",pod="llama-4-7d9f8b-x2k4b",owner_kind="ReplicaSet",owner_name="llama-4-7d9f8b"} 1`,
		ledger: map[string]float64{"busy/ml/llama-3": 600, "busy/ml/llama-4": 600},
		holds:  []string{"sum(varve:workload_replicas) == 2"},
	},
	{
		name: "Redfish, SGLang and Slurm's queue",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="1",rack="r1",namespace="ml",pod="chat"} 90
			redfish_chassis_leak_detector_health{rack="r1"} 3
			redfish_chassis_leak_detector_health{rack="r2"} 1
			sglang:num_queue_reqs{namespace="ml",pod="chat",is_streaming="true"} 2
			sglang:num_queue_reqs{namespace="ml",pod="chat",is_streaming="false"} 3
			slurm_queue_pending{user="a"} 1
			slurm_queue_pending{user="b"} 2`,
		ledger: map[string]float64{"busy/ml/chat": 600},
		holds: []string{
			"count(varve:coolant_leak) == 1", "varve:workload_waiting_requests == 5", "varve:scheduler_queued_jobs == 3",
		},
	},
	{
		name: "HAMi",
		page: `
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="ml",exported_pod="train-0"} 90
			DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-09"} 0
			hami_vgpu_memory_allocated_bytes{device_uuid="GPU-09",namespace="lab",pod="nb-0"} 8e10
			vGPUMemoryAllocated{deviceuuid="GPU-09",podnamespace="lab",podname="nb-0",namespace="hami",pod="scheduler"} 8e10`,
		ledger: map[string]float64{"busy/ml/train": 600, "idle/lab/nb": 600},
	},
	{
		name: "CEEMS, on a whole GPU and on an unnamed partition",
		page: `
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-03"} 90
			ceems_compute_unit_gpu_index_flag{gpuuuid="GPU-03",manager="slurm",uuid="4711",account="physics"} 1
			ceems_compute_unit_gpu_index_flag{gpuuuid="GPU-03",manager="slurm",uuid="4710"} 0
			DCGM_FI_DEV_GPU_TEMP{H100,GPU_I_ID="7"} 40
			DCGM_FI_PROF_GR_ENGINE_ACTIVE{H100,GPU_I_ID="7"} 0
			ceems_compute_unit_gpu_index_flag{gpuuuid="GPU-01",manager="slurm",uuid="4712"} 1`,
		// Job 4710 has the value 0, and holds nothing. CEEMS does not say which partition job 4712 holds, so GPU-01
		// cannot be divided; see Device.ShareOf.
		ledger: map[string]float64{"busy/physics/4711": 600, "unknown//": 600},
	},
	{
		name: "MIG as nvidia_gpu_exporter reports it",
		page: `
			nvidia_smi_gpu_info{uuid="01",name="NVIDIA A30"} 1
			nvidia_smi_mig_info{uuid="01",gpu_instance_id="1",profile="2g.12gb"} 1
			nvidia_smi_mig_graphics_activity_ratio{uuid="01",gpu_instance_id="1"} 1`,
		ledger: map[string]float64{"busy//": 300, "free//": 300},
	},
}

// addPage adds a page's series from one minute to another.
func addPage(db memDB, page string, from, to int) {
	for line := range strings.Lines(expand.Replace(strings.TrimSpace(page))) {
		series, text, _ := strings.Cut(line, "} ")
		v, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
		if err != nil {
			panic(err)
		}
		db.Constant(series+"}", from, to, v)
	}
}

// ledgerUntil returns the seconds of the ten minutes up to the given one, by state, team and workload.
func ledgerUntil(o gputest.Outcome, last int) map[string]float64 {
	return o.By(minute(last), "sum_over_time("+ledger.GPUSeconds+"[10m])", "state", "team", "workload")
}

func TestReportedFleets(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, c := range fleetCases {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			addPage(db, c.page, 0, 9)
			o := gputest.Replay(t, spec, db, minute(0), minute(9))
			assert.Equal(t, c.ledger, ledgerUntil(o, 9))
			for _, expr := range c.holds {
				assert.NotEmpty(t, o.At(minute(9), expr), expr)
			}
		})
	}
}

// fleetStories change within an hour. The ledger is that of its last ten minutes, and spans holds the minutes in which
// expressions have a result.
var fleetStories = []struct {
	name   string
	setup  func(memDB)
	ledger map[string]float64
	alerts string
	spans  map[string]string
}{
	{
		name: "Slurm's pods between jobs",
		setup: func(db memDB) {
			const worker = `DCGM_FI_DEV_GPU_UTIL{OP,UUID="GPU-01",exported_namespace="slurm",exported_pod="worker-0"`
			addPage(db, worker+`,hpc_job="4711"} 90`, 0, 9)
			addPage(db, worker+"} 0", 10, 60)
		},
		ledger: map[string]float64{"free//": 600},
		spans:  map[string]string{"varve:gpu_allocated == 0": "10-60"},
	},
	{
		name: "a reset shows in a counter that OTLP has renamed",
		setup: func(db memDB) {
			const gpu = `{UUID="GPU-01",Hostname="n1",k8s_cluster_name="c1"}`
			for _, boot := range []struct{ from, to int }{{0, 44}, {50, 60}} {
				db.Constant("DCGM_FI_DEV_GPU_UTIL"+gpu, boot.from, boot.to, 90)
				db.Scrape("DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION_total"+gpu, boot.from, boot.to, 1,
					func(m int) float64 { return 6e6 * float64(m-boot.from) })
			}
			db.Constant("DCGM_FI_DEV_XID_ERRORS"+gpu, 30, 44, 119)
		},
		ledger: map[string]float64{"busy//": 600},
		alerts: "GPUNeedsReset:critical=1",
		spans:  map[string]string{`varve:gpu_healthy{cluster="c1"} == 1`: "0-29 50-60"},
	},
	{
		name: "nodes of two clusters have the same name",
		setup: func(db memDB) {
			addPage(db, `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",pci_bus_id="18",k8s_cluster_name="c0"} 0`, 0, 60)
			addPage(db, `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",Hostname="n1",pci_bus_id="18",k8s_cluster_name="c1"} 0`, 0, 29)
		},
		ledger: map[string]float64{"free//": 600, "unknown//": 600},
		alerts: "GPUNodeSilent:warning=1",
		spans:  map[string]string{`varve:gpu_fault_timestamp_seconds{uuid="02",reason="missing"}`: "31-60"},
	},
	{
		name: "a node is scaled down, and only the exporter names the cluster",
		setup: func(db memDB) {
			addPage(db, `amd_gpu_gfx_activity{serial_number="1",hostname="n1",cluster_name="amd"} 0`, 0, 19)
			addPage(db, `kube_node_info{node="n1"} 1`, 0, 21)
			addPage(db, `amd_gpu_gfx_activity{serial_number="2",hostname="n2",cluster_name="amd"} 0
			kube_node_info{node="n2"} 1`, 0, 60)
		},
		ledger: map[string]float64{"free//": 600},
		spans:  map[string]string{`varve:gpu_info{node="n1"}`: "0-21"},
	},
	{
		// Ownership is unknown until the exporter first names a workload, at minute 10. Three GPUs are then missing
		// until minute 40. GPUMissing fires once, because it combines the missing GPUs of a node.
		name: "the exporter omits the GPUs without a DRA claim",
		setup: func(db memDB) {
			for i := range 4 {
				gpu := fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{OP,Hostname="n1",gpu="%d",UUID="GPU-0%[1]d"`, i)
				addPage(db, gpu+"} 0", 0, 9)
				addPage(db, gpu+"} 0", 40, 60)
			}
			addPage(db, `DCGM_FI_DEV_GPU_UTIL{OP,Hostname="n1",gpu="0",UUID="GPU-00",exported_pod="train-0"} 90`, 10, 39)
		},
		ledger: map[string]float64{"free//": 2400},
		alerts: "GPUMissing:critical=1",
		spans: map[string]string{
			"count(varve:gpu_allocated) == 4": "40-60", `varve:ledger_gpu_seconds{ownership="unknown"}`: "0-9",
		},
	},
	{
		name: "GPUs of a node have one serial number, and one of them fails",
		setup: func(db memDB) {
			addPage(db, `amd_gpu_gfx_activity{serial_number="123",hostname="n1",gpu_id="0",pod="a"} 90`, 0, 60)
			addPage(db, `amd_gpu_gfx_activity{serial_number="123",hostname="n1",gpu_id="1"} 0`, 0, 29)
		},
		ledger: map[string]float64{"busy//a": 600, "unknown//": 600},
		alerts: "GPUMissing:critical=1",
		spans: map[string]string{
			// From the second step on, GPUs with the same ID are told apart by a suffix with their position.
			`varve:gpu_healthy{uuid="123@n1/amd/0"} == 1`: "1-60", `varve:gpu_info{uuid="123"}`: "0-0",
		},
	},
	{
		// n1 reports at minute 0 and n2 at 2, which could be a move. n1's sample at 4 proves that there are two GPUs
		// (Device.hasTwin), and the next step separates them.
		name: "GPUs of two nodes have one serial number, and are scraped in turn",
		setup: func(db memDB) {
			db.Scrape(`gpu_gfx_activity{serial_number="123",hostname="n1",gpu_id="0"}`, 0, 60, 4, func(int) float64 { return 0 })
			db.Scrape(`gpu_gfx_activity{serial_number="123",hostname="n2",gpu_id="0"}`, 2, 60, 4, func(int) float64 { return 9 })
		},
		ledger: map[string]float64{"free//": 600, "busy//": 600},
		spans:  map[string]string{"count(varve:gpu_info) == 2": "5-60"},
	},
	{
		name: "GPUs have the same UUID, serial number or host name",
		setup: func(db memDB) {
			addPage(db, `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-ab12",Hostname="n1",gpu="0"} 90
			DCGM_FI_DEV_GPU_UTIL{UUID="GPU-ab12",Hostname="n2",gpu="0"} 0
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="ubuntu",instance="10.0.0.1:9400",gpu="0"} 90
			DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="ubuntu",instance="10.0.0.2:9400",gpu="0"} 0
			gpu_gfx_activity{serial_number="9",hostname="n3",gpu_id="0",cluster="a"} 90
			gpu_gfx_activity{serial_number="9",hostname="n3",gpu_id="0",cluster="b"} 0`, 0, 60)
		},
		ledger: map[string]float64{"busy//": 1800, "free//": 1800},
		spans:  map[string]string{`varve:gpu_info{uuid="ubuntu/nvidia/0@10.0.0.2"}`: "1-60"},
	},
	{
		name: "GPUs have zeros for UUIDs",
		setup: func(db memDB) {
			for i := range 2 {
				addPage(db, fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="0",Hostname="n1",gpu="%d"} 0
				nvidia_smi_gpu_info{uuid="00000000-0000-0000-0000-000000000000",instance="10.0.0.%[1]d:9835"} 1`, i), 0, 60)
			}
		},
		// There are four GPUs. The two from nvidia_smi_gpu_info report no activity, so their state is unknown.
		ledger: map[string]float64{"free//": 1200, "unknown//": 1200},
	},
	{
		// None of the five may count twice. GPU-1, GPU-3 and the GPU of n2 have two exporters each, that of n4 gets a
		// new address at minute 31, and GPU-5 changes its index and back.
		name: "GPUs have two exporters, a new address, or another index for a while",
		setup: func(db memDB) {
			for i, name := range []string{"mon-x7k2p", "mon-bcdfg"} {
				addPage(db, fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-1",Hostname=%q,instance="10.0.0.%d:9400"} 0
				DCGM_FI_DEV_GPU_UTIL{RTX,node="n2",gpu="0",instance="10.0.1.%[2]d:9400"} 0
				DCGM_FI_DEV_GPU_UTIL{UUID="GPU-3",Hostname="c%[2]d",instance="n3:940%[2]d"} 0`, name, i), 0, 60)
				addPage(db, fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{RTX,Hostname="n4",gpu="0",instance="10.0.2.%d:1"} 0`, i),
					31*i, 30+30*i)
			}
			for _, boot := range []struct{ index, from, to int }{{1, 0, 9}, {0, 10, 14}, {1, 15, 60}} {
				addPage(db, fmt.Sprintf(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-5",Hostname="n5",gpu="%d"} 0`, boot.index),
					boot.from, boot.to)
			}
			db.DropStaleMarkers()
		},
		ledger: map[string]float64{"free//": 3000},
		spans:  map[string]string{"count(varve:gpu_info) == 5": "0-60"},
	},
	{
		name: "partitioned GPUs have no serial number, or the same",
		setup: func(db memDB) {
			for i := range 4 {
				addPage(db, fmt.Sprintf(`gpu_gfx_activity{DPX,hostname="n1",gpu_id="%d",gpu_partition_id="%d"} 0
				gpu_gfx_activity{DPX,serial_number="9",hostname="m%d",gpu_id="%[2]d",gpu_partition_id="%[2]d"} 0`,
					i, i%2, i/2), 0, 60)
			}
		},
		ledger: map[string]float64{"free//": 2400},
		spans:  map[string]string{"count(varve:gpu_info) == 4": "1-60"},
	},
	{
		name: "a GPU moves twice without staleness markers, and another is scraped twice",
		setup: func(db memDB) {
			addPage(db, `gpu_gfx_activity{serial_number="1",hostname="n1",gpu_id="0"} 0`, 0, 9)
			addPage(db, `gpu_gfx_activity{serial_number="1",hostname="n1",gpu_id="1"} 0`, 10, 14)
			addPage(db, `gpu_gfx_activity{serial_number="1",hostname="n2",gpu_id="1"} 0`, 15, 60)
			addPage(db, `gpu_gfx_activity{serial_number="2",hostname="n3",gpu_id="0",job="a"} 0
			gpu_gfx_activity{serial_number="2",node="n3.example",gpu_id="0",job="b"} 0`, 0, 60)
			db.DropStaleMarkers()
		},
		ledger: map[string]float64{"free//": 1200},
		spans:  map[string]string{"count(varve:gpu_info) == 2": "0-60"},
	},
}

func TestFleetStories(t *testing.T) {
	t.Parallel()
	spec := defaultSpec(t, time.Minute)
	for _, c := range fleetStories {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			c.setup(db)
			o := gputest.Replay(t, spec, db, minute(0), minute(60))
			assert.Equal(t, c.ledger, ledgerUntil(o, 60))
			assert.Equal(t, c.alerts, o.Alerts())
			for expr, want := range c.spans {
				assert.Equal(t, want, o.Spans(expr), expr)
			}

			// A ruler that takes over knows what the first has learned.
			for _, s := range o.Recorded.Matrix() {
				s.Floats = slices.DeleteFunc(s.Floats, func(p promql.FPoint) bool { return p.T > minute(50) })
				db.Insert(s)
			}
			assert.Equal(t, c.ledger, ledgerUntil(gputest.Replay(t, spec, db, minute(51), minute(60)), 60))
		})
	}
}

func TestHealthCodes(t *testing.T) {
	t.Parallel()
	// The warning fires once per node, and the page for each of the two GPUs. XIDs have their own alerts. The value 20
	// below is DCGM's status for a failed check.
	const warning, page = "GPUHealthCheckFailing:warning=1", "GPUUnhealthy:critical=2"
	spec := defaultSpec(t, time.Minute)
	for code, want := range map[string]string{
		"IMEX_UNHEALTHY": warning, "NVLINK_DOWN": warning, "GPU_RECOVERY_IMEX_DOMAIN": warning,
		"PENDING_ROW_REMAP": warning, "CONTAINED_ERROR": warning, "XID_ERROR": "",
		"VOLATILE_DBE_DETECTED": page, "RETIRED_PAGES_LIMIT": page, "FAULTY_MEMORY": page, "ROW_REMAP_FAILURE": page,
		"UNCONTAINED_ERROR": page, "FALLEN_OFF_BUS": page, "GPU_RECOVERY_DRAIN_RESET": page, "GPU_RECOVERY_REBOOT": page,
	} {
		db := memDB{}
		for _, gpu := range []string{gpuA, gpuB} {
			addWorking(db, gpu, 0, 9)
			db.Constant(fmt.Sprintf(`DCGM_EXP_GPU_HEALTH_STATUS{%s, health_error_code="DCGM_FR_%s"}`, gpu, code), 0, 9, 20)
		}
		assert.Equal(t, want, gputest.Replay(t, spec, db, minute(0), minute(9)).Alerts(), code)
	}
}

// After NVIDIA/DCGM#226 and NVIDIA/gpu-operator#614.
func TestEngineActivityInPlaceOfUtilization(t *testing.T) {
	t.Parallel()
	db := memDB{}
	addPage(db, `DCGM_FI_DEV_GPU_TEMP{UUID="GPU-01",namespace="ml",pod="notebook-0"} 40
		DCGM_FI_PROF_GR_ENGINE_ACTIVE{UUID="GPU-01",namespace="ml",pod="notebook-0"} 0`, 0, 9)
	const source = `{source: dcgm, fields: {utilization_ratio: [{metric: 'DCGM_FI_PROF_GR_ENGINE_ACTIVE{GPU_I_ID=""}'}]}}`
	for _, file := range []string{"", source} {
		o := gputest.Replay(t, modelSpec(t, gpu.DefaultConfig(), file), db, minute(0), minute(9))
		assert.Equal(t, map[string]float64{"idle/ml/notebook": 600}, ledgerUntil(o, 9))
	}
}

func TestFailingSource(t *testing.T) {
	t.Parallel()
	spec := modelSpec(t, gpu.DefaultConfig(), "{source: acme, presence: [acme_up], labels: {id: [serial]}}")
	db := memDB{}
	backtest := func(kind series.Kind) (gputest.Outcome, error) {
		replay := rules.Replay{
			MinTime: minute(0), MaxTime: minute(9),
			Query: func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if strings.Contains(q.Expr, "acme_up") {
					return nil, series.Errorf(kind, "too many samples")
				}
				return db.Query(ctx, q)
			},
		}
		spec.AddTo(&replay)
		firings, err := rules.Backtest(t.Context(), replay)
		return gputest.Outcome{Firings: firings}, err
	}
	_, err := backtest(series.Invalid)
	require.ErrorContains(t, err, "too many samples", "without other GPUs")

	addWorking(db, gpuA, 0, 9)
	db.Constant(xidA, 5, 9, 48)
	o, err := backtest(series.Invalid)
	require.NoError(t, err)
	require.Equal(t, "GPUNeedsReset:critical=1 GPUSourceFailing:warning=1", o.Alerts())
	_, err = backtest(series.Unavailable)
	require.Error(t, err, "the step must be retried")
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
		"source: dcgm\nfields:\n  power_watts: [{metric: a, factor: 0}]":     "line 3: factor must be",
		"source: dcgm\nfields:\n  power_watts: [{metric: a, limit: 1}]":      "line 3: only temperature_celsius and",
		"source: dcgm\npartitions: [{profile: '(.)g', share: $2/7}]":         `entry 1 has the share "$2/7"`,
		"source: dcgm\npartitions: [{profile: 1g, share: 7/1}]":              `entry 1 has the share "7/1"`,
		"source: dcgm\nrated_power: [{model: a, watts: -5}]":                 "entry 1 has -5 watts",
		"source: dcgm\nlabels: {uuid: [x]}":                                  "line 2: field uuid not found",
		"source: dcgm\nlabels: {id: x}":                                      "line 2: unexpected string `x`, want a list",
		"source: dcgm\nlabels: []":                                           "line 2: unexpected list, want a mapping",
		"source: dgcm\nexporter_pods: a":                                     "the built-in ones are amd, ceems, coolant,",
		"source: dcgm\nfields: {power_watts: [{metric: a, combine: sum}]}":   "only the fields of workloads",
		"source: vllm\nfields: {workload_loss: [{metric: a, combine: x}]}":   "unknown combine",
		"source: dcgm\nfields: {power_brake: [{metric: a, bits: 5}]}":        "line 2: invalid bits",
		"source: dcgm\nfields: {power_brake: [{metric: a, reason: b}]}":      "have reason and only_new",
		"source: x\nfields: {node_fault: [{metric: 'varve:gpu_info'}]}":      "is not a reading of a GPU",
		"source: x\nfields: {node_fault: [{metric: a, reason: '{{ $a }}'}]}": "invalid reason",
		"source: dcgm\npresence: [null]":                                     "presence: an entry is empty",
	} {
		_, err := gpu.Parse("my.yml", []byte(file), gpu.DefaultConfig().Defaults)
		assert.ErrorContains(t, err, "my.yml: ", file)
		assert.ErrorContains(t, err, want, file)
		assert.NotRegexp(t, `struct|gpu\.`, err, file)
	}
}

func TestMemoryWithoutStalenessMarkers(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i, phase := range []struct {
		pod              string
		usedMiB, freeMiB float64
	}{
		{pod: "a", usedMiB: 9000, freeMiB: 1000},
		{pod: "", usedMiB: 10, freeMiB: 9990},
	} {
		labels := fmt.Sprintf(`{UUID="a", modelName="A100", GPU_I_ID="3", GPU_I_PROFILE="1g.10gb", pod=%q}`, phase.pod)
		db.Constant("DCGM_FI_DEV_GPU_TEMP"+labels, 10*i, 10*i+9, 40)
		db.Constant("DCGM_FI_DEV_FB_USED"+labels, 10*i, 10*i+9, phase.usedMiB)
		db.Constant("DCGM_FI_DEV_FB_FREE"+labels, 10*i, 10*i+9, phase.freeMiB)
	}
	db.DropStaleMarkers()
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(19))
	assert.Equal(t, "0-9", o.Spans(allocation.MetricAllocated+" == 1"))
	assert.Equal(t, "0-19", o.Spans("varve:gpu_memory_total_bytes == 10000 * 2^20"))
}

func TestFirstStepIgnoresEarlierOwners(t *testing.T) {
	t.Parallel()
	db := memDB{}
	for i, team := range []string{"a", "b"} {
		labels := fmt.Sprintf(`{UUID="a", modelName="A100", Hostname="n1", namespace=%q, pod=%[1]q}`, team)
		db.Constant("DCGM_FI_DEV_GPU_TEMP"+labels, 10*i, 10*i+9, 40)
		db.Constant("DCGM_FI_DEV_GPU_UTIL"+labels, 10*i, 10*i+9, 90)
	}
	db.DropStaleMarkers()
	teams := map[string]bool{}
	for _, s := range gputest.Record(t, gpu.NewRecorder(defaultSpec(t, time.Minute), gpu.Options{}), db.Query, 12, 19) {
		teams[s.Metric.Get("team")] = true
	}
	// Recording starts at minute 12, when the last sample of team a is still within the lookback. "" is from the series
	// without a team.
	assert.Equal(t, map[string]bool{"": true, "b": true}, teams)
}
