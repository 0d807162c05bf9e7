package httpapi_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

func TestWriteError(t *testing.T) {
	corrupt := series.Errorf(series.Corrupt, "bad checksum")
	for _, c := range []struct {
		name      string
		err       error
		code      int
		errorType string
	}{
		{"no kind", errors.ErrUnsupported, 500, "internal"},
		{"invalid", series.Errorf(series.Invalid, `bad "<step>"`), 400, "bad_data"},
		{"rate", series.Errorf(series.Limited, "too fast"), 429, "too_many_requests"},
		{"memory of the query", series.Errorf(series.Limited, "%w", budget.ErrExceeded), 422, "execution"},
		{"memory of all queries", series.Errorf(series.Unavailable, "%w", budget.ErrExceeded), 503, "unavailable"},
		{"deadline", context.DeadlineExceeded, 503, "unavailable"},
		{"corrupt", corrupt, 500, "internal"},
		{"corrupt, and retried by rules", series.Errorf(series.Unavailable, "%w", corrupt), 500, "internal"},
		{"explicit status", httpapi.NotFound.Errorf("no such group"), 404, "not_found"},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := fmt.Errorf("outer: %w", c.err)
			w := httptest.NewRecorder()
			httpapi.WriteError(w, err)
			require.Equal(t, c.code, w.Code)
			require.Equal(t, "application/json", w.Header().Get("Content-Type"))
			require.JSONEq(t, fmt.Sprintf(`{"status":"error","errorType":%q,"error":%q}`, c.errorType, err), w.Body.String())
		})
	}
}

func TestReadWhatWasWritten(t *testing.T) {
	w := httptest.NewRecorder()
	httpapi.WriteData(w, []string{}, "incomplete")
	require.Equal(t, http.StatusOK, w.Code)
	require.JSONEq(t, `{"status":"success","data":[],"warnings":["incomplete"]}`, w.Body.String())

	resp, err := httpapi.Read[[]string](w.Body)
	require.NoError(t, err)
	want := httpapi.Response[[]string]{Status: httpapi.Success, Data: []string{}, Warnings: []string{"incomplete"}}
	require.Equal(t, want, resp)
}

func TestDataThatCannotBeEncodedIsAnError(t *testing.T) {
	w := httptest.NewRecorder()
	httpapi.WriteData(w, math.NaN())
	require.Equal(t, http.StatusInternalServerError, w.Code)
	require.Contains(t, w.Body.String(), "encode response")
}
