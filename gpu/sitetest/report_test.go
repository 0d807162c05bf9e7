package sitetest

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/site"
)

// account is what Varve tells an operator about March 2026.
type account struct {
	failures     []listedFailure
	billedHours  map[string]float64 // By team.
	unownedHours float64
	refusal      string // Why the month does not close without force, if so.
}

// listedFailure is a row of the table of failures.
type listedFailure struct {
	site.Span
	node, incident, reasons string
	lostHours               float64
}

// readAccount asks the HTTP API. Failures that have not ended last until end.
func readAccount(t *testing.T, s *store, end time.Time) account {
	prices, err := billing.ParsePrices([]string{"1"}) // Costs are thus GPU-hours.
	require.NoError(t, err)
	handler := capacity.NewHandler(billing.Source{
		Query: s.query, Bucket: objstore.NewInMemBucket(),
		Settings:       func() *billing.Settings { return &billing.Settings{Currency: "EUR", Prices: prices} },
		Reload:         func() error { return nil },
		EvaluationGaps: func(context.Context, string) ([]block.TimeRange, error) { return nil, nil },
		Now:            func() time.Time { return time.Date(2026, 4, 7, 0, 0, 0, 0, time.UTC) },
	}, capacity.Memory{})
	post := func(url string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		handler.ServeHTTP(w, httptest.NewRequestWithContext(tenant.NewContext(t.Context(), "a"), http.MethodPost, url, nil))
		return w
	}
	response := post("/api/v1/capacity?range=2026-03&limit=10000")
	require.Equal(t, http.StatusOK, response.Code, response.Body)
	var report struct{ Data report.Report }
	require.NoError(t, json.Unmarshal(response.Body.Bytes(), &report))

	a := account{billedHours: map[string]float64{}}
	for _, r := range rowsOf(t, report.Data, "failures") {
		a.failures = append(a.failures, listedFailure{
			Span: site.Span{From: r.millis(t, "from", end), To: r.millis(t, "to", end)},
			node: r.text("node"), incident: r.text("incident"), reasons: r.text("reasons"), lostHours: r.number("lost"),
		})
	}
	for _, r := range rowsOf(t, report.Data, "teams") {
		a.billedHours[r.text("team")] = r.number("cost")
	}
	// The report states this figure only once it stops the closing.
	expr := "sum(sum_over_time(" + ledger.UnownedSeconds + "[31d])) / 3600 or vector(0)"
	unowned, err := s.query(t.Context(), rules.Query{Expr: expr, Steps: rules.At(end.UnixMilli())})
	require.NoError(t, err)
	a.unownedHours = unowned[0].Floats[0].F
	if response := post(capacity.ClosePath + "?month=2026-03"); response.Code != http.StatusOK {
		a.refusal = response.Body.String()
	}
	return a
}

// row holds cells by the IDs of their columns.
type row map[string]any

func rowsOf(t *testing.T, report report.Report, tableID string) (rows []row) {
	for _, table := range report.Tables {
		if table.ID != tableID {
			continue
		}
		require.Len(t, table.Rows, table.TotalRows)
		for _, cells := range table.Rows {
			r := row{}
			for i, column := range table.Columns {
				r[column.ID] = cells[i]
			}
			rows = append(rows, r)
		}
		return rows
	}
	t.Fatalf("the report has no table %q", tableID)
	return nil
}

func (r row) text(column string) string {
	s, _ := r[column].(string)
	return s
}

func (r row) number(column string) float64 {
	v, _ := r[column].(float64)
	return v
}

func (r row) millis(t *testing.T, column string, ifEmpty time.Time) int64 {
	if r.text(column) == "" {
		return ifEmpty.UnixMilli()
	}
	at, err := time.Parse(time.RFC3339, r.text(column))
	require.NoError(t, err)
	return at.UnixMilli()
}
