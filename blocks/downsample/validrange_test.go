package downsample

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestValidRanges(t *testing.T) {
	ranges, err := ParseValidRanges([]string{"DCGM_FI_DEV_POWER_USAGE=0..5000", "dcgm", "coolant_*_celsius=..90.5"})
	require.NoError(t, err)
	for _, c := range []struct {
		metric         string
		valid, invalid int64
	}{
		{"DCGM_FI_DEV_POWER_USAGE", 5000, 5001},
		{"DCGM_FI_DEV_BOARD_POWER_WATTS", 3000, 3001},
		{"DCGM_FI_DEV_GPU_UTIL", 100, 1980},
		{"DCGM_FI_DEV_GPU_UTIL_RATIO", 1, 2},
		{"DCGM_FI_DEV_GPU_TEMP", -20, -21},
		{"DCGM_FI_DEV_FB_USED_BYTES", 80 << 30, -1},
		// The next two invalid values are within bounds, but are DCGM's sentinels for "no data".
		{"DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION", 1e15, 140737488355328},
		{"DCGM_FI_DEV_XID_ERRORS", 79, 2147483634},
		{"coolant_supply_celsius", -300, 91},
	} {
		// With three decimal places, values are stored multiplied by 1000.
		isValid := ranges.ForMetric(c.metric).Predicate(3)
		require.True(t, isValid(c.valid*1000), c)
		require.False(t, isValid(c.invalid*1000), c)
	}
	require.Equal(t, Unbounded, ranges.ForMetric("node_load1"))
	for _, text := range []string{"x", "x=1", "=1..2", "x=2..1", "x=a..", "x=NaN..1", "[=1..2"} {
		_, err := ParseValidRanges([]string{text})
		require.ErrorContains(t, err, text)
	}
}
