package report

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/signal"
)

// A row is identified by its key: the values of its labels, joined as by Amounts.Groups. The key of the whole fleet is
// "". A numeric column is a measure, which computes its cell from a key, and carries the PromQL with which a reader
// can check the figure.

// Units, besides those of package table.
const (
	unitHours    = "GPU-hours"
	unitGPUs     = "GPUs"
	unitDuration = "hours"
	unitEnergy   = "kWh"
	unitMemory   = "GiB"
)

// Sets of the ledger's states.
var (
	wastedStates = []string{ledger.Idle, ledger.Stalled}
	// The operator carries the states that teams do not pay for.
	operatorStates = []string{ledger.Blocked, ledger.Free, ledger.Unavailable, ledger.Unhealthy, ledger.Unknown}
	allStates      = slices.Concat(tally.ChargedStates, operatorStates)
)

// titles has the titles of labels and states that are not just their capitalized names.
var titles = map[string]string{
	"gpu": "GPU", "id": "ID", "uuid": "UUID", "part": "Part of incident", ledger.Idle: "Allocated but idle",
	billing.CostCenterLabel: "Cost center", signal.ServedModelLabel: "Served model",
}

func titleOf(name string) string { return cmp.Or(titles[name], strings.ToUpper(name[:1])+name[1:]) }

// labelColumns returns columns of text.
func labelColumns(ids ...string) (columns []table.Column) {
	for _, id := range ids {
		c := table.Column{ID: id, Title: titleOf(id)}
		if id == "status" { // It is empty for what has ended.
			c.Style = table.Remark
		}
		columns = append(columns, c)
	}
	return columns
}

// shortTitles keep text narrow.
var shortTitles = map[string]string{
	"idle": "Idle", "wasteCost": "Waste cost", "energyCost": "Energy cost", "fragmentation": "Fragm.",
	"utilization": "Util.", "smActivity": "SM", "tensorActivity": "Tensor",
}

func column(id, title, unit string) table.Column {
	return table.Column{ID: id, Title: title, Unit: unit, ShortTitle: shortTitles[id]}
}

type measure struct {
	column table.Column
	value  func(key string) float64
	// isHidden says that the request cannot see the measure's series. Their sum would be 0, as if nothing had happened,
	// so the value is NaN.
	isHidden bool
}

func newMeasure(id, title, unit string, value func(key string) float64) measure {
	return measure{column: column(id, title, unit), value: value}
}

// sumOf returns the measure that adds up the amounts of each row. divisor converts them to the unit.
func sumOf(id, title, unit string, groups map[string]tally.Amounts, divisor float64) measure {
	return newMeasure(id, title, unit, func(key string) float64 { return groups[key].Sum() / divisor })
}

// hoursOf and costOf return the measures of some GPU-seconds.
func hoursOf(id, title string, groups map[string]tally.Amounts) measure {
	return sumOf(id, title, unitHours, groups, 3600)
}

func costOf(id, title string, groups map[string]tally.Amounts) measure {
	return newMeasure(id, title, table.Currency, func(key string) float64 { return groups[key].Cost() })
}

func (m measure) withQuery(query string) measure {
	m.column.Query = query
	return m
}

func (m measure) withStyle(style table.Style) measure {
	m.column.Style = style
	return m
}

// visibleIf hides a measure unless the request sees its series.
func (m measure) visibleIf(sees bool) measure {
	if !sees {
		m.isHidden, m.value = true, func(string) float64 { return math.NaN() }
	}
	return m
}

// scaled returns a measure times a factor.
func (m measure) scaled(id, title, unit string, factor float64) measure {
	product := newMeasure(id, title, unit, func(key string) float64 { return m.value(key) * factor })
	return product.withQuery(fmt.Sprintf("%s * %g", m.column.Query, factor)).visibleIf(!m.isHidden)
}

// ratio divides two measures of one unit. Their conversions from seconds cancel out, so the query omits them.
func ratio(id, title string, part, whole measure) measure {
	m := newMeasure(id, title, table.Ratio, func(key string) float64 { return part.value(key) / whole.value(key) })
	query := strings.TrimSuffix(part.column.Query, " / 3600") + " / " + strings.TrimSuffix(whole.column.Query, " / 3600")
	return m.withQuery(query).visibleIf(!part.isHidden && !whole.isHidden)
}

// ifPriced returns the measures if there is a price, and otherwise none.
func ifPriced(r *reader, measures ...measure) []measure {
	if !r.book.IsPriced() {
		return nil
	}
	return measures
}

// gpuTime is the GPU-seconds of a metric with the label state, grouped into rows.
type gpuTime struct {
	r      *reader
	metric string
	by     []string
	groups map[string]tally.Amounts
}

func timeOf(r *reader, metric string, seconds tally.Amounts, by ...string) gpuTime {
	return gpuTime{r: r, metric: metric, by: by, groups: seconds.Groups(by...)}
}

// sees reports whether the request can see the time in some states.
func (g gpuTime) sees(states []string) bool {
	mayHaveOwner := func(state string) bool { return state != ledger.Free && state != ledger.Unavailable }
	if len(states) > 0 && !slices.ContainsFunc(states, mayHaveOwner) {
		return g.r.book.SeesUnowned(g.metric)
	}
	return g.r.book.Sees(g.metric)
}

// hours returns the measure of the time in some states, or in all.
func (g gpuTime) hours(id, title string, states ...string) measure {
	m := hoursOf(id, title, g.groups)
	var matchers []string
	if len(states) > 0 {
		m.value = func(key string) float64 { return g.groups[key].Where("state", states...).Sum() / 3600 }
		matchers = append(matchers, tally.InState(states...))
	}
	return m.withQuery(g.r.book.Total(g.metric, g.by, matchers...) + " / 3600").visibleIf(g.sees(states))
}

// cost is like hours, for the cost of that time.
func (g gpuTime) cost(id, title string, states ...string) measure {
	value := func(key string) float64 { return g.groups[key].Where("state", states...).Cost() }
	query := chargesOf(g.r).Tariff.CostQuery(g.metric, g.by, tally.InState(states...))
	return newMeasure(id, title, table.Currency, value).withQuery(query).visibleIf(g.sees(states))
}

// share returns the measure of the time in some states as a share of the time in others.
func (g gpuTime) share(id, title string, states, ofStates []string) measure {
	return ratio(id, title, g.hours("", "", states...), g.hours("", "", ofStates...))
}

// allocation returns the measures of allocated time. The wasted share leaves out blocked time.
func (g gpuTime) allocation() (measures []measure) {
	for _, state := range tally.AllocatedStates {
		measures = append(measures, g.hours(state, titleOf(state), state))
	}
	measures = append(measures, g.share("wasteRatio", "Wasted share", wastedStates, tally.ChargedStates))
	return append(measures, ifPriced(g.r, g.cost("wasteCost", "Cost of waste", wastedStates...))...)
}

func keys[V any](groups map[string]V) []string { return slices.Collect(maps.Keys(groups)) }

func keysOfEither(a, b map[string]tally.Amounts) []string {
	either := maps.Clone(a)
	maps.Copy(either, b)
	return keys(either)
}

// keyOf returns the key that a row has for some of its columns.
func keyOf(t *table.Table, row []any, by []string) string {
	return strings.Join(t.Texts(row, by), tally.KeySeparator)
}

// newTable returns a table with a row for each key, sorted by a measure, largest first.
func newTable(title string, by, keys []string, measures []measure, sortBy measure) *table.Table {
	sortKeys(keys, sortBy)
	return tableInOrder(title, by, keys, measures)
}

// sortKeys sorts the keys of rows by a measure, largest first.
func sortKeys(keys []string, sortBy measure) {
	order := map[string]float64{}
	for _, key := range keys {
		order[key] = sortBy.value(key)
	}
	slices.SortFunc(keys, func(a, b string) int { return cmp.Or(cmp.Compare(order[b], order[a]), cmp.Compare(a, b)) })
}

// tableInOrder returns a table with a row for each key, in their order.
func tableInOrder(title string, by, keys []string, measures []measure) *table.Table {
	t := &table.Table{Title: title, Columns: labelColumns(by...)}
	for _, m := range measures {
		t.Columns = append(t.Columns, m.column)
	}
	for _, key := range keys {
		row := make([]any, 0, len(t.Columns))
		for value := range strings.SplitSeq(key, tally.KeySeparator) {
			row = append(row, value)
		}
		for _, m := range measures {
			row = append(row, table.Cell(m.value(key)))
		}
		t.Rows = append(t.Rows, row)
	}
	return t
}
