package exporter

import (
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

// manifest returns a block covering [from, to) in hours since testDay, with one source per byte of sources.
func manifest(from, to int64, sources string) *block.Manifest {
	m := &block.Manifest{From: testDay.UnixMilli() + from*hour, To: testDay.UnixMilli() + to*hour}
	m.Labels = []string{"replica"}
	for _, s := range []byte(sources) {
		m.Sources = append(m.Sources, ulid.ULID{s})
	}
	return m
}

func TestSplitDays(t *testing.T) {
	// span takes hours since testDay. Where only its From or To is used, the other argument is a dummy 0.
	span := func(from, to int64) block.TimeRange {
		return block.TimeRange{From: testDay.UnixMilli() + from*hour, To: testDay.UnixMilli() + to*hour}
	}
	blocks := []*block.Manifest{manifest(0, 24, "a"), manifest(2, 4, "b"), manifest(72, 74, "c")}
	require.Equal(t, []block.TimeRange{span(0, 24), span(72, 96)}, splitDays(blocks, span(-100, 0).From, span(0, 100).To))
	require.Equal(t, []block.TimeRange{span(3, 5)}, splitDays(blocks, span(3, 0).From, span(0, 5).To))
	require.Empty(t, splitDays(blocks, span(30, 0).From, span(0, 70).To))
}

func TestPlanDay(t *testing.T) {
	// Deduplication keeps the sources. The backfill has another one, which makes the deduplicated block out of date.
	original := manifest(0, 24, "ab")
	deduplicated := manifest(0, 24, "ab")
	backfill := manifest(4, 6, "c")
	deduplicated.Labels = nil
	deduplicated.RemovedReplicaLabels = []string{"replica"}
	next := manifest(24, 26, "d")
	deduplicated.NextSources = next.Sources
	tr := block.TimeRange{From: testDay.UnixMilli(), To: testDay.UnixMilli() + 24*hour}
	now := tr.To + 100*hour
	// A plan either reads one block directly, or merges inputs. The choice of an HA replica depends on samples just
	// after the day (see dedup.ReadRange), so only a merge that deduplicates needs next.
	for _, c := range []struct {
		name          string
		blocks        []*block.Manifest
		replicaLabels []string
		direct        *block.Manifest
		inputs        []*block.Manifest
	}{
		{"without deduplication", []*block.Manifest{original, deduplicated, next}, nil, original, nil},
		{"already deduplicated", []*block.Manifest{original, deduplicated, next}, []string{"replica"}, deduplicated, nil},
		{
			"deduplication needs the adjacent block", []*block.Manifest{original, next}, []string{"replica"},
			nil, []*block.Manifest{original, next},
		},
		{
			"unmerged backfill", []*block.Manifest{original, deduplicated, backfill, next}, nil,
			nil, []*block.Manifest{original, backfill},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			set := catalogtest.Periods(c.blocks, c.replicaLabels...)
			p := planDay(set, tr, c.replicaLabels, now)
			require.Equal(t, tr, p.TimeRange)
			require.Same(t, c.direct, p.direct)
			require.Equal(t, c.inputs, p.inputs)
		})
	}
	set := catalogtest.Periods([]*block.Manifest{backfill})
	p := planDay(set, tr, nil, now)
	require.Equal(t, backfill.TimeRange(), p.TimeRange, "range must be clipped to the data")
}
