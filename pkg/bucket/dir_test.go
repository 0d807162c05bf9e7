package bucket

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"
)

// FuzzDirIsConfined calls every method with a name, in a bucket whose symbolic links lead out of its prefix.
func FuzzDirIsConfined(f *testing.F) {
	for _, name := range []string{
		"a/b", "", ".", "/", "..", "../new", "../other/secret", "a/../../other/secret", `..\new`, "../other/",
		"file-link", "dir-link/", "dir-link/secret", "dir-link/new/new", "absolute-link/secret", "dangling-link",
	} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		const secret = "classified"
		ctx := t.Context()
		dir := t.TempDir()
		other := filepath.Join(dir, "other")
		require.NoError(t, os.Mkdir(other, 0o777))
		require.NoError(t, os.WriteFile(filepath.Join(other, "secret"), []byte(secret), 0o666))
		require.NoError(t, os.Mkdir(filepath.Join(dir, "own"), 0o777))
		require.NoError(t, os.Symlink("../other/secret", filepath.Join(dir, "own/file-link")))
		require.NoError(t, os.Symlink("../other", filepath.Join(dir, "own/dir-link")))
		require.NoError(t, os.Symlink(other, filepath.Join(dir, "own/absolute-link")))
		require.NoError(t, os.Symlink("../other/new", filepath.Join(dir, "own/dangling-link")))
		bkt, err := Open(ctx, []byte("{type: FILESYSTEM, prefix: own, config: {directory: '"+dir+"'}}"))
		require.NoError(t, err)

		data, _ := ReadObject(ctx, bkt, name, 100)
		require.Empty(t, data)
		if r, err := bkt.GetRange(ctx, name, 1, 3); err == nil {
			data, _ = io.ReadAll(r)
			require.NoError(t, r.Close())
			require.Empty(t, data)
		}
		exists, _ := bkt.Exists(ctx, name)
		require.False(t, exists)
		listed, _ := List(ctx, bkt, name, objstore.WithRecursiveIter())
		require.NotContains(t, strings.Join(listed, " "), "secret")

		requireUntouched := func() {
			outside, err := fs.Glob(os.DirFS(dir), "other/*")
			require.NoError(t, err)
			require.Equal(t, []string{"other/secret"}, outside)
			beside, err := fs.Glob(os.DirFS(dir), "*")
			require.NoError(t, err)
			require.Equal(t, []string{"other", "own"}, beside)
			data, err := os.ReadFile(filepath.Join(other, "secret"))
			require.NoError(t, err)
			require.Equal(t, secret, string(data))
		}
		_ = CreateObject(ctx, bkt, name, []byte("x"))
		_ = WriteObject(ctx, bkt, name, []byte("x"))
		requireUntouched()
		_ = Delete(ctx, bkt, name)
		requireUntouched()
	})
}

func TestInvalidKeysAreNeitherListedNorUsed(t *testing.T) {
	store := objstore.NewInMemBucket()
	bkt := newClient(store, "")
	require.NoError(t, WriteObject(t.Context(), bkt, "a/valid", nil))
	for _, name := range []string{"a/../b/x", `a/..\b`, "a//x", "a/./x", "/a/x"} {
		require.NoError(t, WriteObject(t.Context(), store, name, nil))
		require.ErrorContains(t, Delete(t.Context(), bkt, name), "invalid object name")
	}
	names, err := List(t.Context(), bkt, "a/", objstore.WithRecursiveIter())
	require.NoError(t, err)
	require.Equal(t, []string{"a/valid"}, names)
}

// A queue writes an object's successor before it deletes the object. A listing with neither would hide pending work.
func TestDirListsAnObjectOrItsSuccessor(t *testing.T) {
	t.Parallel()
	const (
		replacements = 100
		bystanders   = 500 // They make a listing last long enough for a replacement to happen during it.
	)
	dir := t.TempDir()
	bkt, err := OpenDir(dir)
	require.NoError(t, err)
	file := func(prefix string, i int) string { return filepath.Join(dir, fmt.Sprint(prefix, i)) }
	for i := range bystanders {
		require.NoError(t, os.WriteFile(file("bystander-", i), nil, 0o666))
	}
	require.NoError(t, os.WriteFile(file("queue-", 0), nil, 0o666))

	for i := range replacements {
		// The writer bypasses bkt, as another process would.
		var writer errgroup.Group
		writer.Go(func() error {
			if err := os.WriteFile(file("queue-", i+1), nil, 0o666); err != nil {
				return err
			}
			return os.Remove(file("queue-", i))
		})
		names, err := List(t.Context(), bkt, "")
		require.NoError(t, writer.Wait())
		require.NoError(t, err)
		require.Greater(t, len(names), bystanders, "replacement %d", i)
	}
}
