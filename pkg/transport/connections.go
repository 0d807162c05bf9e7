package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"math"
	"net"
	"net/http"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// The approximate memory of a connection and its requests, in bytes. Bodies and responses are not included, because
// their handlers reserve them.
const (
	connectionBytes = 32 << 10 // Its goroutine and buffers.
	tlsBytes        = 64 << 10 // In addition, for the handshake, records and HTTP/2.
	requestBytes    = 16 << 10 // Apart from its URL and headers.
	fieldBytes      = 128      // A header field apart from its text.
	urlCopies       = 3        // As received, and decoded for the handler and for the list of active queries.
	// Unfinished headers cannot be measured, so they count as the worst case: a field in every five bytes.
	unfinishedFactor = fieldBytes / 5
)

const (
	// maxHeaderBytes limits what is read before authentication. Longer queries can use POST.
	maxHeaderBytes = 128 << 10
	// maxFrameBytes is the least that HTTP/2 allows. A frame's buffer is allocated as soon as its length has arrived.
	maxFrameBytes = 16 << 10
)

// ConnectionLimit bounds the memory of the connections of an HTTP server, from the moment at which they are accepted.
//
// It never refuses a connection, because a flood could then lock everyone else out. When the limit is exceeded, it
// closes connections of the clients that hold the most; see chooseVictims. All connections that have not yet passed
// authentication count as one client.
type ConnectionLimit struct {
	maxBytes int64
	minBytes int64 // What a connection counts as at least, which limits their number.
	now      func() time.Time
	closed   prometheus.Counter

	mu    sync.Mutex
	conns map[*limitedConn]struct{}
	used  int64 // INVARIANT: It is the sum of the bytes of conns.
}

// NewConnectionLimit returns a limit on the memory and on the number of connections. reg may be nil.
func NewConnectionLimit(maxBytes, maxConns int64, now func() time.Time, reg prometheus.Registerer) *ConnectionLimit {
	l := &ConnectionLimit{maxBytes: maxBytes, minBytes: maxBytes / maxConns, now: now, conns: map[*limitedConn]struct{}{}}
	l.closed = promauto.With(reg).NewCounter(prometheus.CounterOpts{
		Name: "varve_http_connections_shed_total",
		Help: "HTTP connections that were closed because all connections together exceeded their share of --memory.limit.",
	})
	return l
}

// MaxConnections leaves half of the process's file descriptors to its files and to the other members.
func MaxConnections() int64 {
	files := syscall.Rlimit{Cur: math.MaxInt32}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files) // If that is unknown, only memory limits them.
	return int64(min(files.Cur, math.MaxInt32) / 2)
}

// Listener applies the limit to the connections of inner, and adds TLS unless tlsConfig is nil. The server must have
// been passed to TrackConnections.
func (l *ConnectionLimit) Listener(inner net.Listener, tlsConfig *tls.Config) net.Listener {
	if tlsConfig == nil {
		return limitedListener{Listener: inner, limit: l, connBytes: connectionBytes}
	}
	return tls.NewListener(limitedListener{Listener: inner, limit: l, connBytes: connectionBytes + tlsBytes}, tlsConfig)
}

// TrackConnections makes a server tell the ConnectionLimit of its listener what each connection holds.
func TrackConnections(server *http.Server) {
	server.Handler = countRequests(server.Handler)
	server.DisableGeneralOptionsHandler = true // It would bypass countRequests.
	server.MaxHeaderBytes = maxHeaderBytes
	server.HTTP2 = &http.HTTP2Config{MaxReadFrameSize: maxFrameBytes}
	server.ConnState = func(c net.Conn, state http.ConnState) { unwrapConn(c).setState(state) }
	server.ConnContext = func(ctx context.Context, c net.Conn) context.Context {
		return context.WithValue(ctx, connKey{}, unwrapConn(c))
	}
}

type limitedListener struct {
	net.Listener
	limit     *ConnectionLimit
	connBytes int64
}

func (l limitedListener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	c := &limitedConn{Conn: raw, limit: l.limit}
	l.limit.update(c, func() {
		l.limit.conns[c] = struct{}{}
		c.holding = holding{base: max(l.connBytes, l.limit.minBytes), since: l.limit.now()}
	})
	return c, nil
}

// update calls change, which may modify c.holding and l.conns, and then enforces the limit.
func (l *ConnectionLimit) update(c *limitedConn, change func()) {
	l.mu.Lock()
	l.used -= l.counted(c)
	change()
	l.used += l.counted(c)
	var victims []*limitedConn
	if l.used > l.maxBytes {
		// Freeing an eighth at once spreads the cost of choosing over many connections.
		victims = chooseVictims(l.conns, l.used-l.maxBytes+l.maxBytes/8, l.now())
	}
	for _, victim := range victims {
		l.used -= victim.bytes()
		delete(l.conns, victim)
	}
	l.mu.Unlock()

	for _, victim := range victims {
		_ = victim.Close() // This also cancels its requests.
		l.closed.Inc()
	}
}

// counted returns the part of l.used that is due to c. The caller must hold l.mu.
func (l *ConnectionLimit) counted(c *limitedConn) int64 {
	if _, open := l.conns[c]; !open {
		return 0
	}
	return c.bytes()
}

// chooseVictims returns connections that together hold at least the given bytes. It takes them from whichever client
// holds the most. Among a client's connections, it starts with the spare ones. It then goes by the product of size and
// age, so that a request which has only just arrived outlasts both a few large stalled ones and many small ones.
func chooseVictims(conns map[*limitedConn]struct{}, bytes int64, now time.Time) (victims []*limitedConn) {
	type candidate struct {
		*limitedConn
		byteSeconds float64
		level       int64 // What its client still holds when it is this connection's turn.
	}
	candidates := make([]candidate, 0, len(conns))
	for c := range conns {
		age := now.Sub(c.since).Seconds()
		candidates = append(candidates, candidate{limitedConn: c, byteSeconds: float64(c.bytes()) * age})
	}
	slices.SortFunc(candidates, func(a, b candidate) int { // The most worth keeping come first.
		switch {
		case a.isSpare() == b.isSpare():
			return cmp.Compare(a.byteSeconds, b.byteSeconds)
		case a.isSpare():
			return 1
		}
		return -1
	})
	held := map[client]int64{}
	for i, c := range candidates {
		held[c.client] += c.bytes()
		candidates[i].level = held[c.client]
	}
	slices.SortFunc(candidates, func(a, b candidate) int { return cmp.Compare(b.level, a.level) })
	for _, c := range candidates {
		if bytes <= 0 {
			break
		}
		victims = append(victims, c.limitedConn)
		bytes -= c.bytes()
	}
	return victims
}

// client identifies who holds a connection.
type client struct {
	authenticated bool
	name          string // Empty for those that need no credential.
}

// holding describes the memory of a connection.
type holding struct {
	client  client    // That of its latest authenticated request.
	serving bool      // It has a request whose headers are complete.
	since   time.Time // When serving last changed, or an authenticated client sent a part of its next headers.

	base      int64
	untilIdle int64 // What it holds until it has no request.
	streams   int64 // Its HTTP/2 requests, which can overlap forever.
}

func (h *holding) bytes() int64 { return h.base + h.untilIdle + h.streams }

// isSpare reports whether a connection is between requests, so that closing it cancels none. Before authentication it
// is rather on its way to its first request, which must outlast a flood.
func (h *holding) isSpare() bool { return h.client.authenticated && !h.serving }

type limitedConn struct {
	net.Conn
	limit   *ConnectionLimit
	holding // Guarded by limit.mu.
}

type connKey struct{}

func unwrapConn(c net.Conn) *limitedConn {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	return c.(*limitedConn)
}

func (c *limitedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.limit.update(c, func() {
		switch {
		case !c.serving: // Beyond the limit on headers, it is the rest of a rejected HTTP/2 body, which is discarded.
			c.untilIdle = min(c.untilIdle+int64(n)*unfinishedFactor, maxHeaderBytes*unfinishedFactor)
			if c.client.authenticated { // The time for which it was idle must not count against its request.
				c.since = c.limit.now()
			}
		case !c.client.authenticated: // HTTP/2 buffers a body that no handler has reserved.
			c.untilIdle += int64(n)
		}
	})
	return n, err
}

// CloseWrite lets net/http deliver an error response to a client that is still sending.
func (c *limitedConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}

func (c *limitedConn) setState(state http.ConnState) {
	c.limit.update(c, func() {
		if state == http.StateClosed || state == http.StateHijacked {
			delete(c.limit.conns, c)
		}
		c.serving = state == http.StateActive
		c.since = c.limit.now()
		c.untilIdle = 0 // Once headers are complete, countRequests measures them.
	})
}

// countRequests charges each request to its connection.
func countRequests(h http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		c, ok := r.Context().Value(connKey{}).(*limitedConn)
		bytes := requestSize(r)
		switch {
		case !ok: // The handler was called directly.
		case r.ProtoMajor == 2:
			c.limit.update(c, func() { c.streams += bytes })
			defer c.limit.update(c, func() { c.streams -= bytes })
		default: // The request outlives its handler while net/http waits for the rest of an unread body.
			c.limit.update(c, func() { c.untilIdle += bytes })
		}
		h.ServeHTTP(w, r)
	}
}

func requestSize(r *http.Request) int64 {
	size := requestBytes + len(r.Method) + len(r.Host) + urlCopies*len(r.RequestURI)
	for name, values := range r.Header {
		for _, value := range values {
			size += fieldBytes + len(name) + len(value)
		}
	}
	return int64(size + fieldBytes*len(r.Trailer))
}

// Authenticated attributes the connection of a request to the named credential, if a ConnectionLimit serves it.
func Authenticated(ctx context.Context, name string) {
	if c, ok := ctx.Value(connKey{}).(*limitedConn); ok {
		c.limit.update(c, func() { c.client = client{authenticated: true, name: name} })
	}
}
