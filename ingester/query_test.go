package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestCheckNoSamplesBefore(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	require.NoError(t, ti.CheckNoSamplesBefore(t.Context(), "t", at(time.Hour)))
	ti.append("t", new(batch).floats(metric("x"), sampleAt(0, 1)))
	ti.append("t", new(batch).floats(metric("x"), sampleAt(-time.Minute, 1))) // Out of order.
	// The first round ends with a flush. The uploaded block stays on disk, so its samples still count.
	for _, place := range []string{"head", "uploaded block"} {
		require.ErrorContains(t, ti.CheckNoSamplesBefore(t.Context(), "t", at(-time.Minute)+1), "still has samples", place)
		require.NoError(t, ti.CheckNoSamplesBefore(t.Context(), "t", at(-3*time.Hour)), place)
		require.NoError(t, ti.Flush(t.Context()))
	}
}
