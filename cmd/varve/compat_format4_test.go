package main

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestFixtureFormat4(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name  string
		check func(*simulation)
	}{
		{"ingester", checkFixtureIngester},
		{"start timestamps", checkFixtureStartTimestamps},
		{"steady chunks", checkFixtureSteadyChunks},
	} {
		for _, file := range []string{format4Fixture, ed586fefFixture} {
			t.Run(tc.name+" in "+filepath.Base(file), func(t *testing.T) { tc.check(openFixture(t, file)) })
		}
	}
}

// checkFixtureSteadyChunks reads the 59 zeros of writeFixtureHead, and continues an open chunk with another value.
func checkFixtureSteadyChunks(s *simulation) {
	s.start()
	require.Equal(s.t, "59", s.values("count_over_time(steady[2h])", fixtureEnd))
	require.Equal(s.t, "0", s.values("sum_over_time(steady[2h])", fixtureEnd))
	last := fixtureEnd.Add(-42 * time.Minute)
	require.Equal(s.t, "0", s.values("time() - timestamp(steady)", last))

	s.sendAged("chunked", http.StatusNoContent, 40)
	require.Equal(s.t, "351", s.values("sum_over_time(chunked[2h])", fixtureEnd))
}

// An ingester accepts writes and saves checkpoints during an outage, so the format cannot wait for the bucket.
func TestRaisesFormatDuringBucketOutage(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	denied := func(*http.Request) (int, string) { return http.StatusForbidden, "AccessDenied" }
	s.reject.Store(&denied)
	dir := t.TempDir()
	file := filepath.Join(dir, "installation.json")
	start := func() string {
		_, stop := startServer(t, "--storage.path="+dir, "--objstore.config-file="+s.config)
		defer stop()
		return string(contentOf(t, file))
	}

	record := start()
	require.Contains(t, record, `"format":4`, "a new directory")
	require.NoError(t, os.WriteFile(file, []byte(strings.Replace(record, `"format":4`, `"format":3`, 1)), 0o666))
	require.Equal(t, record, start(), "a directory of an earlier release")
}
