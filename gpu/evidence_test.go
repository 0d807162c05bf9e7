package gpu_test

import (
	"math"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/gputest"
)

// scrapeEvery adds a sample at each interval up to a second, and then a stale marker. Scrapes are 5 s after a step.
func scrapeEvery(t *testing.T, db memDB, series string, interval, until int, v func(second int) float64) {
	ls, err := parser.NewParser(parser.Options{}).ParseMetric(series)
	require.NoError(t, err)
	s := promql.Series{Metric: ls}
	second := 5
	for ; second <= until; second += interval {
		s.Floats = append(s.Floats, promql.FPoint{T: minute(0) + int64(second)*1000, F: v(second)})
	}
	stale := promql.FPoint{T: minute(0) + int64(second)*1000, F: math.Float64frombits(value.StaleNaN)}
	s.Floats = append(s.Floats, stale)
	db.Insert(s)
}

// The values begin with the first of the four scrapes between the minutes 10 and 11. The last one stays.
func TestErrorsBetweenSteps(t *testing.T) {
	t.Parallel()
	const (
		held      = "{" + gpuA + `, instance="n1:9400", namespace="ml", pod="p"}`
		xid       = "DCGM_FI_DEV_XID_ERRORS" + held
		failure48 = `varve:ledger_failure_end_timestamp_seconds{reason="xid 48"}`
		fault48   = `varve:gpu_fault_timestamp_seconds{xid="48"}`
		reported  = `varve:gpu_fault_timestamp_seconds{reason="reported"}`
	)
	for _, c := range []struct {
		name, series string
		before       float64
		values       []float64
		dies         bool // After the last value.
		want         map[string]string
	}{
		{name: "fatal XID and its consequence", series: xid, values: []float64{48, 45}, want: map[string]string{
			fault48: "11-20", failure48: "11-20",
			`varve:ledger_gpu_seconds{team="ml", state=~"busy|idle"}`: "1-10",
			`varve:gpu_xid_timestamp_seconds{xid="45"}`:               "12-20",
		}},
		{
			name: "fatal XID between a smaller and a larger one", series: xid, values: []float64{13, 48, 94},
			want: map[string]string{fault48: "11-20"},
		},
		{
			name: "fatal XID between two of an old one", series: xid, before: 94, values: []float64{94, 48, 94},
			want: map[string]string{fault48: "11-20"},
		},
		{
			name: "fatal XID that a restart of the exporter forgets", series: xid, values: []float64{48, 0},
			want: map[string]string{fault48: "11-20"},
		},
		{
			name: "worse of two fatal XIDs", series: xid, values: []float64{136, 48, 155},
			want: map[string]string{fault48: "11-20"},
		},
		{
			name: "link error", series: xid, values: []float64{74, 154},
			want: map[string]string{`varve:gpu_xid_timestamp_seconds{class="link"}`: "11-11"},
		},
		{
			name: "old fatal XID before a harmless one", series: xid, before: 48, values: []float64{48, 13},
			want: map[string]string{fault48: "", `varve:gpu_xid_timestamp_seconds{xid="13"}`: "11-20"},
		},
		{
			name: "XID in the last scrape", series: xid, values: []float64{48}, dies: true,
			want: map[string]string{fault48: "11-20", failure48: "11-20"},
		},
		{
			name:   "failed health check in the last scrape",
			series: "DCGM_EXP_GPU_HEALTH_STATUS{" + gpuA + `, health_error_code="DCGM_FR_FAULTY_MEMORY"}`,
			values: []float64{20}, dies: true, want: map[string]string{reported: "11-12"},
		},
		{
			name: "memory error in the last scrape", series: "DCGM_FI_DEV_ECC_DBE_VOL_TOTAL" + held,
			values: []float64{2}, dies: true, want: map[string]string{"varve:gpu_uncorrected_ecc_errors == 2": "11-11"},
		},
		{
			name: "power brake", series: "DCGM_FI_DEV_CLOCKS_EVENT_REASONS" + held, values: []float64{4, 136, 4},
			want: map[string]string{"varve:gpu_power_brake": "11-11"},
		},
		{
			name: "hardware slowdown beside a larger thermal bit", series: "DCGM_FI_DEV_CLOCKS_EVENT_REASONS" + held,
			values: []float64{32, 8, 32, 0}, want: map[string]string{"varve:gpu_hardware_slowdown": "11-11"},
		},
		{
			name: "failed remapping in the last scrape", series: "DCGM_FI_DEV_ROW_REMAP_FAILURE" + held,
			values: []float64{1}, dies: true, want: map[string]string{reported: "11-12"},
		},
		{
			name: "remapping that is pending until a reset", series: "DCGM_FI_DEV_ROW_REMAP_PENDING" + held,
			values: []float64{1, 0}, want: map[string]string{"varve:gpu_row_remap_pending": "11-11"},
		},
		{
			name: "health that is 0 when it is bad", series: `gpu_health{serial_number="b"}`, before: 1,
			values: []float64{1, 0, 1}, want: map[string]string{reported: "11-11"},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			const interval, first = 15, 605
			until := 1200
			if c.dies {
				until = first + (len(c.values)-1)*interval
			}
			db := memDB{}
			power := func(second int) float64 { return 100 + float64(second)/100 }
			scrapeEvery(t, db, "DCGM_FI_DEV_POWER_USAGE"+held, interval, until, power)
			scrapeEvery(t, db, `gpu_power_usage{serial_number="b", hostname="n2"}`, interval, 1200, power)
			scrapeEvery(t, db, c.series, interval, until, func(second int) float64 {
				if second < first {
					return c.before
				}
				return c.values[min((second-first)/interval, len(c.values)-1)]
			})
			spec := defaultSpec(t, time.Minute)
			o := gputest.Replay(t, spec, db, minute(0), minute(20))
			for expr, want := range c.want {
				assert.Equal(t, want, o.Spans(expr), expr)
			}
			gputest.RequireSameAfterRestarts(t, spec, db, 20, c.name)
		})
	}
}

// Without stale markers, the series of XID 119 stays current after the reset, and has the larger code.
func TestReplacedXIDSeriesIsNoNewError(t *testing.T) {
	t.Parallel()
	db := memDB{}
	addWorking(db, gpuA, 0, 11)
	addWorking(db, gpuA, 13, 40)
	db.Constant("DCGM_FI_DEV_XID_ERRORS{"+gpuA+`, err_code="119"}`, 10, 11, 119)
	db.Constant("DCGM_FI_DEV_XID_ERRORS{"+gpuA+`, err_code="31"}`, 15, 40, 31)
	db.DropStaleMarkers()
	o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(40))
	assert.Equal(t, "10-12", o.Spans("varve:gpu_healthy == 0"))
	assert.Equal(t, "15-40", o.Spans(`varve:gpu_xid_timestamp_seconds{xid="31"}`))
}

// The target lists no nodes, so its facts would not outlast a silence. The job ends between two of its scrapes.
func TestEndOfOneFactSparesTheOthers(t *testing.T) {
	t.Parallel()
	db := memDB{}
	one := func(int) float64 { return 1 }
	scrapeEvery(t, db, `DCGM_FI_DEV_GPU_UTIL{UUID="a", Hostname="n1", gpu="0"}`, 15, 1200, one)
	scrapeEvery(t, db, `slurm_node_drain_reason_info{node="n1", reason="PSU"}`, 240, 1300, one)
	job := labels.FromStrings("__name__", "slurm_job_info", "job_id", "1")
	db.Insert(promql.Series{Metric: job, Floats: []promql.FPoint{
		{T: minute(0) + 485_000, F: 1}, {T: minute(0) + 565_000, F: math.Float64frombits(value.StaleNaN)},
	}})
	spec := defaultSpec(t, time.Minute)
	assert.Equal(t, "1-20", gputest.Replay(t, spec, db, minute(0), minute(20)).Spans(`varve:node_fault{reason="PSU"}`))
	gputest.RequireSameAfterRestarts(t, spec, db, 20, t.Name())
}
