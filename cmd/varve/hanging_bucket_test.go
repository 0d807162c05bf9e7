package main

import (
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

func TestHangingBucketStopsOnlyWhatNeedsIt(t *testing.T) {
	t.Parallel()
	s3 := newS3Server(t)
	require.NoError(t, s3.backend.CreateBucket("metrics"))
	rulesDir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(rulesDir, "anonymous"), 0o777))
	// The group saves a checkpoint at every step. Its alert fires only once samples have arrived during the outage.
	require.NoError(t, os.WriteFile(filepath.Join(rulesDir, "anonymous", "f.yml"), []byte(`groups: [{name: g, rules: [
  {record: n, expr: 'count_over_time(x[1h])'}, {alert: A, expr: n > 1, for: 2s}]}]`), 0o666))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+s3.config,
		"--bucket-store.sync-interval=10ms", "--rules.dir="+rulesDir, "--rules.evaluation-interval=1s",
		"--rules.query-offset=0s")
	s.waitReady(t, http.StatusOK, "")
	s.writeSample(t)
	code, body := s.request(t, http.MethodPost, "/ingester/flush", "")
	require.Less(t, code, 300, body)
	require.NoError(t, s.bucketStore.Sync(t.Context(), s.flags.Tenant.Default))

	recovered := make(chan struct{})
	defer close(recovered)
	var downloads, saves atomic.Int64
	s3.reject.Store(new(func(r *http.Request) (int, string) {
		if r.Header.Get("Range") != "" {
			downloads.Add(1)
		}
		if strings.Contains(r.URL.Path, "/__varve__/ruler/") {
			saves.Add(1)
		}
		<-recovered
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
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, body := s.request(t, http.MethodGet, "/api/v1/alerts", "")
		assert.Contains(c, body, `"firing"`)
	}, time.Minute, 100*time.Millisecond)
	// The first save may time out just before the bucket has hung for long enough to give up on it.
	require.LessOrEqual(t, saves.Load(), int64(2), "evaluations go on waiting for their checkpoints")
	require.LessOrEqual(t, downloads.Load(), int64(4), "more than one query has waited for the block")
}

func TestQueryThatNeedsBucketSitsOutStall(t *testing.T) {
	t.Parallel()
	s3, args := newEmptyStore(t)
	s, stop := startServer(t, args...)
	s.waitReady(t, http.StatusOK, "")
	s.writeSample(t)
	s.requireResponse(t, http.MethodPost, "/ingester/flush", http.StatusOK, "flushed")
	stop()

	for _, path := range []string{"query?query=last_over_time(x[1h])", "labels?match[]=x"} {
		t.Run(path, func(t *testing.T) {
			s, _ := startServer(t, "--read-only", "--storage.path="+t.TempDir(), "--objstore.config-file="+s3.config)
			s.waitReady(t, http.StatusOK, "")
			require.NoError(t, s.bucketStore.Sync(t.Context(), s.flags.Tenant.Default))

			// The stall lasts until the server has noticed it.
			var noticed atomic.Bool
			s3.setFault(func(*http.Request) (int, string) {
				for !noticed.Load() && !s.bucket.Hanging() && t.Context().Err() == nil {
					time.Sleep(10 * time.Millisecond)
				}
				noticed.Store(true)
				return 0, ""
			})
			s.requireResponse(t, http.MethodGet, "/api/v1/"+path, http.StatusOK, `"__name__"`)
			require.True(t, noticed.Load(), "the query has not read from the bucket")
		})
	}
}
