package distributor

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/collector/pdata/pmetric"

	"github.com/varvedb/varve/pkg/tenant"
)

func TestOTLPRejectionsAreReported(t *testing.T) {
	srv := newTestServer(t, nil)
	var log strings.Builder
	srv.logger = slog.New(slog.NewTextHandler(&log, nil))
	warnings := func() int { return strings.Count(log.String(), "level=WARN") }
	// exportDeltas sends the metrics delta0, delta1 and so on, which are rejected for their delta temporality.
	exportDeltas := func(o otlpBuilder, n int) {
		for i := range n {
			sum := o.metric(fmt.Sprint("delta", i)).SetEmptySum()
			sum.SetAggregationTemporality(pmetric.AggregationTemporalityDelta)
			sum.DataPoints().AppendEmpty().SetIntValue(1)
		}
		srv.export(o.proto(t))
	}

	exportDeltas(newOTLPBuilder(), 1)
	exportDeltas(newOTLPBuilder(), 1)
	require.Equal(t, 1, warnings(), "a repetition is not logged")
	srv.advance(10 * time.Minute) // rejectionLogInterval
	exportDeltas(newOTLPBuilder(), 1)
	require.Equal(t, 2, warnings(), "a lasting problem is logged again")

	exportDeltas(newOTLPBuilder(), 100)
	require.Len(t, srv.IngestionStatus(tenant.Default).OtlpRejections, 10)
	require.Equal(t, 11, warnings(), "nine new metrics fit within maxRejectedMetrics")
	require.Empty(t, srv.IngestionStatus("other").OtlpRejections)
	srv.advance(time.Hour) // rejectionExpiry
	require.Empty(t, srv.IngestionStatus(tenant.Default).OtlpRejections)

	mixed := newOTLPBuilder()
	mixed.gauge("early", 1, testNow.AddDate(1, 0, 0))
	exportDeltas(mixed, 1)
	got := srv.IngestionStatus(tenant.Default).OtlpRejections
	// Temporality is reported per metric, and all other reasons share one message.
	require.Len(t, got, 2)
	require.Contains(t, got[0], `metric "delta0"`)
	require.Contains(t, got[1], "too far in the future")
}
