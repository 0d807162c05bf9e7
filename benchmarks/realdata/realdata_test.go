package realdata

import (
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"
)

func TestLoad(t *testing.T) {
	for name, want := range map[string][2]int{"dcgm-sparse": {684, 1_168_842}, "hpc": {288, 377_019}} {
		series, err := Load(name)
		require.NoError(t, err)
		_, _, samples := Bounds(series)
		require.Equal(t, want, [2]int{len(series), samples}, name)
	}
	_, err := Load("other")
	require.ErrorContains(t, err, `unknown dataset "other"`)
}

func TestWriteBlock(t *testing.T) {
	series, err := Load("dcgm-jitter")
	require.NoError(t, err)
	dir, err := WriteBlock(t.Context(), t.TempDir(), series)
	require.NoError(t, err)
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	require.NoError(t, err)
	defer b.Close()
	_, _, samples := Bounds(series)
	require.EqualValues(t, samples, b.Meta().Stats.NumSamples)
}
