package block_test

import (
	"math"
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func TestInclusive(t *testing.T) {
	for name, c := range map[string]struct{ mint, maxt, wantTo int64 }{
		"one second":        {mint: 0, maxt: 999, wantTo: 1000},
		"one timestamp":     {mint: 5, maxt: 5, wantTo: 6},
		"empty":             {mint: 5, maxt: 4, wantTo: 5},
		"largest exact end": {mint: 0, maxt: math.MaxInt64 - 1, wantTo: math.MaxInt64},
		"no limits":         {mint: math.MinInt64, maxt: math.MaxInt64, wantTo: math.MaxInt64},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, block.TimeRange{From: c.mint, To: c.wantTo}, block.Inclusive(c.mint, c.maxt))
		})
	}
}

func TestMaxTimeIsInclusive(t *testing.T) {
	require.EqualValues(t, 999, block.TimeRange{To: 1000}.MaxTime())
	require.EqualValues(t, 999, (&block.Manifest{To: 1000}).MaxTime())
	require.EqualValues(t, 999, (&block.Tombstone{To: 1000}).MaxTime())
	require.EqualValues(t, 999, block.TSDBMaxTime(tsdb.BlockMeta{MaxTime: 1000}))
}

func TestIntersect(t *testing.T) {
	r := block.TimeRange{From: 10, To: 20}
	for name, c := range map[string]struct{ other, want block.TimeRange }{
		"overlapping": {other: block.TimeRange{From: 15, To: 30}, want: block.TimeRange{From: 15, To: 20}},
		"nested":      {other: block.TimeRange{From: 0, To: 30}, want: r},
		"adjacent":    {other: block.TimeRange{From: 20, To: 30}, want: block.TimeRange{From: 20, To: 20}},
	} {
		t.Run(name, func(t *testing.T) {
			require.Equal(t, c.want, r.Intersect(c.other))
			require.Equal(t, c.want, c.other.Intersect(r))
		})
	}
}
