package gpu_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/gputest"
)

// h100 is what an H100 reads, in the units of dcgm-exporter.
type h100 struct{ utilization, memory, sm, decoder, watts float64 }

var (
	h100Training   = h100{utilization: 100, memory: 40, sm: 0.7, watts: 610}
	h100Restarting = h100{watts: 105}
)

// h100Hung has hung for some seconds, in which its power has fallen by up to 11%.
func h100Hung(seconds int) h100 {
	return h100{utilization: 100, sm: 0.03, watts: 122 + 15*math.Exp(-float64(seconds)/90)}
}

// timesOut is a job that trains for 4.4 minutes, hangs until its timeout, and takes a minute to restart.
func timesOut(timeout time.Duration) func(second int) h100 {
	const trains = 264
	hangs := int(timeout.Seconds())
	return func(second int) h100 {
		switch second %= trains + hangs + 60; {
		case second < trains:
			return h100Training
		case second < trains+hangs:
			return h100Hung(second - trains)
		}
		return h100Restarting
	}
}

func TestHangs(t *testing.T) {
	t.Parallel()
	const stalled = "GPUWorkloadStalled:warning=1"
	hungBut := func(change func(*h100)) func(int) h100 {
		return func(second int) h100 {
			r := h100Hung(second)
			change(&r)
			return r
		}
	}
	for _, c := range []struct {
		name         string
		at           func(second int) h100
		minutes      int
		hangs, spans float64 // How many hangs there are, and the minutes of each.
		alerts       string
	}{
		{name: "PyTorch's timeout", at: timesOut(10 * time.Minute), minutes: 94, hangs: 6, spans: 10, alerts: stalled},
		{name: "a shorter timeout", at: timesOut(8 * time.Minute), minutes: 82, hangs: 6, spans: 8, alerts: stalled},
		{name: "a longer timeout", at: timesOut(30 * time.Minute), minutes: 108, hangs: 3, spans: 30, alerts: stalled},
		{name: "one timeout", at: timesOut(10 * time.Minute), minutes: 19, hangs: 1, spans: 10},
		{name: "each scrape finds a healthy job in a collective", minutes: 60, at: func(second int) h100 {
			if second%60 >= 20 && second%60 < 50 {
				return h100Hung(second)
			}
			return h100Training
		}},
		{name: "multiprocessors work", minutes: 60, at: hungBut(func(r *h100) { r.sm = 0.8 })},
		{name: "decoder works", minutes: 60, at: hungBut(func(r *h100) { r.decoder = 60 })},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			db := memDB{}
			scrape := func(field string, v func(second int) float64) {
				series := "DCGM_FI_" + field + "{" + gpuA + `, namespace="ml", pod="a"}`
				scrapeEvery(t, db, series, 30, c.minutes*60+60, v)
			}
			scrape("DEV_GPU_UTIL", func(s int) float64 { return c.at(s).utilization })
			scrape("DEV_MEM_COPY_UTIL", func(s int) float64 { return c.at(s).memory })
			scrape("PROF_SM_ACTIVE", func(s int) float64 { return c.at(s).sm })
			scrape("DEV_DEC_UTIL", func(s int) float64 { return c.at(s).decoder })
			scrape("DEV_POWER_USAGE", func(s int) float64 { return c.at(s).watts })
			scrape("DEV_TOTAL_ENERGY_CONSUMPTION", func(until int) (millijoules float64) {
				for s := range until {
					millijoules += 1000 * c.at(s).watts
				}
				return millijoules
			})
			spec := defaultSpec(t, time.Minute)
			o := gputest.Replay(t, spec, db, minute(0), minute(c.minutes))
			end := minute(c.minutes)
			assert.Equal(t, c.hangs*c.spans, o.By(end, `sum_over_time(varve:ledger_gpu_seconds{state="stalled"}[2h]) / 60`)[""])
			assert.Equal(t, c.hangs*c.spans, o.By(end, `sum_over_time(varve:run_seconds{phase="stalled"}[2h]) / 60`)[""])
			assert.Equal(t, c.alerts, o.Alerts())
		})
	}
}
