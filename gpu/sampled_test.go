package gpu_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/gputest"
)

const replicaA, replicaB = "ml/llama-3-7d9f8b6c5d-x2k4b", "ml/llama-3-7d9f8b6c5d-b5b7k"

func TestSampledFieldsKeepTheirValue(t *testing.T) {
	t.Parallel()
	db := memDB{}
	db.Add(t, "gpus n1 0 - 0:training")
	db.Scrape(`DCGM_FI_PROF_PCIE_TX_BYTES{UUID="GPU-n1-1"}`, 2, 30, 1, perMinute(1))
	spec := defaultSpec(t, time.Minute)
	o := gputest.Replay(t, spec, db, minute(0), minute(40))
	const sent = "varve:node_pcie_transmit_bytes_per_second"
	// The samples from minute 2 to 30 are read at every fifth step, and held for five; see source/sampled.go.
	assert.Equal(t, "5-34", o.Spans(sent))
	assert.Equal(t, "15-19", o.Spans(sent+" == 15"))
	gputest.RequireSameAfterRestarts(t, spec, db, 16, "sampled")
}

func TestPercentilesAndSumsOfNodes(t *testing.T) {
	t.Parallel()
	const end = 8
	db := memDB{}
	for i, pod := range []string{replicaA, replicaB} {
		addBusyGPU(db, 1, i, gputest.OwnerLabels(pod), end)
		db.Constant(fmt.Sprintf(`DCGM_FI_PROF_NVLINK_TX_BYTES{UUID="GPU-1%d"}`, i), 0, end, 1e9)
		for _, le := range []string{fmt.Sprint(i + 1), "+Inf"} {
			bucket := fmt.Sprintf("vllm:e2e_request_latency_seconds_bucket{%s, le=%q}", gputest.OwnerLabels(pod), le)
			db.Scrape(bucket, 0, end, 1, perMinute(100))
		}
	}
	db.Constant("train_grad_norm{"+gputest.OwnerLabels(replicaA)+"}", 0, end, 3)
	db.Constant(`coolant_pressure_pascals{rack="r1", side="return"}`, 0, end, 2e5)
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(end))
	// The slower replica counts. Its percentiles are interpolated within its only finite bucket, from 0 to 2.
	assert.InDeltaMapValues(t, map[string]float64{
		"varve:workload_request_p95_seconds":          1.9,
		"varve:workload_request_p99_seconds":          1.98,
		"varve:workload_gradient_norm":                3,
		"varve:node_nvlink_transmit_bytes_per_second": 2e9,
		"varve:coolant_return_pressure_pascals":       2e5,
	}, o.By(minute(end), `{__name__=~"varve:.*(_p9|norm|nvlink|pascals).*"}`, "__name__"), 1e-9)
}
