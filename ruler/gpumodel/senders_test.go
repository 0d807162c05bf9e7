package gpumodel_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

func TestUnmergedPairIsLoggedOnceAndAlerts(t *testing.T) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) { o.Logger = slog.New(slog.NewTextHandler(log, nil)) })
		const utilization = `DCGM_FI_DEV_GPU_UTIL{%s, replica=%q}`
		w.Send(fmt.Sprintf(utilization, fleetLabels(0), "a"), 0, 40, rulertest.Constant(90))
		w.Send(fmt.Sprintf(utilization, fleetLabels(0), "b"), 0, 12, rulertest.Constant(90))
		r := w.Run("r1")
		w.Until(12.5)
		require.Equal(t, "firing", episodes(w, "HAPairNotDeduplicated"))
		require.Contains(t, alertsBody(r), "start Varve with --deduplication.replica-label=replica.")
		w.Until(35.5)
		require.Equal(t, "resolved", episodes(w, "HAPairNotDeduplicated"))
	})
	text, err := os.ReadFile(log.Name())
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(text), "--deduplication.replica-label=replica,"), "%s", text)
}

func TestSlowCheckOfPairsDelaysNoAlert(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if strings.HasPrefix(q.Expr, `topk by ("`) {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				return w.Query(ctx, q)
			}
		})
		sendGPU(w, 0, 0, 10)
		r := w.Run("r1")
		w.Until(5.9)
		var status struct {
			Warnings []string
			Data     struct {
				Groups []struct{ EvaluationTime float64 }
			}
		}
		require.NoError(t, json.Unmarshal(r.Request("a", http.MethodGet, "/api/v1/rules", "").Body.Bytes(), &status))
		require.Contains(t, fmt.Sprint(status.Warnings), "HAPairNotDeduplicated may be out of date")
		require.Zero(t, status.Data.Groups[0].EvaluationTime, "the simulated clock advances only during the check")
	})
}

func TestSenderProblemsDoNotWaitForDoctor(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		w.WithModel()
		resume := make(chan struct{})
		defer close(resume)
		w.Also(func(_ *ruler.Config, o *ruler.Options) {
			o.GPU.OtherTenants = func(context.Context, string) []string { // Only the doctor calls it.
				<-resume
				return nil
			}
		})
		querier := w.Run("querier")
		go querier.Request("a", http.MethodGet, "/api/v1/gpu/doctor", "")
		synctest.Wait()
		_, err := querier.Model.SenderProblems(tenant.NewContext(t.Context(), "a"), "a", querier.Survey)
		require.NoError(t, err)
	})
}
