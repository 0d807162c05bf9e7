package auth

import (
	"cmp"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"strings"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
)

// reject logs a denial and responds with it. The client sees the message of err.
func (g *Guard) reject(w http.ResponseWriter, r *http.Request, p *Principal, err error) {
	status := httpapi.StatusOf(err)
	g.denied.WithLabelValues(strconv.Itoa(status.Code)).Inc()

	// With separate rate limits, a flood of anonymous requests cannot hide the denials of known credentials.
	limiter := g.logKnown
	if p == g.anonymous {
		limiter = g.logAnonymous
	}
	if limiter.AllowN(g.cfg.Now(), 1) {
		g.audit("denied request", r, p, "tenant", clip(r.Header.Get(tenant.Header)),
			"status", status.Code, "reason", err.Error())
	}

	if status == httpapi.Unauthorized {
		w.Header()["Www-Authenticate"] = []string{`Basic realm="Varve"`, `Bearer realm="Varve"`}
		if r.Header.Get("X-Requested-With") != "" { // A browser would answer Basic with its own dialog, over the web UI's.
			w.Header().Set("Www-Authenticate", `Bearer realm="Varve"`)
		}
	}
	httpapi.WriteError(w, err)
}

// serveAudited calls h and logs the request with its outcome. The status is 0 if h panics.
func (g *Guard) serveAudited(w http.ResponseWriter, r *http.Request, h http.Handler) {
	recorder := &statusRecorder{ResponseWriter: w}
	defer func() {
		params := r.Form // What the handler has parsed, including the body.
		if params == nil {
			params = r.URL.Query()
		}
		g.audit("administrative request", r, FromContext(r.Context()),
			"tenant", strings.Join(tenant.AllFromContext(r.Context()), "|"),
			"params", fmt.Sprintf("%.65536s", fmt.Sprintf("%q", params)), "status", recorder.code)
	}()
	h.ServeHTTP(recorder, r)
	recorder.code = cmp.Or(recorder.code, http.StatusOK)
}

type statusRecorder struct {
	http.ResponseWriter
	code int
}

func (s *statusRecorder) WriteHeader(code int) {
	s.code = code
	s.ResponseWriter.WriteHeader(code)
}

// Unwrap lets an http.ResponseController reach the connection.
func (s *statusRecorder) Unwrap() http.ResponseWriter { return s.ResponseWriter }

// audit logs a request whatever the log level. The credential is empty for anonymous requests.
func (g *Guard) audit(message string, r *http.Request, p *Principal, args ...any) {
	record := slog.NewRecord(g.cfg.Now(), slog.LevelInfo, message, 0)
	record.Add("credential", p.Name, "client", r.RemoteAddr, "method", clip(r.Method), "path", clip(r.URL.Path))
	record.Add(args...)
	// Calling the handler directly bypasses the logger's check of the level.
	_ = g.cfg.Logger.Handler().Handle(r.Context(), record) // There is nowhere to report a failure to log.
}

// clip shortens text that a client has sent to a length that is safe to log.
func clip(text string) string { return fmt.Sprintf("%.256s", text) }
