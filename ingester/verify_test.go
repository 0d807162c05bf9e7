package ingester

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A start does not read all of a chunk file. The loss of a page is reported although no query or cut meets it.
func TestChunkFilesAreVerifiedAfterStart(t *testing.T) {
	t.Parallel()
	ti := newTestIngester(t, nil)
	samples := samplesFrom(0, time.Second, 1000) // More than a page.
	ti.append("a", new(batch).floats(metric("x"), samples...).floats(metric("y"), samples...))
	ti.checkpoint()
	require.NoError(t, ti.Close())
	ti.corrupt(ti.headFiles("*.chunks")[0], func(b []byte) { b[10] ^= 1 })
	ti.start()
	for range 2 { // The first run finds the damage, and the second reports it.
		ti.runMaintenance(t.Context())
		ti.waitForWork("a")
	}
	require.NotEmpty(t, ti.lostRanges(0, 0))
	require.Len(t, ti.readSeries("a", "y"), len(samples))
}
