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
	lost := func(name string, from, to int64, s ...slots.Slot) registry.Entry {
		return registry.Entry{
			Name: name, Lost: slots.Of(s...), Watermark: from, LostWatermark: from, LostAt: time.UnixMilli(to),
		}
	}
	forgotten := func(e registry.Entry) registry.Entry {
		e.Name, e.UnderReplicated = e.Name+registry.MarkerSuffix, true
		return e
	}
	record := func(from, to int64) registry.Entry {
		return registry.Entry{LostRange: &series.LostRange{From: from, To: to}}
	}
	a, b, c := lost("a", 10, 50, 1), lost("b", 20, 60, 1), lost("c", 30, 70, 1)
	gone := registry.Entry{Name: "gone", Held: slots.Of(1), Written: noon}
	corrupt, joining := b, b
	corrupt.LostWatermark, joining.Watermark = 0, 0
	crashed := registry.Entry{Name: "b" + registry.MarkerSuffix, UnderReplicated: true, Held: slots.Of(1)}
	for name, tc := range map[string]struct {
		entries    []registry.Entry
		want       [][2]int64
		unrecorded bool
	}{
		"one disk":              {entries: []registry.Entry{a}},
		"one disk, twice":       {entries: []registry.Entry{a, forgotten(a)}},
		"host crash":            {entries: []registry.Entry{a, crashed}},
		"different slots":       {entries: []registry.Entry{a, lost("b", 20, 60, 2)}},
		"different times":       {entries: []registry.Entry{a, lost("b", 51, 60, 1)}},
		"two disks":             {[]registry.Entry{a, b}, [][2]int64{{20, 50}}, true},
		"three disks":           {[]registry.Entry{a, b, c}, [][2]int64{{20, 60}}, true},
		"forgotten":             {[]registry.Entry{forgotten(a), forgotten(b)}, [][2]int64{{20, 50}}, true},
		"corrupt":               {[]registry.Entry{a, corrupt}, [][2]int64{{20, 50}}, true},
		"still joining":         {[]registry.Entry{a, joining}, [][2]int64{{20, 50}}, true},
		"abandoned":             {[]registry.Entry{a, gone}, [][2]int64{{10, 50}}, true},
		"recorded":              {[]registry.Entry{a, b, record(20, 60)}, [][2]int64{{20, 60}}, false},
		"overlaps other ranges": {[]registry.Entry{a, b, record(40, 55), record(1, 2)}, [][2]int64{{1, 2}, {20, 55}}, true},
	} {
		var s State
		s.Entries, s.Markers = SplitMarkers(tc.entries)
		s.deriveLostRanges(Config{ReplicationFactor: 3}, Input{Registry: tc.entries}, []string{"gone"})
		var got [][2]int64
		for _, r := range s.LostRanges {
			got = append(got, [2]int64{r.From, r.To})
		}
		require.Equal(t, tc.want, got, name)
		require.Equal(t, tc.unrecorded, s.UnrecordedRange != nil, name)
	}
}
