package holders

import (
	"sync"
	"time"
)

const (
	knownLate = 30 * time.Second       // for how long less patience is had with one that was late
	briefly   = 100 * time.Millisecond // how much then
)

// patience is how long members, who are known by name, are waited for: less long those who were late a moment ago. It
// is safe for concurrent use.
type patience struct {
	usual time.Duration
	late  sync.Map // of time.Time, by name: when it was late
}

// newPatience returns a patience of usual with those of whom nothing is known.
func newPatience(usual time.Duration) *patience { return &patience{usual: usual} }

// with returns how long one is waited for.
func (p *patience) with(name string) time.Duration {
	if p.isLate(name) {
		return p.brief()
	}
	return p.usual
}

// brief is how long one is waited for of whom it is known that he may not answer.
func (p *patience) brief() time.Duration { return min(briefly, p.usual) }

// isLate tells whether one was late a moment ago, and has not been in time since.
func (p *patience) isLate(name string) bool {
	at, ok := p.late.Load(name)
	return ok && time.Since(at.(time.Time)) < knownLate
}

// answered notes that one was in time.
func (p *patience) answered(name string) {
	if _, ok := p.late.Load(name); ok { // else, as nearly always, nothing is written
		p.late.Delete(name)
	}
}

// noteLate notes that one was not.
func (p *patience) noteLate(name string) { p.late.Store(name, time.Now()) }
