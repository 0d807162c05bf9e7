package tell

import (
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Progress says how far long work is: in a line that is written anew on a terminal, elsewhere in a line now and then.
// Several may use it at one time.
type Progress struct {
	out   io.Writer
	now   func() time.Time
	width int // of the terminal; 0: it is none
	began time.Time

	mu   sync.Mutex // guards said, and holds lines apart
	said time.Time
}

// seldom is how often there is a line where there is no terminal.
const seldom = 30 * time.Second

// NewProgress begins to measure the time.
func NewProgress(out io.Writer, now func() time.Time) *Progress {
	p := &Progress{out: out, now: now, began: now(), said: now()}
	if f, ok := out.(*os.File); ok {
		if size, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil {
			p.width = max(int(size.Col), 40)
		}
	}
	return p
}

// Show shows a line.
func (p *Progress) Show(line string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := p.now()
	if p.width == 0 && now.Sub(p.said) < seldom {
		return
	}
	p.said = now
	if p.width == 0 {
		fmt.Fprintln(p.out, line)
		return
	}
	fmt.Fprintf(p.out, "\r\x1b[K%s", line[:min(len(line), p.width-1)])
}

// Left estimates how long the rest takes, for the end of a line. It is empty while nothing is done.
func (p *Progress) Left(done, all int64) string {
	if done == 0 {
		return ""
	}
	left := time.Duration(float64(p.now().Sub(p.began)) / float64(done) * float64(all-done))
	return fmt.Sprintf(", %s left", left.Round(time.Second))
}

// End leaves the terminal's line to others.
func (p *Progress) End() {
	if p.width > 0 {
		fmt.Fprint(p.out, "\r\x1b[K")
	}
}
