package ruler_test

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
)

// fullStore refuses the results that would create a series, and reports lost inputs as a distributor does.
type fullStore struct {
	reason series.Reason
	prefix string // Of the metrics that are refused.
	whole  bool   // Every write fails as a whole.

	refuses, losesInputs atomic.Bool
}

// withFullStore runs the GPU model on s.
func (w *world) withFullStore(s *fullStore) {
	w.withModel()
	w.also(func(_ *ruler.Config, o *ruler.Options) {
		o.Write = func(_ context.Context, tenant string, m promql.Matrix) (*series.Rejections, error) {
			if !s.refuses.Load() {
				return w.write(tenant, m), nil
			}
			if s.whole {
				return nil, errDown
			}
			kept := slices.DeleteFunc(slices.Clone(m), func(result promql.Series) bool {
				w.mu.Lock()
				defer w.mu.Unlock()
				isNew := w.series[tenant][result.Metric.String()] == nil
				return isNew && strings.HasPrefix(result.Metric.Get("__name__"), s.prefix)
			})
			refused := w.write(tenant, kept)
			refused.Add(s.reason, len(m)-len(kept), nil)
			return refused, nil
		}
		o.Ingestion = func(context.Context, string) ([]*clusterpb.IngestionStatusResponse, error) {
			if !s.losesInputs.Load() {
				return nil, nil
			}
			lost := []*clusterpb.LostMetric{{Name: "DCGM_FI_DEV_GPU_UTIL", Reason: string(s.reason)}}
			return []*clusterpb.IngestionStatusResponse{{Lost: lost}}, nil
		}
	})
}

// episodes describes what Alertmanager has seen of the alerts with a name, as in "resolved firing".
func (w *world) episodes(name string) string {
	var states []string
	for _, page := range w.allPages() {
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

func (m *member) alertsBody() string {
	return m.request("a", http.MethodGet, "/api/v1/alerts", "").Body.String()
}

// forEachRefusal runs f for each way in which a store refuses new series.
func forEachRefusal(t *testing.T, f func(*testing.T, *world, *fullStore)) {
	for name, s := range map[string]*fullStore{
		"for good":        {reason: series.ReasonSeriesLimit},
		"with retry":      {reason: series.ReasonRetryLater},
		"all writes fail": {reason: series.ReasonRetryLater, whole: true},
	} {
		simulateCase(t, name, func(t *testing.T, w *world) {
			w.withFullStore(s)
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
			forEachRefusal(t, func(t *testing.T, w *world, s *fullStore) {
				if c.hasInputs {
					w.sendUtilization("c", "old", 0, 20)
				}
				s.refuses.Store(!c.hasResults)
				r := w.run("r1")
				w.until(4.5)
				s.refuses.Store(true)
				s.losesInputs.Store(true)
				w.until(8.5)
				require.Equal(t, "firing", w.episodes("GPUInputsLost"))
				require.Contains(t, r.alertsBody(), "("+string(s.reason)+"). They belong to DCGM_FI_DEV_GPU_UTIL.")

				s.losesInputs.Store(false)
				w.until(11.5)
				require.Equal(t, "resolved", w.episodes("GPUInputsLost"))
				require.NotContains(t, r.alertsBody(), "GPUInputsLost")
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
		simulateCase(t, name, func(t *testing.T, w *world) {
			s := &fullStore{reason: series.ReasonSeriesLimit}
			s.refuses.Store(true)
			s.losesInputs.Store(true)
			w.withFullStore(s)
			override := "groups: [{name: varve.gpu, rules: [{alert: GPUInputsLost, expr: '" + c.expr + "'}]}]"
			require.NoError(t, w.setFile("a/f.yml", override))
			w.sendUtilization("c", "old", 0, 20)
			w.run("r1")
			w.until(4.5)
			require.Equal(t, c.want, w.episodes("GPUInputsLost"))
		})
	}
}

// A GPU joins at minute 5, so the model has new series to write.
func TestRefusedResultsAlert(t *testing.T) {
	forEachRefusal(t, func(t *testing.T, w *world, s *fullStore) {
		w.sendUtilization("c", "old", 0, 30)
		w.sendUtilization("c", "new", 5, 30)
		r := w.run("r1")
		w.until(5.5)
		s.refuses.Store(true)
		w.until(11.5)
		require.Equal(t, "firing", w.episodes("GPUResultsRefused"))
		require.Contains(t, r.alertsBody(), "results of the GPU model ("+string(s.reason)+")")
		require.Contains(t, strings.Join(r.get("a", "rules").Warnings, "\n"), "the GPU model is incomplete")

		r.stop()
		w.run("r1")
		w.until(17.5)
		require.Equal(t, "firing", w.episodes("GPUResultsRefused"), "a restart does not end the alert")

		s.refuses.Store(false)
		w.until(24.5)
		require.Equal(t, "resolved", w.episodes("GPUResultsRefused"))
	})
}

func TestOneRefusedStepPagesNobody(t *testing.T) {
	forEachRefusal(t, func(t *testing.T, w *world, s *fullStore) {
		w.sendUtilization("c", "old", 0, 20)
		w.sendUtilization("c", "new", 5, 20)
		r := w.run("r1")
		w.until(5.5)
		s.refuses.Store(true)
		w.until(6.5)
		s.refuses.Store(false)
		w.until(7.5)
		require.Contains(t, r.alertsBody(), "GPUResultsRefused", "the alert is pending")
		w.until(14.5)
		require.Empty(t, w.allPages())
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
		simulateCase(t, name, func(t *testing.T, w *world) {
			s := &fullStore{reason: c.reason, prefix: "ALERTS"}
			s.refuses.Store(true)
			w.withFullStore(s)
			w.sendUtilization("c", "old", 0, 20)
			w.send(`DCGM_FI_DEV_XID_ERRORS{cluster="c", UUID="old", Hostname="old", gpu="0"}`, 0, 20, changeAt(5, 0, 79))
			r := w.run("r1")
			w.until(12.5)
			require.Empty(t, w.points("ALERTS"))
			require.Equal(t, "firing", w.episodes("GPULost"))
			require.Contains(t, r.alertsBody(), "GPULost")
			require.Equal(t, c.refusal, w.episodes("GPUResultsRefused"))
		})
	}
}

func TestRefusedAlertOfTheTenantIsNoRefusedResult(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		s := &fullStore{reason: series.ReasonLabelTooLong, prefix: "ALERTS"}
		s.refuses.Store(true)
		w.withFullStore(s)
		require.NoError(t, w.setFile("a/f.yml", "groups: [{name: varve.gpu, rules: [{alert: Own, expr: vector(1)}]}]"))
		w.sendUtilization("c", "old", 0, 20)
		w.run("r1")
		w.until(8.5)
		require.Equal(t, "firing", w.episodes("Own"))
		require.Empty(t, w.episodes("GPUResultsRefused"))
	})
}
