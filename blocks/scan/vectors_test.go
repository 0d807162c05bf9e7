package scan_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/budget"
)

// allDay gives each series a sample every five minutes from midnight on, and one just before the day ends. Its value is
// ten times the day plus the team.
type allDay struct {
	churn
	from int64
}

func (d allDay) EachSeries(metric string, f func(encoding.ID, uint32, *downsample.Samples) error) error {
	var s downsample.Samples
	for t := d.from; t < d.from+day; t += encoding.InstantInterval {
		s.Times = append(s.Times, t)
	}
	s.Times = append(s.Times, d.from+day-1)
	return d.churn.EachSeries(metric, func(id encoding.ID, row uint32, _ *downsample.Samples) error {
		value := 10*d.from/day + int64(d.churn[row].labels.Get("team")[0]-'0')
		s.Values = slices.Repeat([]int64{value}, len(s.Times))
		return f(id, row, &s)
	})
}

// A projection holds the value of each series at each five-minute instant of a day, up to and including the next
// midnight. The first day has so many values that its projection has several parts, and the second day has two shards.
// At midnight, each series of the first day must still be matched with its sample in the second.
func TestVectorsAcrossPartsAndShards(t *testing.T) {
	// 30 * 520 series with 289 instants exceed the 4 << 20 values of a part; see encoding.NewProjectionWriter.
	const pods = 520 // 30 nodes have the metric
	all := newChurn(0, pods)
	dir := t.TempDir()
	write := func(from int64, shards uint32) *block.Manifest {
		var sources []build.FloatSource
		for i := range shards {
			shard := encoding.Shard{Index: i, Count: shards}
			own := slices.DeleteFunc(slices.Clone(all), func(s oneSample) bool {
				hasEnded := from > 0 && s.labels.Get("node") > "n2"
				return !shard.Contains(s.id) || s.labels.Get("__name__") != "gpu" || hasEnded
			})
			sources = append(sources, allDay{churn: own, from: from})
		}
		tr := block.TimeRange{From: from, To: from + day}
		m, err := build.DownsampleFloats(t.Context(), dir, tr, ulid.Make(), downsample.Resolutions[0], sources...)
		require.NoError(t, err)
		return m
	}
	req := scan.VectorRequest{
		Tenant: "t", Metric: "gpu", Block: write(0, 1), Next: write(day, 2),
		Selectors: [][]*labels.Matcher{selector(t, `{team!="0"}`)},
	}
	v, err := scan.NewReader(scan.Dir(dir), 1<<30, nil).Vectors(t.Context(), req)
	require.NoError(t, err)
	teams, teamOf, err := v.Column("team")
	require.NoError(t, err)
	counts := func(instant int) map[string]int {
		series, values, err := v.Append(instant, nil, nil)
		require.NoError(t, err)
		counts := map[string]int{}
		for i, n := range series {
			counts[fmt.Sprint(teams[teamOf[n]], "=", values[i])]++
		}
		return counts
	}
	// Keys are "team=value". Each of the four teams has a quarter of a node's pods, and the selector drops team 0.
	const perNode, continued = pods / 4, 13 // the nodes up to "n2" are n0, n1, n10 to n19, and n2
	require.Equal(t, map[string]int{"1=1": 30 * perNode, "2=2": 30 * perNode, "3=3": 30 * perNode}, counts(100))
	// At midnight, a series that continues has the second day's value. The others keep that of 1 ms earlier.
	const next, ended = continued * perNode, (30 - continued) * perNode
	want := map[string]int{"1=11": next, "2=12": next, "3=13": next, "1=1": ended, "2=2": ended, "3=3": ended}
	require.Equal(t, want, counts(encoding.LastInstant))
}

const oldTemp, newTemp = "DCGM_FI_DEV_GPU_TEMP", "DCGM_FI_DEV_GPU_TEMP_CELSIUS"

// briefUpgrade has oldTemp for all label sets. The first also has two other metrics, which are stale at each instant.
type briefUpgrade struct{ churn }

func (briefUpgrade) Metrics() []string { return []string{oldTemp, newTemp, "small"} }

func (u briefUpgrade) EachSeries(metric string, f func(encoding.ID, uint32, *downsample.Samples) error) error {
	if metric != oldTemp {
		brief := downsample.Samples{Times: []int64{hour + 1, hour + 2}, Values: []int64{1, downsample.StaleMarker}}
		return f(u.churn[0].id, 0, &brief)
	}
	for row, s := range u.churn {
		if err := f(s.id, uint32(row), &downsample.Samples{Times: []int64{s.t}, Values: []int64{1}}); err != nil {
			return err
		}
	}
	return nil
}

// 40 nodes with 25 pods are the 1000 series from which a metric is projected. newTemp has only one, but is projected as
// an alias of oldTemp, unlike "small". The rename must be found although the projection has no value of newTemp.
func TestRenamedSeriesOfSmallAlias(t *testing.T) {
	dir := t.TempDir()
	src := briefUpgrade{newChurn(0, 25)}
	m, err := build.DownsampleFloats(t.Context(), dir, block.UTCDays.Day(0), ulid.Make(), downsample.Resolutions[0], src)
	require.NoError(t, err)
	require.Equal(t, []string{oldTemp, newTemp}, m.Projection.Metrics.Names())

	req := scan.RenameRequest{Tenant: "t", Blocks: []*block.Manifest{m}, Metrics: []string{oldTemp, newTemp}}
	reader := scan.NewReader(scan.Dir(dir), 1<<30, nil)
	pool := budget.NewPool(1 << 30)
	_, err = reader.HasRenamedSeries(budget.NewContext(t.Context(), pool.NewBudget(64<<10)), req)
	require.ErrorIs(t, err, budget.ErrExceeded)
	found, err := reader.HasRenamedSeries(budget.NewContext(t.Context(), pool.NewBudget(1<<20)), req)
	require.NoError(t, err)
	require.True(t, found)
	require.Zero(t, pool.Used())
}
