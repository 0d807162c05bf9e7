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
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// A sender drops what is answered with 4xx. So a sample that one of two ingesters refuses gets 503 while the third one
// is silent, as that one may take it; but not for longer than the third one is expected back, since a sender holds back
// all else meanwhile.
func TestConflictWhileAnIngesterIsSilent(t *testing.T) {
	for _, c := range []struct {
		name   string
		silent func(*world)
		back   func(*world)
	}{
		{
			name:   "it does not answer",
			silent: func(w *world) { w.fakes[2].fails(series.Errorf(series.Unavailable, "connection refused")) },
			back:   func(w *world) { w.fakes[2].fails(nil) },
		}, {
			name:   "it is known to be down",
			silent: func(w *world) { w.down(2) },
			back:   func(w *world) { w.down() },
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			now := time.Date(2026, 12, 1, 12, 0, 0, 0, time.UTC)
			w := newWorld(t, 3, func(c *Config) { c.Now = func() time.Time { return now } })
			d, err := distributor.New(distributor.DefaultConfig(), w.Replicator, prometheus.NewRegistry(), slog.New(slog.DiscardHandler), func() time.Time { return now })
			require.NoError(t, err)
			mux := http.NewServeMux()
			d.Register(mux)
			server := httptest.NewServer(mux)
			defer server.Close()
			// write sends one sample of node 0, and good ones of another node, and returns the status and how many are
			// said to be written.
			write := func(v float64) (int, string) {
				e := remotewrite.NewEncoder(remotewrite.Protocol2)
				for node, v := range []float64{v, 1} {
					e.Series(series.LabelBytes(name(node)))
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
			requireAnswer := func(code int, written string, v float64) {
				t.Helper()
				gotCode, gotWritten := write(v)
				require.Equal(t, []any{code, written}, []any{gotCode, gotWritten})
			}

			// Only the first ingester has 5: the others were away.
			away := series.Errorf(series.Unavailable, "connection refused")
			w.fakes[1].fails(away)
			w.fakes[2].fails(away)
			requireAnswer(503, "0", 5)
			w.Close() // the first one has it by now
			w.fakes[1].fails(nil)
			w.fakes[2].fails(nil)
			c.silent(w)
			requireAnswer(503, "1", 6)
			requireAnswer(503, "1", 6)
			c.back(w)
			requireAnswer(204, "2", 6)

			// The third one stays away.
			now = now.Add(time.Minute)
			w.Close()
			w.fakes[0].takes(name(0), now.UnixMilli(), 5)
			c.silent(w)
			requireAnswer(503, "1", 6)
			w.Close()
			now = now.Add(w.cfg.RestartTimeout)
			w.fakes[0].takes(name(0), now.UnixMilli(), 5)
			requireAnswer(400, "1", 6)

			// It may have been back while the tenant was silent.
			w.Close()
			now = now.Add(w.cfg.RestartTimeout + time.Second)
			w.fakes[0].takes(name(0), now.UnixMilli(), 5)
			requireAnswer(503, "1", 6)
		})
	}
}

// fails has all calls fail from now on; nil: none does.
func (f *fake) fails(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.err = err
}

// takes puts a sample into f alone.
func (f *fake) takes(series string, at int64, v float64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.stored[series][at] = v
}

// down has exactly these ingesters be known to be down.
func (w *world) down(which ...int) {
	members := make([]slots.Member, len(w.fakes))
	for i, f := range w.fakes {
		members[i] = slots.Member{Name: f.name}
	}
	for _, i := range which {
		members[i].Down = true
	}
	w.view = &View{Owners: slots.Assign(members, w.cfg.ReplicationFactor), Ingesters: w.view.Ingesters}
}
