package api_test

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// queryIDs returns the IDs of the active queries, oldest first.
func queryIDs(t *testing.T, s *queriertest.Server) (ids []string) {
	t.Helper()
	var list []struct{ ID string }
	require.NoError(t, json.Unmarshal(s.Get("/api/v1/status/active_queries", nil).Data, &list))
	for _, q := range list {
		ids = append(ids, q.ID)
	}
	return ids
}

func cancelQuery(s *queriertest.Server, id string, header ...string) int {
	return s.Do(http.MethodPost, "/api/v1/admin/cancel_query", url.Values{"id": {id}}, header...).Code
}

// startUnfinishedQuery sends the first megabyte of a longer body.
func startUnfinishedQuery(t *testing.T, s *queriertest.Server) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", strings.TrimPrefix(s.URL, "http://"))
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	_, err = fmt.Fprintf(conn, "POST /api/v1/query HTTP/1.1\r\nHost: x\r\nContent-Length: 2000000\r\n"+
		"Content-Type: application/x-www-form-urlencoded\r\n\r\nquery=%s", strings.Repeat("x", 1<<20))
	require.NoError(t, err)
	require.Eventually(t, func() bool { return s.Metric("varve_queries_memory_bytes") >= budget.BodyFactor<<20 },
		time.Minute, time.Millisecond)
	return conn
}

func readResponse(t *testing.T, conn net.Conn) (code int, body string, err error) {
	t.Helper()
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(text), err
}

func TestCancelQuery(t *testing.T) {
	s := queriertest.NewServer(t, func(c *querier.Config, _ *querier.Options) {
		c.MaxConcurrent = 1
		c.MaxWait = time.Hour
		c.WriteTimeout = time.Hour
	})
	requireCanceled := func(t *testing.T, conn net.Conn, id string) {
		t.Helper()
		require.Equal(t, http.StatusNoContent, cancelQuery(s, id))
		code, body, err := readResponse(t, conn)
		require.NoError(t, err)
		require.Equal(t, 499, code)
		require.JSONEq(t,
			`{"status":"error","errorType":"canceled","error":"an operator canceled the query with the ID `+id+`"}`, body)
	}

	t.Run("running and queued", func(t *testing.T) {
		running := startQuery(t, s, endlessQuery)
		awaitStates(t, s, "running")
		queued := startQuery(t, s, endlessQuery)
		awaitStates(t, s, "running", "queued")
		ids := queryIDs(t, s)
		require.Equal(t, http.StatusNotFound, cancelQuery(s, ids[0], "X-Scope-OrgID", "other"))
		for _, malformed := range []string{"", ids[0][:8], " " + ids[0], ids[0] + "," + ids[0]} {
			require.Equal(t, http.StatusBadRequest, cancelQuery(s, malformed))
		}

		requireCanceled(t, queued, ids[1])
		awaitStates(t, s, "running")
		requireCanceled(t, running, ids[0])
		awaitStates(t, s)
		require.Equal(t, http.StatusNotFound, cancelQuery(s, ids[0]))
	})
	t.Run("receiving", func(t *testing.T) {
		conn := startUnfinishedQuery(t, s)
		requireCanceled(t, conn, queryIDs(t, s)[0])
		awaitStates(t, s)
	})
	t.Run("sending", func(t *testing.T) {
		conn := startQuery(t, s, largeQuery)
		awaitStates(t, s, "sending")
		require.Equal(t, http.StatusNoContent, cancelQuery(s, queryIDs(t, s)[0]))
		awaitStates(t, s)
		// The cancellation may also have come before the first byte.
		if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err == nil {
			defer resp.Body.Close()
			_, err = io.Copy(io.Discard, resp.Body)
			require.ErrorIs(t, err, io.ErrUnexpectedEOF)
		}
	})
	require.Zero(t, s.Metric("varve_queries_memory_bytes"))
}

// An ingester that is short of memory gets back what unfinished bodies hold, like the memory of any other query.
func TestUnfinishedBodyIsPreempted(t *testing.T) {
	pool := budget.NewPool(16 << 20)
	s := queriertest.NewServer(t, func(_ *querier.Config, opts *querier.Options) { opts.Memory = pool })
	conn := startUnfinishedQuery(t, s)
	pool.Drain(true, func() {})
	awaitStates(t, s)
	require.Zero(t, pool.Used())
	code, body, err := readResponse(t, conn)
	require.NoError(t, err)
	require.Equal(t, http.StatusServiceUnavailable, code)
	require.Contains(t, body, "to free memory for writes")
}
