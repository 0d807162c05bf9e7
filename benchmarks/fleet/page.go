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

// OpenMetrics reports whether the target supports OpenMetrics. dcgm-exporter does not, because its counters lack the
// _total suffix.
func (p *Page) OpenMetrics() bool { return p.target.Kind == vllmTarget || p.target.Kind == trainTarget }

// Write writes the target's metrics at t (Unix milliseconds) in the Prometheus text format or OpenMetrics, omitting
// native histograms. It returns a series.Unavailable error if the target is down.
func (p *Page) Write(w io.Writer, t int64, openMetrics bool) error {
	if !p.src.refresh(max(t, epoch+day)) {
		return series.Errorf(series.Unavailable, "scrape %s: target is down", p.target.Path())
	}
	p.buf = writePage(p.buf[:0], p.src.groups(), openMetrics)
	_, err := w.Write(p.buf)
	return err
}
