package transport

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc/credentials"
)

// mutualTLS wraps gRPC's TLS credentials to use the latest configuration for each handshake and to report failures.
type mutualTLS struct {
	credentials.TransportCredentials // Provides only the methods other than handshakes.

	latest     func() configs
	serverName string // defaults to the dialed host
	rejections *rejectionLog
}

func newMutualTLS(latest func() configs, serverName string, log *slog.Logger) mutualTLS {
	return mutualTLS{
		TransportCredentials: tls13(&tls.Config{}),
		latest:               latest,
		serverName:           serverName,
		rejections:           &rejectionLog{log: log},
	}
}

func tls13(c *tls.Config) credentials.TransportCredentials {
	c = c.Clone()
	c.MinVersion = tls.VersionTLS13
	return credentials.NewTLS(c)
}

func (c mutualTLS) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	// gRPC closes the connection if the handshake fails. lc is not yet accepted then, so it lingers.
	lc := &lingerConn{Conn: raw}
	conn, info, err := tls13(c.latest().server).ServerHandshake(lc)
	if err != nil {
		c.rejections.record(raw.RemoteAddr(), err, time.Now())
		return nil, nil, err
	}
	lc.accepted = true
	return conn, info, nil
}

func (c mutualTLS) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	authority = cmp.Or(c.serverName, authority)
	conn, info, err := tls13(c.latest().client).ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, fmt.Errorf("TLS handshake with %s (server name %s): %w", raw.RemoteAddr(), authority, err)
	}
	return conn, info, nil
}

func (c mutualTLS) Clone() credentials.TransportCredentials { return c }

// rejectionLog logs failed handshakes, which gRPC does not report.
type rejectionLog struct {
	log     *slog.Logger
	limiter LogLimiter
}

func (r *rejectionLog) record(from net.Addr, err error, now time.Time) {
	if errors.Is(err, io.EOF) {
		return // TCP health check or port scan
	}
	host, _, _ := net.SplitHostPort(from.String())
	if r.limiter.Allow(host+" "+err.Error(), now) {
		r.log.Warn("rejected TLS connection", "from", host, "err", TruncateLog(err.Error()))
	}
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
	half, canHalfClose := l.Conn.(interface{ CloseWrite() error })
	if l.accepted || !canHalfClose {
		return l.Conn.Close()
	}
	if err := half.CloseWrite(); err == nil {
		_ = l.SetReadDeadline(time.Now().Add(lingerTimeout))
		_, _ = io.Copy(io.Discard, l.Conn) // until EOF or the deadline
	}
	return l.Conn.Close()
}
