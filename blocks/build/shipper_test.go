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
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/series"
)

// A TSDB block that fits in one aligned 2h range becomes one 2h block. Any other becomes one block per day.
func TestSplit(t *testing.T) {
	for _, c := range []struct {
		name     string
		from, to int64 // The TSDB block's range, in hours since the Unix epoch.
		want     [][2]int64
	}{
		{"whole base range", 0, 2, [][2]int64{{0, 2}}},
		{"part of a base range", 3, 4, [][2]int64{{2, 4}}},
		{"empty range", 3, 3, [][2]int64{{2, 4}}},
		{"across base ranges", 3, 5, [][2]int64{{0, 24}}},
		{"across midnight", 22, 26, [][2]int64{{0, 24}, {24, 48}}},
		{"three days", 0, 72, [][2]int64{{0, 24}, {24, 48}, {48, 72}}},
		{"base range before 1970", -2, 0, [][2]int64{{-2, 0}}},
		{"across base ranges before 1970", -3, -1, [][2]int64{{-24, 0}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			var want []block.TimeRange
			for _, hours := range c.want {
				want = append(want, block.TimeRange{From: hours[0] * hour, To: hours[1] * hour})
			}
			got := split(block.Ranges(2*hour), tsdb.BlockMeta{MinTime: c.from * hour, MaxTime: c.to * hour})
			if !slices.Equal(got, want) {
				t.Errorf("%dh to %dh: got %v, want %v", c.from, c.to, got, want)
			}
		})
	}
}

// A TSDB block is missing from the bucket if it was never uploaded or if one of the uploaded files is truncated.
func TestMissingTSDBBlocks(t *testing.T) {
	bkt := objstore.NewInMemBucket()
	cat := catalog.New(bkt)
	b := createTSDBBlock(t, []testSeries{{labels.FromStrings("__name__", "up"), []promql.FPoint{{T: from, F: 1}}}})
	uploaded, notUploaded := b.Meta(), b.Meta()
	notUploaded.ULID = ulid.ULID{9}
	notUploaded.Compaction.Sources = []ulid.ULID{notUploaded.ULID}
	missing := func() series.BlockSet {
		t.Helper()
		set, err := cat.MissingTSDBBlocks(t.Context(), "t", []tsdb.BlockMeta{uploaded, notUploaded})
		if err != nil {
			t.Fatal(err)
		}
		return set
	}
	if len(missing()) != 2 {
		t.Error("empty bucket: want both blocks missing")
	}
	if _, err := (Shipper{Ranges: block.Ranges(2 * hour)}).Upload(t.Context(), cat, "t", t.TempDir(), b); err != nil {
		t.Fatal(err)
	}
	if got := missing(); len(got) != 1 || !got.Has(notUploaded.ULID) {
		t.Errorf("got missing blocks %v, want only %s", got, notUploaded.ULID)
	}
	all, err := catalogtest.Raw(t.Context(), bkt, "t")
	if err != nil || len(all) != 1 {
		t.Fatalf("got %v, %v, want one block", all, err)
	}
	// Truncate the block's first data file. Object 0 is the series table.
	if err := bkt.Upload(t.Context(), all[0].Objects("t")[1], strings.NewReader("short")); err != nil {
		t.Fatal(err)
	}
	if len(missing()) != 2 {
		t.Error("truncated file: want both blocks missing")
	}
}

// Each day has one HA replica, so its IDs omit the replica label. The other day's replica must not displace it.
func TestUploadOfBlockWhoseDaysHaveOtherReplicas(t *testing.T) {
	var all []testSeries
	for day, replica := range []string{"a", "b"} {
		s := testSeries{labels: labels.FromStrings("__name__", "x", "replica", replica)}
		for h := range int64(24) {
			s.points = append(s.points, promql.FPoint{T: from + (24*int64(day)+h)*hour, F: 1})
		}
		all = append(all, s)
	}
	shipper := Shipper{Ranges: block.Ranges(2 * hour), KeepReplicaLabels: []string{"replica"}}
	cat := catalog.New(objstore.NewInMemBucket())
	written, err := shipper.Upload(t.Context(), cat, "t", t.TempDir(), createTSDBBlock(t, all))
	if err != nil || len(written) != 2 {
		t.Fatalf("got %v, %v, want two blocks", written, err)
	}
	for day, m := range written {
		if m.Samples != 24 {
			t.Errorf("day %d has %d samples, want 24", day, m.Samples)
		}
	}
}
