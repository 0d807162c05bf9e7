package distributor

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

func TestStallDeadline(t *testing.T) {
	// secondsUntilTimeout returns when a body times out if bytes(s) bytes arrive in second s.
	secondsUntilTimeout := func(bytes func(second int) int) int {
		stall := stallDeadline{timeout: 10 * time.Second, end: testNow.Add(2 * time.Minute), progressAt: testNow}
		deadline := stall.advance(0, testNow)
		for s := 1; ; s++ {
			now := testNow.Add(time.Duration(s) * time.Second)
			if now.After(deadline) {
				return s - 1
			}
			if n := bytes(s); n > 0 {
				deadline = stall.advance(n, now)
			}
		}
	}
	steady := func(rate int) func(int) int {
		return func(int) int { return rate }
	}
	every5Seconds := func(second int) int {
		if second%5 == 4 {
			return 1000
		}
		return 0
	}
	burstThen := func(rate int) func(int) int {
		return func(second int) int {
			if second == 1 {
				return 16_000_000 + rate
			}
			return rate
		}
	}
	for _, c := range []struct {
		name        string
		bytes       func(second int) int
		wantSeconds int
	}{
		// A body must grow by more than 1/minGrowthDivisor within each timeout. Any steady rate does so until the end
		// at 120s. After 16 MB, single bytes do not, so the last progress is in second 1.
		{"no data", steady(0), 10},
		{"1 byte per second", steady(1), 120},
		{"100 kB per second", steady(100_000), 120},
		{"1 kB every 5 seconds", every5Seconds, 120},
		{"16 MB then stall", burstThen(0), 11},
		{"16 MB then 1 byte per second", burstThen(1), 11},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.wantSeconds, secondsUntilTimeout(c.bytes))
		})
	}
}

// A sender that withholds the end of its body must not keep its share of the in-flight memory.
func TestStalledBodyReleasesMemory(t *testing.T) {
	for _, path := range []string{"/api/v1/write", "/api/v1/otlp/v1/metrics"} {
		srv := newTestServer(t, func(c *Config) { c.bodyStallTimeout = 200 * time.Millisecond })
		conn, err := net.Dial("tcp", srv.server.Listener.Addr().String())
		require.NoError(t, err)
		defer conn.Close()
		const header = "POST %s HTTP/1.1\r\nHost: x\r\nContent-Type: %s\r\nContent-Length: 1000\r\n\r\n"
		_, err = fmt.Fprintf(conn, header+"%s", path, typeProtobuf, make([]byte, 999))
		require.NoError(t, err)
		resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
		text, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		require.Equal(t, 503, resp.StatusCode)
		require.Contains(t, string(text), "timed out after 999 bytes (stall timeout 200ms")
		require.Eventually(t, func() bool { return srv.inflight.Used() == 0 }, time.Minute, time.Millisecond)
	}
}

// One tenant holds all in-flight memory with bodies that it does not finish.
func TestUnfinishedBodiesDoNotBlockOtherTenants(t *testing.T) {
	const limit = 16 * maxRead
	srv := newTestServer(t, func(c *Config) { c.bodyStallTimeout = time.Hour })
	srv.cfg.MaxInflightBytes = limit // Too low to be valid.
	var conns []net.Conn
	// A request that announces a large body reserves maxRead bytes before any of it arrives.
	for range limit / maxRead {
		conn, err := net.Dial("tcp", srv.server.Listener.Addr().String())
		require.NoError(t, err)
		defer conn.Close()
		conns = append(conns, conn)
		_, err = fmt.Fprint(conn, "POST /api/v1/write HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n")
		require.NoError(t, err)
	}
	require.Eventually(t, func() bool { return srv.inflight.Used() == limit }, time.Minute, time.Millisecond)
	e := remotewrite.NewEncoder(v1)
	addSample(e, 1, "__name__", "x")
	body := e.Snappy()
	require.Equal(t, 503, srv.post(v1, body).code)
	// A tenant below its share may overdraw the limit; see fair.Quota.
	want204(t, srv.post(v1, body, "X-Scope-OrgID", "other"))
	for _, conn := range conns {
		conn.Close()
	}
	require.Eventually(t, func() bool { return srv.inflight.Used() == 0 }, time.Minute, time.Millisecond)
}

// deadlineRecorder is a ResponseWriter that records its read deadline.
type deadlineRecorder struct {
	http.ResponseWriter
	deadline time.Time
}

func (d *deadlineRecorder) SetReadDeadline(deadline time.Time) error {
	d.deadline = deadline
	return nil
}

// net/http keeps reading while a request is processed, and would mistake an expired deadline for a disconnect.
func TestDeadlineClearedAfterBodyIsRead(t *testing.T) {
	conn := &deadlineRecorder{}
	b := newDeadlineReader(conn, httptest.NewRequest(http.MethodPost, "/", strings.NewReader("body")), time.Minute)
	require.False(t, conn.deadline.IsZero())
	body, err := io.ReadAll(b)
	require.NoError(t, err)
	require.Equal(t, "body", string(body))
	require.True(t, conn.deadline.IsZero())
}
