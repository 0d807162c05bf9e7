package importer

import (
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
)

type progress struct {
	printer *cliutil.Progress

	mu                    sync.Mutex // Guards the fields below.
	days, totalDays       int
	bytes, totalBytes     int64 // Input size.
	samples, writtenBytes int64
}

func newProgress(out io.Writer, now func() time.Time, p plan) *progress {
	prog := &progress{printer: cliutil.NewProgress(out, now)}
	prog.replan(p)
	return prog
}

// replan sets the totals to the completed work plus the remaining plan.
func (p *progress) replan(remaining plan) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.totalDays, p.totalBytes = p.days+len(remaining.days), p.bytes
	for _, d := range remaining.days {
		p.totalBytes += d.bytes
	}
}

func (p *progress) finishDay(d dayPlan, m *block.Manifest) {
	p.mu.Lock()
	p.days++
	p.bytes += d.bytes
	p.samples += m.Samples
	p.writtenBytes += m.Bytes()
	p.mu.Unlock()
	p.show("finished " + cliutil.Day(d.from))
}

func (p *progress) show(status string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.printer.Show(fmt.Sprintf("%d of %d days, %s samples, %s%s; %s", p.days, p.totalDays, cliutil.Count(p.samples),
		cliutil.Bytes(p.writtenBytes), p.printer.ETA(p.bytes, p.totalBytes), status))
}
