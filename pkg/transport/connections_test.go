package transport

import (
	"bufio"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
)

const testConnectionMemory = 8 << 20

// limitedServer takes the header Token for a credential. Requests for /wait run until they are canceled.
type limitedServer struct {
	t       *testing.T
	limit   *ConnectionLimit
	address string
	waiting atomic.Int64
}

func startLimitedServer(t *testing.T, maxConns int64, tlsConfig *tls.Config) *limitedServer {
	inner, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	s := &limitedServer{
		t: t, limit: NewConnectionLimit(testConnectionMemory, maxConns, time.Now, nil), address: inner.Addr().String(),
	}
	server := &http.Server{
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo),
		Handler: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if token := r.Header.Get("Token"); token != "" {
				Authenticated(r.Context(), token)
			}
			if r.URL.Path == "/wait" {
				s.waiting.Add(1)
				defer s.waiting.Add(-1)
				<-r.Context().Done()
			}
		}),
	}
	TrackConnections(server)
	go server.Serve(s.limit.Listener(inner, tlsConfig)) //nolint:errcheck // It returns an error when it is closed.
	t.Cleanup(func() {
		require.NoError(t, server.Close())
		s.await(func() bool { return s.used() == 0 })
	})
	return s
}

func (s *limitedServer) await(condition func() bool) {
	s.t.Helper()
	require.Eventually(s.t, condition, time.Minute, time.Millisecond)
}

func (s *limitedServer) used() int64 {
	s.limit.mu.Lock()
	defer s.limit.mu.Unlock()
	return s.limit.used
}

func (s *limitedServer) shed() int { return int(testutil.ToFloat64(s.limit.closed)) }

// send opens a connection and sends text, which fails if the server sheds the connection meanwhile.
func (s *limitedServer) send(text string) net.Conn {
	conn, err := net.Dial("tcp", s.address)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { conn.Close() })
	_, _ = io.WriteString(conn, text)
	return conn
}

func (s *limitedServer) requireServed(conn net.Conn) {
	s.t.Helper()
	_, err := io.WriteString(conn, "GET / HTTP/1.1\r\nHost: x\r\nToken: sender\r\n\r\n")
	require.NoError(s.t, err)
	resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(s.t, err)
	require.NoError(s.t, resp.Body.Close())
	require.Equal(s.t, http.StatusOK, resp.StatusCode)
}

func TestConnectionFloodsAffectOnlyTheirClient(t *testing.T) {
	large := "Host: x\r\nPadding: " + strings.Repeat("x", 110_000) + "\r\n"
	var fields strings.Builder
	for i := range http.DefaultMaxHeaderValueCount - 1 { // net/http itself refuses more.
		fmt.Fprintf(&fields, "%x:\r\n", i)
	}
	const flood = 400
	for _, c := range []struct {
		name, request string
		maxConns      int64
		mayStay       int // By what the connections really hold.
	}{
		{"silent", "", 1e6, 256},
		{"too many for the open files", "", 50, 50},
		{"unfinished headers", "GET / HTTP/1.1\r\n" + large, 1e6, 70},
		{"unfinished short fields", "GET / HTTP/1.1\r\n" + fields.String(), 1e6, 87},
		{"unread body", "POST / HTTP/1.1\r\nContent-Length: 9\r\n" + large + "\r\n", 1e6, 70},
		{"waiting with a token", "GET /wait HTTP/1.1\r\nToken: reader\r\n" + large + "\r\n", 1e6, 70},
		{"idle with a token", "GET / HTTP/1.1\r\nHost: x\r\nToken: reader\r\n\r\n", 1e6, 256},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := startLimitedServer(t, c.maxConns, nil)
			old := s.send("")
			s.requireServed(old)
			for range flood {
				s.send(c.request)
			}
			s.await(func() bool { return s.shed() >= flood-c.mayStay && s.waiting.Load() <= int64(c.mayStay) })
			s.requireServed(old)
			s.requireServed(s.send(""))
		})
	}
}

func TestRequestsReleaseTheirConnectionMemory(t *testing.T) {
	s := startLimitedServer(t, 1e6, nil)
	conn := s.send("")
	for range 2 * testConnectionMemory / requestBytes {
		s.requireServed(conn)
	}
	s.await(func() bool { return s.used() == connectionBytes })
	require.Zero(t, s.shed())
}

func TestHTTP2StreamsCountTowardTheirConnection(t *testing.T) {
	ca := newAuthority(t, "trusted")
	serverConfig, err := ca.member().HTTPServerConfig()
	require.NoError(t, err)
	s := startLimitedServer(t, 1e6, serverConfig)
	configs, err := loadConfigs(TLS{CAFile: ca.file})
	require.NoError(t, err)
	transport := &http.Transport{TLSClientConfig: configs.client, ForceAttemptHTTP2: true}
	defer transport.CloseIdleConnections()
	get := func(path string) error {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+s.address+path, nil)
		req.Header = http.Header{"Token": {"reader"}, "Padding": {strings.Repeat("x", 100_000)}}
		resp, err := transport.RoundTrip(req)
		if err != nil {
			return err
		}
		return resp.Body.Close()
	}

	// One stream keeps the connection from ever being idle.
	require.NoError(t, get("/"))
	first := make(chan error, 1)
	go func() { first <- get("/wait") }()
	s.await(func() bool { return s.waiting.Load() == 1 })
	for range 100 {
		require.NoError(t, get("/"))
	}
	require.Zero(t, s.shed())

	for range 100 {
		go get("/wait") //nolint:errcheck // They end with the connection or the test.
	}
	require.Error(t, <-first)
	s.await(func() bool { return s.shed() > 0 })
}

// A site with more senders than fit loses idle connections, but no request.
func TestIdleConnectionsAreShedBeforeRequests(t *testing.T) {
	s := startLimitedServer(t, 1e6, nil)
	s.send("GET /wait HTTP/1.1\r\nHost: x\r\nToken: sender\r\n\r\n")
	s.await(func() bool { return s.waiting.Load() == 1 })
	for range 2 * testConnectionMemory / connectionBytes {
		s.requireServed(s.send(""))
	}
	require.Positive(t, s.shed())
	require.EqualValues(t, 1, s.waiting.Load())
}

func TestRequestOnLongIdleConnectionIsNotShed(t *testing.T) {
	s := startLimitedServer(t, 1e6, nil)
	const n = testConnectionMemory/connectionBytes - 8
	oldest := s.send("")
	s.requireServed(oldest)
	for range n - 1 {
		s.requireServed(s.send(""))
	}
	s.await(func() bool { return s.used() == n*connectionBytes })
	require.Zero(t, s.shed())
	s.limit.mu.Lock()
	s.limit.now = func() time.Time { return time.Now().Add(time.Hour) }
	s.limit.mu.Unlock()

	// While they arrive, these headers exceed the limit.
	_, err := io.WriteString(oldest, "GET /wait HTTP/1.1\r\nHost: x\r\nToken: sender\r\nCookie: "+
		strings.Repeat("x", 16_000)+"\r\n\r\n")
	require.NoError(t, err)
	s.await(func() bool { return s.waiting.Load() == 1 && s.shed() > 0 })
}
