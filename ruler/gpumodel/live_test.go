package gpumodel_test

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/internal/rulertest"
)

// fullStore refuses the results that would create a series, and reports lost inputs as a distributor does.
type fullStore struct {
	reason series.Reason
	prefix string // Of the metrics that are refused.
	whole  bool   // Every write fails as a whole.

	refuses, losesInputs atomic.Bool
}

// withFullStore runs the GPU model on s.
func withFullStore(w *rulertest.World, s *fullStore) {
	w.WithModel()
	w.Also(func(_ *ruler.Config, o *ruler.Options) {
		o.Write = func(_ context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
			if !s.refuses.Load() {
				return w.Write(tenant, m), nil
			}
			if s.whole {
				return nil, rulertest.ErrDown
			}
			kept := slices.DeleteFunc(slices.Clone(m), func(result promql.Series) bool {
				isNew := !w.Has(tenant, result.Metric)
				return isNew && strings.HasPrefix(result.Metric.Get("__name__"), s.prefix)
			})
			refused := w.Write(tenant, kept)
			refused.Add(s.reason, len(m)-len(kept), nil)
			return refused, nil
		}
		o.GPU.Ingestion = func(context.Context, string) ([]*clusterpb.IngestionStatusResponse, error) {
			if !s.losesInputs.Load() {
				return nil, nil
			}
			lost := []*clusterpb.LostMetric{{Name: "DCGM_FI_DEV_GPU_UTIL", Reason: string(s.reason)}}
			return []*clusterpb.IngestionStatusResponse{{Lost: lost}}, nil
		}
	})
}

// episodes describes what Alertmanager has seen of the alerts with a name, as in "resolved firing".
func episodes(w *rulertest.World, name string) string {
	var states []string
	for _, page := range allPages(w) {
		fields := strings.Fields(page)
		if fields[0] != name {
			continue
		}
		for _, minutes := range fields[1:] {
			state := "resolved"
			if strings.HasSuffix(minutes, "-") {
				state = "firing"
			}
			states = append(states, state)
		}
	}
	return strings.Join(states, " ")
}

func alertsBody(m *rulertest.Member) string {
	return m.Request("a", http.MethodGet, "/api/v1/alerts", "").Body.String()
}

// forEachRefusal runs f for each way in which a store refuses new series.
func forEachRefusal(t *testing.T, f func(*testing.T, *rulertest.World, *fullStore)) {
	for name, s := range map[string]*fullStore{
		"for good":        {reason: series.ReasonSeriesLimit},
		"with retry":      {reason: series.ReasonRetryLater},
		"all writes fail": {reason: series.ReasonRetryLater, whole: true},
	} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			withFullStore(w, s)
			f(t, w, s)
		})
	}
}

func TestLostInputsAlertNeedsNoNewSeries(t *testing.T) {
	for name, c := range map[string]struct{ hasInputs, hasResults bool }{
		"the model has been running": {hasInputs: true, hasResults: true},
		"no result was ever stored":  {hasInputs: true},
		"nothing was ever stored":    {},
	} {
		t.Run(name, func(t *testing.T) {
			forEachRefusal(t, func(t *testing.T, w *rulertest.World, s *fullStore) {
				if c.hasInputs {
					sendUtilization(w, "c", "old", 0, 20)
				}
				s.refuses.Store(!c.hasResults)
				r := w.Run("r1")
				w.Until(4.5)
				s.refuses.Store(true)
				s.losesInputs.Store(true)
				w.Until(8.5)
				require.Equal(t, "firing", episodes(w, "GPUInputsLost"))
				require.Contains(t, alertsBody(r), "("+string(s.reason)+"). They belong to DCGM_FI_DEV_GPU_UTIL.")

				s.losesInputs.Store(false)
				w.Until(11.5)
				require.Equal(t, "resolved", episodes(w, "GPUInputsLost"))
				require.NotContains(t, alertsBody(r), "GPUInputsLost")
			})
		})
	}
}

func TestOverrideReadsLostInputs(t *testing.T) {
	for name, c := range map[string]struct{ expr, want string }{
		"it selects the reason":     {`varve:gpu_model_lost_inputs{reason="series_limit"}`, "firing"},
		"it selects another reason": {`varve:gpu_model_lost_inputs{reason="memory_full"}`, ""},
		"it reads stored series":    {`varve:gpu_model_lost_inputs and on () DCGM_FI_DEV_GPU_UTIL`, "firing"},
		"it turns the alert off":    {`vector(0) > 0`, ""},
	} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			s := &fullStore{reason: series.ReasonSeriesLimit}
			s.refuses.Store(true)
			s.losesInputs.Store(true)
			withFullStore(w, s)
			override := "groups: [{name: varve.gpu, rules: [{alert: GPUInputsLost, expr: '" + c.expr + "'}]}]"
			require.NoError(t, w.SetFile("a/f.yml", override))
			sendUtilization(w, "c", "old", 0, 20)
			w.Run("r1")
			w.Until(4.5)
			require.Equal(t, c.want, episodes(w, "GPUInputsLost"))
		})
	}
}

// A GPU joins at minute 5, so the model has new series to write.
func TestRefusedResultsAlert(t *testing.T) {
	forEachRefusal(t, func(t *testing.T, w *rulertest.World, s *fullStore) {
		sendUtilization(w, "c", "old", 0, 30)
		sendUtilization(w, "c", "new", 5, 30)
		r := w.Run("r1")
		w.Until(5.5)
		s.refuses.Store(true)
		w.Until(11.5)
		require.Equal(t, "firing", episodes(w, "GPUResultsRefused"))
		require.Contains(t, alertsBody(r), "results of the GPU model ("+string(s.reason)+")")
		require.Contains(t, strings.Join(r.Get("a", "rules").Warnings, "\n"), "the GPU model is incomplete")

		r.Stop()
		w.Run("r1")
		w.Until(17.5)
		require.Equal(t, "firing", episodes(w, "GPUResultsRefused"), "a restart does not end the alert")

		s.refuses.Store(false)
		w.Until(24.5)
		require.Equal(t, "resolved", episodes(w, "GPUResultsRefused"))
	})
}

func TestOneRefusedStepPagesNobody(t *testing.T) {
	forEachRefusal(t, func(t *testing.T, w *rulertest.World, s *fullStore) {
		sendUtilization(w, "c", "old", 0, 20)
		sendUtilization(w, "c", "new", 5, 20)
		r := w.Run("r1")
		w.Until(5.5)
		s.refuses.Store(true)
		w.Until(6.5)
		s.refuses.Store(false)
		w.Until(7.5)
		require.Contains(t, alertsBody(r), "GPUResultsRefused", "the alert is pending")
		w.Until(14.5)
		require.Empty(t, allPages(w))
	})
}

func TestAlertsAreSentWithoutTheirSeries(t *testing.T) {
	for name, c := range map[string]struct {
		reason  series.Reason
		refusal string // The episodes of GPUResultsRefused.
	}{
		"for good":              {series.ReasonSeriesLimit, "firing"},
		"with retry":            {series.ReasonRetryLater, "firing"},
		"dropped by relabeling": {series.ReasonRelabeled, ""},
	} {
		rulertest.SimulateCase(t, name, func(t *testing.T, w *rulertest.World) {
			s := &fullStore{reason: c.reason, prefix: "ALERTS"}
			s.refuses.Store(true)
			withFullStore(w, s)
			sendUtilization(w, "c", "old", 0, 20)
			w.Send(`DCGM_FI_DEV_XID_ERRORS{cluster="c", UUID="old", Hostname="old", gpu="0"}`, 0, 20,
				rulertest.ChangeAt(5, 0, 79))
			r := w.Run("r1")
			w.Until(12.5)
			require.Empty(t, w.Points("ALERTS"))
			require.Equal(t, "firing", episodes(w, "GPULost"))
			require.Contains(t, alertsBody(r), "GPULost")
			require.Equal(t, c.refusal, episodes(w, "GPUResultsRefused"))
		})
	}
}

func TestRefusedAlertOfTheTenantIsNoRefusedResult(t *testing.T) {
	rulertest.Simulate(t, func(t *testing.T, w *rulertest.World) {
		s := &fullStore{reason: series.ReasonLabelTooLong, prefix: "ALERTS"}
		s.refuses.Store(true)
		withFullStore(w, s)
		require.NoError(t, w.SetFile("a/f.yml", "groups: [{name: varve.gpu, rules: [{alert: Own, expr: vector(1)}]}]"))
		sendUtilization(w, "c", "old", 0, 20)
		w.Run("r1")
		w.Until(8.5)
		require.Equal(t, "firing", episodes(w, "Own"))
		require.Empty(t, episodes(w, "GPUResultsRefused"))
	})
}
