package alias_test

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/series"
)

func table(t *testing.T, specs ...string) *alias.Table {
	t.Helper()
	pairs, err := alias.Parse(specs)
	require.NoError(t, err)
	return alias.NewTable(pairs)
}

// factor returns the factor that converts other to the unit of name, or NaN if it is not an alias of name.
func factor(tab *alias.Table, name, other string) float64 {
	for _, o := range tab.Aliases(name) {
		if o.Name == other {
			return o.Factor
		}
	}
	return math.NaN()
}

// gpu/testdata/releases covers the other renames, with a page of each release.
func TestDCGMAliases(t *testing.T) {
	const dev, prof = "DCGM_FI_DEV_", "DCGM_FI_PROF_"
	tab := table(t, "dcgm")
	for _, c := range []struct {
		old, renamed  string
		before, after float64 // the same reading in the units of old and renamed
	}{
		{dev + "SM_CLOCK", dev + "SM_CLOCK_HERTZ", 1980, 1.98e9},
		{dev + "MEM_CLOCK", dev + "MEMORY_CLOCK_HERTZ", 2619, 2.619e9},
		{dev + "MEMORY_TEMP", dev + "MEMORY_TEMP_CELSIUS", 61, 61},
		{dev + "GPU_TEMP", dev + "GPU_TEMP_CELSIUS", 55, 55},
		{dev + "POWER_USAGE", dev + "BOARD_POWER_WATTS", 113.611, 113.611},
		{dev + "TOTAL_ENERGY_CONSUMPTION", dev + "GPU_ENERGY_JOULES_TOTAL", 22_000_000, 22_000},
		{dev + "PCIE_REPLAY_COUNTER", dev + "PCIE_REPLAY_TOTAL", 7, 7},
		{dev + "GPU_UTIL", dev + "GPU_UTIL_RATIO", 50, .5},
		{dev + "MEM_COPY_UTIL", dev + "MEMORY_UTIL_RATIO", 50, .5},
		{dev + "ENC_UTIL", dev + "ENC_UTIL_RATIO", 50, .5},
		{dev + "DEC_UTIL", dev + "DEC_UTIL_RATIO", 50, .5},
		{dev + "XID_ERRORS", dev + "XID_ERROR", 79, 79},
		{dev + "FB_USED", dev + "FB_USED_BYTES", 2, 2 << 20},
		{dev + "FB_FREE", dev + "FB_FREE_BYTES", 2, 2 << 20},
		{dev + "FB_RESERVED", dev + "FB_RESERVED_BYTES", 2, 2 << 20},
		{dev + "NVLINK_BANDWIDTH_TOTAL", dev + "NVLINK_THROUGHPUT_TOTAL", 150, 150},
		{dev + "NVLINK_BANDWIDTH_TOTAL", dev + "NVLINK_THROUGHPUT_BYTES_PER_SECOND", 150, 150e6},
		{dev + "NVLINK_THROUGHPUT_TOTAL", dev + "NVLINK_THROUGHPUT_BYTES_PER_SECOND", 150, 150e6},
		{dev + "UNCORRECTABLE_REMAPPED_ROWS", dev + "ROW_REMAP_UNCORRECTABLE_TOTAL", 3, 3},
		{dev + "CORRECTABLE_REMAPPED_ROWS", dev + "ROW_REMAP_CORRECTABLE_TOTAL", 3, 3},
		{dev + "ROW_REMAP_FAILURE", dev + "ROW_REMAP_FAILED", 1, 1},
		{prof + "GR_ENGINE_ACTIVE", prof + "GR_ENGINE_UTIL_RATIO", .97, .97},
		{prof + "PIPE_TENSOR_ACTIVE", prof + "TENSOR_UTIL_RATIO", .62, .62},
		{prof + "DRAM_ACTIVE", prof + "DRAM_UTIL_RATIO", .45, .45},
		{prof + "SM_ACTIVE", prof + "SM_UTIL_RATIO", .9, .9},
		{"dcgm_gpu_utilization", dev + "GPU_UTIL", 50, 50},
		{"dcgm_gpu_utilization", dev + "GPU_UTIL_RATIO", 50, .5},
		{"dcgm_total_energy_consumption", dev + "GPU_ENERGY_JOULES_TOTAL", 22_000_000, 22_000},
	} {
		require.InEpsilon(t, c.after, c.before*factor(tab, c.renamed, c.old), 1e-15, "%s as %s", c.old, c.renamed)
		require.InEpsilon(t, c.before, c.after*factor(tab, c.old, c.renamed), 1e-15, "%s as %s", c.renamed, c.old)
	}
	require.Empty(t, tab.Aliases("up"))
	require.Empty(t, tab.Aliases(dev+"PCIE_LINK_WIDTH"))
}

func TestCustomAliases(t *testing.T) {
	// The last two override built-in pairs: one replaces the factor, and the factor 0 removes the alias.
	tab := table(t, "dcgm", "node_temp_kelvin=node_temp", "a_bytes=a_kb*1024",
		"DCGM_FI_DEV_GPU_UTIL=DCGM_FI_DEV_GPU_UTIL_RATIO*1", "DCGM_FI_DEV_XID_ERROR=DCGM_FI_DEV_XID_ERRORS*0")
	require.EqualValues(t, 1, factor(tab, "node_temp", "node_temp_kelvin"))
	require.EqualValues(t, 1024, factor(tab, "a_bytes", "a_kb"))
	require.EqualValues(t, 1./1024, factor(tab, "a_kb", "a_bytes"))
	require.EqualValues(t, 1, factor(tab, "DCGM_FI_DEV_GPU_UTIL_RATIO", "DCGM_FI_DEV_GPU_UTIL"))
	require.Empty(t, tab.Aliases("DCGM_FI_DEV_XID_ERROR"))
	require.Empty(t, table(t).Aliases("DCGM_FI_DEV_GPU_TEMP"))

	for _, text := range []string{"", "a", "a=", "=a", "a=a", "a=b*", "a=b*x", "a=b*-1", "a=b*inf", "a=b*NaN", "DCGM"} {
		_, err := alias.Parse([]string{text})
		require.ErrorContains(t, err, "invalid metric alias", text)
		require.Equal(t, series.Invalid, series.KindOf(err))
	}
}
