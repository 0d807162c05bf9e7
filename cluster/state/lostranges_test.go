package state

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

func TestLostRanges(t *testing.T) {
	// lost returns the entry of an ingester that has lost its samples in the slots s between from and to (Unix ms).
	lost := func(name string, from, to int64, s ...slots.Slot) registry.Entry {
		return registry.Entry{
			Name: name, Lost: slots.Of(s...), Watermark: from, LostWatermark: from, LostAt: time.UnixMilli(to),
		}
	}
	// forgotten returns the marker (a second registry entry) that /cluster/forget adds for an ingester.
	forgotten := func(e registry.Entry) registry.Entry {
		e.Name += registry.MarkerSuffix
		e.UnderReplicated = true
		return e
	}
	record := func(from, to int64) registry.Entry {
		return registry.Entry{LostRange: &series.LostRange{MinTime: from, MaxTime: to}}
	}
	// With three replicas, a sample may be on only two, so a time is lost if two ingesters have lost it in one slot.
	a := lost("a", 10, 50, 1)
	b := lost("b", 20, 60, 1)
	c := lost("c", 30, 70, 1)
	// gone is abandoned, so it has lost all that it held, from its watermark of 0 until after noon.
	gone := registry.Entry{Name: "gone", Held: slots.Of(1), Written: noon}
	empty := gone
	empty.Empty = true
	// These two know only one of their watermarks. The other one, 20, then counts; see Entry.KnownWatermark.
	corrupt := b
	joining := b
	corrupt.LostWatermark = 0
	joining.Watermark = 0
	// The marker of a host crash has no lost slots, so it does not count as a second loss.
	crashed := registry.Entry{Name: "b" + registry.MarkerSuffix, UnderReplicated: true, Held: slots.Of(1)}
	for _, tc := range []struct {
		name       string
		entries    []registry.Entry
		want       [][2]int64
		unrecorded bool // The losses imply a range that no record in the registry covers yet.
	}{
		{name: "one disk", entries: []registry.Entry{a}},
		{name: "one disk, twice", entries: []registry.Entry{a, forgotten(a)}},
		{name: "host crash", entries: []registry.Entry{a, crashed}},
		{name: "different slots", entries: []registry.Entry{a, lost("b", 20, 60, 2)}},
		{name: "different times", entries: []registry.Entry{a, lost("b", 51, 60, 1)}},
		{name: "two disks", entries: []registry.Entry{a, b}, want: [][2]int64{{20, 50}}, unrecorded: true},
		{name: "three disks", entries: []registry.Entry{a, b, c}, want: [][2]int64{{20, 60}}, unrecorded: true},
		{
			name:       "longer loss in another slot",
			entries:    []registry.Entry{lost("c", 1, 99, 0), a, b},
			want:       [][2]int64{{20, 50}},
			unrecorded: true,
		},
		{
			name:       "one shared millisecond",
			entries:    []registry.Entry{a, lost("b", 50, 60, 1)},
			want:       [][2]int64{{50, 50}},
			unrecorded: true,
		},
		{
			name:       "marker of a smaller loss",
			entries:    []registry.Entry{a, forgotten(lost("a", 30, 40, 2)), b},
			want:       [][2]int64{{20, 50}},
			unrecorded: true,
		},
		{
			name:       "forgotten",
			entries:    []registry.Entry{forgotten(a), forgotten(b)},
			want:       [][2]int64{{20, 50}},
			unrecorded: true,
		},
		{name: "corrupt", entries: []registry.Entry{a, corrupt}, want: [][2]int64{{20, 50}}, unrecorded: true},
		{name: "still joining", entries: []registry.Entry{a, joining}, want: [][2]int64{{20, 50}}, unrecorded: true},
		{name: "abandoned", entries: []registry.Entry{a, gone}, want: [][2]int64{{10, 50}}, unrecorded: true},
		{name: "abandoned, but empty", entries: []registry.Entry{a, empty}},
		{
			name:       "recorded",
			entries:    []registry.Entry{a, b, record(20, 60)},
			want:       [][2]int64{{20, 60}},
			unrecorded: false,
		},
		{
			name:       "overlaps other ranges",
			entries:    []registry.Entry{a, b, record(40, 55), record(1, 2)},
			want:       [][2]int64{{1, 2}, {20, 55}},
			unrecorded: true,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var s State
			s.Entries, s.Markers = SplitMarkers(tc.entries)
			s.deriveLostRanges(Config{ReplicationFactor: 3}, Input{Registry: tc.entries}, []string{"gone"})
			var got [][2]int64
			for _, r := range s.LostRanges {
				got = append(got, [2]int64{r.MinTime, r.MaxTime})
			}
			require.Equal(t, tc.want, got)
			require.Equal(t, tc.unrecorded, s.UnrecordedRange != nil)
		})
	}
}

func TestMergeLostRangesKeepsTenantsApart(t *testing.T) {
	got := MergeLostRanges(nil,
		series.LostRange{MinTime: 1, MaxTime: 3, Tenant: "a"}, series.LostRange{MinTime: 2, MaxTime: 9, Tenant: "b"},
		series.LostRange{MinTime: 3, MaxTime: 4, Tenant: "a"}, series.LostRange{MinTime: 2, MaxTime: 3})
	want := []series.LostRange{
		{MinTime: 2, MaxTime: 3}, {MinTime: 1, MaxTime: 4, Tenant: "a"}, {MinTime: 2, MaxTime: 9, Tenant: "b"},
	}
	require.Equal(t, want, got)
}
