package bucket

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// content is an object that is also a valid listing for S3 and Azure.
const content = "<R><Contents><Key>a</Key></Contents><Blobs><Blob><Name>a</Name><Properties/></Blob></Blobs></R>"

// pausingReader returns at most 16 bytes at a time, and pauses before every read but the first.
type pausingReader struct {
	io.Reader
	pause   func()
	started bool
}

func (r *pausingReader) Read(p []byte) (int, error) {
	if r.started {
		r.pause()
	}
	r.started = true
	return r.Reader.Read(p[:min(len(p), 16)])
}

// pausingServer pauses within the bodies of requests and responses, or else before it responds.
type pausingServer func()

func (pause pausingServer) RoundTrip(req *http.Request) (*http.Response, error) {
	resp := &http.Response{
		Request: req, StatusCode: http.StatusOK, Body: http.NoBody, ContentLength: int64(len(content)),
		Header: http.Header{
			"Content-Length": {strconv.Itoa(len(content))}, "Last-Modified": {time.Now().UTC().Format(http.TimeFormat)},
		},
	}
	var err error
	switch req.Method {
	case http.MethodGet:
		resp.Body = io.NopCloser(&pausingReader{Reader: strings.NewReader(content), pause: pause})
	case http.MethodPut:
		_, err = io.Copy(io.Discard, &pausingReader{Reader: req.Body, pause: pause})
	default:
		pause()
	}

	// Each provider expects its own status for success.
	switch req.URL.Host + " " + req.Method {
	case "s3 DELETE":
		resp.StatusCode = http.StatusNoContent
	case "a.azure DELETE":
		resp.StatusCode = http.StatusAccepted
	case "a.azure PUT":
		resp.StatusCode = http.StatusCreated
	}
	return resp, err
}

// readSlowly reads an object as a consumer does that is busy for an hour after each read.
func readSlowly(r io.ReadCloser, err error) error {
	if err != nil {
		return err
	}
	defer r.Close()
	got, err := io.ReadAll(&pausingReader{Reader: r, pause: func() { time.Sleep(time.Hour) }})
	if err == nil && string(got) != content {
		return io.ErrUnexpectedEOF
	}
	return err
}

func TestOnlyStalledCallsFail(t *testing.T) {
	ctx := context.Background()
	operations := map[string]func(*Client) error{
		"get":        func(c *Client) error { return readSlowly(c.Get(ctx, "a")) },
		"get_range":  func(c *Client) error { return readSlowly(c.GetRange(ctx, "a", 0, int64(len(content)))) },
		"upload":     func(c *Client) error { return c.Upload(ctx, "a", strings.NewReader(content)) },
		"delete":     func(c *Client) error { return c.Delete(ctx, "a") },
		"exists":     func(c *Client) error { _, err := c.Exists(ctx, "a"); return err },
		"attributes": func(c *Client) error { _, err := c.Attributes(ctx, "a"); return err },
		"list": func(c *Client) error {
			return c.Iter(ctx, "", func(string) error { time.Sleep(time.Hour); return nil })
		},
	}
	for _, config := range []string{
		"{type: S3, config: {bucket: varve, endpoint: s3, region: r, access_key: k, secret_key: s}}",
		"{type: AZURE, config: {container: varve, endpoint: azure, storage_account: a, storage_account_key: a2V5}}",
	} {
		cfg, err := parseConfig([]byte(config))
		require.NoError(t, err)
		open := func(t *testing.T, server pausingServer) *Client {
			c, err := openProvider(ctx, cfg, func(http.RoundTripper) http.RoundTripper { return withProgress(server) })
			require.NoError(t, err)
			return c
		}
		for name, operation := range operations {
			t.Run(cfg.kind+" "+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					slow := open(t, func() { time.Sleep(stallTimeout / 3) })
					require.NoError(t, operation(slow))
					require.Zero(t, testutil.CollectAndCount(slow.watched.failures))

					var log bytes.Buffer
					hung := open(t, func() { <-t.Context().Done() }) // It ignores cancellation.
					hung.Instrument(slog.New(slog.NewTextHandler(&log, nil)), prometheus.NewRegistry())
					err := operation(hung)
					require.ErrorContains(t, err, "no progress")
					require.Equal(t, series.Unavailable, series.KindOf(err))
					require.Contains(t, log.String(), `stalled" operation=`+name)
					require.Equal(t, 1.0, testutil.ToFloat64(hung.watched.failures.WithLabelValues(name, "stalled")))
				})
			})
		}
	}
}

func TestStalledFilesystemUploadHasNoEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, err := OpenDir(t.TempDir())
		require.NoError(t, err)
		upload := func(text string, pause time.Duration) error {
			return c.Upload(t.Context(), "a", &pausingReader{Reader: strings.NewReader(text), pause: func() {
				time.Sleep(pause)
			}})
		}
		require.ErrorContains(t, upload("old", time.Hour), "no progress")
		require.NoError(t, upload(content, stallTimeout/2))
		// The abandoned upload wakes up meanwhile, and must not replace the later one.
		time.Sleep(2 * time.Hour)
		require.NoError(t, readSlowly(c.Get(t.Context(), "a")))

		// A missing object is not counted as a failure, so only the second of these errors is.
		require.True(t, c.IsObjNotFoundErr(readSlowly(c.Get(t.Context(), "missing"))))
		require.Error(t, readSlowly(c.Get(t.Context(), "a/in-a-file")))
		require.Equal(t, 1.0, testutil.ToFloat64(c.watched.failures.WithLabelValues("get", "error")))
	})
}

// hungMount blocks deletions until they are received from calls.
type hungMount struct {
	objstore.Bucket
	calls chan struct{}
}

func (m hungMount) Delete(context.Context, string) error {
	m.calls <- struct{}{}
	return nil
}

func TestAbandonedCallsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // It fails if any call is still blocked at the end.
		mount := hungMount{objstore.NewInMemBucket(), make(chan struct{})}
		c := newClient(mount, "")
		// The first half stall in the mount. The second half must fail without reaching it, so receiving maxAbandoned
		// calls unblocks them all.
		for range 2 * maxAbandoned {
			require.ErrorContains(t, c.Delete(t.Context(), "a"), "no progress")
		}
		for range maxAbandoned {
			<-mount.calls
		}
		synctest.Wait()
		require.NoError(t, WriteObject(t.Context(), c, "a", nil))
	})
}
