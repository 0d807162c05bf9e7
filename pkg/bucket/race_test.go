package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// createFunc serves the nth conditional write, counted from 1. An atomic store would only call create.
type createFunc func(n int64, create, overwrite func() error) error

// faultyStore is a bucket in memory whose conditional writes a test defines.
type faultyStore struct {
	*objstore.InMemBucket
	serve   createFunc
	creates atomic.Int64
}

func newFaultyStore(serve createFunc) *faultyStore {
	return &faultyStore{InMemBucket: objstore.NewInMemBucket(), serve: serve}
}

func (s *faultyStore) Upload(ctx context.Context, name string, _ io.Reader, o ...objstore.ObjectUploadOption) error {
	create := func() error { return s.InMemBucket.Upload(ctx, name, strings.NewReader("x"), o...) }
	overwrite := func() error { return s.InMemBucket.Upload(ctx, name, strings.NewReader("x")) }
	if err := ctx.Err(); err != nil {
		return err
	}
	if len(o) == 0 {
		return overwrite()
	}
	return s.serve(s.creates.Add(1), create, overwrite)
}

const requestsPerProbe = probeRounds * probeWriters

func TestProbeVerdicts(t *testing.T) {
	mem := objstore.NewInMemBucket()
	require.NoError(t, CreateObject(t.Context(), mem, "a", nil))
	errExists := errors.Unwrap(uploadIfAbsent(t.Context(), mem, "a", nil))
	errBusy := minio.ErrorResponse{StatusCode: http.StatusServiceUnavailable, Message: "slow down"}

	for _, c := range []struct {
		name   string
		serve  createFunc
		want   string // A part of the error, if any.
		unsafe bool
		final  bool // The failure outlasts its cause.
	}{
		{name: "atomic", serve: func(_ int64, create, _ func() error) error { return create() }},
		{
			name: "every third request fails",
			serve: func(n int64, create, _ func() error) error {
				if n%3 == 0 {
					return errBusy
				}
				return create()
			},
		},
		{
			name: "first ten rounds fail",
			serve: func(n int64, create, _ func() error) error {
				if n <= requestsPerProbe {
					return errBusy
				}
				return create()
			},
		},
		{
			name: "response lost and request repeated",
			serve: func(_ int64, create, _ func() error) error {
				_ = create()
				return create()
			},
		},
		{name: "down", serve: func(int64, func() error, func() error) error { return errBusy }, want: "slow down"},
		{
			name:  "condition ignored",
			serve: func(_ int64, _, overwrite func() error) error { return overwrite() },
			want:  "let 4 of 4 writers", unsafe: true, final: true,
		},
		{
			name: "second winner in the last round",
			serve: func(n int64, create, overwrite func() error) error {
				if n == requestsPerProbe {
					time.Sleep(time.Second) // Let another writer win first.
					return overwrite()
				}
				return create()
			},
			want: "let 2 of 4 writers", unsafe: true, final: true,
		},
		{
			name:  "condition never met",
			serve: func(int64, func() error, func() error) error { return errExists },
			want:  "refused to create", unsafe: true,
		},
		{
			name: "condition not implemented",
			serve: func(int64, func() error, func() error) error {
				return minio.ErrorResponse{StatusCode: http.StatusNotImplemented}
			},
			want: "501 Not Implemented", unsafe: true,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				store := newFaultyStore(c.serve)
				client := newClient(store, "")
				err := client.CheckCommits(t.Context())
				require.Empty(t, store.Objects())
				if c.want == "" {
					require.NoError(t, err)
					return
				}
				require.ErrorContains(t, err, c.want)
				require.Equal(t, c.unsafe, errors.Is(err, ErrUnsafeStore))
				require.Equal(t, series.Unavailable, series.KindOf(err))

				store.serve = func(_ int64, create, _ func() error) error { return create() }
				time.Sleep(refusalValidity)
				require.Equal(t, c.final, CreateObject(t.Context(), client, "commit", nil) != nil)
				require.NoError(t, WriteObject(t.Context(), client, "heartbeat", nil))
			})
		})
	}
}

func TestPassingRefusalsDoNotStopCommits(t *testing.T) {
	mem := objstore.NewInMemBucket()
	require.NoError(t, CreateObject(t.Context(), mem, "a", nil))
	errExists := errors.Unwrap(uploadIfAbsent(t.Context(), mem, "a", nil))
	errNotImplemented := minio.ErrorResponse{StatusCode: http.StatusNotImplemented}
	const firstCommit = requestsPerProbe + 1

	for _, c := range []struct {
		name          string
		refuses       func(request int64, elapsed time.Duration) bool
		refusal       error
		failedCommits int
	}{
		{"one 501 in the probe", func(n int64, _ time.Duration) bool { return n == 7 }, errNotImplemented, 0},
		{"one 501 for a commit", func(n int64, _ time.Duration) bool { return n == firstCommit }, errNotImplemented, 1},
		{"two seconds of 412", func(_ int64, d time.Duration) bool { return d < 2*time.Second }, errExists, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				client := newClient(newFaultyStore(func(n int64, create, _ func() error) error {
					if c.refuses(n, time.Since(start)) {
						return c.refusal
					}
					return create()
				}), "")
				for range c.failedCommits {
					require.Equal(t, series.Unavailable, series.KindOf(CreateObject(t.Context(), client, "commit", nil)))
				}
				require.NoError(t, CreateObject(t.Context(), client, "commit", nil))
			})
		})
	}
}

func TestProbesAfterARefusal(t *testing.T) {
	errNotImplemented := minio.ErrorResponse{StatusCode: http.StatusNotImplemented}
	for _, c := range []struct {
		name string
		// The store refuses until the first time, then ignores the condition until the second, and then works.
		refusesUntil, ignoresUntil time.Duration
		resumes                    bool
	}{
		{"ten seconds of refusals", 10 * time.Second, 0, true},
		{"a day of refusals", 24 * time.Hour, 0, true},
		{"several winners in the confirmation", time.Second, time.Minute, false},
		{"several winners after a confirmed refusal", time.Minute, 5 * time.Minute, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				client := newClient(newFaultyStore(func(_ int64, create, overwrite func() error) error {
					switch elapsed := time.Since(start); {
					case elapsed < c.refusesUntil:
						return errNotImplemented
					case elapsed < c.ignoresUntil:
						return overwrite()
					}
					return create()
				}), "")
				go client.RunProbes(t.Context())
				require.ErrorIs(t, CreateObject(t.Context(), client, "early", nil), ErrUnsafeStore)

				time.Sleep(max(c.refusesUntil, c.ignoresUntil) + 2*time.Minute)
				_, failure := client.probed.verdict()
				require.Equal(t, c.resumes, failure == nil, "the alert must end without a commit")
				require.Equal(t, c.resumes, CreateObject(t.Context(), client, "late", nil) == nil)
			})
		})
	}
}

func TestProbesRepeatEveryHour(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var versioned atomic.Bool // As in Ceph 16.2, versioning disables the condition.
		store := newFaultyStore(func(_ int64, create, overwrite func() error) error {
			if versioned.Load() {
				return overwrite()
			}
			return create()
		})
		client := newClient(store, "")
		go client.RunProbes(t.Context())
		time.Sleep(90 * time.Minute)
		require.NoError(t, CreateObject(t.Context(), client, "first", nil))
		require.EqualValues(t, 2*requestsPerProbe+1, store.creates.Load())

		versioned.Store(true)
		time.Sleep(time.Hour)
		_, failure := client.probed.verdict()
		require.ErrorIs(t, failure, ErrUnsafeStore)
		require.ErrorIs(t, CreateObject(t.Context(), client, "second", nil), ErrUnsafeStore)
		require.NotContains(t, store.Objects(), "second")
	})
}

func TestProbeOfASlowStoreOutlastsTimeouts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client := newClient(newFaultyStore(func(_ int64, create, _ func() error) error {
			time.Sleep(2 * time.Second)
			return create()
		}), "")
		// Each attempt has the time for only one batch.
		attempt := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			return client.CheckCommits(ctx)
		}
		require.Error(t, attempt())
		require.NoError(t, attempt())
	})
}

func TestProbeDeletesOnlyOldLeftovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mem := objstore.NewInMemBucket()
		require.NoError(t, WriteObject(t.Context(), mem, ProbePrefix+"crashed", nil))
		time.Sleep(2 * time.Hour)
		require.NoError(t, WriteObject(t.Context(), mem, ProbePrefix+"racing", nil))
		require.NoError(t, newClient(mem, "").CheckCommits(t.Context()))
		names, err := List(t.Context(), mem, ProbePrefix)
		require.NoError(t, err)
		require.Equal(t, []string{ProbePrefix + "racing"}, names)
	})
}

func TestProbeOfSeaweedFS(t *testing.T) {
	address := os.Getenv("VARVE_SEAWEEDFS")
	if address == "" {
		t.Skip("runs in make test-stores")
	}
	client, err := Open(t.Context(), fmt.Appendf(nil, "{type: S3, config: {bucket: varve, endpoint: %q, region: local, "+
		"insecure: true, access_key: test, secret_key: testsecret}}", address))
	require.NoError(t, err)
	defer client.Close()

	err = client.CheckCommits(t.Context())
	if os.Getenv("VARVE_SEAWEEDFS_VERSION") == "4.09" {
		require.ErrorIs(t, err, ErrUnsafeStore)
	} else {
		require.NoError(t, err)
	}
	names, err := List(t.Context(), client, "", objstore.WithRecursiveIter())
	require.NoError(t, err)
	require.Empty(t, names)
}
