package build

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

// A shard holds 2^30 samples a day and 2^19 label sets, and the count is rounded up to a power of two, at most 64.
// 100,000 GPUs have 14.4e9 samples a day, which is 13.4 shards. countShards takes the largest input or a third of their
// sum, because three ingesters upload each sample: 12 * 270,000 / 3 label sets are 2.06 shards.
func TestShardCount(t *testing.T) {
	const gpu = 2 * 25 * 240 // Samples in 2h, from an HA pair that scrapes every 30s.
	for _, c := range []struct {
		name      string
		inputs    int   // Blocks of 2h.
		labelSets int   // Per input.
		samples   int64 // Per input.
		hours     int64 // Length of the output.
		want      int
	}{
		{name: "small day", inputs: 12, labelSets: 3000, samples: 1000 * gpu, hours: 24, want: 1},
		// Samples are scaled to a whole day, so the next three cases all have the rate of 100,000 GPUs.
		{name: "copies of three ingesters", inputs: 3, labelSets: 270_000, samples: 100_000 * gpu, hours: 2, want: 16},
		{name: "shares of 12 ingesters", inputs: 12, labelSets: 70_000, samples: 25_000 * gpu, hours: 2, want: 16},
		{name: "large day", inputs: 12, labelSets: 270_000, samples: 100_000 * gpu, hours: 24, want: 16},
		{name: "few samples per label set", inputs: 12, labelSets: 270_000, samples: 270_000, hours: 24, want: 4},
		{name: "huge day", inputs: 12, labelSets: 3e6, samples: 1e6 * gpu, hours: 24, want: 64},
	} {
		t.Run(c.name, func(t *testing.T) {
			in := Input{From: from, To: from + c.hours*hour}
			for i := range int64(c.inputs) {
				startHour := (2 * i) % c.hours // The inputs follow each other within a day, and coincide within 2h.
				start := from + startHour*hour
				in.Blocks = append(in.Blocks, Block{Manifest: &block.Manifest{
					From: start, To: start + 2*hour, Data: make([]block.File, 1),
					Shard: block.Shard{Samples: c.samples, LabelSets: c.labelSets},
				}})
			}
			require.Equal(t, c.want, PlanRaw(in).Shards)
		})
	}
}
