package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func TestCheckDeleted(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	require.NoError(t, ti.checkGoneBefore("t", at(time.Hour)))
	ti.append("t", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.append("t", new(batch).floats(metric("x"), sampleAt(-time.Minute, 1))) // Out of order.
	// The first round ends with a flush. The uploaded block stays on disk, so its samples still count.
	for _, place := range []string{"head", "uploaded block"} {
		require.ErrorContains(t, ti.checkGoneBefore("t", at(-time.Minute)+1), "still has samples", place)
		require.NoError(t, ti.checkGoneBefore("t", at(-3*time.Hour)), place)
		require.NoError(t, ti.Flush(t.Context()))
	}
}

// checkGoneBefore checks a deletion of all series that ends at the given Unix ms.
func (ti *testIngester) checkGoneBefore(tenant string, end int64) error {
	return ti.CheckDeleted(ti.t.Context(), tenant, block.StoredTombstone{To: end, Series: []string{`{__name__=~".+"}`}})
}

// Nobody can wait for the end of a deletion that was made while a clock was ahead.
func TestCheckDeletionThatEndsInTheFuture(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	ti.append("t", new(batch).floats(metric("x"), sampleAt(0, 1)))
	for name, c := range map[string]struct {
		deletion block.StoredTombstone
		gone     bool
	}{
		"another series":      {block.StoredTombstone{To: at(730 * day), Series: []string{"y"}}, true},
		"one of its series":   {block.StoredTombstone{To: at(730 * day), Series: []string{"y", "x"}}, false},
		"only later samples":  {block.StoredTombstone{From: at(day), To: at(730 * day), Series: []string{"x"}}, true},
		"it ends in the past": {block.StoredTombstone{To: at(time.Hour), Series: []string{"y"}}, false},
	} {
		require.Equal(t, c.gone, ti.CheckDeleted(t.Context(), "t", c.deletion) == nil, name)
	}
}
