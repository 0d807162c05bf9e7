package main

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// However short the local retention, a query sees each sample once while its block moves to the bucket, and a second
// value is rejected for at least an hour.
func TestShortLocalRetention(t *testing.T) {
	t.Parallel()
	for flag, retention := range map[string]time.Duration{"0s": time.Hour, "2h": 2 * time.Hour} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			s := newSimulation(t, 0, "--ingester.local-retention="+flag)
			from, to := s.now.Add(-time.Hour), s.now
			requireEachOnce := func() { s.requireValues("60", "count_over_time(m[2h])", to) }
			s.mustSend(from, to, 1, "__name__", "m")
			s.flush()
			requireEachOnce()

			s.setTime(to.Add(retention - 2*scrapeInterval))
			s.flush() // Deletes the blocks that are no longer needed.
			require.Equal(t, http.StatusBadRequest, s.send(to.Add(-scrapeInterval), to, 2, "__name__", "m"))
			requireEachOnce()

			s.setTime(to.Add(retention))
			s.waitUntilUploadsAreDeleted()
			requireEachOnce()

			// The resent samples are past the retention when they arrive, and have a copy in the bucket.
			s.mustSend(from, to, 1, "__name__", "m")
			s.mustSend(from, to, 1, "__name__", "late")
			requireEachOnce()
			s.flush()
			requireEachOnce()
			s.requireValues("60", "count_over_time(late[2h])", to)
			s.setTime(s.now.Add(time.Hour))
			s.waitUntilUploadsAreDeleted()
			requireEachOnce()
			s.requireValues("60", "count_over_time(late[2h])", to)
		})
	}
}
