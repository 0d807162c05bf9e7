package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
)

// serverCredentials adds certificate reloading and handshake failure reporting to gRPC's TLS credentials.
type serverCredentials struct {
	credentials.TransportCredentials
	rejections *rejectionLog
}

func newServerCredentials(f *reloader) serverCredentials {
	creds := credentials.NewTLS(&tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return f.latest().server, nil },
	})
	return serverCredentials{creds, &rejectionLog{log: f.cfg.Log, last: map[string]time.Time{}}}
}

func (c serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	lc := &lingerConn{Conn: raw}
	conn, info, err := c.TransportCredentials.ServerHandshake(lc)
	if err != nil {
		c.rejections.record(raw.RemoteAddr(), err, time.Now())
		return nil, nil, err
	}
	lc.accepted = true
	return conn, info, nil
}

func (c serverCredentials) Clone() credentials.TransportCredentials {
	return serverCredentials{c.TransportCredentials.Clone(), c.rejections}
}

// rejectionLog logs failed handshakes, which gRPC does not report.
type rejectionLog struct {
	log *slog.Logger

	mu   sync.Mutex           // guards last
	last map[string]time.Time // last log time by host and error
}

// Rejected clients keep retrying, so each host and error is logged once per interval.
const (
	rejectionLogInterval = time.Minute
	maxTrackedRejections = 1000
)

func (r *rejectionLog) record(from net.Addr, err error, now time.Time) {
	if errors.Is(err, io.EOF) {
		return // TCP health check or port scan
	}
	host, _, splitErr := net.SplitHostPort(from.String())
	if splitErr != nil {
		host = from.String()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	key := host + " " + err.Error()
	if at, ok := r.last[key]; ok && now.Sub(at) < rejectionLogInterval {
		return
	}
	if len(r.last) >= maxTrackedRejections {
		clear(r.last)
	}
	r.last[key] = now
	r.log.Warn("rejected TLS connection", "from", host, "err", err)
}

// lingerTimeout is how long a rejected client has to read the TLS alert.
const lingerTimeout = time.Second

// lingerConn drains a rejected connection before closing it. In TLS 1.3 the client sends data before the server
// verifies its certificate. Closing with unread data resets the connection, which can hide the alert from the client.
type lingerConn struct {
	net.Conn
	accepted bool // set before the connection is shared
}

func (l *lingerConn) Close() error {
	if half, ok := l.Conn.(interface{ CloseWrite() error }); ok && !l.accepted && half.CloseWrite() == nil {
		_ = l.SetReadDeadline(time.Now().Add(lingerTimeout))
		_, _ = io.Copy(io.Discard, l.Conn) // until EOF or the deadline
	}
	return l.Conn.Close()
}

// clientCredentials uses the latest TLS files for each handshake.
type clientCredentials struct {
	files *reloader
	name  string // defaults to the dialed host
}

func (c *clientCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if c.name != "" {
		authority = c.name
	}
	conn, info, err := credentials.NewTLS(c.files.latest().client).ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, fmt.Errorf("TLS handshake with %s (server name %s): %w", raw.RemoteAddr(), authority, err)
	}
	return conn, info, nil
}

func (c *clientCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("BUG: client credentials used by a server")
}

// Info includes the server name, which gRPC uses as the :authority header.
func (c *clientCredentials) Info() credentials.ProtocolInfo {
	//nolint:staticcheck // gRPC still reads the deprecated field, and it keeps :authority equal to the verified name.
	return credentials.ProtocolInfo{SecurityProtocol: "tls", ServerName: c.name}
}

func (c *clientCredentials) Clone() credentials.TransportCredentials {
	clone := *c
	return &clone
}

func (c *clientCredentials) OverrideServerName(name string) error {
	c.name = name
	return nil
}

// plainCredentials wraps plaintext connections in hintConn, because dialing a TLS server otherwise fails with a bare
// EOF.
type plainCredentials struct {
	credentials.TransportCredentials
}

func (c plainCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &hintConn{Conn: conn}, info, nil
}

func (c plainCredentials) Clone() credentials.TransportCredentials {
	return plainCredentials{c.TransportCredentials.Clone()}
}

// hintConn adds a TLS hint to read errors that occur before the first byte.
type hintConn struct {
	net.Conn
	received bool // accessed only by the reading goroutine
}

func (c *hintConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.received = true
	}
	if err != nil && !c.received {
		err = fmt.Errorf("%w before first byte from %s (connected in plaintext; the server may require TLS)",
			err, c.RemoteAddr())
	}
	return n, err
}
