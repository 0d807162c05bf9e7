package fleet

import (
	"io"

	"github.com/varvedb/varve/pkg/series"
)

// Page renders the response of a target's /metrics endpoint. It is not safe for concurrent use.
type Page struct {
	target *Target
	src    source
	buf    []byte
}

// NewPage returns a Page for the target tg.
func (f *Fleet) NewPage(tg *Target) *Page { return &Page{target: tg, src: tg.newSource(noReplica)} }

// Write writes the target's metrics at t (Unix milliseconds) in the Prometheus text format, which has no native
// histograms. It returns a series.Unavailable error if the target is down.
func (p *Page) Write(w io.Writer, t int64) error {
	if !p.src.refresh(max(t, epoch+day)) {
		return series.Errorf(series.Unavailable, "scrape %s: target is down", p.target.Path())
	}
	p.buf = writePage(p.buf[:0], p.src.groups())
	_, err := w.Write(p.buf)
	return err
}
