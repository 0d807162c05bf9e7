package quorum

import (
	"sync"
	"time"
)

const (
	slowTTL      = 30 * time.Second       // how long an ingester stays marked as slow
	shortTimeout = 100 * time.Millisecond // for ingesters that were recently slow or stopped responding to gossip
)

// timeouts tracks read timeouts, which are shorter for recently slow ingesters. It is safe for concurrent use.
type timeouts struct {
	base time.Duration
	slow sync.Map // ingester name -> time.Time when it was last slow
}

func newTimeouts(base time.Duration) *timeouts { return &timeouts{base: base} }

func (t *timeouts) short() time.Duration { return min(shortTimeout, t.base) }

// isSlow reports whether the ingester was slow recently and has not responded in time since.
func (t *timeouts) isSlow(name string) bool {
	at, ok := t.slow.Load(name)
	return ok && time.Since(at.(time.Time)) < slowTTL
}

func (t *timeouts) markHealthy(name string) { t.slow.Delete(name) }

func (t *timeouts) markSlow(name string) { t.slow.Store(name, time.Now()) }
