package gpu_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/gputest"
)

// The first die of an MI250 reports the power and energy of the whole module, and the second always 0.
func TestSecondDieWithoutPowerIsHealthy(t *testing.T) {
	for name, diesPerSerial := range map[string]int{"own serial numbers": 1, "one serial number": 2} {
		t.Run(name, func(t *testing.T) {
			db := memDB{}
			for die := range 8 {
				ls := fmt.Sprintf(`serial_number="S%d", gpu_id="%d", hostname="n1", card_model="MI250"`, die/diesPerSerial, die)
				busy := 0.0
				if die < 3 {
					busy = 95
					ls += `, namespace="ml", pod="a"`
				}
				hasSensor := float64(1 - die%2)
				db.Constant("gpu_gfx_activity{"+ls+"}", 0, 60, busy)
				db.Constant("gpu_edge_temperature{"+ls+"}", 0, 60, 40)
				db.Constant("gpu_power_usage{"+ls+"}", 0, 60, 90*hasSensor)
				db.Constant("gpu_average_package_power{"+ls+"}", 0, 60, 90*hasSensor)
				db.Scrape("gpu_energy_consumed{"+ls+"}", 0, 60, 1, func(m int) float64 { return hasSensor * float64(m+1) * 54e8 })
			}
			o := gputest.Replay(t, defaultSpec(t, time.Minute), db, minute(0), minute(60))
			require.Equal(t, map[string]float64{"busy": 3 * 3000, "free": 5 * 3000},
				o.By(minute(60), "sum_over_time(varve:ledger_gpu_seconds[50m])", "state"))
			require.Len(t, o.At(minute(60), "varve:gpu_power_watts"), 4)
			require.Empty(t, o.Firings)
		})
	}
}
