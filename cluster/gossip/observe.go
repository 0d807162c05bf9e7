package gossip

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

func (g *Gossip) registerMetrics(reg prometheus.Registerer) {
	g.invalidMessages = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "varve_gossip_invalid_members_total",
		Help: "Total number of gossip messages with invalid member metadata.",
	})
	if reg == nil {
		return
	}
	count := func(name, help string, match func(*Member) bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			n, members := 0, g.Snapshot().Members
			for i := range members {
				if match(&members[i]) {
					n++
				}
			}
			return float64(n)
		})
	}
	reg.MustRegister(g.invalidMessages,
		count("varve_gossip_members", "Number of live members, including this one.",
			func(m *Member) bool { return m.Alive }),
		count("varve_gossip_members_unreachable", "Number of members that stopped responding without leaving.",
			func(m *Member) bool { return !m.Alive }))
}

// memberlistLevels demotes memberlist's log lines by one level, because it logs routine peer failures as errors.
var memberlistLevels = map[string]slog.Level{
	"[ERR] ": slog.LevelWarn, "[WARN] ": slog.LevelInfo, "[INFO] ": slog.LevelDebug, "[DEBUG] ": slog.LevelDebug,
}

// logWriter forwards memberlist's log lines to a slog.Logger and rate-limits repeated errors.
type logWriter struct {
	log     *slog.Logger
	limiter *logLimiter
	now     func() time.Time
}

func (w logWriter) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	level := slog.LevelInfo
	for prefix, l := range memberlistLevels {
		if rest, ok := strings.CutPrefix(text, prefix); ok {
			text, level = rest, l
		}
	}
	if level >= slog.LevelWarn && !w.limiter.allow(withoutPort(text), w.now()) {
		return len(line), nil
	}
	w.log.Log(context.Background(), level, strings.TrimPrefix(text, "memberlist: "))
	return len(line), nil
}

// withoutPort strips the ephemeral source port from a log line, so that repeated errors compare equal.
func withoutPort(text string) string {
	if i := strings.LastIndex(text, " from="); i >= 0 {
		if j := strings.LastIndexByte(text[i:], ':'); j >= 0 {
			return text[:i+j]
		}
	}
	return text
}

// logLimiter allows each distinct message once per logInterval.
type logLimiter struct {
	mu   sync.Mutex
	last map[string]time.Time
}

const (
	logInterval = time.Minute
	maxLogKeys  = 1000
)

func newLogLimiter() *logLimiter { return &logLimiter{last: map[string]time.Time{}} }

func (s *logLimiter) allow(key string, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at, ok := s.last[key]; ok && now.Sub(at) < logInterval {
		return false
	}
	if len(s.last) >= maxLogKeys {
		clear(s.last)
	}
	s.last[key] = now
	return true
}
