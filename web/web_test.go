package web

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestHandler(t *testing.T) {
	built := fstest.MapFS{"dist/index.html": {Data: []byte("shell")}, "dist/main.js": {Data: []byte("code")}}
	docs := fstest.MapFS{"guides/gpu-alerts.md": {Data: []byte("# Alerts")}}
	send := func(files fstest.MapFS, method, target, etag string) *httptest.ResponseRecorder {
		mux := http.NewServeMux()
		for _, pattern := range Patterns() {
			mux.Handle(pattern, newHandler(files, docs))
		}
		r := httptest.NewRequest(method, target, nil)
		w := httptest.NewRecorder()
		r.Header.Set("If-None-Match", etag)
		mux.ServeHTTP(w, r)
		return w
	}
	for _, c := range []struct {
		files             fstest.MapFS
		target, typ, body string
	}{
		{built, "/", "text/html", "shell"},
		{built, "/graph?g0.expr=up", "text/html", "shell"},
		{built, "/assets/main.js", "javascript", "code"},
		// With nil files, the UI has not been built. Pages then say how to build it, but the runbook is served as text.
		{nil, "/gpu", "text/html", "Node.js"},
		{built, "/runbook", "text/html", "shell"},
		{built, "/docs/guides/gpu-alerts.md", "text/plain", "# Alerts"},
		{nil, "/runbook", "text/plain", "# Alerts"},
	} {
		w := send(c.files, "GET", c.target, "")
		require.Equal(t, 200, w.Code, c.target)
		require.Contains(t, w.Header().Get("Content-Type"), c.typ)
		require.Contains(t, w.Header().Get("Content-Security-Policy"), "default-src 'none'")
		require.Contains(t, w.Body.String(), c.body)
		require.Equal(t, 304, send(c.files, "GET", c.target, w.Header().Get("ETag")).Code)
	}
	require.Equal(t, 404, send(built, "GET", "/assets/other.js", "").Code)
	require.Equal(t, 404, send(built, "GET", "/docs/guides", "").Code)
	require.Equal(t, 405, send(built, "POST", "/", "").Code, "a misdirected write must not appear to succeed")
}
