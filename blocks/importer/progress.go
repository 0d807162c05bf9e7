package importer

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/varvedb/varve/blocks/days"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// progress says how far an import is.
type progress struct {
	shown *tell.Progress

	mu             sync.Mutex // guards all below
	days, allDays  int
	bytes, all     int64 // of blocks
	samples, wrote int64
}

func newProgress(out io.Writer, now func() time.Time, p plan) *progress {
	shown := &progress{shown: tell.NewProgress(out, now)}
	shown.replan(p)
	return shown
}

// replan sets what there is to do, beside what is done.
func (p *progress) replan(todo plan) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.allDays, p.all = p.days+len(todo.days), p.bytes
	for _, d := range todo.days {
		p.all += d.bytes
	}
}

// done counts a day.
func (p *progress) done(d day, m *days.Manifest) {
	p.mu.Lock()
	p.days++
	p.bytes += d.bytes
	p.samples += m.Samples
	p.wrote += m.Bytes()
	p.mu.Unlock()
	p.show("finished " + tell.Day(d.from))
}

// show says what is being done.
func (p *progress) show(what string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.shown.Show(fmt.Sprintf("%d of %d days, %s samples, %s%s; %s", p.days, p.allDays, tell.Count(p.samples),
		tell.Bytes(p.wrote), p.shown.Left(p.bytes, p.all), what))
}

// end leaves the terminal's line to others.
func (p *progress) end() { p.shown.End() }
