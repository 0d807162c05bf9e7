package leaves

import (
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"
	"github.com/prometheus/prometheus/util/kahansum"
)

// cell is what a group has at one step: what was added up, or the least or greatest value, the error of the sum
// (Kahan's algorithm, as in Prometheus' engine), and the number of values.
type cell struct {
	value, lost float64
	n           float64
}

// operation adds a value to a cell that has one already.
type operation func(c *cell, v float64)

// aggregations are those that become part of a leaf. value returns the result of a cell.
var aggregations = map[parser.ItemType]struct {
	add   operation
	merge func(c, other *cell)
	value func(c *cell) float64
}{
	parser.SUM:   {add, addAll, func(c *cell) float64 { return c.value + c.lost }},
	parser.AVG:   {add, addAll, func(c *cell) float64 { return c.value/c.n + c.lost/c.n }},
	parser.COUNT: {func(c *cell, _ float64) { c.n++ }, func(c, o *cell) { c.n += o.n }, func(c *cell) float64 { return c.n }},
	parser.GROUP: {func(*cell, float64) {}, func(_, _ *cell) {}, func(*cell) float64 { return 1 }},
	parser.MIN:   {least, func(c, o *cell) { least(c, o.value) }, func(c *cell) float64 { return c.value }},
	parser.MAX:   {greatest, func(c, o *cell) { greatest(c, o.value) }, func(c *cell) float64 { return c.value }},
}

func add(c *cell, v float64) {
	c.value, c.lost = kahansum.Inc(v, c.value, c.lost)
	c.n++
}

func addAll(c, o *cell) {
	c.value, c.lost = kahansum.Inc(o.value, c.value, c.lost)
	if o.lost != 0 {
		c.value, c.lost = kahansum.Inc(o.lost, c.value, c.lost)
	}
	c.n += o.n
}

// NaN gives way to any other value.
func least(c *cell, v float64) {
	if v < c.value || math.IsNaN(c.value) {
		c.value = v
	}
}

func greatest(c *cell, v float64) {
	if v > c.value || math.IsNaN(c.value) {
		c.value = v
	}
}

// cellsOfPage is how many steps of a group are allocated at one time: groups of jobs have values at few steps.
const cellsOfPage = 64

// group is what series with some labels in common have at each step.
type group struct {
	labels labels.Labels
	steps  int
	first  int      // page of the steps that is the first one here: subqueries have thousands
	pages  [][]cell // nil: no values

	kept [][]float64 // for a quantile: all values of a step, whose cell has the number of its list
}

// add adds the values of a series, and returns how many cells were allocated. Without an operation all values are kept.
func (g *group) add(values []stepValue, op operation) (allocated int) {
	for _, at := range values {
		c, more := g.at(at.step)
		allocated += more
		switch {
		case op == nil:
			g.keep(c, at.v)
			allocated++
		case c.n == 0:
			*c = cell{value: at.v, n: 1}
		default:
			op(c, at.v)
		}
	}
	return allocated
}

// keep keeps values of the step of a cell.
func (g *group) keep(c *cell, values ...float64) {
	if c.n == 0 {
		*c, g.kept = cell{value: float64(len(g.kept)), n: 1}, append(g.kept, nil)
	}
	g.kept[int(c.value)] = append(g.kept[int(c.value)], values...)
}

// quantile returns the q-quantile of the values that were kept for a cell, 0 <= q <= 1.
func (g *group) quantile(q float64, c *cell) float64 {
	all := g.kept[int(c.value)]
	slices.Sort(all) // NaN is the least, as in the engine
	below, part := math.Modf(q * float64(len(all)-1))
	if part == 0 {
		return all[int(below)]
	}
	return all[int(below)]*(1-part) + all[int(below)+1]*part
}

// page returns the place of a page of the steps.
func (g *group) page(i int) *[]cell {
	switch {
	case len(g.pages) == 0:
		g.first = i
	case i < g.first:
		g.pages, g.first = append(make([][]cell, g.first-i), g.pages...), i
	}
	for i >= g.first+len(g.pages) {
		g.pages = append(g.pages, nil)
	}
	return &g.pages[i-g.first]
}

// at returns the cell of a step, and how many cells were allocated for it.
func (g *group) at(step int) (c *cell, allocated int) {
	page := g.page(step / cellsOfPage)
	if *page == nil {
		allocated = min(cellsOfPage, g.steps-step/cellsOfPage*cellsOfPage)
		*page = make([]cell, allocated)
	}
	return &(*page)[step%cellsOfPage], allocated
}

// mergeGroups makes one set of groups of those of several workers. Without merge all values are kept.
func mergeGroups(all []map[string]*group, merge func(c, other *cell)) map[string]*group {
	one := all[0]
	for _, other := range all[1:] {
		for key, g := range other {
			into := one[key]
			if into == nil {
				one[key] = g
				continue
			}
			for i, page := range g.pages {
				if page == nil {
					continue
				}
				place := into.page(g.first + i)
				if *place == nil {
					*place = make([]cell, len(page))
				}
				for k := range page {
					switch c, o := &(*place)[k], &page[k]; {
					case o.n == 0:
					case merge == nil:
						into.keep(c, g.kept[int(o.value)]...)
					case c.n == 0:
						*c = *o
					default:
						merge(c, o)
					}
				}
			}
		}
	}
	return one
}

var stale = math.Float64frombits(value.StaleNaN)

// output collects the values of one series for the engine. It looks back for the last one, so that a series which has
// none at a step gets a stale marker there.
type output struct {
	points []promql.FPoint
	next   int // step after the last value
}

func (o *output) add(g Grid, step int, v float64) {
	if step > o.next && len(o.points) > 0 {
		o.points = append(o.points, promql.FPoint{T: g.at(o.next), F: stale})
	}
	o.points, o.next = append(o.points, promql.FPoint{T: g.at(step), F: v}), step+1
}

func (o *output) end(g Grid) []promql.FPoint {
	if len(o.points) > 0 && o.next < g.steps() {
		o.points = append(o.points, promql.FPoint{T: g.at(o.next), F: stale})
	}
	return o.points
}

// series returns the values of the group.
func (g *group) series(grid Grid, value func(*cell) float64) promql.Series {
	var out output
	for i, page := range g.pages {
		for k := range page {
			if page[k].n > 0 {
				out.add(grid, (g.first+i)*cellsOfPage+k, value(&page[k]))
			}
		}
	}
	return promql.Series{Metric: g.labels, Floats: out.end(grid)}
}

// naming says which labels the result of a leaf has.
type naming struct {
	named bool // with the name of the metric
	// Of the other labels it has these, or, if by is false, all but these.
	labels []string
	by     bool
	// untyped tells that labels with the metric's type and unit are dropped with its name.
	untyped bool
}

// namingOf returns the naming of a leaf. No result has the hidden labels.
func namingOf(l *Leaf, hidden []string) naming {
	n := naming{named: l.named(), labels: hidden, untyped: !l.named()}
	switch a := l.Aggregation; {
	case a == nil:
	case a.Without:
		n.named, n.labels, n.untyped = false, slices.Concat(hidden, a.Grouping), true
	default:
		n.named, n.by = n.named && slices.Contains(a.Grouping, labels.MetricName), true
		n.labels = slices.DeleteFunc(slices.Clone(a.Grouping), func(name string) bool { return slices.Contains(hidden, name) })
	}
	return n
}

// has tells whether results have a label, other than the metric's name, if the series has it.
func (n *naming) has(name string) bool {
	if name == labels.MetricName || n.untyped && schema.IsMetadataLabel(name) {
		return false
	}
	return slices.Contains(n.labels, name) == n.by
}
