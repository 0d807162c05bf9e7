package transport

import (
	"bytes"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/pkg/leaks"
)

func TestMain(m *testing.M) { leaks.Main(m) }

// serve starts a gRPC server and returns its address.
func serve(t *testing.T, m TLS) string { return serveAfter(t, m, 0) }

// serveAfter is like serve, but until the delay has passed, only the kernel accepts connections.
func serveAfter(t *testing.T, m TLS, delay time.Duration) string {
	options, err := ServerOptions(m)
	require.NoError(t, err)
	server := grpc.NewServer(options...)
	healthpb.RegisterHealthServer(server, health.NewServer())
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan error, 1)
	time.AfterFunc(delay, func() { done <- server.Serve(l) })
	t.Cleanup(func() {
		server.Stop()
		require.NoError(t, <-done)
	})
	return l.Addr().String()
}

// probe makes a call on a new connection and returns the server certificate's serial number.
func probe(t *testing.T, m TLS, target string) (string, error) {
	options, err := DialOptions(m)
	require.NoError(t, err)
	conn, err := grpc.NewClient(target, options...)
	require.NoError(t, err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var server peer.Peer
	_, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&server))
	if err != nil {
		return "", err
	}
	if info, ok := server.AuthInfo.(credentials.TLSInfo); ok {
		require.EqualValues(t, tls.VersionTLS13, info.State.Version)
		return info.State.PeerCertificates[0].SerialNumber.String(), nil
	}
	return "", nil
}

func TestHandshakeWithBusyPeer(t *testing.T) {
	t.Parallel()
	member := withSecrets(t, randomSecret(32))
	// The delay exceeds dialTimeout, which must apply only to the TCP connection, and is below handshakeTimeout.
	_, err := probe(t, member, serveAfter(t, member, 3*time.Second))
	require.NoError(t, err)
}

func TestHandshake(t *testing.T) {
	ca := newAuthority(t, "trusted")
	member := ca.member("varve.internal")
	named := member
	named.ServerName = "varve.internal"
	nameOnly := ca.member("varve.internal")
	for _, c := range []struct {
		name           string
		server, client TLS
		encrypted      bool
	}{
		{"plaintext", TLS{}, TLS{}, false},
		{"mTLS with IP address", member, ca.member(), true},
		{"mTLS with shared server name", named, named, true},
		{"mTLS ignores client names", member, nameOnly, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			serial, err := probe(t, c.client, serve(t, c.server))
			require.NoError(t, err)
			require.Equal(t, c.encrypted, serial != "")
		})
	}
}

func TestHandshakeErrors(t *testing.T) {
	ca, otherCA := newAuthority(t, "trusted"), newAuthority(t, "untrusted")
	member, untrusted := ca.member("varve.internal"), otherCA.member("varve.internal")
	trusting := untrusted // trusts the server, but presents an untrusted certificate
	trusting.CAFile = ca.file
	expired := ca.member()
	ca.issue(expired, -time.Hour)
	misnamed := member
	misnamed.ServerName = "other.internal"
	for _, c := range []struct {
		name           string
		server, client TLS
		want           []string
	}{
		{"untrusted client", member, trusting, []string{"unknown certificate authority"}},
		{"expired client certificate", member, expired, []string{"expired certificate"}},
		{"plaintext client", member, TLS{}, nil},
		{"untrusted server", untrusted, member, []string{"signed by unknown authority", "127.0.0.1"}},
		{"server name mismatch", member, misnamed, []string{"valid for varve.internal, not other.internal"}},
		{"expired server certificate", expired, member, []string{"has expired"}},
		{"plaintext server", TLS{}, member, []string{"does not look like a TLS handshake"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			address := serve(t, c.server)
			for range 5 { // Repeat, because the close of the connection could overtake the TLS alert with the reason.
				_, err := probe(t, c.client, address)
				require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
				for _, want := range c.want {
					require.ErrorContains(t, err, want)
				}
			}
		})
	}
}

func TestHandshakeErrorsLogged(t *testing.T) {
	ca, otherCA := newAuthority(t, "trusted"), newAuthority(t, "untrusted")
	var log logBuffer
	server := ca.member()
	server.Log = slog.New(slog.NewTextHandler(&log, nil))
	address := serve(t, server)
	untrusted := otherCA.member()
	untrusted.CAFile = ca.file
	for range 3 {
		_, err := probe(t, untrusted, address)
		require.Error(t, err)
	}
	eventually(t, func() bool { return log.count("certificate signed by unknown authority") > 0 })
	conn, err := net.Dial("tcp", address) // a TCP health check must not be logged
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	_, err = probe(t, TLS{}, address)
	require.Error(t, err)
	eventually(t, func() bool { return log.count("does not look like a TLS handshake") > 0 })
	require.Equal(t, 2, log.count("rejected TLS connection"), "each reason must be logged once")
	require.Equal(t, 2, log.count("from=127.0.0.1"))
}

func TestHostnameMismatch(t *testing.T) {
	ca := newAuthority(t, "trusted")
	member := ca.member("varve.internal")
	_, port, err := net.SplitHostPort(serve(t, member))
	require.NoError(t, err)
	_, err = probe(t, member, "passthrough:///localhost:"+port)
	require.ErrorContains(t, err, "valid for varve.internal, not localhost")
}

func TestMinTLSVersion(t *testing.T) {
	ca := newAuthority(t, "trusted")
	member := ca.member()
	address := serve(t, member)
	pool, err := readCAs(ca.file)
	require.NoError(t, err)
	outdated := &tls.Config{RootCAs: pool, MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS12}
	_, err = tls.Dial("tcp", address, outdated)
	require.ErrorContains(t, err, "protocol version")
}

// logBuffer captures logs from concurrent goroutines.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logBuffer) count(s string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), s)
}

func TestRenewalWithoutRestart(t *testing.T) {
	t.Parallel() // It waits for several reload intervals.
	old, next := newAuthority(t, "old"), newAuthority(t, "next")
	var log logBuffer
	server, client := old.member(), old.member()
	server.Log = slog.New(slog.NewTextHandler(&log, nil))
	// Use separate CA files, as on separate hosts.
	for _, m := range []*TLS{&server, &client} {
		m.CAFile = filepath.Join(t.TempDir(), "ca.pem")
		copyFiles(t, m.CAFile, old.file)
	}
	address := serve(t, server)
	first, err := probe(t, client, address)
	require.NoError(t, err)

	t.Log("renew with the same CA")
	old.issue(server, time.Hour)
	var second string
	eventually(t, func() bool {
		second, err = probe(t, client, address)
		require.NoError(t, err)
		return second != first
	})

	t.Log("partial renewal keeps the old certificate and logs once")
	key, err := os.ReadFile(server.KeyFile)
	require.NoError(t, err)
	copyFiles(t, server.KeyFile, client.KeyFile)
	eventually(t, func() bool {
		serial, err := probe(t, client, address)
		require.NoError(t, err)
		require.Equal(t, second, serial)
		return log.count("failed to reload") > 0
	})
	time.Sleep(reloadInterval + 100*time.Millisecond)
	_, err = probe(t, client, address)
	require.NoError(t, err)
	require.Equal(t, 1, log.count("failed to reload"))
	require.Equal(t, 1, log.count(server.KeyFile))
	write(t, server.KeyFile, key)

	t.Log("rotate the CA: trust both, reissue certificates, drop the old CA")
	copyFiles(t, server.CAFile, old.file, next.file)
	copyFiles(t, client.CAFile, old.file, next.file)
	// newcomer trusts only the next CA, so it rejects the server's old certificate until it is given both CAs.
	newcomer := next.member()
	eventually(t, func() bool {
		_, err := probe(t, newcomer, address)
		return err != nil && strings.Contains(err.Error(), "unknown authority")
	})
	newcomer.CAFile = client.CAFile
	eventually(t, func() bool {
		_, err := probe(t, newcomer, address)
		return err == nil
	})
	_, err = probe(t, client, address)
	require.NoError(t, err)
	next.issue(server, time.Hour)
	copyFiles(t, server.CAFile, next.file)
	eventually(t, func() bool {
		_, err := probe(t, client, address)
		return err != nil && strings.Contains(err.Error(), "unknown certificate authority")
	})
	next.issue(client, time.Hour)
	_, err = probe(t, client, address)
	require.NoError(t, err)
}

// An existing gRPC client must pick up renewed TLS files when it reconnects.
func TestClientRenewal(t *testing.T) {
	t.Parallel() // It waits for the reload interval.
	old, next := newAuthority(t, "old"), newAuthority(t, "next")
	client, server := old.member(), next.member()
	client.CAFile = filepath.Join(t.TempDir(), "ca.pem")
	copyFiles(t, client.CAFile, old.file)
	options, err := DialOptions(client)
	require.NoError(t, err)
	conn, err := grpc.NewClient(serve(t, server), options...)
	require.NoError(t, err)
	defer conn.Close()
	check := func() error {
		_, err := healthpb.NewHealthClient(conn).Check(context.Background(), &healthpb.HealthCheckRequest{})
		return err
	}
	require.ErrorContains(t, check(), "unknown authority")
	next.issue(client, time.Hour)
	copyFiles(t, client.CAFile, next.file)
	eventually(t, func() bool { return check() == nil })
}

func TestLargeMessages(t *testing.T) {
	ca := newAuthority(t, "trusted")
	m := ca.member()
	options, err := DialOptions(m)
	require.NoError(t, err)
	conn, err := grpc.NewClient(serve(t, m), options...)
	require.NoError(t, err)
	defer conn.Close()
	client := healthpb.NewHealthClient(conn)
	// NotFound proves that the server read the whole message.
	_, err = client.Check(context.Background(), &healthpb.HealthCheckRequest{Service: strings.Repeat("x", 32<<20)})
	require.Equal(t, codes.NotFound, status.Code(err), "%.200v", err)
	tooLarge := strings.Repeat("x", MaxMessage+1)
	_, err = client.Check(context.Background(), &healthpb.HealthCheckRequest{Service: tooLarge})
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%.200v", err)
}

func TestValidate(t *testing.T) {
	ca := newAuthority(t, "trusted")
	good, other := ca.member(), ca.member()
	dir := t.TempDir()
	file := func(name string, content ...[]byte) string {
		name = filepath.Join(dir, name)
		write(t, name, bytes.Join(content, nil))
		return name
	}
	caPEM := encode("CERTIFICATE", ca.cert.Raw)
	cert, key := good.CertFile, good.KeyFile
	twoCAs := file("two.pem", caPEM, []byte("# a comment\n"), caPEM)
	emptyCA := file("empty.pem", []byte("not PEM"))
	truncatedCA := file("cut.pem", caPEM, caPEM[:100])
	truncatedInMiddle := file("gap.pem", caPEM, caPEM[:100], []byte("\n"), caPEM)
	malformedCA := file("junk.pem", encode("CERTIFICATE", []byte("junk")))
	files := func(cert, key, ca string) TLS { return TLS{CertFile: cert, KeyFile: key, CAFile: ca} }
	incomplete := []string{"needs a certificate, a key and a CA"}
	for _, c := range []struct {
		name string
		tls  TLS
		want []string // nil if valid
	}{
		{"plaintext", TLS{}, nil},
		{"mutual TLS", good, nil},
		{"several CAs", files(cert, key, twoCAs), nil},
		{"no CA", files(cert, key, ""), incomplete},
		{"no key", files(cert, "", ca.file), incomplete},
		{"no certificate", files("", key, ca.file), incomplete},
		{"only a server name", TLS{ServerName: "varve"}, incomplete},
		{"missing certificate", files("/no.crt", key, ca.file), []string{"load TLS certificate", "open /no.crt"}},
		{"missing key", files(cert, "/no.key", ca.file), []string{"load TLS certificate", "open /no.key"}},
		{"mismatched key", files(cert, other.KeyFile, ca.file), []string{other.KeyFile, "does not match"}},
		{"missing CA file", files(cert, key, "/no.pem"), []string{"read TLS CA file", "/no.pem"}},
		{"empty CA file", files(cert, key, emptyCA), []string{"empty.pem", "no certificates found"}},
		{"key in CA file", files(cert, key, key), []string{key, "PRIVATE KEY"}},
		{"truncated CA file", files(cert, key, truncatedCA), []string{"cut.pem", "after certificate 1"}},
		{"truncated CA between others", files(cert, key, truncatedInMiddle), []string{"after certificate 1"}},
		{"malformed CA", files(cert, key, malformedCA), []string{"junk.pem", "certificate 1"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := c.tls.Validate()
			if c.want == nil {
				require.NoError(t, err)
				return
			}
			for _, want := range c.want {
				require.ErrorContains(t, err, want)
			}
			_, err = ServerOptions(c.tls)
			require.Error(t, err)
			_, err = DialOptions(c.tls)
			require.Error(t, err)
		})
	}
}

func copyFiles(t *testing.T, to string, from ...string) {
	var all []byte
	for _, name := range from {
		content, err := os.ReadFile(name)
		require.NoError(t, err)
		all = append(all, content...)
	}
	write(t, to, all)
}

func eventually(t *testing.T, ok func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for !ok() {
		require.True(t, time.Now().Before(deadline), "condition not met within a minute")
		time.Sleep(100 * time.Millisecond)
	}
}
