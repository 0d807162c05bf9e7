// Package web serves the web UI, which "make build" builds from src into dist. The files contain no data: the browser
// gets that from the HTTP API, with the user's credential.
package web

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"embed"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"strings"
	"time"

	"github.com/klauspost/compress/gzhttp"
)

//go:embed all:dist
var dist embed.FS

// contentSecurityPolicy allows only the UI's own files and API, and no inline scripts, styles or HTML from strings.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; " +
	"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; " +
	"require-trusted-types-for 'script'"

const runbook = "guides/gpu-alerts.md"

const notBuiltPage = `<!doctype html>
<html lang="en"><meta name="color-scheme" content="light dark"><title>Varve</title>
<h1>Varve is running without its web UI</h1>
<p>To build the UI, install <a href="https://nodejs.org">Node.js</a> 26 or later, and run <code>make build</code>.</p>
<p>The API works without it. Send samples to <code>/api/v1/write</code>, and add this address to Grafana as a
Prometheus data source.</p>
</html>
`

// Patterns returns the http.ServeMux patterns that Handler serves. Pages are all in one directory and use relative
// URLs, so they work under any path prefix.
func Patterns() []string {
	return []string{
		"/{$}", "/node", "/gpu", "/workload", "/team", "/capacity", "/suspects", "/graph", "/alerts", "/status",
		"/failure", "/inventory", "/jobs", "/runbook", "/docs/{page...}", "/assets/{file}",
	}
}

// Handler serves the embedded UI or, if it was not built, a page that says how to build it. docs has the Markdown files
// that the UI shows as the runbook.
func Handler(docs fs.FS) http.Handler { return newHandler(dist, docs) }

func newHandler(files, docs fs.FS) http.Handler {
	return gzhttp.GzipHandler(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet && r.Method != http.MethodHead {
			w.Header().Set("Allow", "GET, HEAD")
			http.Error(w, "method not allowed", http.StatusMethodNotAllowed)
			return
		}
		from, name := locate(r, files, docs)
		content, err := fs.ReadFile(from, name)
		if err != nil {
			if name != "dist/index.html" {
				http.NotFound(w, r)
				return
			}
			content = []byte(notBuiltPage)
		}

		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		if path.Ext(name) == ".md" {
			h.Set("Content-Type", "text/plain; charset=utf-8") // Browsers would download text/markdown.
		}
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "same-origin")
		h.Set("Cache-Control", "no-cache")
		h.Set("ETag", fmt.Sprintf(`W/"%x"`, sha256.Sum256(content)))
		http.ServeContent(w, r, path.Base(name), time.Time{}, bytes.NewReader(content))
	}))
}

// locate returns the file that answers a request. All pages of the UI share index.html.
func locate(r *http.Request, files, docs fs.FS) (from fs.FS, name string) {
	if page := r.PathValue("page"); page != "" {
		return docs, page
	}
	name = "dist/" + cmp.Or(r.PathValue("file"), "index.html")
	if _, err := fs.Stat(files, name); err != nil && strings.HasSuffix(r.Pattern, "/runbook") {
		return docs, runbook // The links in alerts must work without the UI too.
	}
	return files, name
}
