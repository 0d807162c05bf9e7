package capacity

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/budget"
)

// newExport stores ten days of some teams.
func newExport(t *testing.T, teams int) *Handler {
	s := newStore(t)
	for team := range teams {
		for day := range 10 {
			s.during(24*day, 24*day+1, 3600, ledger.TeamSeconds, fmt.Sprintf("team=t%d model=H100 state=busy", team))
		}
	}
	return s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}, afterHours(240))
}

const focusAsCSV = "/?range=10d&table=focus&format=csv"

func TestReportCountsAgainstTheMemoryOfQueries(t *testing.T) {
	h := newExport(t, 200)
	pool := budget.NewPool(1 << 30)
	h.memory = Memory{Pool: pool, Limit: 1 << 20}
	post := poster(t, h)
	require.Equal(t, 1+2000, strings.Count(post(focusAsCSV, http.StatusOK), "\n"))
	require.Greater(t, pool.ResetPeak(), int64(2000*48), "an amount has 48 bytes")

	// Sorting needs all rows at once.
	require.Contains(t, post(focusAsCSV+"&sort=BilledCost", http.StatusUnprocessableEntity), "the report does not fit")
	h.memory.Limit = 100 << 10
	require.Contains(t, post(focusAsCSV, http.StatusUnprocessableEntity), "--query.max-memory")
	require.Zero(t, pool.Used())
}

// failingWriter fails a request after its first write.
type failingWriter struct {
	http.ResponseWriter
	fail func()
}

func (w failingWriter) Write(p []byte) (int, error) {
	defer w.fail()
	return w.ResponseWriter.Write(p)
}

func TestExportThatFailsMidwayIsNotWhole(t *testing.T) {
	h := newExport(t, 200)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		h.ServeHTTP(failingWriter{w, cancel}, r.WithContext(ctx))
	}))
	defer server.Close()
	for _, protocol := range []string{"HTTP/1.0", "HTTP/1.1"} {
		conn, err := net.Dial("tcp", server.Listener.Addr().String())
		require.NoError(t, err)
		defer conn.Close()
		fmt.Fprintf(conn, "GET %s %s\r\nHost: varve\r\n\r\n", focusAsCSV, protocol)
		response, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
		body, err := io.ReadAll(response.Body)
		require.ErrorIs(t, err, io.ErrUnexpectedEOF, protocol)
		require.Contains(t, string(body), "BilledCost")
	}
}

func TestMemoryOfBillsDoesNotGrowWithTheirAge(t *testing.T) {
	const months, teams = 30, 50
	c := newCompany(t, 2, "")
	for month := range months {
		hour := int(time.Date(2026, time.Month(4+month), 15, 0, 0, 0, 0, time.UTC).Sub(monday).Hours())
		for team := range teams {
			c.during(hour, hour+1, 3600, ledger.TeamSeconds, fmt.Sprintf("team=t%d state=busy", team))
		}
		c.during(hour, hour+1, teams*3600, ledger.TotalSeconds, "")
	}
	c.server.source.Now = func() time.Time { return monday.AddDate(3, 0, 0) }
	pool := budget.NewPool(1 << 30)
	c.server.memory = Memory{Pool: pool, Limit: 1 << 30}
	peakOf := func(path string) int64 {
		pool.ResetPeak()
		c.post(path, http.StatusOK)
		return pool.ResetPeak()
	}
	var closings, exports []int64
	for month := range months {
		name := time.Date(2026, time.Month(4+month), 1, 0, 0, 0, 0, time.UTC).Format(billing.MonthFormat)
		closings = append(closings, peakOf(ClosePath+"?month="+name))
		exports = append(exports, peakOf("/?range=2026-04&table=focus&format=csv"))
	}
	require.InEpsilon(t, closings[13], closings[months-1], 0.1)
	require.InEpsilon(t, exports[1], exports[months-1], 0.1)
	require.Equal(t, []string{"t0|2"}, c.rows("range=2026-04&table=teams&team=t0", "team cost"))
}
