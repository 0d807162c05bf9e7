package transport

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// passwordHash is the minimum-cost bcrypt hash of "geheim".
const passwordHash = "$2a$04$FXAZ4kB0UpgqGmdsZVLFNe7O21ytfApFTHNVR43RjbQPiUl5nPUVW"

func TestHTTP(t *testing.T) {
	ca := newAuthority(t, "trusted")
	m := ca.member()
	config := filepath.Join(t.TempDir(), "web.yml")
	write(t, config, fmt.Appendf(nil, `
tls_server_config: {cert_file: %s, key_file: %s}
basic_auth_users: {varve: %s}
`, m.CertFile, m.KeyFile, passwordHash))
	pool, err := readCAs(ca.file)
	require.NoError(t, err)

	get := func(url, user, password string) (int, string) {
		transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}
		defer transport.CloseIdleConnections()
		r, err := http.NewRequest(http.MethodGet, url, nil)
		require.NoError(t, err)
		if user != "" {
			r.SetBasicAuth(user, password)
		}
		resp, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Do(r)
		require.NoError(t, err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return resp.StatusCode, string(body)
	}

	plain, secured := serveHTTP(t, ""), serveHTTP(t, config)
	for name, c := range map[string]struct {
		url, user, password string
		code                int
		body                string
	}{
		"without a config":      {"http://" + plain, "", "", 200, "hello"},
		"with a password":       {"https://" + secured, "varve", "geheim", 200, "hello"},
		"with a wrong password": {"https://" + secured, "varve", "wrong", 401, "Unauthorized"},
		"with an unknown user":  {"https://" + secured, "unknown", "geheim", 401, "Unauthorized"},
		"without a password":    {"https://" + secured, "", "", 401, "Unauthorized"},
		"plaintext request":     {"http://" + secured, "varve", "geheim", 400, "HTTP request to an HTTPS server"},
	} {
		code, body := get(c.url, c.user, c.password)
		require.Equal(t, c.code, code, name)
		require.Contains(t, body, c.body, name)
	}
}

func serveHTTP(t *testing.T, config string) string {
	require.NoError(t, ValidateWeb(config))
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	quiet := slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)
	hello := func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "hello") }
	s := &http.Server{ErrorLog: quiet, Handler: http.HandlerFunc(hello)}
	done := make(chan error, 1)
	go func() { done <- ServeHTTP(l, s, config, slog.New(slog.DiscardHandler)) }()
	t.Cleanup(func() {
		require.NoError(t, s.Shutdown(context.Background()))
		require.ErrorIs(t, <-done, http.ErrServerClosed)
	})
	return l.Addr().String()
}

func TestHTTPClientCertificates(t *testing.T) {
	ca, otherCA := newAuthority(t, "trusted"), newAuthority(t, "untrusted")
	m := ca.member()
	config := filepath.Join(t.TempDir(), "web.yml")
	write(t, config, fmt.Appendf(nil, `
tls_server_config: {cert_file: %s, key_file: %s, client_ca_file: %s, client_auth_type: RequireAndVerifyClientCert}
`, m.CertFile, m.KeyFile, ca.file))
	address := serveHTTP(t, config)
	get := func(client TLS) error {
		client.CAFile = ca.file
		c, err := loadConfigs(client)
		require.NoError(t, err)
		transport := &http.Transport{TLSClientConfig: c.client}
		defer transport.CloseIdleConnections()
		resp, err := (&http.Client{Transport: transport, Timeout: time.Minute}).Get("https://" + address)
		if err == nil {
			resp.Body.Close()
		}
		return err
	}
	require.NoError(t, get(m))
	require.Error(t, get(TLS{}))
	require.Error(t, get(otherCA.member()))
}

func TestBadWebConfig(t *testing.T) {
	dir := t.TempDir()
	for name, c := range map[string]struct{ content, want string }{
		"unknown key":             {"tls: {}\n", "field tls not found"},
		"missing file":            {"tls_server_config: {cert_file: none.crt, key_file: none.key}\n", "none.crt"},
		"certificate without key": {"tls_server_config: {cert_file: none.crt}\n", "missing one of key or key_file"},
		"unhashed password":       {"basic_auth_users: {varve: geheim}\n", "bcrypt"},
	} {
		file := filepath.Join(dir, "web.yml")
		write(t, file, []byte(c.content))
		for _, err := range []error{ValidateWeb(file), serveInvalid(t, file)} {
			require.ErrorContains(t, err, file, name)
			require.ErrorContains(t, err, c.want, name)
		}
	}
	require.NoError(t, ValidateWeb(""))
	require.ErrorContains(t, ValidateWeb(filepath.Join(dir, "none.yml")), "none.yml")
}

// serveInvalid returns ServeHTTP's error and checks that it closed the listener.
func serveInvalid(t *testing.T, config string) error {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	err = ServeHTTP(l, &http.Server{}, config, slog.New(slog.DiscardHandler))
	_, acceptErr := l.Accept()
	require.ErrorIs(t, acceptErr, net.ErrClosed)
	return err
}
