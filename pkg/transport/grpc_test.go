package wire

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

// serve runs a member's server and gives its address.
func serve(t *testing.T, m TLS) string {
	options, err := ServerOptions(m)
	require.NoError(t, err)
	server := grpc.NewServer(options...)
	healthpb.RegisterHealthServer(server, health.NewServer())
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- server.Serve(l) }()
	t.Cleanup(func() {
		server.Stop()
		require.NoError(t, <-done)
	})
	return l.Addr().String()
}

// ask makes a call over a new connection, and gives the serial number of the server's certificate.
func ask(t *testing.T, m TLS, target string) (string, error) {
	options, err := DialOptions(m)
	require.NoError(t, err)
	conn, err := grpc.NewClient(target, options...)
	require.NoError(t, err)
	defer conn.Close()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var server peer.Peer
	if _, err = healthpb.NewHealthClient(conn).Check(ctx, &healthpb.HealthCheckRequest{}, grpc.Peer(&server)); err != nil {
		return "", err
	}
	if info, ok := server.AuthInfo.(credentials.TLSInfo); ok {
		require.EqualValues(t, tls.VersionTLS13, info.State.Version)
		return info.State.PeerCertificates[0].SerialNumber.String(), nil
	}
	return "", nil
}

func TestMembersTalk(t *testing.T) {
	ca := newAuthority(t, "ours")
	member := ca.member("varve.internal")
	named := member
	named.ServerName = "varve.internal"
	nameOnly := ca.member("varve.internal")
	open := member
	open.CAFile = ""
	for name, c := range map[string]struct {
		server, client TLS
		encrypted      bool
	}{
		"in plaintext": {TLS{}, TLS{}, false},
		"by TLS, the client without a certificate":            {open, TLS{CAFile: ca.file}, true},
		"by mTLS, the address in the certificate":             {member, ca.member(), true},
		"by mTLS, the shared name in the certificate":         {named, named, true},
		"by mTLS, the client's certificate names other hosts": {member, nameOnly, true},
	} {
		t.Run(name, func(t *testing.T) {
			serial, err := ask(t, c.client, serve(t, c.server))
			require.NoError(t, err)
			require.Equal(t, c.encrypted, serial != "")
		})
	}
}

func TestRefusalsSayWhy(t *testing.T) {
	ours, theirs := newAuthority(t, "ours"), newAuthority(t, "theirs")
	member, stranger := ours.member("varve.internal"), theirs.member("varve.internal")
	trusting := stranger // shows its own certificate, and trusts our CA
	trusting.CAFile = ours.file
	expired := ours.member()
	ours.issue(expired, -time.Hour)
	misnamed := member
	misnamed.ServerName = "other.internal"
	for name, c := range map[string]struct {
		server, client TLS
		want           []string
	}{
		"a client without a certificate":          {member, TLS{CAFile: ours.file}, []string{"certificate required"}},
		"a client of another CA":                  {member, trusting, []string{"unknown certificate authority"}},
		"a client whose certificate has expired":  {member, expired, []string{"expired certificate"}},
		"a plaintext client":                      {member, TLS{}, []string{"plaintext was tried", "does it want TLS?"}},
		"a server of another CA":                  {stranger, member, []string{"signed by unknown authority", "127.0.0.1"}},
		"a server of another name":                {member, misnamed, []string{"valid for varve.internal, not other.internal"}},
		"a server whose certificate has expired":  {expired, member, []string{"has expired"}},
		"a plaintext server":                      {TLS{}, member, []string{"does not look like a TLS handshake"}},
		"a server that has not the system's CAs'": {member, TLS{CertFile: member.CertFile, KeyFile: member.KeyFile}, []string{"unknown authority"}},
	} {
		t.Run(name, func(t *testing.T) {
			address := serve(t, c.server)
			for range 5 { // the reason must not get lost in a race with the connection's end
				_, err := ask(t, c.client, address)
				require.Equal(t, codes.Unavailable, status.Code(err), "%v", err)
				for _, want := range c.want {
					require.ErrorContains(t, err, want)
				}
			}
		})
	}
}

func TestRefusalsAreLogged(t *testing.T) {
	ours, theirs := newAuthority(t, "ours"), newAuthority(t, "theirs")
	var log lines
	server := ours.member()
	server.Log = slog.New(slog.NewTextHandler(&log, nil))
	address := serve(t, server)
	stranger := theirs.member()
	stranger.CAFile = ours.file
	for range 3 {
		_, err := ask(t, stranger, address)
		require.Error(t, err)
	}
	eventually(t, func() bool { return log.count("certificate signed by unknown authority") > 0 })
	conn, err := net.Dial("tcp", address) // a look whether the port is open
	require.NoError(t, err)
	require.NoError(t, conn.Close())
	_, err = ask(t, TLS{CAFile: ours.file}, address)
	require.Error(t, err)
	eventually(t, func() bool { return log.count("client didn't provide a certificate") > 0 })
	require.Equal(t, 2, log.count("a connection was refused"), "each reason once")
	require.Equal(t, 2, log.count("from=127.0.0.1"))
}

func TestAnotherAddressIsRefused(t *testing.T) {
	ca := newAuthority(t, "ours")
	member := ca.member("varve.internal")
	_, port, err := net.SplitHostPort(serve(t, member))
	require.NoError(t, err)
	_, err = ask(t, member, "passthrough:///localhost:"+port)
	require.ErrorContains(t, err, "valid for varve.internal, not localhost")
}

func TestOldTLSIsRefused(t *testing.T) {
	ca := newAuthority(t, "ours")
	member := ca.member()
	address := serve(t, member)
	pool, err := readCAs(ca.file)
	require.NoError(t, err)
	_, err = tls.Dial("tcp", address, &tls.Config{RootCAs: pool, MinVersion: tls.VersionTLS10, MaxVersion: tls.VersionTLS11})
	require.ErrorContains(t, err, "protocol version")
}

// lines is a log to look into.
type lines struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *lines) count(s string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), s)
}

func TestRenewalWithoutRestart(t *testing.T) {
	old, next := newAuthority(t, "old"), newAuthority(t, "next")
	var log lines
	server, client := old.member(), old.member()
	server.Log = slog.New(slog.NewTextHandler(&log, nil))
	// Each has a CA file of its own, as members on different machines have.
	for _, m := range []*TLS{&server, &client} {
		m.CAFile = filepath.Join(t.TempDir(), "ca.pem")
		copyFiles(t, m.CAFile, old.file)
	}
	address := serve(t, server)
	first, err := ask(t, client, address)
	require.NoError(t, err)

	t.Log("a certificate of the same CA")
	old.issue(server, time.Hour)
	var second string
	eventually(t, func() bool {
		second, err = ask(t, client, address)
		require.NoError(t, err)
		return second != first
	})

	t.Log("half of a renewal: the former certificate goes on to be shown, and it is said once")
	key, err := os.ReadFile(server.KeyFile)
	require.NoError(t, err)
	copyFiles(t, server.KeyFile, client.KeyFile)
	eventually(t, func() bool {
		serial, err := ask(t, client, address)
		require.NoError(t, err)
		require.Equal(t, second, serial)
		return log.count("cannot be used") > 0
	})
	time.Sleep(checkEvery + 100*time.Millisecond)
	_, err = ask(t, client, address)
	require.NoError(t, err)
	require.Equal(t, 1, log.count("cannot be used"))
	require.Equal(t, 1, log.count(server.KeyFile))
	write(t, server.KeyFile, key)

	t.Log("another CA: first both are trusted, then the certificates change, then the old one goes")
	copyFiles(t, server.CAFile, old.file, next.file)
	copyFiles(t, client.CAFile, old.file, next.file)
	newcomer := next.member()
	eventually(t, func() bool {
		_, err := ask(t, newcomer, address)
		return err != nil && strings.Contains(err.Error(), "unknown authority")
	})
	newcomer.CAFile = client.CAFile
	eventually(t, func() bool { _, err := ask(t, newcomer, address); return err == nil })
	_, err = ask(t, client, address)
	require.NoError(t, err)
	next.issue(server, time.Hour)
	copyFiles(t, server.CAFile, next.file)
	eventually(t, func() bool {
		_, err := ask(t, client, address)
		return err != nil && strings.Contains(err.Error(), "unknown certificate authority")
	})
	next.issue(client, time.Hour)
	_, err = ask(t, client, address)
	require.NoError(t, err)
}

// TestRenewalOfAClient keeps one set of credentials, as a process does, over connections that are lost.
func TestRenewalOfAClient(t *testing.T) {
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
	ca := newAuthority(t, "ours")
	m := ca.member()
	options, err := DialOptions(m)
	require.NoError(t, err)
	conn, err := grpc.NewClient(serve(t, m), options...)
	require.NoError(t, err)
	defer conn.Close()
	client := healthpb.NewHealthClient(conn)
	// The service is not known, which the server says once it has read its whole name.
	_, err = client.Check(context.Background(), &healthpb.HealthCheckRequest{Service: strings.Repeat("x", 32<<20)})
	require.Equal(t, codes.NotFound, status.Code(err), "%.200v", err)
	_, err = client.Check(context.Background(), &healthpb.HealthCheckRequest{Service: strings.Repeat("x", MaxMessage+1)})
	require.Equal(t, codes.ResourceExhausted, status.Code(err), "%.200v", err)
}

func TestValidate(t *testing.T) {
	ca := newAuthority(t, "ours")
	good, other := ca.member(), ca.member()
	dir := t.TempDir()
	file := func(name string, content ...[]byte) string {
		name = filepath.Join(dir, name)
		write(t, name, bytes.Join(content, nil))
		return name
	}
	pemOf := encode("CERTIFICATE", ca.cert.Raw)
	for name, c := range map[string]struct {
		tls  TLS
		want []string // none: it is fine
	}{
		"nothing":                        {TLS{}, nil},
		"all":                            {good, nil},
		"a CA alone":                     {TLS{CAFile: ca.file}, nil},
		"several CAs":                    {TLS{CAFile: file("two.pem", pemOf, []byte("# a comment\n"), pemOf)}, nil},
		"a certificate without a key":    {TLS{CertFile: good.CertFile}, []string{good.CertFile, "no key file"}},
		"a key without a certificate":    {TLS{KeyFile: good.KeyFile, CAFile: ca.file}, []string{good.KeyFile, "no certificate file"}},
		"a name alone":                   {TLS{ServerName: "varve"}, []string{`"varve"`, "neither a certificate nor a CA"}},
		"a certificate that is missing":  {TLS{CertFile: "/none.crt", KeyFile: good.KeyFile}, []string{"read the certificate", "/none.crt"}},
		"a key that is missing":          {TLS{CertFile: good.CertFile, KeyFile: "/none.key"}, []string{"read the key", "/none.key"}},
		"another certificate's key":      {TLS{CertFile: good.CertFile, KeyFile: other.KeyFile}, []string{other.KeyFile, "does not match"}},
		"a CA file that is missing":      {TLS{CAFile: "/none.pem"}, []string{"read the CA file", "/none.pem"}},
		"a CA file without certificates": {TLS{CAFile: file("empty.pem", []byte("nothing here"))}, []string{"empty.pem", "no certificate in it"}},
		"a CA file with a key":           {TLS{CAFile: good.KeyFile}, []string{good.KeyFile, "PRIVATE KEY"}},
		"a CA file cut off":              {TLS{CAFile: file("cut.pem", pemOf, pemOf[:100])}, []string{"cut.pem", "follows certificate 1"}},
		"a CA that is no certificate":    {TLS{CAFile: file("junk.pem", encode("CERTIFICATE", []byte("junk")))}, []string{"junk.pem", "certificate 1"}},
	} {
		err := c.tls.Validate()
		if c.want == nil {
			require.NoError(t, err, name)
			continue
		}
		for _, want := range c.want {
			require.ErrorContains(t, err, want, name)
		}
		_, err = ServerOptions(c.tls)
		require.Error(t, err, name)
		_, err = DialOptions(c.tls)
		require.Error(t, err, name)
	}
	_, err := TLS{CAFile: ca.file}.ServerCredentials()
	require.ErrorContains(t, err, "a server needs a certificate")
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
	for until := time.Now().Add(time.Minute); !ok(); time.Sleep(100 * time.Millisecond) {
		require.True(t, time.Now().Before(until), "not within a minute")
	}
}
