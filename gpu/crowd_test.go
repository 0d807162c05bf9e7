package gpu_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/ledger"
)

// TestCrowdedGPU gives GPU 01, on which the team "ml" works, further pods from minute 2 on. GPU 02 is its neighbor.
func TestCrowdedGPU(t *testing.T) {
	t.Parallel()
	const (
		last        = 10
		utilization = `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",namespace="flood",pod="p-%d"}`
		holder      = `hami_vgpu_memory_allocated_bytes{device_uuid="GPU-01",namespace="flood",pod="p-%d"}`
	)
	model, err := defaultModel()
	require.NoError(t, err)
	spec := defaultSpec(t, time.Minute)
	for _, c := range []struct {
		name    string
		series  string // Of each further pod.
		pods    int
		until   int // The last minute of those pods.
		page    string
		skipped string // The minutes at which the series are skipped.
		payers  string // The minutes at which the teams "ml" and "flood" pay for GPU 01.
		alert   string
	}{
		{
			name:   "at the bound, every pod pays",
			series: utilization, pods: inventory.MaxClaims - 1, until: last,
			payers: "0-10, 2-10",
		},
		{
			name:   "beyond the bound, the last owner pays for five minutes",
			series: utilization, pods: inventory.MaxClaims, until: last,
			skipped: "2-10", payers: "0-6, ",
		},
		{
			name:   "a runaway label that names no workload",
			series: `DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",namespace="ml",pod="train-0",request="%d"}`,
			pods:   2 * inventory.MaxClaims, until: last,
			payers: "0-10, ",
		},
		{
			name:   "holders count too",
			series: holder, pods: inventory.MaxClaims, until: last,
			skipped: "2-10", payers: "0-6, ",
		},
		{
			name:   "the owner returns after the flood",
			series: utilization, pods: inventory.MaxClaims, until: 8,
			skipped: "2-8", payers: "0-6 9-10, ",
		},
		{
			name:   "a scheduler's request goes on paying",
			series: utilization, pods: inventory.MaxClaims, until: last,
			page: `
			kube_pod_status_phase{namespace="ml",pod="train-0",phase="Running"} 1
			kube_pod_container_resource_requests{namespace="ml",pod="train-0",resource="nvidia_com_gpu",node="n1"} 1`,
			skipped: "2-10", payers: "0-10, ",
		},
		{
			name:   "an XID of the crowded GPU pages",
			series: utilization, pods: inventory.MaxClaims, until: last,
			page:    `DCGM_FI_DEV_XID_ERRORS{UUID="GPU-01",Hostname="n1"} 79`,
			skipped: "2-10", payers: "0-6, ", alert: "GPULost:critical=1",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			db := memDB{}
			db.Constant(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-01",Hostname="n1",namespace="ml",pod="train-0"}`, 0, last, 90)
			db.Constant(`DCGM_FI_DEV_GPU_UTIL{UUID="GPU-02",Hostname="n1",namespace="lab",pod="eval-0"}`, 0, last, 90)
			for i := range c.pods {
				db.Constant(fmt.Sprintf(c.series, i), 2, c.until, 50)
			}
			if c.page != "" {
				addPage(db, c.page, 4, last)
			}

			o := gputest.Replay(t, spec, db, minute(0), minute(last))
			paidBy := func(id, team string) string {
				return o.Spans(fmt.Sprintf("%s{uuid=%q,team=%q}", ledger.GPUSeconds, id, team))
			}
			assert.Equal(t, c.skipped, o.Spans(fmt.Sprint("varve:gpu_model_skipped_series == ", c.pods+1)))
			assert.Equal(t, c.payers, paidBy("01", "ml")+", "+paidBy("01", "flood"))
			assert.Equal(t, "0-10", paidBy("02", "lab"))
			assert.Equal(t, c.alert, o.Alerts())

			d, err := model.Diagnose(t.Context(), db.Query, time.UnixMilli(minute(5)), gpu.Patient{})
			require.NoError(t, err)
			assert.Equal(t, c.skipped != "", strings.Contains(fmt.Sprint(d.Problems), "such as 01 on n1"))
			gputest.RequireSameAfterRestarts(t, spec, db, last, c.name)
		})
	}
}
