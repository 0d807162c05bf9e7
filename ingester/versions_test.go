package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/versions"
)

// Each hour of sample time has a version, which must change whenever a read of that hour might. A reopened head counts
// from a new random number, so all of its hours change.
func TestVersions(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	first, second := sampleAt(-time.Hour, 1), sampleAt(0, 1)
	type changes struct{ first, second bool }
	both := changes{first: true, second: true}
	// changed reports whether f changes the versions of the hours of the two samples.
	changed := func(f func()) changes {
		read := func() []uint64 {
			hours, _ := versions.ForDays(first.T, second.T)
			require.NoError(t, ti.AddVersions(t.Context(), "a", hours))
			return hours.Within(first.T, second.T)
		}
		before := read()
		f()
		after := read()
		return changes{first: before[0] != after[0], second: before[1] != after[1]}
	}
	x := metric("x")
	ti.append("a", new(batch).floats(x, second))
	require.Equal(t, changes{}, changed(func() { ti.append("b", new(batch).floats(x, first, second)) }), "other tenant")
	require.Equal(t, changes{first: true}, changed(func() { ti.append("a", new(batch).floats(x, first)) }))
	// Resends count too, because the request that stored the originals may not have recorded them yet.
	require.Equal(t, both, changed(func() { ti.append("a", new(batch).floats(x, first, second)) }))
	require.Equal(t, both, changed(func() {
		ti.closeHead("a")
		require.NoError(t, ti.tenants["a"].reopen())
	}))
	require.Equal(t, both, changed(func() { require.NoError(t, ti.Flush(t.Context())) }), "new blocks")
	require.Equal(t, both, changed(ti.restart))
}
