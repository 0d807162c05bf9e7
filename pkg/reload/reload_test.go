package reload_test

import (
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/reload"
)

func TestReloaderSkipsChangingFile(t *testing.T) {
	r := reload.New(slog.New(slog.DiscardHandler), nil)
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte("a"), 0o666))
	var applied []string
	require.NoError(t, r.Watch("test", path, func(content []byte) error {
		applied = append(applied, string(content))
		return nil
	}))
	// Of the new contents, only "bc" stays the same for two polls.
	for _, content := range []string{"a", "", "b", "bc", "bc", "bc"} {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o666))
		require.NoError(t, r.Reload(false))
	}
	require.NoError(t, os.Remove(path))
	require.ErrorContains(t, r.Reload(true), "no such file")
	require.Equal(t, []string{"a", "bc"}, applied)
}

func TestReloadFileAppliesOnlyThatFile(t *testing.T) {
	r := reload.New(slog.New(slog.DiscardHandler), nil)
	dir := t.TempDir()
	applied := map[string]int{}
	for _, name := range []string{"a", "b"} {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, nil, 0o666))
		require.NoError(t, r.Watch(name, path, func([]byte) error {
			applied[name]++
			return nil
		}))
	}
	require.NoError(t, r.ReloadFile("b"))
	require.NoError(t, r.ReloadFile("unwatched"))
	require.Equal(t, map[string]int{"a": 1, "b": 2}, applied)

	require.NoError(t, os.Remove(filepath.Join(dir, "b")))
	require.ErrorContains(t, r.ReloadFile("b"), "load b file")
	ok, _ := r.Status()
	require.False(t, ok)
}
