package gpu_test

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/gputest"
)

func addDrain(db memDB, node, reason string, from, to int) {
	db.Constant(fmt.Sprintf(`slurm_node_drain_reason_info{node=%q, reason=%q}`, node, reason), from, to, 1)
}

func TestGPUsDoNotExpireDuringRepair(t *testing.T) {
	t.Parallel()
	cfg := gpu.DefaultConfig()
	cfg.Expiry = 20 * time.Minute
	db := memDB{}
	db.Add(t, "gpus n1 0 - 0:resting 12:absent")
	db.Add(t, "gpus n2 0 - 0:resting 12:absent")
	addDrain(db, "n1", "board is dead", 10, 90)
	addDrain(db, "n2", "decommissioned", 10, 90)
	o := gputest.Replay(t, modelSpec(t, cfg), db, minute(0), minute(gputest.LastMinute))
	// Both GPUs are gone from minute 12. That of n2 expires 20 minutes later, but that of n1 is under repair.
	assert.Equal(t, []string{"outage n1 10-90 failure: board is dead", "outage n2 10-31 maintenance: decommissioned"},
		o.Outages())
}

func TestThresholdsFollowTheAlerts(t *testing.T) {
	spec := defaultSpec(t, time.Minute)
	alerts, err := fs.ReadFile(gpu.Files(), "rules/alerts.yml")
	require.NoError(t, err)
	signals, err := fs.ReadFile(gpu.Files(), "rules/signals.yml")
	require.NoError(t, err)
	thresholds := spec.Thresholds()
	require.NotEmpty(t, thresholds)
	for metric, reads := range thresholds {
		for _, r := range reads {
			_, rest, _ := strings.Cut(string(alerts)+string(signals), "alert: "+r.Reason+"\n")
			rule, _, _ := strings.Cut(rest, "labels:")
			assert.Contains(t, rule, metric, r.Reason)
			if r.If != "" && metric != "varve:port_errors" { // That alert adds up an hour.
				assert.Regexp(t, metric+" "+string(r.If)+`\s`, rule)
			}
		}
	}
}

func TestKindsOfReasons(t *testing.T) {
	t.Parallel()
	// The patterns under node_fault and node_maintenance in sources/slurm.yml and sources/kubernetes.yml decide. A
	// reason that matches both is maintenance, and one that matches neither explains nothing.
	cases := []struct{ reason, status, want string }{ // A reason with a status is a condition.
		{"GPU fell off the bus, needs reboot", "", failure.OutageFailure},
		{"bad DIMM, replacement scheduled", "", failure.OutageFailure},
		{"Node unexpectedly rebooted", "", failure.OutageFailure},
		{"upgrade failed", "", failure.OutageFailure},
		{"upgrade default kernel", "", failure.OutageMaintenance},
		{"maintenance: NHC upgrade", "", failure.OutageMaintenance},
		{"Reboot ASAP", "", failure.OutageMaintenance},
		{"POWER_DOWN_ASAP", "", failure.OutageMaintenance},
		{"none", "", failure.OutageUnexplained},
		{"IBLinkFlapping", "true", failure.OutageFailure},
		{"GPUCheckPassed", "false", failure.OutageFailure},
		{"VMEventScheduled", "true", failure.OutageMaintenance},
		{"NoGpuErrors", "true", failure.OutageUnexplained},
		{"SlurmNodeStateIdle", "true", failure.OutageUnexplained},
		{"GpuMemWatch", "false", failure.OutageUnexplained},
	}
	db := memDB{}
	for i, c := range cases {
		node := fmt.Sprint("n", i)
		db.Add(t, "gpus "+node+" 0 - 0:resting")
		db.Constant(fmt.Sprintf("kube_node_info{node=%q}", node), 0, 3, 1)
		db.Constant(fmt.Sprintf("kube_node_spec_unschedulable{node=%q}", node), 2, 3, 1)
		if c.status == "" {
			addDrain(db, node, c.reason, 2, 3)
		} else {
			const condition = "kube_node_status_condition{node=%q, condition=%q, status=%q}"
			db.Constant(fmt.Sprintf(condition, node, c.reason, c.status), 2, 3, 1)
		}
	}
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(3))
	for i, c := range cases {
		kinds := o.By(minute(3), fmt.Sprintf(`group by (kind) (%s{node="n%d"})`, failure.MetricOutages, i), "kind")
		assert.Equal(t, map[string]float64{c.want: 1}, kinds, c.reason)
	}
}
