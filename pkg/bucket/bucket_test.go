package bucket

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"testing"
	"testing/iotest"

	"github.com/oklog/ulid/v2"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
)

func TestOpenInvalidConfig(t *testing.T) {
	for _, c := range []struct{ name, input, want string }{
		{"unknown key", "type: S3\nnonsense: 1\n", "line 2: unknown key"},
		{"unknown type", "type: TAPE\n", "FILESYSTEM, S3, GCS or AZURE"},
		{"missing directory", "type: FILESYSTEM\nconfig: {}\n", "config.directory is missing"},
		{"unknown provider key", "type: S3\nconfig: {bukket: x}\n", "line 2: unknown key"},
		{"invalid YAML", "type: [", "parse bucket configuration"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := Open(context.Background(), []byte(c.input))
			require.ErrorContains(t, err, c.want)
		})
	}
}

func TestLocalDirIncludesPrefix(t *testing.T) {
	dir := t.TempDir()
	b, err := Open(t.Context(), []byte("type: filesystem\nprefix: /some/where/\nconfig: {directory: "+dir+"}\n"))
	require.NoError(t, err)
	require.Equal(t, filepath.Join(dir, "some", "where"), b.LocalDir)
	require.NoError(t, b.Upload(context.Background(), "a/b", bytes.NewReader([]byte("x"))))
	content, err := os.ReadFile(filepath.Join(b.LocalDir, "a", "b"))
	require.NoError(t, err)
	require.Equal(t, "x", string(content))
}

func TestFilesystemUploadIsAtomic(t *testing.T) {
	b, err := OpenDir(t.TempDir())
	require.NoError(t, err)
	ctx := context.Background()
	require.NoError(t, b.Upload(ctx, "t/meta.json", bytes.NewReader([]byte("old"))))
	canceled, cancel := context.WithCancel(ctx)
	cancel()
	failing := io.MultiReader(bytes.NewReader([]byte("ne")), iotest.ErrReader(errors.New("read failed")))
	require.Error(t, b.Upload(ctx, "t/meta.json", failing))
	require.ErrorIs(t, b.Upload(canceled, "t/meta.json", bytes.NewReader([]byte("new"))), context.Canceled)

	names, err := List(ctx, b, "", objstore.WithRecursiveIter())
	require.NoError(t, err)
	require.Equal(t, []string{"t/meta.json"}, names)
	r, err := b.Get(ctx, "t/meta.json")
	require.NoError(t, err)
	defer r.Close()
	content, err := io.ReadAll(r)
	require.NoError(t, err)
	require.Equal(t, "old", string(content))
}

func TestParseMeta(t *testing.T) {
	const id = `"ulid":"01M8QZJTK005Y8BMEEQS211AA4"`
	for _, c := range []struct{ name, input string }{
		{"empty", ``},
		{"invalid JSON", `{`},
		{"no ulid", `{"version":1}`},
		{"unsupported version", `{` + id + `,"version":2}`},
		{"inverted time range", `{` + id + `,"version":1,"minTime":2,"maxTime":1}`},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := ParseMeta([]byte(c.input))
			require.Error(t, err)
		})
	}
	const thanos = `"thanos":{"downsample":{"resolution":300000}}`
	m, err := ParseMeta([]byte(`{` + id + `,"version":1,"minTime":1,"maxTime":2,` + thanos + `}`))
	require.NoError(t, err)
	require.EqualValues(t, 300_000, m.Thanos.Downsample.Resolution)
	require.Equal(t, []ulid.ULID{m.ULID}, m.Compaction.Sources, "a block without sources is its own source")
}

// An unmounted directory must not be mistaken for an empty bucket.
func TestFilesystemUnmounted(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "bucket")
	b, err := OpenDir(dir)
	require.NoError(t, err)
	ctx := context.Background()
	require.NoError(t, b.Upload(ctx, "t/x", bytes.NewReader([]byte("x"))))
	require.NoError(t, os.Rename(dir, dir+"-unmounted"))
	check := func() {
		t.Helper()
		_, getErr := b.Get(ctx, "t/x")
		_, existsErr := b.Exists(ctx, "t/x")
		_, attributesErr := b.Attributes(ctx, "t/x")
		for _, err := range []error{
			getErr, existsErr, attributesErr, b.Iter(ctx, "t/", func(string) error { return nil }),
			b.Upload(ctx, "t/y", bytes.NewReader(nil)), b.Delete(ctx, "t/x"),
		} {
			require.ErrorContains(t, err, "is it mounted?")
			require.False(t, b.IsObjNotFoundErr(err))
		}
	}
	check()
	// An empty mount point is detected because it is not the directory that OpenDir saw (os.SameFile).
	require.NoError(t, os.Mkdir(dir, 0o777))
	check()
	require.NoError(t, os.Remove(dir))
	require.NoError(t, os.Rename(dir+"-unmounted", dir))
	exists, err := b.Exists(ctx, "t/x")
	require.NoError(t, err)
	require.True(t, exists)
}
