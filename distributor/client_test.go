package distributor

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/exp/api/remote"
	clientv2 "github.com/prometheus/client_golang/exp/api/remote/genproto/v2"
	"github.com/prometheus/prometheus/prompb"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"

	"github.com/varvedb/varve/pkg/series"
)

// Writes with client_golang's remote write client, using both gogo and vtprotobuf message types.
func TestRemoteWriteWithClientGolang(t *testing.T) {
	ctx := context.Background()
	now := ms(testNow)
	client := func(srv *testServer) *remote.API {
		api, err := remote.NewAPI(srv.server.URL, remote.WithAPIHTTPClient(srv.server.Client()),
			remote.WithAPIBackoff(remote.BackoffConfig{Min: time.Millisecond, Max: time.Millisecond, MaxRetries: 3}))
		if err != nil {
			t.Fatal(err)
		}
		return api
	}
	good := func() *writev2.Request {
		return &writev2.Request{
			Symbols: []string{"", "__name__", "ok_total", "gpu", "0", "help text", "bytes", "trace_id", "abc", "hist"},
			Timeseries: []writev2.TimeSeries{
				{
					LabelsRefs: []uint32{1, 2, 3, 4},
					Samples: []writev2.Sample{
						{Value: 5, Timestamp: now, StartTimestamp: now - 1000},
						{Value: 6, Timestamp: now + 1},
					},
					Exemplars: []writev2.Exemplar{{LabelsRefs: []uint32{7, 8}, Value: 1, Timestamp: now}},
					Metadata:  writev2.Metadata{Type: writev2.Metadata_METRIC_TYPE_COUNTER, HelpRef: 5, UnitRef: 6},
				},
				{
					LabelsRefs: []uint32{1, 9},
					Histograms: []writev2.Histogram{{
						Count: &writev2.Histogram_CountInt{CountInt: 2}, Sum: 3, Timestamp: now,
						PositiveSpans: []writev2.BucketSpan{{Length: 2}}, PositiveDeltas: []int64{1, 0},
					}},
				},
			},
		}
	}
	t.Run("2.0", func(t *testing.T) {
		srv := newTestServer(t, nil)
		stats, err := client(srv).Write(ctx, remote.WriteV2MessageType, good())
		if err != nil || stats.Samples != 2 || stats.Histograms != 1 || stats.Exemplars != 1 {
			t.Errorf("got stats %+v, error %v", stats, err)
		}
		if got := srv.store.values(`{__name__="ok_total", gpu="0"}`); got[now] != 5 || got[now+1] != 6 {
			t.Errorf("stored %v", got)
		}
		if len(srv.store.metadata) != 1 || len(srv.store.hists[`anonymous/{__name__="hist"}`]) != 1 {
			t.Errorf("metadata %v, histograms %v", srv.store.metadata, srv.store.hists)
		}
	})
	t.Run("2.0 partially rejected", func(t *testing.T) {
		srv := newTestServer(t, nil)
		req := good()
		req.Timeseries = append(req.Timeseries, writev2.TimeSeries{
			LabelsRefs: []uint32{3, 4}, Samples: []writev2.Sample{{Value: 1, Timestamp: now}},
		})
		stats, err := client(srv).Write(ctx, remote.WriteV2MessageType, req)
		if err == nil || !strings.Contains(err.Error(), "missing_metric_name: 1") {
			t.Errorf("got error %v, want one missing metric name", err)
		}
		if stats.Samples != 2 || stats.Histograms != 1 {
			t.Errorf("got stats %+v, want 2 samples and 1 histogram", stats)
		}
		if srv.store.batches != 1 {
			t.Errorf("got %d attempts, want 1: a 400 must not be retried", srv.store.batches)
		}
	})
	t.Run("2.0 with vtprotobuf types", func(t *testing.T) {
		srv := newTestServer(t, nil)
		stats, err := client(srv).Write(ctx, remote.WriteV2MessageType, &clientv2.Request{
			Symbols: []string{"", "__name__", "x"},
			Timeseries: []*clientv2.TimeSeries{
				{LabelsRefs: []uint32{1, 2}, Samples: []*clientv2.Sample{{Value: 5, Timestamp: now}}},
			},
		})
		if err != nil || stats.Samples != 1 || srv.store.values(`{__name__="x"}`)[now] != 5 {
			t.Errorf("got stats %+v, error %v, stored %v", stats, err, srv.store.floats)
		}
	})
	t.Run("2.0 metadata only", func(t *testing.T) {
		srv := newTestServer(t, nil)
		req := good()
		req.Timeseries[0].Samples = nil
		req.Timeseries[0].Exemplars = nil
		req.Timeseries = req.Timeseries[:1]
		stats, err := client(srv).Write(ctx, remote.WriteV2MessageType, req)
		if err != nil || stats.Samples != 0 || len(srv.store.metadata) != 1 {
			t.Errorf("got stats %+v, error %v, stored %v", stats, err, srv.store.metadata)
		}
	})
	t.Run("1.0", func(t *testing.T) {
		srv := newTestServer(t, nil)
		req := &prompb.WriteRequest{Timeseries: []prompb.TimeSeries{{
			Labels:  []prompb.Label{{Name: "__name__", Value: "x"}, {Name: "pod", Value: ""}},
			Samples: []prompb.Sample{{Value: 5, Timestamp: now}},
		}}}
		_, err := client(srv).Write(ctx, remote.WriteV1MessageType, req)
		if err != nil || srv.store.values(`{__name__="x"}`)[now] != 5 {
			t.Errorf("got error %v, stored %v", err, srv.store.floats)
		}
	})
	t.Run("2.0 retried after 503", func(t *testing.T) {
		srv := newTestServer(t, func(c *Config) { c.retryAfter = time.Nanosecond })
		srv.store.err = series.Errorf(series.Unavailable, "starting")
		retries := 0
		// Each retry takes at least 1 s, because Retry-After is in whole seconds, so fail only once.
		onRetry := remote.WithWriteRetryCallback(func(error) {
			retries++
			srv.store.mu.Lock()
			srv.store.err = nil
			srv.store.mu.Unlock()
		})
		stats, err := client(srv).Write(ctx, remote.WriteV2MessageType, good(), onRetry)
		if err != nil || retries != 1 || stats.Samples != 2 {
			t.Errorf("got stats %+v, error %v after %d retries", stats, err, retries)
		}
	})
}
