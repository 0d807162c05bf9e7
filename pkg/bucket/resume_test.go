package bucket_test

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/series"
)

func TestResumeTruncatedResponses(t *testing.T) {
	s := blocktest.NewS3(t)
	ctx := t.Context()
	content := strings.Repeat("0123456789", 10_000)
	require.NoError(t, s.Upload(ctx, "t/object", strings.NewReader(content)))
	read := func(r io.ReadCloser, err error) (string, error) {
		require.NoError(t, err)
		defer r.Close()
		got, err := io.ReadAll(r)
		return string(got), err
	}
	// A read resumes up to three times.
	for truncations := range 4 {
		s.TruncateResponses("t/object", truncations)
		got, err := read(s.Get(ctx, "t/object"))
		require.NoError(t, err)
		require.True(t, got == content, "%d truncated responses", truncations)
		s.TruncateResponses("t/object", truncations)
		got, err = read(s.GetRange(ctx, "t/object", 7, 50_000))
		require.NoError(t, err)
		require.True(t, got == content[7:50_007], "%d truncated range responses", truncations)
	}
	got, err := read(s.GetRange(ctx, "t/object", 99_990, 50))
	require.NoError(t, err)
	require.Equal(t, content[99_990:], got, "range extends past the end of the object")

	require.NoError(t, s.Upload(ctx, "t/byte", strings.NewReader("x")))
	s.TruncateResponses("t/byte", 1)
	got, err = read(s.Get(ctx, "t/byte"))
	require.NoError(t, err)
	require.Equal(t, "x", got, "an empty response for an object that is not empty")

	s.TruncateResponses("t/object", 1000)
	_, err = read(s.Get(ctx, "t/object"))
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.ErrorContains(t, err, "of 100000")
	_, err = s.Get(ctx, "t/nothing")
	require.True(t, s.IsObjNotFoundErr(err))
}

// An object that grows right after it was read looks like a truncated response. Its new tail must not be appended.
func TestReadObjectDoesNotMixVersions(t *testing.T) {
	s := blocktest.NewS3(t)
	ctx := t.Context()
	require.NoError(t, s.Upload(ctx, "t/object", strings.NewReader("old")))
	// At the end of the body, the reader asks for the object's size with a HEAD request. Overwrite the object just
	// then.
	var overwritten atomic.Bool
	s.Intercept(func(_ http.ResponseWriter, r *http.Request) bool {
		if r.Method == http.MethodHead && !overwritten.Swap(true) {
			assert.NoError(t, s.Upload(ctx, "t/object", strings.NewReader("new and longer")))
		}
		return false
	})
	got, err := bucket.ReadObject(ctx, s, "t/object", 100)
	require.NoError(t, err)
	require.Equal(t, "new and longer", string(got))

	s.TruncateResponses("t/object", 3)
	got, err = bucket.ReadObject(ctx, s, "t/object", 100)
	require.NoError(t, err)
	require.Equal(t, "new and longer", string(got))

	s.TruncateResponses("t/object", 4)
	_, err = bucket.ReadObject(ctx, s, "t/object", 100)
	require.Equal(t, series.Unavailable, series.KindOf(err), "a read starts over at most three times")
}

// The size that reveals a truncated response is requested after the body, so it may be that of another version.
func TestReadObjectThatChangesAfterATruncatedResponse(t *testing.T) {
	const name = "t/object"
	// read receives the first half of the object, and calls change just before the size is looked up.
	read := func(t *testing.T, s *blocktest.S3, change func() error) (string, error) {
		require.NoError(t, s.Upload(t.Context(), name, strings.NewReader("0123456789")))
		s.TruncateResponses(name, 1)
		var changed atomic.Bool
		s.Intercept(func(_ http.ResponseWriter, r *http.Request) bool {
			if r.Method == http.MethodHead && !changed.Swap(true) {
				assert.NoError(t, change())
			}
			return false
		})
		got, err := bucket.ReadObject(t.Context(), s, name, 100)
		return string(got), err
	}

	t.Run("replaced by a shorter one", func(t *testing.T) {
		s := blocktest.NewS3(t)
		got, err := read(t, s, func() error { return s.Upload(t.Context(), name, strings.NewReader("new")) })
		require.NoError(t, err)
		require.Equal(t, "new", got)
	})
	t.Run("deleted", func(t *testing.T) {
		s := blocktest.NewS3(t)
		got, err := read(t, s, func() error { return s.Delete(t.Context(), name) })
		require.True(t, s.IsObjNotFoundErr(err), "got %q and the error %v", got, err)
	})
}
