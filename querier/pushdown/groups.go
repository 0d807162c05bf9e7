package pushdown

import (
	"math"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/schema"
	"github.com/prometheus/prometheus/util/kahansum"

	"github.com/varvedb/varve/querier/plan"
)

// cell is a group's state at one step: the running sum, minimum or maximum, the Kahan compensation, and the count.
type cell struct {
	value, comp float64
	n           float64
}

// operation adds a value to a non-empty cell.
type operation func(c *cell, v float64)

// aggregations implements the aggregations that package plan pushes down, except quantile.
var aggregations = map[parser.ItemType]struct {
	add   operation
	merge func(c, other *cell)
	value func(c *cell) float64
}{
	parser.SUM: {addSum, mergeSums, func(c *cell) float64 { return c.value + c.comp }},
	parser.AVG: {addSum, mergeSums, func(c *cell) float64 { return c.value/c.n + c.comp/c.n }},
	parser.COUNT: {
		func(c *cell, _ float64) { c.n++ }, func(c, o *cell) { c.n += o.n }, func(c *cell) float64 { return c.n },
	},
	parser.GROUP: {func(*cell, float64) {}, func(_, _ *cell) {}, func(*cell) float64 { return 1 }},
	parser.MIN:   {addMin, func(c, o *cell) { addMin(c, o.value) }, func(c *cell) float64 { return c.value }},
	parser.MAX:   {addMax, func(c, o *cell) { addMax(c, o.value) }, func(c *cell) float64 { return c.value }},
}

func addSum(c *cell, v float64) {
	c.value, c.comp = kahansum.Inc(v, c.value, c.comp)
	c.n++
}

func mergeSums(c, o *cell) {
	c.value, c.comp = kahansum.Inc(o.value, c.value, c.comp)
	if o.comp != 0 {
		c.value, c.comp = kahansum.Inc(o.comp, c.value, c.comp)
	}
	c.n += o.n
}

// addMin, like addMax, prefers any number to NaN.
func addMin(c *cell, v float64) {
	if v < c.value || math.IsNaN(c.value) {
		c.value = v
	}
}

func addMax(c *cell, v float64) {
	if v > c.value || math.IsNaN(c.value) {
		c.value = v
	}
}

// cellsPerPage is the number of steps allocated at once. Groups of short-lived series have values at only a few steps.
const cellsPerPage = 64

// group holds the per-step state of one aggregation group.
type group struct {
	labels labels.Labels
	steps  int
	first  int      // page number of pages[0]
	pages  [][]cell // nil for pages without values

	retained [][]float64 // inputs of quantile; a step's cell.value then holds an index into this slice
}

// add adds one series and returns the number of cells allocated. A nil op retains every value.
func (g *group) add(values []stepValue, op operation) (allocated int) {
	for _, sv := range values {
		c, n := g.at(sv.step)
		allocated += n
		switch {
		case op == nil:
			g.retain(c, sv.v)
			allocated++
		case c.n == 0:
			*c = cell{value: sv.v, n: 1}
		default:
			op(c, sv.v)
		}
	}
	return allocated
}

func (g *group) retain(c *cell, values ...float64) {
	if c.n == 0 {
		*c, g.retained = cell{value: float64(len(g.retained)), n: 1}, append(g.retained, nil)
	}
	g.retained[int(c.value)] = append(g.retained[int(c.value)], values...)
}

// quantile returns the q-quantile of a cell's retained values, for 0 <= q <= 1.
func (g *group) quantile(q float64, c *cell) float64 {
	all := g.retained[int(c.value)]
	slices.Sort(all) // NaN sorts first, as in the engine
	below, frac := math.Modf(q * float64(len(all)-1))
	if frac == 0 {
		return all[int(below)]
	}
	return all[int(below)]*(1-frac) + all[int(below)+1]*frac
}

// page returns a pointer to page i, growing the page table as needed.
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

// at returns a step's cell and the number of cells newly allocated.
func (g *group) at(step int) (c *cell, allocated int) {
	page := g.page(step / cellsPerPage)
	if *page == nil {
		allocated = min(cellsPerPage, g.steps-step/cellsPerPage*cellsPerPage)
		*page = make([]cell, allocated)
	}
	return &(*page)[step%cellsPerPage], allocated
}

// mergeGroups merges the workers' groups. A nil merge retains every value.
func mergeGroups(all []map[string]*group, merge func(c, other *cell)) map[string]*group {
	merged := all[0]
	for _, other := range all[1:] {
		for key, g := range other {
			dst := merged[key]
			if dst == nil {
				merged[key] = g
				continue
			}
			for i, page := range g.pages {
				if page == nil {
					continue
				}
				dstPage := dst.page(g.first + i)
				if *dstPage == nil {
					*dstPage = make([]cell, len(page))
				}
				for k := range page {
					switch c, o := &(*dstPage)[k], &page[k]; {
					case o.n == 0:
					case merge == nil:
						dst.retain(c, g.retained[int(o.value)]...)
					case c.n == 0:
						*c = *o
					default:
						merge(c, o)
					}
				}
			}
		}
	}
	return merged
}

var staleNaN = math.Float64frombits(value.StaleNaN)

// output builds a result series. It starts each gap with a staleness marker, so that the engine's lookback does not
// fill the gap.
type output struct {
	points []promql.FPoint
	next   int // step after the last value
}

func (o *output) add(steps plan.Steps, step int, v float64) {
	if step > o.next && len(o.points) > 0 {
		o.points = append(o.points, promql.FPoint{T: steps.At(o.next), F: staleNaN})
	}
	o.points, o.next = append(o.points, promql.FPoint{T: steps.At(step), F: v}), step+1
}

func (o *output) end(steps plan.Steps) []promql.FPoint {
	if len(o.points) > 0 && o.next < steps.Len() {
		o.points = append(o.points, promql.FPoint{T: steps.At(o.next), F: staleNaN})
	}
	return o.points
}

func (g *group) series(steps plan.Steps, value func(*cell) float64) promql.Series {
	var out output
	for i, page := range g.pages {
		for k := range page {
			if page[k].n > 0 {
				out.add(steps, (g.first+i)*cellsPerPage+k, value(&page[k]))
			}
		}
	}
	return promql.Series{Metric: g.labels, Floats: out.end(steps)}
}

// projection selects the labels of a scan's results.
type projection struct {
	keepName bool
	// labels lists the labels to keep if by is set, and those to drop otherwise.
	labels []string
	by     bool
	// dropMetadata drops the type and unit labels.
	dropMetadata bool
}

func newProjection(sc *plan.Scan, replicaLabels []string) projection {
	n := projection{keepName: sc.KeepsName(), labels: replicaLabels, dropMetadata: !sc.KeepsName()}
	switch a := sc.Aggregation; {
	case a == nil:
	case a.Without:
		n.keepName, n.labels, n.dropMetadata = false, slices.Concat(replicaLabels, a.Grouping), true
	default:
		n.keepName, n.by = n.keepName && slices.Contains(a.Grouping, model.MetricNameLabel), true
		isReplicaLabel := func(name string) bool { return slices.Contains(replicaLabels, name) }
		n.labels = slices.DeleteFunc(slices.Clone(a.Grouping), isReplicaLabel)
	}
	return n
}

// keeps reports whether results retain a label other than the metric name.
func (n *projection) keeps(name string) bool {
	if name == model.MetricNameLabel || n.dropMetadata && schema.IsMetadataLabel(name) {
		return false
	}
	return slices.Contains(n.labels, name) == n.by
}
