package api

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/varvedb/varve/pkg/series"
)

// gate limits the number of concurrent requests. Its queue is bounded by wait time, not by length.
type gate struct {
	name     string
	slots    chan struct{}
	maxWait  time.Duration
	waiting  prometheus.Gauge
	rejected prometheus.Counter
}

func newGate(name string, slots int, maxWait time.Duration, m *metrics) *gate {
	return &gate{
		name:     name,
		slots:    make(chan struct{}, slots),
		maxWait:  maxWait,
		waiting:  m.waiting.WithLabelValues(name),
		rejected: m.rejected.WithLabelValues(name),
	}
}

// acquire waits for the request's turn, and must be followed by release. It fails if ctx is done or maxWait elapses.
func (g *gate) acquire(ctx context.Context) error {
	select {
	case g.slots <- struct{}{}:
		return nil
	default:
	}
	g.waiting.Inc()
	defer g.waiting.Dec()
	timer := time.NewTimer(g.maxWait)
	defer timer.Stop()
	select {
	case g.slots <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		g.rejected.Inc()
		return series.Errorf(series.Unavailable,
			"too many concurrent requests: limit of %d %s reached, timed out after %s in queue",
			cap(g.slots), g.name, g.maxWait)
	}
}

func (g *gate) release() { <-g.slots }
