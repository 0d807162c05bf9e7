package gossip

import (
	"context"
	"log/slog"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/varvedb/varve/pkg/transport"
)

func (g *Gossip) registerMetrics(reg prometheus.Registerer) {
	factory := promauto.With(reg)
	g.invalidMessages = factory.NewCounter(prometheus.CounterOpts{
		Name: "varve_gossip_invalid_members_total",
		Help: "Total number of gossip messages with invalid member metadata.",
	})
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_gossip_members", Help: "Number of live members, including this one.",
	}, func() float64 { return float64(g.Membership().count(true)) })
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "varve_gossip_members_unreachable", Help: "Number of members that stopped responding without leaving.",
	}, func() float64 { return float64(g.Membership().count(false)) })
}

// memberlistLevels demotes memberlist's log lines by one level, because it logs routine peer failures as errors.
var memberlistLevels = map[string]slog.Level{
	"[ERR] ": slog.LevelWarn, "[WARN] ": slog.LevelInfo, "[INFO] ": slog.LevelDebug, "[DEBUG] ": slog.LevelDebug,
}

// logWriter forwards memberlist's log lines to a slog.Logger and rate-limits repeated errors.
type logWriter struct {
	log     *slog.Logger
	limiter *transport.LogLimiter
	now     func() time.Time
}

func (w logWriter) Write(line []byte) (int, error) {
	text := strings.TrimSpace(string(line))
	level := slog.LevelInfo
	for prefix, l := range memberlistLevels {
		if rest, ok := strings.CutPrefix(text, prefix); ok {
			text = rest
			level = l
		}
	}
	if level < slog.LevelInfo || w.limiter.Allow(text, w.now()) {
		w.log.Log(context.Background(), level, transport.TruncateLog(strings.TrimPrefix(text, "memberlist: ")))
	}
	return len(line), nil
}
