package gpu_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/gputest"
)

// recordAroundGap records a case's input with a ruler that skips one step.
func recordAroundGap(t *testing.T, skipped int, input ...string) gputest.Outcome {
	db := memDB{}
	db.Add(t, input...)
	r := gpu.NewRecorder(defaultSpec(t, time.Minute), gpu.Options{})
	db.Insert(gputest.Record(t, r, db.Query, 0, skipped-1)...)
	db.Insert(gputest.Record(t, r, db.Query, skipped+1, gputest.LastMinute)...)
	return gputest.Outcome{T: t, Recorded: db}
}

func TestSkippedStepLosesNoCheckpoint(t *testing.T) {
	t.Parallel()
	o := recordAroundGap(t, 50,
		`gpus n1 0 7 0:training`,
		`series 0-47=+60 48-52=+0 53-=+60 train_step_total{job_id="7"}`,
		`series 0-49=0 50-=1 train_checkpoint_duration_seconds_count{job_id="7"}`,
		`series 0-49=0 50-=120 train_checkpoint_duration_seconds_sum{job_id="7"}`)
	minutes := o.By(minute(gputest.LastMinute), "sum_over_time(varve:run_seconds[3h]) / 60", "phase")
	require.Equal(t, 2.0, minutes["checkpointing"])

	// The steps after the gap have booked the checkpoint, so they must be computed again along with it.
	r := gpu.NewRecorder(defaultSpec(t, time.Minute), gpu.Options{})
	gputest.Record(t, r, o.Recorded.Query, 50, 50)
	diverges, err := r.Diverges(t.Context(), o.Recorded.Query, minute(50), nil)
	require.NoError(t, err)
	require.True(t, diverges)
}

func TestSkippedStepEndsNoHang(t *testing.T) {
	t.Parallel()
	o := recordAroundGap(t, 100, `gpus n1 0 7 0:training`, `series 0-20=+60 21-=+0 train_step_total{job_id="7"}`)
	since := o.By(minute(gputest.LastMinute), "varve:run_stop_timestamp_seconds", "workload")
	require.Equal(t, 20, gputest.MinuteOf(since["7"]))
}
