package e2e

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// TestBacklogOfPrometheus cuts off one Prometheus for half a day while another keeps writing, with default flags.
func TestBacklogOfPrometheus(t *testing.T) {
	t.Parallel()
	binary := toolPath(t, "prometheus-3")
	t.Run("one process", func(t *testing.T) {
		varve := startVarve(t, t.TempDir())
		checkBacklog(t, binary, varve, varve)
	})
	t.Run("cluster", func(t *testing.T) {
		skipIfShort(t)
		distributor, querier := newCluster(t).startDefault()
		checkBacklog(t, binary, distributor.server, querier.server)
	})
}

func checkBacklog(t *testing.T, binary string, distributor, querier *server) {
	// Prometheus cannot be told the time, so its link to Varve turns each second into an hour, starting a month ago.
	start := time.Now()
	stretch := func(at time.Time) time.Time { return start.AddDate(0, -1, 0).Add(at.Sub(start) * 3600) }
	var cutOff atomic.Bool
	remote := startSite(t, binary, "remote", distributor, stretch, &cutOff)
	startSite(t, binary, "local", distributor, stretch, new(atomic.Bool))
	samples := func(s *server, selector string, at time.Time) string {
		result := s.instant("count_over_time("+selector+"[30d])", at)
		if len(result) == 0 {
			return ""
		}
		return string(result[0].Value[1])
	}
	waitFor(t, "the remote site writes", func() bool {
		return samples(querier, `up{site="remote"}`, stretch(time.Now())) != ""
	})

	cutOff.Store(true)
	end := time.Now().Add(12 * time.Second).Truncate(time.Millisecond)
	// The range of 30 days starts at end, so it counts only later samples.
	waitFor(t, "the local site has written for half a day", func() bool {
		return samples(querier, `up{site="local"}`, stretch(end).Add(30*24*time.Hour)) != ""
	})
	want := samples(remote, "up", end)
	require.NotEqual(t, want, samples(querier, `up{site="remote"}`, stretch(end)))
	cutOff.Store(false)
	waitFor(t, "the backlog has arrived", func() bool {
		return samples(querier, `up{site="remote"}`, stretch(end)) == samples(remote, "up", end)
	})

	// The default out-of-order window is seven days.
	tooOld := stretch(start).Add(-8 * 24 * time.Hour)
	code, text := distributor.write(newSeries(tooOld, 1, "__name__", "up"))
	require.Equal(t, http.StatusBadRequest, code, text)
	require.EqualValues(t, 1, metricValue(t, distributor, `varve_discarded_samples_total{reason="too_old"}`))
	var status struct {
		TooOld struct{ Samples, MinTime, MaxTime int64 }
	}
	mustUnmarshal(t, querier.get("/api/v1/status/tenant", nil).Data, &status)
	require.EqualValues(t, 1, status.TooOld.Samples)
	require.Equal(t, tooOld.UnixMilli(), status.TooOld.MinTime)
	require.Equal(t, tooOld.UnixMilli(), status.TooOld.MaxTime)
}

// startSite starts a Prometheus that scrapes itself and writes to Varve through a link that changes the timestamps.
func startSite(
	t *testing.T, binary, name string, varve *server, stretch func(time.Time) time.Time, cutOff *atomic.Bool,
) *server {
	link := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		compressed, err := io.ReadAll(r.Body)
		if err != nil || cutOff.Load() {
			http.Error(w, "the link is down", http.StatusBadGateway)
			return
		}
		body, err := snappy.Decode(nil, compressed)
		assert.NoError(t, err)
		var req prompb.WriteRequest
		assert.NoError(t, req.Unmarshal(body))
		for _, s := range req.Timeseries {
			for i := range s.Samples {
				s.Samples[i].Timestamp = stretch(time.UnixMilli(s.Samples[i].Timestamp)).UnixMilli()
			}
		}
		body, err = req.Marshal()
		assert.NoError(t, err)
		code, text := varve.post(remotewrite.Protocol1, snappy.Encode(nil, body))
		assert.NotEqual(t, http.StatusBadRequest, code, text)
		w.WriteHeader(cmp.Or(code, http.StatusBadGateway)) // Without a response, Prometheus must retry.
	}))
	t.Cleanup(link.Close)
	addr := freeAddress(t)
	dir := t.TempDir()
	config := filepath.Join(dir, "prometheus.yml")
	require.NoError(t, os.WriteFile(config, fmt.Appendf(nil, `
global: {scrape_interval: 200ms, external_labels: {site: %s}}
scrape_configs:
  - job_name: prometheus
    static_configs: [{targets: [%q]}]
    metric_relabel_configs: [{source_labels: [__name__], regex: process_.*, action: keep}]
remote_write:
  - url: %s
    queue_config: {batch_send_deadline: 200ms, max_backoff: 500ms, max_samples_per_send: 100}
`, name, addr, link.URL), 0o666))
	s := &server{url: "http://" + addr}
	s.process = startProcess(t, binary,
		"--config.file="+config, "--storage.tsdb.path="+filepath.Join(dir, "data"), "--web.listen-address="+addr)
	s.waitReady()
	return s
}
