package transport

import (
	"crypto/tls"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHTTPServerConfig(t *testing.T) {
	ca, otherCA := newAuthority(t, "trusted"), newAuthority(t, "untrusted")
	config, err := ca.member().HTTPServerConfig()
	require.NoError(t, err)
	l, err := tls.Listen("tcp", "127.0.0.1:0", config)
	require.NoError(t, err)
	s := &http.Server{
		ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprint(w, r.Proto, " verified=", len(r.TLS.VerifiedChains))
		}),
	}
	go s.Serve(l) //nolint:errcheck // Serve returns an error when the test closes the server.
	defer s.Close()
	get := func(client TLS) string {
		client.CAFile = ca.file
		c, err := loadConfigs(client)
		require.NoError(t, err)
		transport := &http.Transport{TLSClientConfig: c.client, ForceAttemptHTTP2: true}
		defer transport.CloseIdleConnections()
		resp, err := (&http.Client{Transport: transport}).Get("https://" + l.Addr().String())
		if err != nil {
			return "failed"
		}
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return string(body)
	}
	// A client certificate is optional, but one that is presented must be trusted.
	require.Equal(t, "HTTP/2.0 verified=1", get(ca.member()))
	require.Equal(t, "HTTP/2.0 verified=0", get(TLS{}))
	require.Equal(t, "failed", get(otherCA.member()))

	_, err = TLS{CAFile: ca.file}.HTTPServerConfig()
	require.ErrorContains(t, err, "needs a certificate")
}
