package fleet

import (
	"bytes"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"

	"github.com/varvedb/varve/pkg/series"
)

type pair struct{ name, value string }

// absent is a NaN that marks a series as not currently exposed.
var absent = math.Float64frombits(0x7ff8000000000abc)

func isAbsent(v float64) bool { return math.Float64bits(v) == math.Float64bits(absent) }

// line is one series of a group.
type line struct {
	family  *family
	name    []byte // encoded __name__ label, used if encoded is nil
	metric  string
	encoded []byte // full label set, for series with extra labels
	text    string // the same labels in exposition format
	st      bool   // cumulative since the group's start time
	native  *histogram.Histogram
}

// group is a set of series with common labels. When those labels change, the group is replaced and its series end.
type group struct {
	// head and tail are the label bytes before and after the name.
	head, tail []byte
	text       string // labels in exposition format, without braces
	lines      []line // may be shared between groups
	extra      []line // series with extra labels, indexed after lines
	vals       []float64
	start      int64 // start time of cumulative lines, 0 if unknown
	timestamp  int64 // explicit sample timestamp, or 0

	exemplar *lineExemplar // may be nil
	sent     []bool        // lines present in the last scrape
}

type lineExemplar struct {
	line   int
	labels []byte
	t      int64
	v      float64
	sent   bool
}

// groupSpec holds the parameters of newGroup. Exporter labels that collide with target labels become exported_*, as
// with honor_labels: false.
type groupSpec struct {
	exporter []pair // in exposition order
	target   []pair
	start    int64
	page     bool // also render labels in exposition format
}

// extraLine is a series with labels in addition to its group's.
type extraLine struct {
	family *family
	name   string
	labels []pair
	st     bool
	native *histogram.Histogram
}

func newGroup(spec groupSpec, lines []line, extra []extraLine) *group {
	g := &group{start: spec.start, lines: lines}
	base := appendScraped(nil, spec.exporter, spec.target)
	for _, p := range spec.target {
		base = insert(base, p)
	}
	g.head, g.tail = splitName(base)
	if spec.page {
		g.text = renderLabels(spec.exporter)
	}
	g.extra = make([]line, 0, len(extra))
	arena := make([]byte, 0, len(extra)*(len(g.head)+len(g.tail)+80))
	var scratch []pair
	for _, x := range extra {
		scratch = append(scratch[:0], base...)
		scratch = appendScraped(scratch, x.labels, spec.target)
		scratch = insert(scratch, pair{model.MetricNameLabel, x.name})
		from := len(arena)
		for _, p := range scratch {
			arena = series.AppendLabel(arena, p.name, p.value)
		}
		l := line{family: x.family, metric: x.name, st: x.st, native: x.native, encoded: arena[from:len(arena):len(arena)]}
		if spec.page {
			l.text = g.text
			if extraText := renderLabels(x.labels); extraText != "" {
				l.text = strings.TrimPrefix(g.text+","+extraText, ",")
			}
		}
		g.extra = append(g.extra, l)
	}
	g.vals = make([]float64, g.len())
	g.sent = make([]bool, g.len())
	return g
}

func (g *group) len() int { return len(g.lines) + len(g.extra) }

func (g *group) line(i int) *line {
	if i < len(g.lines) {
		return &g.lines[i]
	}
	return &g.extra[i-len(g.lines)]
}

// labels returns the encoded labels of line i, using b as scratch space. b must start with g.head.
func (g *group) labels(b []byte, i int) (ls, buf []byte) {
	l := g.line(i)
	if l.encoded != nil {
		return l.encoded, b
	}
	b = append(b[:len(g.head)], l.name...)
	b = append(b, g.tail...)
	return b, b
}

// appendScraped inserts the exporter labels into sorted, renaming any that collide with a target label.
func appendScraped(sorted, exporter, target []pair) []pair {
	for _, p := range exporter {
		for _, t := range target {
			if t.name == p.name {
				p.name = "exported_" + p.name
				break
			}
		}
		sorted = insert(sorted, p)
	}
	return sorted
}

// insert adds p in name order, unless its value is empty.
func insert(sorted []pair, p pair) []pair {
	if p.value == "" {
		return sorted
	}
	sorted = append(sorted, p)
	for i := len(sorted) - 1; i > 0 && sorted[i].name < sorted[i-1].name; i-- {
		sorted[i], sorted[i-1] = sorted[i-1], sorted[i]
	}
	return sorted
}

// sameLabels reports whether g and o have the same series and start time.
func (g *group) sameLabels(o *group) bool {
	if g.len() != o.len() || g.start != o.start || !g.sameBase(o) {
		return false
	}
	for i := range g.len() {
		a, b := g.line(i), o.line(i)
		if a.metric != b.metric || string(a.encoded) != string(b.encoded) {
			return false
		}
	}
	return true
}

// sameBase reports whether g and o have the same common labels.
func (g *group) sameBase(o *group) bool {
	return bytes.Equal(g.head, o.head) && bytes.Equal(g.tail, o.tail)
}

// transferSent moves staleness tracking from a removed group to its successors, so that unchanged series get no stale
// marker. An XID, for example, changes the labels of only one line.
func (g *group) transferSent(to []*group) {
	for i, sent := range g.sent {
		for _, o := range to {
			if k := o.find(g, i); sent && k >= 0 {
				g.sent[i], o.sent[k] = false, true
				break
			}
		}
	}
}

// find returns the index in g of the series at index i in o, or -1.
func (g *group) find(o *group, i int) int {
	if i < len(o.lines) {
		if i < len(g.lines) && &g.lines[i] == &o.lines[i] && g.sameBase(o) {
			return i
		}
		return -1
	}
	encoded := string(o.line(i).encoded)
	for k := range g.extra {
		if string(g.extra[k].encoded) == encoded {
			return len(g.lines) + k
		}
	}
	return -1
}

// splitName encodes the labels that sort before __name__ and those after it.
func splitName(sorted []pair) (head, tail []byte) {
	for _, p := range sorted {
		if p.name < model.MetricNameLabel {
			head = series.AppendLabel(head, p.name, p.value)
		} else {
			tail = series.AppendLabel(tail, p.name, p.value)
		}
	}
	return head, tail
}

func renderLabels(ps []pair) string {
	var b strings.Builder
	for i, p := range ps {
		if i > 0 {
			b.WriteByte(',')
		}
		b.WriteString(p.name)
		b.WriteByte('=')
		// Quote escapes more than the exposition format does, but no simulated label value is affected.
		b.WriteString(strconv.Quote(p.value))
	}
	return b.String()
}

// source generates a target's series and values.
type source interface {
	// refresh moves the source to time t and reports whether the target is up. If it is down, the groups are invalid.
	refresh(t int64) (up bool)
	// groups returns the current series. A group that is no longer returned has ended.
	groups() []*group
	// slowdown returns the scrape duration multiplier at t.
	slowdown(t int64) float64
}

type lineRef struct {
	g *group
	i int
}

// writePage renders groups by family, in order of first appearance. OpenMetrics output includes exemplars and strips
// _total from counter family names.
func writePage(b []byte, groups []*group, openMetrics bool) []byte {
	order, refs := byFamily(groups, openMetrics)
	for _, f := range order {
		name := f.name
		if openMetrics && f.kind == counter {
			name = strings.TrimSuffix(name, "_total")
		}
		b = append(b, "# HELP "...)
		b = append(b, name...)
		b = append(b, ' ')
		b = append(b, f.help...)
		b = append(b, "\n# TYPE "...)
		b = append(b, name...)
		b = append(b, ' ')
		b = append(b, f.kind...)
		b = append(b, '\n')
		for _, p := range refs[f] {
			b = appendLine(b, p, openMetrics)
		}
	}
	if openMetrics {
		b = append(b, "# EOF\n"...)
	}
	return b
}

func byFamily(groups []*group, openMetrics bool) (order []*family, refs map[*family][]lineRef) {
	refs = map[*family][]lineRef{}
	for _, g := range groups {
		for i := range g.len() {
			f := g.line(i).family
			if isAbsent(g.vals[i]) || g.line(i).native != nil {
				continue
			}
			if openMetrics && f.parent != nil {
				f = f.parent
			}
			if refs[f] == nil {
				order = append(order, f)
			}
			refs[f] = append(refs[f], lineRef{g, i})
		}
	}
	return order, refs
}

func appendLine(b []byte, p lineRef, openMetrics bool) []byte {
	l := p.g.line(p.i)
	text := p.g.text
	if l.encoded != nil {
		text = l.text
	}
	b = append(b, l.metric...)
	if text != "" {
		b = append(b, '{')
		b = append(b, text...)
		b = append(b, '}')
	}
	b = append(b, ' ')
	b = appendValue(b, l.family, p.g.vals[p.i])
	if x := p.g.exemplar; openMetrics && x != nil && x.line == p.i {
		name, id, _, _ := series.LabelBytes(x.labels).Next()
		b = fmt.Appendf(b, " # {%s=%q} %g %.3f", name, id, x.v, seconds(x.t))
	}
	if p.g.timestamp != 0 { // Milliseconds are correct here: no OpenMetrics target has explicit timestamps.
		b = append(b, ' ')
		b = strconv.AppendInt(b, p.g.timestamp, 10)
	}
	return append(b, '\n')
}

// appendValue formats v as its exporter would: %d or %f for DCGM, otherwise the shortest representation.
func appendValue(b []byte, f *family, v float64) []byte {
	switch {
	case !strings.HasPrefix(f.name, "DCGM_") && !strings.HasPrefix(f.name, "dcgm_"):
		return strconv.AppendFloat(b, v, 'g', -1, 64)
	case f.decimals:
		return strconv.AppendFloat(b, v, 'f', 6, 64)
	case v >= math.MaxInt64:
		return append(b, "9223372036854775794"...) // float64 cannot represent this blank value
	default:
		return strconv.AppendInt(b, int64(v), 10)
	}
}
