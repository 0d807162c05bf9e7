package wire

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

// serverCredentials are gRPC's for TLS, with the files as they are at each handshake, and with
// refusals that arrive.
type serverCredentials struct {
	credentials.TransportCredentials
	refused *refusals
}

func newServerCredentials(f *files) serverCredentials {
	return serverCredentials{credentials.NewTLS(&tls.Config{
		MinVersion:         tls.VersionTLS12,
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) { return f.latest().server, nil },
	}), &refusals{log: f.log, last: map[string]time.Time{}}}
}

func (c serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	held := &lingering{Conn: raw}
	conn, info, err := c.TransportCredentials.ServerHandshake(held)
	if err != nil {
		c.refused.say(raw.RemoteAddr(), err, time.Now())
		return nil, nil, err
	}
	held.accepted = true
	return conn, info, nil
}

func (c serverCredentials) Clone() credentials.TransportCredentials {
	return serverCredentials{c.TransportCredentials.Clone(), c.refused}
}

// refusals are said to the log, as gRPC says nothing of them.
type refusals struct {
	log func(level slog.Level, message string, args ...any)

	mu   sync.Mutex           // guards last
	last map[string]time.Time // when something was said
}

// The same is said once in refusalsApart, as who is refused tries again and again; of so many things
// as mostRefusals.
const (
	refusalsApart = time.Minute
	mostRefusals  = 1000
)

func (r *refusals) say(from net.Addr, err error, now time.Time) {
	if errors.Is(err, io.EOF) {
		return // somebody looked whether the port is open
	}
	host, _, splitErr := net.SplitHostPort(from.String())
	if splitErr != nil {
		host = from.String()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	what := host + " " + err.Error()
	if at, ok := r.last[what]; ok && now.Sub(at) < refusalsApart {
		return
	}
	if len(r.last) >= mostRefusals {
		clear(r.last)
	}
	r.last[what] = now
	r.log(slog.LevelWarn, "a connection was refused", "from", host, "err", err)
}

// lingerFor bounds how long a refused client may take to read why.
const lingerFor = time.Second

// lingering is a connection that, unless it was accepted, is closed only once the client has
// closed it, or had the time to. In TLS 1.3 a client has sent its first request before the
// server judges its certificate. Closing with that unread resets the connection, and
// the client may see the reset instead of the reason.
type lingering struct {
	net.Conn
	accepted bool // set before another goroutine has the connection
}

func (l *lingering) Close() error {
	if half, ok := l.Conn.(interface{ CloseWrite() error }); ok && !l.accepted && half.CloseWrite() == nil {
		_ = l.Conn.SetReadDeadline(time.Now().Add(lingerFor))
		_, _ = io.Copy(io.Discard, l.Conn) // ends with the client or the deadline; both are fine
	}
	return l.Conn.Close()
}

// clientCredentials verify servers with the files as they are at each handshake.
type clientCredentials struct {
	files *files
	name  string // empty: the host that is dialled
}

func (c *clientCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if c.name != "" {
		authority = c.name
	}
	conn, info, err := credentials.NewTLS(c.files.latest().client).ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, fmt.Errorf("TLS with %s, expected to be %s: %w", raw.RemoteAddr(), authority, err)
	}
	return conn, info, nil
}

func (c *clientCredentials) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, errors.New("BUG: credentials of a client were given to a server")
}

// Info has the name, which gRPC then takes for the :authority of requests.
func (c *clientCredentials) Info() credentials.ProtocolInfo {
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

// plainCredentials are plaintext. A server with TLS closes such a connection without a word, and
// "EOF" would not tell what is wrong.
type plainCredentials struct {
	credentials.TransportCredentials
}

func (c plainCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &unanswered{Conn: conn}, info, nil
}

func (c plainCredentials) Clone() credentials.TransportCredentials {
	return plainCredentials{c.TransportCredentials.Clone()}
}

// unanswered is a connection that explains itself if it ends before the server said anything.
type unanswered struct {
	net.Conn
	heard bool // of the one goroutine that reads
}

func (u *unanswered) Read(p []byte) (int, error) {
	n, err := u.Conn.Read(p)
	if n > 0 {
		u.heard = true
	}
	if err != nil && !u.heard {
		err = fmt.Errorf("%w before a first byte from %s (plaintext was tried: does it want TLS?)", err, u.RemoteAddr())
	}
	return n, err
}
