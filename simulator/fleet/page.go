package fleet

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
)

// Page renders the response of a target's /metrics endpoint. It is not safe for concurrent use.
type Page struct {
	target *Target
	src    source
}

// NewPage returns a Page for the target tg.
func (f *Fleet) NewPage(tg *Target) *Page { return &Page{target: tg, src: tg.newSource(noReplica)} }

// Write writes the target's metrics at t (Unix milliseconds) in the Prometheus text format, which has no native
// histograms. It returns a series.Unavailable error if the target is down. Like NewScraper, it moves an earlier t
// to a day after Epoch.
func (p *Page) Write(w io.Writer, t int64) error {
	if !p.src.refresh(max(t, epoch+day)) {
		return series.Errorf(series.Unavailable, "scrape %s: target is down", p.target.Path())
	}
	var order []*family // The lines of a family must be adjacent.
	text := map[string][]byte{}
	for _, g := range p.src.groups() {
		for i, v := range g.vals {
			desc := g.series(i)
			if isAbsent(v) || desc.native != nil {
				continue
			}
			if text[desc.family.name] == nil {
				order = append(order, desc.family)
			}
			// Clipping makes labels append to a copy of g.head.
			ls, _ := g.labels(slices.Clip(g.head), i)
			text[desc.family.name] = appendLine(text[desc.family.name], ls, v)
		}
	}
	for _, f := range order {
		lines := text[f.name]
		if _, err := fmt.Fprintf(w, "# HELP %s %s\n# TYPE %[1]s %[3]s\n%s", f.name, f.help, f.kind, lines); err != nil {
			return err
		}
	}
	return nil
}

func appendLine(b []byte, ls series.LabelBytes, v float64) []byte {
	var pairs []string
	for name, value, rest, ok := ls.Next(); ok; name, value, rest, ok = rest.Next() {
		if string(name) != model.MetricNameLabel {
			// %q escapes more than the exposition format does, but no simulated label value is affected.
			pairs = append(pairs, fmt.Sprintf("%s=%q", name, value))
		}
	}
	return fmt.Appendf(b, "%s{%s} %g\n", ls.Get(model.MetricNameLabel), strings.Join(pairs, ","), v)
}
