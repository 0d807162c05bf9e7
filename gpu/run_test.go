package gpu

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// recordAroundGap records a case's input with a ruler that skips one step.
func recordAroundGap(t *testing.T, skipped int, input ...string) outcome {
	c := &testCase{t: t, db: memDB{}}
	for _, line := range input {
		c.add(strings.Fields(line))
	}
	r := NewRecorder(defaultSpec(t, time.Minute), Options{})
	c.db.insert(recordMinutes(t, r, c.db.query, 0, skipped-1)...)
	c.db.insert(recordMinutes(t, r, c.db.query, skipped+1, lastMinute)...)
	return outcome{t: t, recorded: c.db}
}

func TestSkippedStepLosesNoCheckpoint(t *testing.T) {
	t.Parallel()
	o := recordAroundGap(t, 50,
		`gpus n1 0 7 0:training`,
		`series 0-60=+60 61=0 62-=+60 train_step_total{job_id="7"}`,
		`series 0-49=0 50-60=1 61-=0 train_checkpoint_duration_seconds_count{job_id="7"}`)
	minutes := o.by(minute(lastMinute), "sum_over_time(varve:run_seconds[3h]) / 60", "phase")
	require.InDelta(t, 10, minutes["redone"], 1)

	// The steps after the gap have booked the checkpoint, so they must be computed again along with it.
	r := NewRecorder(defaultSpec(t, time.Minute), Options{})
	recordMinutes(t, r, o.recorded.query, 50, 50)
	diverges, err := r.Diverges(t.Context(), o.recorded.query, minute(50), nil)
	require.NoError(t, err)
	require.True(t, diverges)
}

func TestSkippedStepEndsNoHang(t *testing.T) {
	t.Parallel()
	o := recordAroundGap(t, 100, `gpus n1 0 7 0:training`, `series 0-20=+60 21-=+0 train_step_total{job_id="7"}`)
	since := o.by(minute(lastMinute), "varve:run_stop_timestamp_seconds", "workload")
	require.Equal(t, 20, minuteOf(since["7"]))
}
