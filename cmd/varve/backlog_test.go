package main

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A backlog for days that are already downsampled and cached is visible at once, and then reaches the aggregates.
func TestBacklogReachesCacheAndAggregates(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	from := s.now.Truncate(day).Add(-5 * day)
	to := from.Add(3 * day)
	// upload leaves the samples only in the bucket: 8 hours exceed the default --ingester.local-retention of 6.
	upload := func() {
		require.NoError(t, s.server.ingester.Flush(t.Context()))
		s.setTime(s.now.Add(8 * time.Hour))
		s.waitUntilUploadsAreDeleted()
		for range 3 {
			s.compact()
		}
	}
	s.mustSend(from, to, 1, "__name__", "m", "cluster", "connected")
	s.mustSend(from, from.Add(time.Hour), 1, "__name__", "m", "cluster", "cut off")
	upload()
	s.mustSend(s.now.Add(-time.Hour), s.now, 1, "__name__", "watchdog")
	p := panel{query: "sum(count_over_time(m[1h]))", span: 3*day - 2*time.Hour, step: time.Hour, end: to.Add(-time.Hour)}
	// refresh also checks that the response is the same with and without the results cache.
	before := s.refresh(p)
	require.Positive(t, s.cachedSteps(func() { s.refresh(p) }))

	s.mustSend(from.Add(time.Hour), to, 1, "__name__", "m", "cluster", "cut off")
	// Both clusters now have the same samples, so the count must be twice that of the one that was never cut off.
	doubled := p
	doubled.query = `2 * sum(count_over_time(m{cluster="connected"}[1h]))`
	want := s.load(doubled)
	require.NotEqual(t, want, before)
	require.Equal(t, want, s.refresh(p))
	s.restart()
	require.Equal(t, want, s.refresh(p))

	// The out-of-order window of 7 days counts from the tenant's newest sample, so write a current one first.
	s.mustSend(s.now.Add(-time.Minute), s.now, 1, "__name__", "another")
	require.Equal(t, http.StatusBadRequest, s.send(s.now.Add(-8*day), s.now.Add(-8*day+time.Hour), 1, "__name__", "m"))
	upload()
	require.Equal(t, want, s.refresh(p))
	s.rules = []modelRule{{selector(`{}`), day, 1000 * day}} // Leaves only the aggregates.
	s.restart()
	require.Equal(t, want, s.refresh(p))
}
