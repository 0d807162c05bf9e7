package gpu

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
)

// setModel changes the model name of all GPUs so far.
func (db memDB) setModel(model string) {
	for _, byLabels := range db {
		for _, s := range byLabels {
			s.Metric = labels.NewBuilder(s.Metric).Set("modelName", model).Labels()
		}
	}
}

func TestGPUsAreJudgedByTheirOwnLimits(t *testing.T) {
	mixedJob := func(db memDB, trainingWatts float64) {
		db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 99, memory: 45, power: trainingWatts, clock: 1500}})
		db.run("n2", 0, 1, "ml/a", phases{0: {utilization: 80, memory: 10, power: 300, clock: 1980}})
	}
	// reasons is NVML's bit mask: 0x08 is a hardware slowdown, whose cause may be heat (0x40) or the power brake (0x80).
	throttled := func(reasons float64) func(memDB) {
		return func(db memDB) {
			db.run("n1", 0, 1, "ml/a", phases{0: training})
			db.reading("CLOCKS_EVENT_REASONS", "n1", 0, 31, reasons)
		}
	}
	serve := func(db memDB, node, pod, tokens string, until int) {
		db.run(node, 0, 1, pod, phases{0: training})
		ls := "{" + ownerLabelsOf(pod) + "}"
		db.constant("vllm:num_requests_running"+ls, 0, lastMinute, 32)
		db.constant("vllm:num_requests_waiting"+ls, 0, lastMinute, 66)
		db.scrape(tokens+ls, 0, lastMinute, 1, func(m int) float64 { return 1000 * float64(min(m, until)) })
	}
	// These are GPU-minutes by "state/team/failed node". Minutes 11 to 110 count, so each GPU has 100; see scenario.
	oneBusy := map[string]float64{"busy/ml/": 100}
	twoBusy := map[string]float64{"busy/ml/": 200}
	runScenarios(t, []scenario{
		{
			name: "B200 spins, and none is empty",
			setup: func(db memDB) {
				// Without an empty GPU, assumedSpinPower is the limit: 35% of a B200's 1,000 W.
				db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 100, power: 279}})
				db.setModel("NVIDIA B200")
			},
			minutes: map[string]float64{"stalled/ml/": 100}, alerts: "GPUWorkloadStalled:warning=1",
		},
		{
			name: "small unknown model works at its power limit",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "ml/a", phases{0: {utilization: 100, power: 70}})
				db.reading("POWER_MGMT_LIMIT", "n1", 0, 0, 72)
				db.setModel("Z1")
			},
			minutes: oneBusy,
		},
		{name: "power brake", setup: throttled(0x88), minutes: oneBusy, alerts: "GPUPowerBrake:critical=1"},
		{name: "thermal slowdown", setup: throttled(0x48), minutes: oneBusy, alerts: "GPUThermalThrottling:warning=1"},
		{name: "other slowdown", setup: throttled(0x08), minutes: oneBusy, alerts: "GPUHardwareSlowdown:warning=1"},
		// 0x117 combines idleness, application clocks, the software power cap, sync boost and display clocks.
		{name: "harmless throttling", setup: throttled(0x117), minutes: oneBusy},
		// An H100 is rated at 700 W, so the power limit explains the lower clock of n1.
		{name: "node trains at the power limit", setup: func(db memDB) { mixedJob(db, 698) }, minutes: twoBusy},
		{
			name: "node has a lower power limit than the others",
			setup: func(db memDB) {
				// GPUNodeSlow excuses a node only from 97% of the highest limit of its GPU model, here 700 W.
				mixedJob(db, 399)
				db.reading("POWER_MGMT_LIMIT", "n1", 0, 0, 400)
				db.reading("POWER_MGMT_LIMIT", "n2", 0, 0, 700)
			},
			minutes: twoBusy, alerts: "GPUNodeSlow:warning=1",
		},
		{
			name: "one of two replicas stops serving",
			setup: func(db memDB) {
				serve(db, "n1", replicaA, "vllm:generation_tokens_total", 30)
				serve(db, "n2", replicaB, "vllm:generation_tokens_total", never)
			},
			minutes: twoBusy, alerts: "WorkloadServingStopped:warning=1",
		},
		{
			name: "embedding model generates no token",
			setup: func(db memDB) {
				serve(db, "n1", replicaA, "vllm:prompt_tokens_total", never)
				db.constant("vllm:generation_tokens_total{"+ownerLabelsOf(replicaA)+"}", 0, lastMinute, 0)
			},
			minutes: oneBusy,
		},
		{
			name: "nodes without a rack overheat",
			setup: func(db memDB) {
				for _, node := range []string{"n1", "n2"} {
					db.run(node, 0, 4, "", phases{0: training})
					for i := range 4 {
						db.reading("GPU_TEMP", node, i, 31, 90)
						db.reading("MEMORY_TEMP", node, i, 31, 99)
					}
				}
			},
			minutes: map[string]float64{"busy//": 800},
			alerts:  "GPUNodeTemperatureCritical:critical=2 GPUNodeTemperatureHigh:warning=2",
		},
		{
			name: "memory temperature is always 0",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "ml/a", phases{0: training})
				db.reading("MEMORY_TEMP", "n1", 0, 0, 0)
			},
			minutes: oneBusy, doctor: "GPUMemoryTemperatureHigh cannot fire",
		},
		{
			name: "server without a source",
			setup: func(db memDB) {
				db.run("n1", 0, 1, "ml/a", phases{0: training})
				db.constant("nv_inference_count", 0, lastMinute, 1)
			},
			minutes: oneBusy, doctor: "Triton",
		},
	})
}

func TestPeersNeedEvidence(t *testing.T) {
	// The first pod is idle when the GPU of the second fails. description is a series with %s for the labels of a pod.
	twoPods := func(description string) func(memDB) {
		return func(db memDB) {
			for i := 1; i <= 2; i++ {
				node := fmt.Sprint("n", i)
				pod := fmt.Sprint("ml/notebook-", i)
				db.run(node, 0, 1, pod, phases{0: training, 51: resting})
				db.kubePod(node, pod, 1, 0, lastMinute)
				ls := strings.ReplaceAll(fmt.Sprintf(description, ownerLabelsOf(pod)), "INDEX", fmt.Sprint(i))
				db.constant(ls, 0, lastMinute, 1)
			}
			db.xid("n2", 0, 61, 48)
		}
	}
	const needsReset = "GPUNeedsReset:critical=1"
	// Of minutes 11 to 110, both GPUs are busy for 40. The first is then idle for 60. The second is idle for 10, and
	// unhealthy for 50 after XID 48 at minute 61. Only in one job does that failure block the first GPU.
	independent := map[string]float64{"busy/ml/": 80, "idle/ml/": 70, "unhealthy/ml/": 50}
	runScenarios(t, []scenario{
		{
			name: "no controller", setup: twoPods(`kube_pod_owner{%s, owner_kind="<none>"}`),
			minutes: independent, failures: 1, alerts: needsReset,
		},
		{
			name: "groups of a LeaderWorkerSet",
			setup: twoPods(`kube_pod_labels{%s, label_leaderworkerset_sigs_k8s_io_name="s", ` +
				`label_leaderworkerset_sigs_k8s_io_group_index="INDEX"}`),
			minutes: independent, failures: 1, alerts: needsReset,
		},
		{
			// The first GPU last worked 11 minutes before the failure, which is within workedBefore. It learns of the
			// failure one step later (see activity.go), so it is idle from 51 to 61, and blocked from 62 to 110. The
			// second GPU adds 10 idle minutes.
			name: "one job", setup: twoPods(`kube_pod_owner{%s, owner_kind="Job", owner_name="j"}`),
			minutes:  map[string]float64{"busy/ml/": 80, "idle/ml/": 21, "blocked/ml/n2": 49, "unhealthy/ml/": 50},
			failures: 1, alerts: needsReset + " GPUWorkloadBlocked:warning=1",
		},
	})
}

func TestSampledFieldsKeepTheirValue(t *testing.T) {
	t.Parallel()
	db := memDB{}
	db.run("n1", 0, 1, "", phases{0: training})
	db.scrape(`DCGM_FI_PROF_PCIE_TX_BYTES{UUID="GPU-n1-1"}`, 2, 30, 1, perMinute(1))
	spec := defaultSpec(t, time.Minute)
	o := replayModel(t, spec, db, minute(0), minute(40))
	const sent = "varve:node_pcie_transmit_bytes_per_second"
	// The samples from minute 2 to 30 are read at every fifth step, and held for five; see sampled.go.
	assert.Equal(t, "5-34", o.spans(sent))
	assert.Equal(t, "15-19", o.spans(sent+" == 15"))
	requireSameOnAnyRulers(t, spec, db, 8, 16)
}

func TestPercentilesAndSumsOfNodes(t *testing.T) {
	t.Parallel()
	const end = 8
	db := memDB{}
	for i, pod := range []string{replicaA, replicaB} {
		db.busyGPU(1, i, ownerLabelsOf(pod), end)
		db.constant(fmt.Sprintf(`DCGM_FI_PROF_NVLINK_TX_BYTES{UUID="GPU-1%d"}`, i), 0, end, 1e9)
		for _, le := range []string{fmt.Sprint(i + 1), "+Inf"} {
			bucket := fmt.Sprintf("vllm:e2e_request_latency_seconds_bucket{%s, le=%q}", ownerLabelsOf(pod), le)
			db.scrape(bucket, 0, end, 1, perMinute(100))
		}
	}
	db.constant("train_grad_norm{"+ownerLabelsOf(replicaA)+"}", 0, end, 3)
	db.constant(`coolant_pressure_pascals{rack="r1", side="return"}`, 0, end, 2e5)
	o := replayModel(t, defaultSpec(t, time.Minute), db, minute(0), minute(end))
	// The slower replica counts. Its percentiles are interpolated within its only finite bucket, from 0 to 2.
	assert.InDeltaMapValues(t, map[string]float64{
		"varve:workload_request_p95_seconds":          1.9,
		"varve:workload_request_p99_seconds":          1.98,
		"varve:workload_gradient_norm":                3,
		"varve:node_nvlink_transmit_bytes_per_second": 2e9,
		"varve:coolant_return_pressure_pascals":       2e5,
	}, o.by(minute(end), `{__name__=~"varve:.*(_p9|norm|nvlink|pascals).*"}`, "__name__"), 1e-9)
}
