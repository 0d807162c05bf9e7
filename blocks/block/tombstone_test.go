package block_test

import (
	"math"
	"math/rand/v2"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

// The blocks are unsorted and nested, and the tombstones often begin or end exactly where a block does.
func TestAttachTombstonesFindsAllThatMask(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	for range 200 {
		tombstones := []*block.Tombstone{{From: math.MinInt64, To: math.MaxInt64}}
		for i := range 20 {
			from := rng.Int64N(80) - 8
			id := ulid.MustNew(uint64(i+1), nil)
			tombstones = append(tombstones, &block.Tombstone{ID: id, From: from, To: from + rng.Int64N(20)})
		}
		blocks := make([]*block.Manifest, rng.IntN(12))
		for i := range blocks {
			length := int64(1) << (2 * rng.IntN(3))
			from := rng.Int64N(64) / length * length
			applied := tombstones[rng.IntN(len(tombstones))].ID
			blocks[i] = &block.Manifest{From: from, To: from + length, Sources: []ulid.ULID{applied}}
		}

		attached := block.AttachTombstones(blocks, tombstones)
		for i, m := range blocks {
			var want []*block.Tombstone
			for _, tomb := range tombstones {
				if tomb.Masks(m) {
					want = append(want, tomb)
				}
			}
			require.Equal(t, want, attached[i].Tombstones())
			require.Empty(t, m.Tombstones())
		}
		for _, m := range block.AttachTombstones(attached, nil) {
			require.Empty(t, m.Tombstones())
		}
	}
}

func TestDecodedReplacementKeepsItsTombstone(t *testing.T) {
	m, err := block.DecodeManifest(siteDay{shards: 1, replacements: 1}.encode(t, 0))
	require.NoError(t, err)
	r := m.Replacements[0]
	require.Same(t, r.Tombstone(), r.Tombstone())
	require.Equal(t, block.TimeRange{From: 0, To: 300_000}, r.Tombstone().TimeRange())

	longer := *r
	longer.To = 600_000
	require.Equal(t, block.TimeRange{From: 0, To: 600_000}, longer.Tombstone().TimeRange())
}
