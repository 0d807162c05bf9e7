package replicate

import (
	"bytes"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/tenant"
)

// Senders drop data on a 4xx response. If one ingester accepts a sample, one rejects it and the third is unreachable,
// the response must be 503, because the third may come back and accept the retry. Once the third has been unreachable
// for Config.RestartTimeout, the response must be 400. Otherwise Prometheus would retry that sample for the rest of the
// outage, and send no newer samples in the meantime.
func TestConflictWithUnreachableIngester(t *testing.T) {
	for _, c := range []struct {
		name    string
		stop    func(*testCluster)
		restore func(*testCluster)
	}{
		{
			name:    "calls fail",
			stop:    func(tc *testCluster) { tc.ingesters[2].setErr(errDown) },
			restore: func(tc *testCluster) { tc.ingesters[2].setErr(nil) },
		}, {
			name:    "marked down",
			stop:    func(tc *testCluster) { tc.setDown(2) },
			restore: func(tc *testCluster) { tc.setDown() },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			now := time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC)
			clock := func() time.Time { return now }
			tc := newTestCluster(t, 3, func(c *Config) { c.Now = clock })
			d, err := distributor.New(distributor.DefaultConfig(), tc.Replicator, prometheus.NewRegistry(),
				slog.New(slog.DiscardHandler), clock)
			require.NoError(t, err)
			mux := http.NewServeMux()
			d.Register(mux)
			server := httptest.NewServer(authtest.Open(tenant.Default, mux))
			defer server.Close()
			// write sends the value v for the series node="0", and a sample that never conflicts for node="1". It
			// returns the status and the number of samples written.
			write := func(v float64) (int, string) {
				e := remotewrite.NewEncoder(remotewrite.Protocol2)
				for node, v := range []float64{v, 1} {
					e.Series(series.LabelBytes(nodeLabels(node)))
					e.Sample(0, now.UnixMilli(), v)
				}
				req, err := http.NewRequest(http.MethodPost, server.URL+"/api/v1/write", bytes.NewReader(e.Snappy()))
				require.NoError(t, err)
				remotewrite.SetRequestHeaders(req.Header, remotewrite.Protocol2)
				resp, err := server.Client().Do(req)
				require.NoError(t, err)
				defer resp.Body.Close()
				text, err := io.ReadAll(resp.Body)
				require.NoError(t, err)
				if resp.StatusCode == http.StatusServiceUnavailable {
					require.Contains(t, string(text), "node=\"0\"")
				}
				return resp.StatusCode, resp.Header.Get("X-Prometheus-Remote-Write-Samples-Written")
			}
			requireResponse := func(code int, written string, v float64) {
				t.Helper()
				gotCode, gotWritten := write(v)
				require.Equal(t, code, gotCode)
				require.Equal(t, written, gotWritten)
			}

			// Only the first ingester stores the value 5. It then rejects 6 at the same timestamp as a conflict, while
			// the second ingester accepts 6, so the outcome depends on the third.
			tc.ingesters[1].setErr(errDown)
			tc.ingesters[2].setErr(errDown)
			requireResponse(503, "0", 5)
			tc.Close() // Close only waits for writes in flight, here to the first ingester. tc stays usable.
			tc.ingesters[1].setErr(nil)
			tc.ingesters[2].setErr(nil)
			c.stop(tc)
			requireResponse(503, "1", 6)
			requireResponse(503, "1", 6)
			c.restore(tc)
			requireResponse(204, "2", 6)

			// The third ingester stays down beyond the restart timeout.
			now = now.Add(time.Minute)
			tc.Close()
			tc.ingesters[0].store(nodeLabels(0), now.UnixMilli(), 5)
			c.stop(tc)
			requireResponse(503, "1", 6)
			tc.Close()
			now = now.Add(tc.cfg.RestartTimeout)
			tc.ingesters[0].store(nodeLabels(0), now.UnixMilli(), 5)
			requireResponse(400, "1", 6)

			// Outages are only observed through the tenant's writes. During a long gap in them, the ingester may have
			// recovered and failed again, so RestartTimeout starts over.
			tc.Close()
			now = now.Add(tc.cfg.RestartTimeout + time.Second)
			tc.ingesters[0].store(nodeLabels(0), now.UnixMilli(), 5)
			requireResponse(503, "1", 6)
		})
	}
}

// setErr makes all subsequent calls fail with err, or succeed if err is nil.
func (f *fakeIngester) setErr(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.err = err
}

// store inserts a sample directly, bypassing replication.
func (f *fakeIngester) store(series string, ts int64, v float64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stored[series][ts] = v
}

// setDown marks exactly the given ingesters as down.
func (tc *testCluster) setDown(which ...int) {
	members := make([]slots.Member, len(tc.ingesters))
	for i, f := range tc.ingesters {
		members[i] = slots.Member{Name: f.name}
	}
	for _, i := range which {
		members[i].Down = true
	}
	tc.view = &View{Owners: slots.Assign(members, tc.cfg.ReplicationFactor), Ingesters: tc.view.Ingesters}
}
