package gpumodel_test

import (
	"context"
	"net/http"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

func TestDoctorBlamesOnlyInvalidFiles(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.GPU.OtherTenants = func(context.Context, string) []string { return nil }
			o.Write = func(_ context.Context, _ string, m promql.Matrix) (*series.Rejections, error) {
				rejected := &series.Rejections{}
				rejected.Add(series.ReasonSeriesLimit, len(m), nil)
				return rejected, nil
			}
		})
		sendGPU(w, 0, 0, 20)
		r := w.Run("r1")
		w.Until(5.5)
		diagnose := func() string { return r.Request("a", http.MethodGet, "/api/v1/gpu/doctor", "").Body.String() }
		require.NotContains(t, diagnose(), "Correct the file")
		require.Contains(t, diagnose(), "If a limit has been reached, raise it")

		require.Error(t, w.SetFile("a/rules.yml", "groups: ["))
		require.Contains(t, diagnose(), "Correct the file")
	})
}
