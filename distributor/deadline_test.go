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
)

func TestPace(t *testing.T) {
	// lasts returns for how many seconds a body is waited for that brings bytes(s) in second s.
	lasts := func(bytes func(second int) int) int {
		p := pace{pause: 10 * time.Second, end: testNow.Add(2 * time.Minute), since: testNow}
		until := p.until(0, testNow)
		for s := 1; ; s++ {
			now := testNow.Add(time.Duration(s) * time.Second)
			if now.After(until) {
				return s - 1
			}
			if n := bytes(s); n > 0 {
				until = p.until(n, now)
			}
		}
	}
	for name, c := range map[string]struct {
		bytes func(second int) int
		want  int
	}{
		"nothing comes":                        {func(int) int { return 0 }, 10},
		"steadily, at a byte a second":         {func(int) int { return 1 }, 120},
		"steadily, at 100 kB a second":         {func(int) int { return 100_000 }, 120},
		"some each five seconds":               {func(s int) int { return 1000 * ((s % 5) / 4) }, 120},
		"all but the end, and nothing":         {func(s int) int { return 16_000_000 * (1 / s) }, 11},
		"all but the end, and a byte a second": {func(s int) int { return 1 + 16_000_000*(1/s) }, 11},
	} {
		require.Equal(t, c.want, lasts(c.bytes), name)
	}
}

// Senders that stop short of the end of their bodies do not keep the memory that is for all writes.
func TestStalledBodiesGiveTheirMemoryBack(t *testing.T) {
	for _, path := range []string{"/api/v1/write", "/api/v1/otlp/v1/metrics"} {
		r := newRig(t, func(c *Config) { c.BodyPause = 200 * time.Millisecond })
		conn, err := net.Dial("tcp", r.server.Listener.Addr().String())
		require.NoError(t, err)
		defer conn.Close()
		_, err = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: x\r\nContent-Type: application/x-protobuf\r\nContent-Length: 1000\r\n\r\n%s", path, make([]byte, 999))
		require.NoError(t, err)
		answer, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
		text, err := io.ReadAll(answer.Body)
		require.NoError(t, err)
		require.Equal(t, 503, answer.StatusCode)
		require.Contains(t, string(text), "given up after 999 bytes, as it has stalled for 200ms")
		require.Eventually(t, func() bool { return r.inflight.used.Load() == 0 }, time.Minute, time.Millisecond)
	}
}

// deadlines is a connection that remembers its deadline.
type deadlines struct {
	http.ResponseWriter
	until time.Time
}

func (d *deadlines) SetReadDeadline(until time.Time) error {
	d.until = until
	return nil
}

// The deadline of a body is none for what is done with it: the server reads on meanwhile, and would take it for the end of the client.
func TestBodyThatIsReadHasNoDeadline(t *testing.T) {
	d := newBare(t, nullAppender{}, nil)
	conn := &deadlines{}
	b := d.pacedBody(conn, httptest.NewRequest(http.MethodPost, "/", strings.NewReader("body")))
	require.False(t, conn.until.IsZero())
	body, err := io.ReadAll(b)
	require.NoError(t, err)
	require.Equal(t, "body", string(body))
	require.True(t, conn.until.IsZero())
}
