package distributor

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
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

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/ingester"
	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Prometheus logs an error for every response that reports less data than it sent. Exemplars dropped by policy are
// therefore reported as written, and counted as discarded.
func TestExemplarsDroppedByPolicyCountAsWritten(t *testing.T) {
	now := time.Now().Truncate(time.Second)
	trace := func(v string, at time.Duration) series.Exemplar {
		return series.Exemplar{Labels: rawLabels("trace_id", v), T: ms(now.Add(at)), V: 1}
	}
	for _, c := range []struct {
		name      string
		disabled  bool // In the distributor.
		capacity  int  // Of the ingester's exemplar storage, which 0 disables.
		exemplars []series.Exemplar
		written   int
		dropped   map[series.Reason]int
	}{
		{
			name: "valid with a duplicate", capacity: 10, written: 3,
			exemplars: []series.Exemplar{trace("a", -time.Millisecond), trace("a", -time.Millisecond), trace("b", 0)},
		},
		{
			name: "disabled", disabled: true, written: 2,
			exemplars: []series.Exemplar{trace("a", 0), trace("b", 0)},
			dropped:   map[series.Reason]int{series.ReasonExemplarsDisabled: 2},
		},
		{
			name: "disabled in ingester only", written: 1,
			exemplars: []series.Exemplar{trace("a", 0)},
			dropped:   map[series.Reason]int{series.ReasonExemplarsDisabled: 1},
		},
		{
			name: "out of order, too long and in the future", capacity: 10, written: 4,
			exemplars: []series.Exemplar{
				{Labels: rawLabels("trace_id", "a"), T: ms(now.Add(-time.Second)), V: 0},
				trace("b", 0), trace(strings.Repeat("c", 200), 0), trace("d", time.Hour),
			},
			dropped: map[series.Reason]int{series.ReasonExemplarTooLong: 1, series.ReasonExemplarInvalid: 1},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			dir := t.TempDir()
			cfg := ingester.DefaultConfig()
			cfg.Dir = dir
			cfg.MaintenanceInterval = time.Hour
			cfg.MaxExemplars = c.capacity
			logger := slog.New(slog.DiscardHandler)
			i, err := ingester.New(cfg, ingester.Options{Catalog: catalog.New(objstore.NewInMemBucket()), Logger: logger})
			require.NoError(t, err)
			require.NoError(t, i.Start(context.Background()))
			defer func() { require.NoError(t, i.Close()) }()
			distCfg := DefaultConfig()
			distCfg.Exemplars = !c.disabled
			d, err := New(distCfg, i, prometheus.NewRegistry(), logger, func() time.Time { return now })
			require.NoError(t, err)
			mux := http.NewServeMux()
			d.Register(mux)
			server := httptest.NewServer(authtest.Open(tenant.Default, mux))
			defer server.Close()
			address, err := url.Parse(server.URL + "/api/v1/write")
			require.NoError(t, err)
			client, err := promremote.NewWriteClient("test", &promremote.ClientConfig{
				URL:           &config.URL{URL: address},
				Timeout:       model.Duration(time.Minute),
				WriteProtoMsg: remoteapi.WriteV2MessageType,
			})
			require.NoError(t, err)
			send := func(at time.Time, exemplars ...series.Exemplar) promremote.WriteResponseStats {
				e := remotewrite.NewEncoder(remotewrite.Protocol2)
				e.Series(rawLabels("__name__", "x"))
				e.Sample(0, ms(at), 1)
				for _, x := range exemplars {
					e.Exemplar(x)
				}
				stats, err := client.Store(t.Context(), e.Snappy(), 0)
				require.NoError(t, err)
				return stats
			}

			if c.capacity > 0 { // Exemplars with the time of this one and a lower value are out of order.
				send(now.Add(-time.Second), trace("first", -time.Second))
			}
			before := testutil.ToFloat64(d.metrics.exemplars)
			want := promremote.WriteResponseStats{Samples: 1, Exemplars: c.written, Confirmed: true}
			require.Equal(t, want, send(now, c.exemplars...))
			dropped := 0
			for reason, n := range c.dropped {
				discarded := d.metrics.discardedExemplars.WithLabelValues(string(reason))
				require.EqualValues(t, n, testutil.ToFloat64(discarded), reason)
				dropped += n
			}
			require.EqualValues(t, len(c.exemplars)-dropped, testutil.ToFloat64(d.metrics.exemplars)-before)
		})
	}
}
