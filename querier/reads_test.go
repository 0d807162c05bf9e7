package querier_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// BenchmarkRecordReads compares the recording of a query with the whole of it. The queries read only eight series, so
// this is about the largest share that recording can have. It would vanish in the noise of two runs of the query.
func BenchmarkRecordReads(b *testing.B) {
	const end = 600_000
	reads := usage.NewRecorder(usage.Options{Now: time.Now})
	s := queriertest.NewServer(b, func(_ *querier.Config, opts *querier.Options) { opts.Reads = reads })
	s.Upload(func(app storage.AppenderV2) {
		for gpu := range 8 {
			queriertest.Gauge("power_watts", 0, end, "gpu", fmt.Sprint(gpu))(app)
		}
	})
	for _, tc := range []struct{ name, query string }{
		{"name", `power_watts`},
		{"expression", `sum by (gpu) (avg_over_time(power_watts[5m])) / on (gpu) power_watts`},
		{"pattern", `{__name__=~"power_.+"}`},
	} {
		b.Run(tc.name+"/query", func(b *testing.B) {
			require.Contains(b, s.Query(tc.query, end).Body, `"gpu":"7"`)
			for b.Loop() {
				s.Query(tc.query, end)
			}
		})
		b.Run(tc.name+"/recording", func(b *testing.B) {
			expr, err := s.Querier.Options().Parser.ParseExpr(tc.query)
			require.NoError(b, err)
			for b.Loop() {
				reads.Add(queriertest.Tenant, usage.AppendSelectors(nil, expr)...)
			}
		})
	}
}
