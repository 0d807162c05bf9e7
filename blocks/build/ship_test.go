package build

import (
	"slices"
	"strings"
	"testing"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/series"
)

func TestSplit(t *testing.T) {
	for _, c := range []struct {
		from, to int64 // Hours.
		want     []block.TimeRange
	}{
		{0, 2, []block.TimeRange{{0, 2}}},
		{3, 4, []block.TimeRange{{2, 4}}},
		{3, 3, []block.TimeRange{{2, 4}}},
		{3, 5, []block.TimeRange{{0, 24}}},
		{22, 26, []block.TimeRange{{0, 24}, {24, 48}}},
		{0, 72, []block.TimeRange{{0, 24}, {24, 48}, {48, 72}}},
		{-2, 0, []block.TimeRange{{-2, 0}}},
		{-3, -1, []block.TimeRange{{-24, 0}}},
	} {
		for i := range c.want {
			c.want[i].From, c.want[i].To = c.want[i].From*hour, c.want[i].To*hour
		}
		got := split(block.Ranges(2*hour), tsdb.BlockMeta{MinTime: c.from * hour, MaxTime: c.to * hour})
		if !slices.Equal(got, c.want) {
			t.Errorf("%d to %d: got %v, want %v", c.from, c.to, got, c.want)
		}
	}
}

// A TSDB block is missing if it was never shipped or if one of the shipped files is truncated.
func TestMissingTSDBBlocks(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	b := createTSDBBlock(t, []testSeries{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}})
	shipped, unshipped := b.Meta(), b.Meta()
	unshipped.ULID = ulid.ULID{9}
	unshipped.Compaction.Sources = []ulid.ULID{unshipped.ULID}
	missing := func() series.BlockSet {
		t.Helper()
		found, err := catalog.MissingTSDBBlocks(t.Context(), bkt, "t", []tsdb.BlockMeta{shipped, unshipped})
		if err != nil {
			t.Fatal(err)
		}
		return found
	}
	if len(missing()) != 2 {
		t.Error("empty bucket: want both blocks missing")
	}
	if _, err := (Shipper{Ranges: block.Ranges(2 * hour)}).Ship(t.Context(), bkt, "t", t.TempDir(), b); err != nil {
		t.Fatal(err)
	}
	if got := missing(); len(got) != 1 || !got.Has(unshipped.ULID) {
		t.Errorf("got %v", got)
	}
	all, err := catalog.List(t.Context(), bkt, "t", nil)
	if err != nil || len(all) != 1 {
		t.Fatalf("got %v, %v", all, err)
	}
	if err := bkt.Upload(t.Context(), all[0].Objects("t")[1], strings.NewReader("short")); err != nil {
		t.Fatal(err)
	}
	if len(missing()) != 2 {
		t.Error("truncated file: want both blocks missing")
	}
}
