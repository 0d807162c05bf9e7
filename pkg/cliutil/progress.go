package cliutil

import (
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/term"
)

// Progress reports the status of a long-running command. It redraws one line on a terminal and prints periodic lines
// otherwise. It is safe for concurrent use.
type Progress struct {
	out   io.Writer
	now   func() time.Time
	width int // terminal width, or 0 if out is not a terminal
	start time.Time

	mu        sync.Mutex // guards lastPrint and serializes output
	lastPrint time.Time
}

// printInterval is the minimum time between lines if out is not a terminal.
const printInterval = 30 * time.Second

// clearLine moves a terminal's cursor to the start of the line and erases the line.
const clearLine = "\r\x1b[K"

// NewProgress returns a Progress that measures elapsed time from this call.
func NewProgress(out io.Writer, now func() time.Time) *Progress {
	p := &Progress{out: out, now: now, start: now(), lastPrint: now()}
	if f, ok := out.(*os.File); ok {
		if width, _, err := term.GetSize(int(f.Fd())); err == nil {
			p.width = max(width, 40)
		}
	}
	return p
}

// Show updates the status line.
func (p *Progress) Show(line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.now()
	if p.width == 0 && now.Sub(p.lastPrint) < printInterval {
		return
	}
	p.lastPrint = now
	if p.width == 0 {
		fmt.Fprintln(p.out, line)
		return
	}
	fmt.Fprint(p.out, clearLine+line[:min(len(line), p.width-1)])
}

// ETA returns a suffix such as ", 5s left", or "" if done is zero.
func (p *Progress) ETA(done, total int64) string {
	if done == 0 {
		return ""
	}
	left := time.Duration(float64(p.now().Sub(p.start)) / float64(done) * float64(total-done))
	return fmt.Sprintf(", %s left", left.Round(time.Second))
}

// End clears the status line on a terminal.
func (p *Progress) End() {
	if p.width > 0 {
		fmt.Fprint(p.out, clearLine)
	}
}
