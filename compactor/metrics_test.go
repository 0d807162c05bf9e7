package compactor

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"runtime"
	"strings"
	"testing"
	"time"
	"weak"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

// fullBucket has no room for data files.
type fullBucket struct{ objstore.Bucket }

func (b fullBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	if strings.HasSuffix(name, ".parquet") {
		return io.ErrShortWrite
	}
	return b.Bucket.Upload(ctx, name, r, o...)
}

func TestSkippingFailedJobIsNoSuccess(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	healthy := env.bucket.Bucket
	env.bucket.Bucket = fullBucket{healthy}
	c := env.newCompactor(afterWait)
	// The second pass skips the job, which backs off for a minute, so it adds no failure.
	for range 2 {
		c.RunOnce(t.Context())
		require.Equal(t, 1., testutil.ToFloat64(c.metrics.failures))
		require.Zero(t, testutil.ToFloat64(c.metrics.lastSuccess))
	}
	env.bucket.Bucket = healthy
	c.opts.Now = func() time.Time { return afterWait.Add(time.Hour) }
	c.RunOnce(t.Context())
	require.NotZero(t, testutil.ToFloat64(c.metrics.lastSuccess))
}

func TestStalledManifestFailsThePass(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the bucket's timeout")
	}
	t.Parallel()
	s3 := blocktest.NewS3(t)
	env := newReplicatedEnv(t, s3.Client)
	s3.Intercept(func(w http.ResponseWriter, r *http.Request) bool {
		if r.Method != http.MethodGet || !strings.Contains(r.URL.Path, "/manifests/") {
			return false
		}
		w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
		// Promise more bytes than are sent, so that the client waits for the rest.
		w.Header().Set("Content-Length", "22")
		fmt.Fprint(w, `{"version":`)
		w.(http.Flusher).Flush()
		<-r.Context().Done()
		return true
	})
	c := env.newCompactor(afterWait)
	c.RunOnce(t.Context())
	require.Equal(t, 1., testutil.ToFloat64(c.metrics.failures))

	s3.Intercept(func(http.ResponseWriter, *http.Request) bool { return false })
	c.RunOnce(t.Context())
	require.NotZero(t, testutil.ToFloat64(c.metrics.lastSuccess))
	env.requireSamples()
}

// An ingester stands in for the cluster's compactor only while there is none.
func TestStandby(t *testing.T) {
	env := newReplicatedEnv(t, newMemBucket())
	healthy := env.bucket.Bucket
	env.bucket.Bucket = fullBucket{healthy}
	c := env.newCompactor(afterWait.Add(2 * overdueAfter))
	c.RunOnce(t.Context())
	require.Positive(t, testutil.ToFloat64(c.metrics.overdueDays))
	require.Positive(t, testutil.ToFloat64(c.metrics.pendingJobs))
	require.Zero(t, testutil.ToFloat64(c.metrics.lastSuccess))
	manifest := weak.Make(c.tenants[tenant].Raw[0])

	c.opts.OnStandby = func() bool { return true }
	env.bucket.Bucket = nil // Any request would panic.
	require.False(t, c.RunOnce(t.Context()))
	require.Zero(t, testutil.ToFloat64(c.metrics.overdueDays))
	require.Zero(t, testutil.ToFloat64(c.metrics.pendingJobs))
	require.NotZero(t, testutil.ToFloat64(c.metrics.lastSuccess))
	runtime.GC()
	require.Nil(t, manifest.Value())

	c.opts.OnStandby = func() bool { return false }
	env.bucket.Bucket = healthy
	c.RunOnce(t.Context())
	require.Len(t, env.liveBlocks(), 1)
	env.requireSamples()
}
