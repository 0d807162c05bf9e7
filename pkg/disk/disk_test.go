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
