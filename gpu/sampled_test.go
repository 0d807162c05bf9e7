package gpu

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

const replicaA, replicaB = "ml/llama-3-7d9f8b6c5d-x2k4b", "ml/llama-3-7d9f8b6c5d-b5b7k"

func TestSampledFieldsKeepTheirValue(t *testing.T) {
	t.Parallel()
	db := memDB{}
	db.run("n1", 0, 1, "", phases{0: training})
	db.scrape(`DCGM_FI_PROF_PCIE_TX_BYTES{UUID="GPU-n1-1"}`, 2, 30, 1, perMinute(1))
	spec := defaultSpec(t, time.Minute)
	o := replayModel(t, spec, db, minute(0), minute(40))
	const sent = "varve:node_pcie_transmit_bytes_per_second"
	// The samples from minute 2 to 30 are read at every fifth step, and held for five; see source/sampled.go.
	assert.Equal(t, "5-34", o.spans(sent))
	assert.Equal(t, "15-19", o.spans(sent+" == 15"))
	requireSameAfterRestarts(t, spec, db, 8, 16, 2)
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
