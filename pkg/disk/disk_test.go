package disk

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWriteFileAtomic(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	content := func() string {
		b, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(b)
	}
	require.NoError(t, WriteFile(path, []byte("a long one")))
	require.Equal(t, "a long one", content())
	require.NoError(t, WriteFile(path, []byte("short")))
	require.Equal(t, "short", content())

	if _, err := os.Stat("/dev/full"); err != nil {
		t.Skip("requires /dev/full")
	}
	require.NoError(t, os.Symlink("/dev/full", path+".tmp")) // WriteFile writes to this name first
	require.ErrorContains(t, WriteFile(path, []byte("new")), "no space left")
	require.Equal(t, "short", content())
}

func TestOpenFilesIncludesDeleted(t *testing.T) {
	if _, err := os.Stat("/proc/self/fd"); err != nil {
		t.Skip("requires /proc/self/fd")
	}
	dir := filepath.Join(t.TempDir(), "dir")
	require.NoError(t, os.Mkdir(dir, 0o777))
	for _, name := range []string{"a", "b", "closed"} {
		f, err := os.Create(filepath.Join(dir, name))
		require.NoError(t, err)
		defer f.Close()
		if name == "closed" {
			require.NoError(t, f.Close())
		}
	}
	require.NoError(t, os.RemoveAll(dir))
	require.NoError(t, os.Mkdir(dir, 0o777))
	names, err := OpenFiles(dir)
	require.NoError(t, err)
	require.ElementsMatch(t, []string{"a", "b"}, names)
}
