package main

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/ingester"
)

// This build cannot replay a WAL of format 1. An earlier build must first empty it, by moving its samples to blocks.
// Unless the files prove that it has, the server must refuse to start and leave them as they are.
// The proof is a seal-* file that a clean shutdown leaves in the chunk snapshot. It holds only while the WAL has no
// later segment than the snapshot; see ingester.oldHeadWasEmpty.
func TestRefusesOldWALUntouched(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name    string
		emptied bool
		remove  string // A pattern in the directory of the ingester.
		create  string
		tenant  string
	}{
		{name: "after a shutdown", tenant: "anonymous"},
		{name: "after a crash", remove: "*/chunk_snapshot.*", tenant: "anonymous"},
		// Out-of-order samples have their own log, the WBL, which stays.
		{name: "only late samples are left", remove: "*/wal", tenant: "anonymous"},
		{name: "emptied, but killed during the shutdown", emptied: true, remove: "*/*/seal-*", tenant: "anonymous"},
		// The emptied tenant's snapshot is of segment 3.
		{name: "emptied, but used again", emptied: true, create: "anonymous/wal/00000004", tenant: "anonymous"},
		{name: "another tenant is not emptied", emptied: true, create: "other/wal/00000000", tenant: "other"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := openFixture(t, oldWALFixture)
			// openFixture has put the emptied tenant in place, so start over from the original.
			if !tc.emptied {
				s.dir = t.TempDir()
				unzip(t, oldWALFixture, s.dir)
			}
			dir := filepath.Join(s.dir, "ingester")
			if tc.remove != "" {
				removeOnlyMatch(t, filepath.Join(dir, tc.remove))
			}
			if tc.create != "" {
				file := filepath.Join(dir, tc.create)
				require.NoError(t, os.MkdirAll(filepath.Dir(file), 0o777))
				require.NoError(t, os.WriteFile(file, []byte("samples"), 0o666))
			}
			f, err := s.parseServe()
			require.NoError(t, err)
			before := fingerprintTree(t, s.dir) // It includes the bucket.

			_, err = newServer(t.Context(), f, slog.New(slog.DiscardHandler))
			require.ErrorIs(t, err, ingester.ErrOldWAL)
			require.ErrorContains(t, err, filepath.Join(dir, tc.tenant))
			require.ErrorContains(t, err, "--ingester.idle-timeout=1s")
			require.Equal(t, before, fingerprintTree(t, s.dir))
		})
	}
}

func TestRemovesEmptiedWAL(t *testing.T) {
	t.Parallel()
	const numDirs = 4 // The WAL, the WBL, the head chunks and the snapshot.
	for removed := range numDirs {
		t.Run(fmt.Sprintf("interrupted after %d directories", removed), func(t *testing.T) {
			s := openFixture(t, oldWALFixture)
			paths, err := ingester.CheckOldWALs(filepath.Join(s.dir, "ingester"))
			require.NoError(t, err)
			require.Len(t, paths, numDirs)
			require.NoError(t, paths[:removed].Remove())

			s.start()
			// These samples, with the values 4, 2 and 1, were in the WAL before it was emptied.
			require.Equal(t, "7", s.values("sum_over_time(recent[10m])", fixtureEnd))
			require.Empty(t, s.server.lostRanges())
			for _, path := range paths {
				require.NoDirExists(t, path)
			}
		})
	}
}

func TestOnlyAnIngesterRaisesTheFormat(t *testing.T) {
	t.Parallel()
	s := openFixture(t, oldWALFixture)
	requireFormat := func(dir string, want int) {
		t.Helper()
		data, err := os.ReadFile(filepath.Join(s.dir, dir, "installation.json"))
		require.NoError(t, err)
		require.Contains(t, string(data), fmt.Sprintf(`"format":%d,`, want))
	}
	out, err := s.catalogCommand("verify")
	require.NoError(t, err, out)
	s.serveFlags = []string{"--read-only"}
	s.start()
	requireFormat(".", 1)

	s.serveFlags = nil
	s.restart()
	s.stop()
	requireFormat(".", 2)
	// Format 2 concerns only the data directory.
	requireFormat("bucket/__varve__", 1)
}

func removeOnlyMatch(t *testing.T, pattern string) {
	matches, err := filepath.Glob(pattern)
	require.NoError(t, err)
	require.Len(t, matches, 1)
	require.NoError(t, os.RemoveAll(matches[0]))
}

// fingerprintTree describes the name, modification time and content of everything in dir.
func fingerprintTree(t *testing.T, dir string) (entries []string) {
	require.NoError(t, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		require.NoError(t, err)
		var content []byte
		if !info.IsDir() {
			content, err = os.ReadFile(path)
		}
		entries = append(entries, fmt.Sprintf("%s %s %x", path, info.ModTime(), sha256.Sum256(content)))
		return err
	}))
	return entries
}
