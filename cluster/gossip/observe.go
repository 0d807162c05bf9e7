package gossip

import (
	"context"
	"log"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// register exposes the list as metrics. reg may be nil.
func (g *Gossip) register(reg prometheus.Registerer) {
	g.bad = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "varve_gossip_bad_members_total",
		Help: "Times that what a member says about itself could not be understood.",
	})
	if reg == nil {
		return
	}
	count := func(name, help string, is func(*Member) bool) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			n, members := 0, g.Snapshot().Members
			for i := range members {
				if is(&members[i]) {
					n++
				}
			}
			return float64(n)
		})
	}
	reg.MustRegister(g.bad,
		count("varve_gossip_members", "Members that answer, this one included.", func(m *Member) bool { return m.Alive }),
		count("varve_gossip_members_lost", "Members that do not answer and did not say that they leave.", func(m *Member) bool { return !m.Alive }))
}

// memberlistLogger hands memberlist's lines on with their level: "[WARN] memberlist: ...". Of faults
// that come again and again, as those of a stranger who knocks each second, some are left out.
func memberlistLogger(l *slog.Logger, said *sayings, now func() time.Time) *log.Logger {
	return log.New(lines{l, said, now}, "", 0)
}

type lines struct {
	log  *slog.Logger
	said *sayings
	now  func() time.Time
}

func (w lines) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	level := slog.LevelInfo
	for prefix, l := range map[string]slog.Level{"[ERR] ": slog.LevelWarn, "[WARN] ": slog.LevelInfo, "[INFO] ": slog.LevelDebug, "[DEBUG] ": slog.LevelDebug} {
		if rest, ok := strings.CutPrefix(text, prefix); ok {
			text, level = rest, l
		}
	}
	if level >= slog.LevelWarn && !w.said.again(withoutPort(text), w.now()) {
		return len(line), nil
	}
	w.log.Log(context.Background(), level, strings.TrimPrefix(text, "memberlist: "))
	return len(line), nil
}

// withoutPort cuts the port off from a line that ends in an address: each connection has another.
func withoutPort(text string) string {
	if i := strings.LastIndex(text, " from="); i >= 0 {
		if j := strings.LastIndexByte(text[i:], ':'); j >= 0 {
			return text[:i+j]
		}
	}
	return text
}

// sayings remembers what was said a short while ago.
type sayings struct {
	mu   sync.Mutex // guards last
	last map[string]time.Time
}

// Each thing is said once in sayingsApart, and no more things than mostSayings are remembered.
const (
	sayingsApart = time.Minute
	mostSayings  = 1000
)

func newSayings() *sayings { return &sayings{last: map[string]time.Time{}} }

// again tells whether what is to be said now.
func (s *sayings) again(what string, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if at, ok := s.last[what]; ok && now.Sub(at) < sayingsApart {
		return false
	}
	if len(s.last) >= mostSayings {
		clear(s.last)
	}
	s.last[what] = now
	return true
}
