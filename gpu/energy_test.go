package gpu_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/varvedb/varve/gpu/gputest"
)

// A GPU draws 500 W on average, but each scrape finds its gauge at about 355 W.
func TestEnergy(t *testing.T) {
	t.Parallel()
	const mean, gauge = 500, 355
	counts := func(second int) float64 { return 1e6 + mean*float64(second) }
	for _, c := range []struct {
		name      string
		interval  int // In seconds.
		collected int // How often the exporter has new values, if that is more rarely.
		joules    func(second int) float64
		want      float64 // In watts.
	}{
		{name: "two scrapes in a step", interval: 30, joules: counts, want: mean},
		{name: "scrapes that drift against the steps", interval: 45, joules: counts, want: mean},
		{name: "rare scrapes", interval: 300, joules: counts, want: mean},
		{name: "rare collection", interval: 30, collected: 180, joules: counts, want: mean},
		{name: "reset", interval: 30, want: mean, joules: func(second int) float64 {
			if second > 1175 { // The last scrape before the step of minute 20.
				return mean * float64(second-1175)
			}
			return 1e8 + counts(second)
		}},
		{name: "no counter", interval: 300, want: gauge},
		{name: "counter stays 0", interval: 30, joules: func(int) float64 { return 0 }, want: gauge},
		{name: "counter is stuck", interval: 300, joules: func(int) float64 { return 1e6 }, want: gauge},
		{name: "unit too small", interval: 30, joules: func(s int) float64 { return counts(s) * 1000 }, want: gauge},
		{name: "unit too large", interval: 30, joules: func(s int) float64 { return counts(s) / 1000 }, want: gauge},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			collectedAt := func(second int) int { return second - second%max(1, c.collected) }
			db := memDB{}
			scrapeEvery(t, db, "DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", c.interval, 2500,
				func(second int) float64 { return gauge + float64(collectedAt(second))/1e6 })
			if c.joules != nil {
				scrapeEvery(t, db, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{"+gpuA+"}", c.interval, 2500,
					func(second int) float64 { return 1000 * c.joules(collectedAt(second)) })
			}
			spec := defaultSpec(t, time.Minute)
			o := gputest.Replay(t, spec, db, minute(0), minute(40))
			assert.InDelta(t, c.want, o.By(minute(40), "sum_over_time(varve:ledger_gpu_joules[30m]) / 1800")[""], 0.01)
			gputest.RequireSameAfterRestarts(t, spec, db, 40, c.name)
		})
	}
}

// A job draws 600 W until it ends between two scrapes. The GPU then draws 60 W.
func TestEnergyOfAJobsEnd(t *testing.T) {
	t.Parallel()
	const end = 1240
	for _, interval := range []int{30, 60, 300} {
		db := memDB{}
		watts := func(s int) float64 { return map[bool]float64{true: 600, false: 60}[s < end] + float64(s)/1e6 }
		counter := func(s int) float64 { return 1e9 + 1000*float64(600*min(s, end)+60*max(0, s-end)) }
		scrapeEvery(t, db, "DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", interval, 2500, watts)
		scrapeEvery(t, db, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{"+gpuA+"}", interval, 2500, counter)
		scrapeEvery(t, db, "DCGM_FI_DEV_GPU_TEMP{"+gpuA+`, namespace="ml", pod="p"}`, interval, end, watts)
		spec := defaultSpec(t, time.Minute)
		o := gputest.Replay(t, spec, db, minute(0), minute(40))
		got := o.By(minute(36), "sum_over_time(varve:ledger_gpu_joules[25m])", "team")
		from, to := 5+655/interval*interval, 5+2155/interval*interval // The last scrapes before those steps.
		assert.InDelta(t, (counter(to)-counter(from))/1000, got["ml"]+got[""], 1, interval)
		// The team may also get what the free GPU has used up to the next scrape.
		assert.InDelta(t, 600*(end-from), got["ml"], float64(60*max(60, interval)), interval)
		gputest.RequireSameAfterRestarts(t, spec, db, 40, "end of a job")
	}
}

// The counter covers a gap of up to 15 minutes. After a longer one, only the first step gets energy, from the gauge.
func TestEnergyOfAGap(t *testing.T) {
	t.Parallel()
	for returnsAt, wantMinutes := range map[int]float64{20: 41, 30: 22} {
		db := memDB{}
		for _, span := range [][2]int{{0, 10}, {returnsAt, 40}} {
			db.Constant("DCGM_FI_DEV_POWER_USAGE{"+gpuA+"}", span[0], span[1], 100)
			db.Scrape("DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{"+gpuA+"}", span[0], span[1], 1,
				func(m int) float64 { return 6e6 * float64(m+1) })
		}
		o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(40))
		assert.Equal(t, wantMinutes*6000, o.By(minute(40), "sum_over_time(varve:ledger_gpu_joules[1h])")[""], returnsAt)
	}
}
