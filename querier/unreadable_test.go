package querier_test

import (
	"net/http"
	"net/url"
	"path"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// removeObjects deletes the objects whose names contain any of the parts.
func (s *server) removeObjects(parts []string) (putBack func()) {
	removed := map[string][]byte{}
	for name, data := range s.Bucket.Bucket.(*objstore.InMemBucket).Objects() {
		for _, part := range parts {
			if strings.Contains(name, part) {
				removed[name] = data
				require.NoError(s.T, bucket.Delete(s.T.Context(), s.Bucket, name))
			}
		}
	}
	require.NotEmpty(s.T, removed)
	return func() {
		for name, data := range removed {
			require.NoError(s.T, bucket.WriteObject(s.T.Context(), s.Bucket, name, data))
		}
	}
}

// The raw samples of the metric "old" have expired, and its aggregates are not found for a while.
func TestUnreadableAggregatesNeverLookEmpty(t *testing.T) {
	s := newServer(t, nil)
	s.Upload(func(app storage.AppenderV2) {
		queriertest.Gauge("old", midnight, midnight+2*hour, "job", "gone")(app)
		queriertest.Gauge("kept", midnight, midnight+2*hour, "pod", "a")(app)
	})
	now := time.Now().AddDate(0, 0, 30)
	s.compactFully(&now, `{__name__="old"} raw 1d, downsampled forever`)
	listing, err := catalog.New(s.Bucket).Load(t.Context(), testTenant, catalog.Listing{})
	require.NoError(t, err)
	var manifests, files, hourlyFiles []string
	for _, m := range listing.Downsampled {
		manifests = append(manifests, strings.Split(path.Base(m.Name()), ".")[0]) // Its backup too.
		for _, f := range m.Files() {
			files = append(files, path.Join(block.TenantPrefix(testTenant), f.Name))
			if m.Resolution == hour {
				hourlyFiles = append(hourlyFiles, files[len(files)-1])
			}
		}
	}

	restart := func(t *testing.T) *store.Store {
		s.T = t
		bucketStore, err := store.Open(queriertest.StoreConfig(), store.Options{
			Catalog: catalog.New(s.Bucket), Objects: &s.Objects,
		})
		require.NoError(t, err)
		t.Cleanup(func() { bucketStore.Close() })
		s.Registry = prometheus.NewRegistry()
		s.Listen(func(_ *querier.Config, o *querier.Options) { o.Bucket = bucketStore })
		return bucketStore
	}
	form := queriertest.RangeParams(midnight, midnight+day-1, "match[]", `{job="gone"}`, "step", "1h", "query", "old")
	answers := map[string]string{
		"series": "gone", "labels": "job", "label/job/values": "gone", "label/__name__/values": "old", "query_range": "gone",
	}
	get := func(endpoint string, form url.Values) queriertest.Response { return s.Get("/api/v1/"+endpoint, form) }

	for name, objects := range map[string][]string{"files": files, "manifests": manifests} {
		t.Run(name, func(t *testing.T) {
			bucketStore := restart(t)
			putBack := s.removeObjects(objects)
			for range 3 { // The first requests mark the blocks as corrupt.
				for endpoint := range answers {
					resp := get(endpoint, form)
					require.Equal(t, http.StatusInternalServerError, resp.Code, "%s: %s", endpoint, resp.Body)
				}
				resp, body := s.RemoteRead(midnight, midnight+day-1, prompb.ReadRequest_SAMPLES)
				require.Equal(t, http.StatusInternalServerError, resp.StatusCode, string(body))
			}

			putBack()
			require.NoError(t, bucketStore.Sync(t.Context(), testTenant))
			for endpoint, want := range answers {
				resp := get(endpoint, form)
				require.Equal(t, http.StatusOK, resp.Code, "%s: %s", endpoint, resp.Body)
				require.Contains(t, string(resp.Data), want, endpoint)
			}
		})
	}
	t.Run("another resolution has the series", func(t *testing.T) {
		restart(t)
		defer s.removeObjects(hourlyFiles)()
		get("series", form) // This marks the block.
		require.Contains(t, string(get("series", form).Data), "gone")
	})
}
