// Package loglimit keeps unauthenticated clients from filling the log with the errors that they cause.
package loglimit

import (
	"fmt"
	"regexp"
	"sync"
	"time"
)

const (
	interval    = time.Minute
	maxMessages = 100  // distinct ones in each interval
	maxRunes    = 1024 // of a message, which can quote what a client has sent
)

// Limiter admits each distinct message once a minute, and at most 100 of them. Messages that differ only in port
// numbers are equal. The zero value is ready to use, and is safe for concurrent use.
type Limiter struct {
	mu    sync.Mutex
	since time.Time
	seen  map[string]bool
}

var port = regexp.MustCompile(`([\d\]]):\d+`)

// Cut shortens a message to a length that is safe to log.
func Cut(message string) string { return fmt.Sprintf("%.*s", maxRunes, message) }

// Allow reports whether message may be logged.
func (l *Limiter) Allow(message string, now time.Time) bool {
	key := port.ReplaceAllString(Cut(message), "$1")
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.seen == nil || now.Sub(l.since) >= interval {
		l.since, l.seen = now, map[string]bool{}
	}
	if l.seen[key] || len(l.seen) == maxMessages {
		return false
	}
	l.seen[key] = true
	return true
}
