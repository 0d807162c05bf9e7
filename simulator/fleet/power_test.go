package fleet

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// withPowerCaps configures a training-only fleet with power caps.
func withPowerCaps(c *Config) {
	c.Nodes = 6
	c.CollectInterval = 15 * time.Second
	c.Failures = 0
	c.Rollouts = 0
	c.NoJitter = true
	c.Inference = 0
	c.Video = 0
	c.MIG = 0
	c.Training = false // Omits only the metrics of the training processes. The jobs still run.
	c.TargetSeries = false
	c.Profile = Extended
	c.PowerCaps = true
}

func TestPowerCapFleetWide(t *testing.T) {
	f := testFleet(t, withPowerCaps)
	limit := f.powerCapIn((testTime - epoch) / week)
	// newJob draws 585 to 645 W. The fleet has 6*8 GPUs, whose normal limit is 700 W.
	require.Less(t, limit.watts, 585.0, "the cap must be below the power draw of every training job")
	c := collect(f, "", limit.from-10*minute, limit.from+20*minute)
	all := byGPU(c, "DCGM_FI_DEV_ENFORCED_POWER_LIMIT")
	require.Len(t, all, 48)
	for id, ps := range all {
		for _, p := range ps {
			switch {
			case p.t < limit.from:
				require.Equal(t, 700.0, p.v, id)
			// The exporter may repeat the old limit for one CollectInterval.
			case p.t >= limit.from+15*second:
				require.Equal(t, limit.watts, p.v, id)
			}
		}
	}
	maxValue := func(name string, from, to int64) (v float64) {
		for _, ps := range byGPU(c, name) {
			for _, p := range ps {
				if p.t >= from && p.t < to {
					v = max(v, p.v)
				}
			}
		}
		return v
	}
	require.Greater(t, maxValue("DCGM_FI_DEV_POWER_USAGE", limit.from-10*minute, limit.from), 600.0)
	require.InDelta(t, limit.watts, maxValue("DCGM_FI_DEV_POWER_USAGE", limit.from+15*second, never), 1)
}

func TestPowerCapEnergy(t *testing.T) {
	skipIfShort(t)
	f := testFleet(t, withPowerCaps)
	limit := f.powerCapIn((testTime - epoch) / week)
	from, to := limit.from-30*minute, limit.from+90*minute
	c := collect(f, NodeTarget, from, to)
	energy := byGPU(c, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION")
	violation := byGPU(c, "DCGM_FI_DEV_POWER_VIOLATION")
	throttled := 0
	for id, ps := range byGPU(c, "DCGM_FI_DEV_POWER_USAGE") {
		integral, atLimit := 0.0, 0.0
		for i := 1; i < len(ps); i++ {
			integral += (ps[i].v + ps[i-1].v) / 2 * seconds(ps[i].t-ps[i-1].t)
			// Each sample near the cap stands for one scrape interval, 15 s, of throttling. The simulated GPU
			// lowers its clock from 60 W below the cap.
			if ps[i].t > limit.from && ps[i].v > limit.watts-60 {
				atLimit += 15
			}
		}
		// DCGM counts energy in millijoules, and throttled time in nanoseconds.
		es, vs := energy[id], violation[id]
		require.InEpsilon(t, integral, (es[len(es)-1].v-es[0].v)/1000, 0.02, id)
		// A cap lasts at least two hours, so it covers all 90 minutes. Check the GPUs that spent over an hour at the
		// cap. The tolerances and the minimum number of such GPUs are empirical.
		if atLimit > 3600 {
			throttled++
			require.Greater(t, (vs[len(vs)-1].v-vs[0].v)/1e9, 0.95*atLimit, id)
		}
	}
	require.Greater(t, throttled, 10)
}
