package main

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	reports "github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/demo"
	"github.com/varvedb/varve/simulator/fleet"
)

// ledgerOf books the simulator's truth of every twelfth hour in each hour, which is much faster than the GPU model.
func ledgerOf(t *testing.T, s demo.Scenario) rules.QueryFunc {
	f, err := fleet.New(s.Config())
	require.NoError(t, err)
	storage := promqltest.LoadedStorage(t, "")
	appender := storage.Appender(t.Context())
	add := func(at time.Time, seconds float64, pairs ...string) {
		_, err := appender.Append(0, labels.FromStrings(pairs...), at.UnixMilli(), seconds)
		require.NoError(t, err)
	}
	held := map[string]float64{}
	for at := s.Past()[0].From; at.Before(s.Start); at = at.Add(time.Hour) {
		if at.Hour()%12 == 0 {
			clear(held)
			for _, gpu := range f.GPUs(at.UnixMilli()) {
				for _, owner := range gpu.Owners {
					held[owner.Team] += owner.Share
				}
			}
		}
		add(at.Add(time.Minute), 3600, "__name__", ledger.RecordedSeconds)
		for team, gpus := range held {
			add(at.Add(time.Minute), 3600*gpus, "__name__", ledger.TeamSeconds, "team", team, "state", ledger.Busy)
		}
	}
	require.NoError(t, appender.Commit())
	engine := promqltest.NewTestEngineWithOpts(t, promql.EngineOpts{MaxSamples: 1e6, Timeout: time.Hour})
	return func(ctx context.Context, q rules.Query) (promql.Matrix, error) { return q.Exec(ctx, engine, storage) }
}

func TestOneTeamOfTheDemoOverspends(t *testing.T) {
	for name, start := range map[string]time.Time{
		"first hour of a year": time.Date(2027, 1, 1, 0, 10, 0, 0, time.UTC),
		"first day of a month": time.Date(2027, 3, 1, 15, 30, 0, 0, time.UTC),
		"middle of a month":    time.Date(2027, 6, 14, 9, 30, 0, 0, time.UTC),
		"last hour of a month": time.Date(2027, 10, 31, 23, 30, 0, 0, time.UTC),
	} {
		t.Run(name, func(t *testing.T) {
			scenario := demo.Scenario{Start: start}
			settings := &billing.Settings{Timezone: "UTC", Currency: "USD", Prices: billing.Prices{{PerHour: 2.5}}}
			handler := capacity.NewHandler(billing.Source{
				Settings:       func() *billing.Settings { return settings },
				EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return nil, nil },
				Now:            func() time.Time { return start },
				Query:          ledgerOf(t, scenario),
				Bucket:         objstore.NewInMemBucket(),
			}, capacity.Memory{})
			varve := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				handler.ServeHTTP(w, r.WithContext(tenant.NewContext(r.Context(), demoTenant)))
			})
			server := httptest.NewServer(varve)
			defer server.Close()

			var err error
			settings.Organization, err = org.Parse(demo.Organization(), time.UTC)
			require.NoError(t, err)
			file, err := scenario.OrganizationWithBudgets(t.Context(), server.URL)
			require.NoError(t, err)
			settings.Organization, err = org.Parse(file, time.UTC)
			require.NoError(t, err)

			w := httptest.NewRecorder()
			varve(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/?parts=findings", nil))
			var response struct{ Data reports.Report }
			require.NoError(t, json.Unmarshal(w.Body.Bytes(), &response))
			finding := response.Data.Findings[0]
			// The other eight teams and the three departments are on track.
			require.Regexp(t, `^1 (exceeded|at risk), 11 on track$`, finding.Answer)
			require.Equal(t, map[string]string{"team": "robotics"}, finding.Labels)
		})
	}
}
