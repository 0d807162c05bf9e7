package distributor

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	remoteapi "github.com/prometheus/client_golang/exp/api/remote"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/common/config"
	"github.com/prometheus/common/model"
	promremote "github.com/prometheus/prometheus/storage/remote"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// A Prometheus logs an error for each answer that has fewer samples, histograms or exemplars than it sent. So exemplars
// that are dropped on purpose count as written, and those that a fault has cost do not. Both are counted as discarded.
func TestExemplarsDroppedOnPurposeCountAsWritten(t *testing.T) {
	now := time.Now().Truncate(time.Second)
	trace := func(v string, at time.Duration) series.Exemplar {
		return series.Exemplar{Labels: run("trace_id", v), T: ms(now.Add(at)), V: 1}
	}
	for _, c := range []struct {
		name      string
		off       bool // in the distributor
		ring      int  // of the ingester
		fault     bool
		exemplars []series.Exemplar
		written   int
		dropped   map[series.Reason]int
	}{
		{name: "good ones, one of them twice", ring: 10, exemplars: []series.Exemplar{trace("a", -time.Millisecond), trace("a", -time.Millisecond), trace("b", 0)}, written: 3},
		{name: "switched off", off: true, exemplars: []series.Exemplar{trace("a", 0), trace("b", 0)}, written: 2, dropped: map[series.Reason]int{series.ReasonExemplarsDisabled: 2}},
		{name: "switched off in ingesters only", exemplars: []series.Exemplar{trace("a", 0)}, written: 1, dropped: map[series.Reason]int{series.ReasonExemplarsDisabled: 1}},
		{
			name: "late, too long, from the future", ring: 10, written: 4,
			exemplars: []series.Exemplar{trace("a", -3*time.Hour), trace("b", 0), trace(strings.Repeat("c", 200), 0), trace("d", time.Hour)},
			dropped:   map[series.Reason]int{series.ReasonExemplarOutOfOrder: 1, series.ReasonExemplarTooLong: 1, series.ReasonExemplarInvalid: 1},
		},
		{name: "a disk that takes no file", ring: 10, fault: true, exemplars: []series.Exemplar{trace("a", 0)}, dropped: map[series.Reason]int{series.ReasonExemplarNotStored: 1}},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			cfg := ingester.DefaultConfig()
			cfg.Dir, cfg.MaintenanceInterval, cfg.HeadStripes, cfg.MaxExemplars = dir, time.Hour, 64, c.ring
			i, err := ingester.New(cfg, ingester.Options{Bucket: objstore.NewInMemBucket(), Logger: slog.New(slog.DiscardHandler)})
			require.NoError(t, err)
			require.NoError(t, i.Start(context.Background()))
			defer func() { require.NoError(t, i.Close()) }()
			own := DefaultConfig()
			own.Exemplars = !c.off
			d, err := New(own, i, prometheus.NewRegistry(), slog.New(slog.DiscardHandler), func() time.Time { return now })
			require.NoError(t, err)
			mux := http.NewServeMux()
			d.Register(mux)
			server := httptest.NewServer(mux)
			defer server.Close()
			address, err := url.Parse(server.URL + "/api/v1/write")
			require.NoError(t, err)
			client, err := promremote.NewWriteClient("test", &promremote.ClientConfig{URL: &config.URL{URL: address}, Timeout: model.Duration(time.Minute), WriteProtoMsg: remoteapi.WriteV2MessageType})
			require.NoError(t, err)
			send := func(at time.Time, exemplars ...series.Exemplar) promremote.WriteResponseStats {
				e := remotewrite.NewEncoder(remotewrite.Protocol2)
				e.Series(run("__name__", "x"))
				e.Sample(0, ms(at), 1)
				for _, x := range exemplars {
					e.Exemplar(x)
				}
				stats, err := client.Store(t.Context(), e.Snappy(), 0)
				require.NoError(t, err)
				return stats
			}

			switch {
			case c.fault:
				send(now.Add(-time.Second))
				require.NoError(t, os.Mkdir(filepath.Join(dir, "anonymous", "has-exemplars"), 0o700))
			case c.ring > 0: // later ones are late against this one
				send(now.Add(-time.Second), trace("first", -time.Second))
			}
			before := testutil.ToFloat64(d.metrics.exemplars)
			require.Equal(t, promremote.WriteResponseStats{Samples: 1, Exemplars: c.written, Confirmed: true}, send(now, c.exemplars...))
			lost := 0
			for reason, n := range c.dropped {
				require.EqualValues(t, n, testutil.ToFloat64(d.metrics.discardedExemplars.WithLabelValues(string(reason))), reason)
				lost += n
			}
			require.EqualValues(t, len(c.exemplars)-lost, testutil.ToFloat64(d.metrics.exemplars)-before)
		})
	}
}
