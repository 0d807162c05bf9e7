package versions

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

// changedBy returns those of the 48 hours around the epoch whose versions f changes.
func changedBy(l *Log, f func()) (hours []int64) {
	// The arguments are Unix milliseconds: -1 and 0 are on different days, which have the hours -24 to 23.
	before, _ := ForDays(-1, 0)
	after, _ := ForDays(-1, 0)
	l.AddTo(before)
	f()
	l.AddTo(after)
	for i := range before.Values {
		if before.Values[i] != after.Values[i] {
			hours = append(hours, before.First+int64(i))
		}
	}
	return hours
}

func TestLog(t *testing.T) {
	var l Log
	require.Empty(t, changedBy(&l, func() {}))
	require.Equal(t, []int64{-1, 0}, changedBy(&l, func() { l.Record(-1, Hour-1) }))
	require.Len(t, changedBy(&l, func() { l.Record(math.MinInt64, math.MaxInt64) }), 48)

	a := Item{ID: "a", MinTime: 0, MaxTime: 0}
	b := Item{ID: "b", MinTime: 5 * Hour, MaxTime: 6 * Hour}
	require.Equal(t, []int64{0}, changedBy(&l, func() { l.Track(map[Item]bool{a: true}) }))
	require.Equal(t, []int64{5, 6}, changedBy(&l, func() {
		l.Track(map[Item]bool{a: true, b: true})
		l.Track(map[Item]bool{a: true})
	}), "a change that is undone must not restore the version")

	// A log that overflows starts over, which also changes the hours that nothing was recorded for.
	require.Len(t, changedBy(&l, func() {
		for i := range int64(2 * maxSpans) {
			l.Record((100+i)*Hour, (100+i)*Hour)
		}
	}), 48)
	require.LessOrEqual(t, len(l.changes), maxSpans)
}

func TestLink(t *testing.T) {
	h := Hours{First: 1, Values: []uint64{1, 2, 3, 4}}
	// The values are those of hours 1 to 4. The range is inclusive, so hours 1 to 3 get their sum.
	h.Link(0, 3*Hour)
	require.Equal(t, []uint64{6, 6, 6, 4}, h.Values)
}
