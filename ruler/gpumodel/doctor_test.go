package ruler_test

import (
	"context"
	"net/http"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
)

func TestDoctorBlamesOnlyInvalidFiles(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(c *ruler.Config, o *ruler.Options) {
			c.Doctor = *c.GPU
			o.OtherTenants = func(context.Context, string) []string { return nil }
			o.Write = func(_ context.Context, _ string, m promql.Matrix) (*series.Rejections, error) {
				rejected := &series.Rejections{}
				rejected.Add(series.ReasonSeriesLimit, len(m), nil)
				return rejected, nil
			}
		})
		w.sendGPU(0, 0, 20)
		r := w.run("r1")
		w.until(5.5)
		diagnose := func() string { return r.request("a", http.MethodGet, "/api/v1/gpu/doctor", "").Body.String() }
		require.NotContains(t, diagnose(), "Correct the file")
		require.Contains(t, diagnose(), "If a limit has been reached, raise it")

		require.Error(t, w.setFile("a/rules.yml", "groups: ["))
		require.Contains(t, diagnose(), "Correct the file")
	})
}
