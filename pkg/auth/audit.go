package auth

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strconv"
	"strings"

	"github.com/varvedb/varve/pkg/tenant"
)

// denial is the reason why a request is rejected. The client sees the message.
type denial struct {
	code    int
	message string
}

func (d *denial) Error() string { return d.message }

func deny(code int, format string, args ...any) error {
	return &denial{code: code, message: fmt.Sprintf(format, args...)}
}

// reject logs a denial and responds with it, in the format of the Prometheus API.
func (g *Guard) reject(w http.ResponseWriter, r *http.Request, p *Principal, err error) {
	d := &denial{code: http.StatusInternalServerError}
	errors.As(err, &d) // Any other error stays a 500 without a message.
	g.denied.WithLabelValues(strconv.Itoa(d.code)).Inc()

	// With separate rate limits, a flood of anonymous requests cannot hide the denials of known credentials.
	limiter := g.logKnown
	if p == g.anonymous {
		limiter = g.logAnonymous
	}
	if limiter.AllowN(g.cfg.Now(), 1) {
		g.audit("denied request", r, p, "tenant", clip(r.Header.Get(tenant.Header)), "status", d.code, "reason", d.message)
	}

	errorType := "forbidden"
	switch d.code {
	case http.StatusBadRequest:
		errorType = "bad_data"
	case http.StatusServiceUnavailable:
		errorType = "unavailable"
	case http.StatusUnauthorized:
		errorType = "unauthorized"
		w.Header()["Www-Authenticate"] = []string{`Basic realm="Varve"`, `Bearer realm="Varve"`}
		if r.Header.Get("X-Requested-With") != "" { // A browser would answer Basic with its own dialog, over the web UI's.
			w.Header().Set("Www-Authenticate", `Bearer realm="Varve"`)
		}
	}
	WriteError(w, d.code, errorType, d.message)
}

// WriteError responds with an error in the format of the Prometheus API.
func WriteError(w http.ResponseWriter, code int, errorType, message string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	// This fails only if the client disconnected.
	_ = json.NewEncoder(w).Encode(map[string]string{"status": "error", "errorType": errorType, "error": message})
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
