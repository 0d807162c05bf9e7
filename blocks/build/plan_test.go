package build

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func TestShardCount(t *testing.T) {
	const gpu = 2 * 25 * 240 // Samples in 2h, from an HA pair that scrapes every 30s.
	for name, c := range map[string]struct {
		inputs, labelSets int
		samples, hours    int64
		want              int
	}{
		"small day":                 {12, 3000, 1000 * gpu, 24, 1},
		"copies of three ingesters": {3, 270_000, 100_000 * gpu, 2, 16},
		"shares of 12 ingesters":    {12, 70_000, 25_000 * gpu, 2, 16},
		"large day":                 {12, 270_000, 100_000 * gpu, 24, 16},
		"few samples per label set": {12, 270_000, 270_000, 24, 4},
		"huge day":                  {12, 3e6, 1e6 * gpu, 24, 64},
	} {
		in := Input{From: from, To: from + c.hours*hour}
		for i := range int64(c.inputs) {
			start := from + 2*i%c.hours*hour
			in.Blocks = append(in.Blocks, Block{Manifest: &block.Manifest{
				From: start, To: start + 2*hour, Data: make([]block.File, 1),
				Shard: block.Shard{Samples: c.samples, LabelSets: c.labelSets},
			}})
		}
		require.Equal(t, c.want, PlanRaw(in).Shards, name)
	}
}
