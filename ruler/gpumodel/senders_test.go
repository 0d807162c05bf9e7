package ruler_test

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
)

func TestUnmergedPairIsLoggedOnceAndAlerts(t *testing.T) {
	log, err := os.Create(filepath.Join(t.TempDir(), "log"))
	require.NoError(t, err)
	defer log.Close()
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) { o.Logger = slog.New(slog.NewTextHandler(log, nil)) })
		const utilization = `DCGM_FI_DEV_GPU_UTIL{%s, replica=%q}`
		w.send(fmt.Sprintf(utilization, fleetLabels(0), "a"), 0, 40, constant(90))
		w.send(fmt.Sprintf(utilization, fleetLabels(0), "b"), 0, 12, constant(90))
		r := w.run("r1")
		w.until(12.5)
		require.Equal(t, "firing", w.episodes("HAPairNotDeduplicated"))
		require.Contains(t, r.alertsBody(), "start Varve with --deduplication.replica-label=replica.")
		w.until(35.5)
		require.Equal(t, "resolved", w.episodes("HAPairNotDeduplicated"))
	})
	text, err := os.ReadFile(log.Name())
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(text), "--deduplication.replica-label=replica,"), "%s", text)
}

func TestSlowCheckOfPairsDelaysNoAlert(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		w.also(func(_ *ruler.Config, o *ruler.Options) {
			o.Query = func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
				if strings.HasPrefix(q.Expr, `topk by ("`) {
					<-ctx.Done()
					return nil, ctx.Err()
				}
				return w.query(ctx, q)
			}
		})
		w.sendGPU(0, 0, 10)
		r := w.run("r1")
		w.until(5.9)
		var status struct {
			Warnings []string
			Data     struct {
				Groups []struct{ EvaluationTime float64 }
			}
		}
		require.NoError(t, json.Unmarshal(r.request("a", http.MethodGet, "/api/v1/rules", "").Body.Bytes(), &status))
		require.Contains(t, fmt.Sprint(status.Warnings), "HAPairNotDeduplicated may be out of date")
		require.Zero(t, status.Data.Groups[0].EvaluationTime, "the simulated clock advances only during the check")
	})
}

func TestSenderProblemsDoNotWaitForDoctor(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.withModel()
		resume := make(chan struct{})
		defer close(resume)
		w.also(func(c *ruler.Config, o *ruler.Options) {
			c.Doctor = *c.GPU
			o.OtherTenants = func(context.Context, string) []string { // Only the doctor calls it.
				<-resume
				return nil
			}
		})
		querier := w.run("querier")
		go querier.request("a", http.MethodGet, "/api/v1/gpu/doctor", "")
		synctest.Wait()
		_, err := querier.SenderProblems(tenant.NewContext(t.Context(), "a"), "a")
		require.NoError(t, err)
	})
}
