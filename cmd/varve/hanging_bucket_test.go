package main

import (
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHangingBucketStopsOnlyWhatNeedsIt(t *testing.T) {
	t.Parallel()
	s3 := newS3Server(t)
	require.NoError(t, s3.backend.CreateBucket("metrics"))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+s3.config,
		"--bucket-store.sync-interval=10ms")
	s.waitReady(t, http.StatusOK, "")
	s.writeSample(t)
	code, body := s.request(t, http.MethodPost, "/ingester/flush", "")
	require.Less(t, code, 300, body)
	require.NoError(t, s.bucketStore.Sync(t.Context(), s.flags.Tenant.Default))

	recovered := make(chan struct{})
	defer close(recovered)
	var downloads atomic.Int64
	s3.reject.Store(new(func(r *http.Request) (int, string) {
		select {
		case <-recovered:
		case <-r.Context().Done():
			if r.Header.Get("Range") != "" {
				downloads.Add(1)
			}
		}
		return 0, ""
	}))

	for range 10 {
		s.writeSample(t)
		for _, path := range []string{"query?query=x", "series?match[]=x", "label/__name__/values", "labels"} {
			code, body := s.request(t, http.MethodGet, "/api/v1/"+path, "")
			require.Equal(t, http.StatusOK, code, body)
			require.Regexp(t, `"x"|"__name__"`, body)
			require.NotContains(t, body, "warnings")
		}
	}
	require.LessOrEqual(t, downloads.Load(), int64(4), "more than one query has waited for the block")
}
