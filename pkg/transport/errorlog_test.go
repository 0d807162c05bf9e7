package transport

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestHTTPErrorLogIsLimited(t *testing.T) {
	var out bytes.Buffer
	errorLog := NewHTTPErrorLog(slog.New(slog.NewTextHandler(&out, nil)))
	long := strings.Repeat("x", 50_000)
	// The limiter treats these lines as one message. The client's words "panic serving" must not exempt them.
	for port := range 10 {
		errorLog.Printf("http: TLS handshake error from 10.0.0.1:%d: panic serving %s", port, long)
	}
	require.Equal(t, 1, strings.Count(out.String(), "\n"))
	require.Less(t, out.Len(), 2000)
	errorLog.Printf("http2: panic serving 10.0.0.1:1: %s", long)
	require.Contains(t, out.String(), long)
}
