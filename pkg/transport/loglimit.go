package transport

import (
	"fmt"
	"log"
	"log/slog"
	"regexp"
	"strings"
	"sync"
	"time"
)

const (
	logInterval    = time.Minute
	maxLogMessages = 100  // distinct ones in each interval
	maxLogRunes    = 1024 // of a message, which can quote what a client has sent
)

// LogLimiter keeps unauthenticated clients from filling the log with the errors that they cause. It admits each
// distinct message once a minute, and at most 100 of them. Messages that differ only in port numbers are equal. The
// zero value is ready to use, and is safe for concurrent use.
type LogLimiter struct {
	mu    sync.Mutex
	since time.Time
	seen  map[string]bool
}

// portSuffix matches the port in "10.0.0.1:80" or "[::1]:80", and captures the last character of the address.
var portSuffix = regexp.MustCompile(`([\d\]]):\d+`)

// TruncateLog shortens a message to a length that is safe to log.
func TruncateLog(message string) string { return fmt.Sprintf("%.*s", maxLogRunes, message) }

// Allow reports whether message may be logged.
func (l *LogLimiter) Allow(message string, now time.Time) bool {
	key := portSuffix.ReplaceAllString(TruncateLog(message), "$1")
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.seen == nil || now.Sub(l.since) >= logInterval {
		l.since = now
		l.seen = map[string]bool{}
	}
	if l.seen[key] || len(l.seen) == maxLogMessages {
		return false
	}
	l.seen[key] = true
	return true
}

// NewHTTPErrorLog returns the ErrorLog of an http.Server. Any client can cause errors, so all but panics are
// rate-limited.
func NewHTTPErrorLog(out *slog.Logger) *log.Logger { return log.New(&httpErrorLog{log: out}, "", 0) }

type httpErrorLog struct {
	log     *slog.Logger
	limiter LogLimiter
}

func (l *httpErrorLog) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	// A panic is logged as "http: panic serving ...". Later in a line, the same words may come from a client.
	_, message, _ := strings.Cut(text, ": ")
	if strings.HasPrefix(message, "panic serving") {
		l.log.Error(text)
	} else if l.limiter.Allow(text, time.Now()) {
		l.log.Warn(TruncateLog(text))
	}
	return len(line), nil
}
