package main

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/grafana/grafana-foundation-sdk/go/bargauge"
	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/cog/variants"
	"github.com/grafana/grafana-foundation-sdk/go/common"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/table"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

// The palette of Okabe and Ito, whose colors people with any common color blindness can tell apart. Gray replaces its
// black, which a dark theme would hide.
const (
	blue       = "#0072B2"
	orange     = "#E69F00"
	skyBlue    = "#56B4E9"
	vermillion = "#D55E00"
	green      = "#009E73"
	purple     = "#CC79A7"
	yellow     = "#F0E442"
	gray       = "#999999"
)

var (
	palette    = []string{blue, orange, skyBlue, vermillion, green, purple, yellow, gray}
	datasource = common.DataSourceRef{Type: new("prometheus"), Uid: new("${datasource}")}
)

// board adds panels of a few standard kinds to a dashboard. They fill its 24 columns from left to right.
type board struct {
	*dashboard.DashboardBuilder
	name string
	// matchers replace $filter in queries. The method filter adds one, which affects only what is added later.
	matchers []string
	// interval is the smallest step of graphs.
	interval string
	panels   uint32
}

func newBoard(name, title, from, interval, description string) *board {
	const tag = "varve"
	//nolint:staticcheck // Older Grafana versions cannot load the v2 schema that replaces this one.
	b := &board{DashboardBuilder: dashboard.NewDashboardBuilder(title), name: name, interval: interval}
	links, _ := dashboard.NewDashboardLinkBuilder("Varve").Type(dashboard.DashboardLinkTypeDashboards).
		Tags([]string{tag}).IncludeVars(true).Build()
	links.Placement = nil // The builder's default hides them in a menu.
	b.Uid("varve-"+name).Description(description).Tags([]string{tag}).Time(from, "now").Refresh("1m").
		Tooltip(dashboard.DashboardCursorSyncCrosshair).
		Link(built[dashboard.DashboardLink]{links}).
		WithVariable(dashboard.NewDatasourceVariableBuilder("datasource").Label("Data source").Type("prometheus").
			Current(option("Varve", "varve"))) // The UID in provisioning/ and in the examples.
	b.WithVariable(dashboard.NewTextBoxVariableBuilder("varve_url").Label("Varve URL").
		Description("The address at which your browser reaches Varve, without a trailing slash. Links lead there.").
		DefaultValue(dashboard.StringOrMap{String: new(defaultURL)}).Current(option(defaultURL, defaultURL)))
	return b
}

// built is a builder of a finished value.
type built[T any] struct{ value T }

// Build implements cog.Builder.
func (b built[T]) Build() (T, error) { return b.value, nil }

func option(text, value string) dashboard.VariableOption {
	return dashboard.VariableOption{
		Text:  dashboard.StringOrArrayOfString{String: &text},
		Value: dashboard.StringOrArrayOfString{String: &value},
	}
}

// variable returns a choice among the values that a label has in a metric.
func (b *board) variable(label, title, metric string) *dashboard.QueryVariableBuilder {
	query := b.expand(fmt.Sprintf("label_values(%s{$filter}, %s)", metric, label))
	return dashboard.NewQueryVariableBuilder(label).Label(title).Datasource(datasource).
		Query(dashboard.StringOrMap{String: &query}).Definition(query).
		Refresh(dashboard.VariableRefreshOnTimeRangeChanged).Sort(dashboard.VariableSortAlphabeticalAsc)
}

// choose adds a variable with any number of values. "All" also matches series that lack the label.
func (b *board) choose(label, title, metric string) {
	all := option("All", "$__all")
	b.WithVariable(b.variable(label, title, metric).Multi(true).IncludeAll(true).AllValue(".*").Current(all))
}

// filter is like choose, and adds the variable to $filter.
func (b *board) filter(label, title, metric string) {
	b.choose(label, title, metric)
	b.matchers = append(b.matchers, fmt.Sprintf(`%s=~"$%[1]s"`, label))
}

// expand puts a query on one line, and replaces $filter with the matchers that have been added so far.
func (b *board) expand(expr string) string {
	expr = strings.Join(strings.Fields(expr), " ")
	expr = strings.ReplaceAll(expr, "$filter", strings.Join(b.matchers, ", "))
	// Tidy up what an empty $filter and a line break after a parenthesis leave behind.
	return strings.NewReplacer("{}", "", "( ", "(").Replace(expr)
}

// annotate marks on all graphs when alerts fired. Alerts with the same name, severity and labels share one mark.
func (b *board) annotate(name, alerts string, labels ...string) {
	const minStep = "1m" // The default interval of rules. Shorter steps would cut a mark into pieces.
	tags := "severity," + strings.Join(labels, ",")
	b.Annotation(built[dashboard.AnnotationQuery]{dashboard.AnnotationQuery{
		Name: name, Datasource: &datasource, Enable: true, IconColor: vermillion,
		Expr: new(b.expand("group by (alertname," + tags + ") (" + alerts + ")")),
		Step: new(minStep), TitleFormat: new("{{alertname}}"), TagKeys: &tags,
	}})
}

// firing selects the alerts that fired at any time in a step, so that a long time range does not skip short ones. It
// includes the copies of hardware alerts for workloads, which are all that a team's credential sees of them.
func firing(matchers string) string {
	inStep := `{alertstate="firing", ` + matchers + "}[$__interval]"
	return "(max_over_time(ALERTS" + inStep + ") or max_over_time(ALERTS_FOR_WORKLOAD" + inStep + "))"
}

func (b *board) id() uint32 {
	b.panels++
	return b.panels
}

func (b *board) row(title string) { b.WithRow(dashboard.NewRowBuilder(title).Id(b.id())) }

// query is a series of a graph or a column of a table.
type query struct {
	name, expr string
	unit       string // Of a column.
	color      string // Of a series. By default, its index in the palette.
}

// quantiles returns the median and the 99th percentile of a histogram, whether it is stored as a classic or native one.
func quantiles(metric, matchers string) []query {
	expr := func(q float64) string {
		return fmt.Sprintf(`histogram_quantile(%[1]g, sum by (le) (rate(%[2]s_bucket{%[3]s}[$__rate_interval])))
			or histogram_quantile(%[1]g, sum(rate(%[2]s{%[3]s}[$__rate_interval])))`, q, metric, matchers)
	}
	return []query{{name: "Median", expr: expr(0.5)}, {name: "99th percentile", expr: expr(0.99)}}
}

func (b *board) target(i int, q query) *prometheus.DataqueryBuilder {
	return prometheus.NewDataqueryBuilder().RefId(string(rune('A' + i))).Datasource(datasource).
		Expr(b.expand(q.expr)).LegendFormat(q.name)
}

func colors(mode dashboard.FieldColorModeId, color string) *dashboard.FieldColorBuilder {
	return dashboard.NewFieldColorBuilder().Mode(mode).FixedColor(color)
}

func colored(color string) []dashboard.DynamicConfigValue {
	return []dashboard.DynamicConfigValue{{Id: "color", Value: map[string]string{"mode": "fixed", "fixedColor": color}}}
}

func lastValue() *common.ReduceDataOptionsBuilder {
	return common.NewReduceDataOptionsBuilder().Calcs([]string{"lastNotNull"})
}

// stat adds one figure.
func (b *board) stat(width uint32, title, unit, description, expr string) {
	b.WithPanel(b.statPanel(width, title, unit, description, expr).ColorMode(common.BigValueColorModeNone))
}

// alarm adds a count that is highlighted unless it is 0.
func (b *board) alarm(width uint32, title, description, expr string) {
	steps := []dashboard.Threshold{{Color: "text"}, {Value: new(1.0), Color: vermillion}}
	b.WithPanel(b.statPanel(width, title, "none", description, expr).ColorMode(common.BigValueColorModeValue).
		Thresholds(dashboard.NewThresholdsConfigBuilder().Mode(dashboard.ThresholdsModeAbsolute).Steps(steps)))
}

func (b *board) statPanel(width uint32, title, unit, description, expr string) *stat.PanelBuilder {
	return stat.NewPanelBuilder().Id(b.id()).Title(title).Description(description).Span(width).Height(4).
		Datasource(datasource).WithTarget(b.target(0, query{expr: expr}).Instant()).Unit(unit).NoValue("Unknown").
		ReduceOptions(lastValue()).GraphMode(common.BigValueGraphModeNone).Orientation(common.VizOrientationAuto)
}

// graph adds lines over time.
func (b *board) graph(width uint32, title, unit, description string, queries ...query) {
	b.WithPanel(b.graphPanel(width, title, unit, description, queries))
}

// stack adds areas that add up to a total.
func (b *board) stack(width uint32, title, unit, description string, queries ...query) {
	b.WithPanel(b.graphPanel(width, title, unit, description, queries).FillOpacity(70).LineWidth(0).Min(0).
		Stacking(common.NewStackingConfigBuilder().Mode(common.StackingModeNormal)))
}

// graphPanel takes the colors of named series from the palette, in order. Series that are named after their labels get
// shades of one color, except for the GPUs of a node.
func (b *board) graphPanel(width uint32, title, unit, description string, queries []query) *timeseries.PanelBuilder {
	p := timeseries.NewPanelBuilder().Id(b.id()).Title(title).Description(description).Span(width).Height(8).
		Datasource(datasource).Interval(b.interval).Unit(unit).LineWidth(2).ShowPoints(common.VisibilityModeAuto).
		ColorScheme(colors(dashboard.FieldColorModeIdShades, skyBlue)).
		Legend(common.NewVizLegendOptionsBuilder().ShowLegend(true).DisplayMode(common.LegendDisplayModeList).
			Placement(common.LegendPlacementBottom)).
		Tooltip(common.NewVizTooltipOptionsBuilder().Mode(common.TooltipDisplayModeMulti).Sort(common.SortOrderDescending))
	if unit != "celsius" {
		p.AxisSoftMin(0)
	}
	if unit == "percentunit" {
		p.AxisSoftMax(1)
	}
	for i, q := range queries {
		p.WithTarget(b.target(i, q).Range())
		if q.name == perGPU {
			for gpu, color := range palette {
				p.OverrideByName(fmt.Sprint("GPU ", gpu), colored(color))
			}
		} else if !strings.Contains(q.name, "{{") {
			p.OverrideByName(q.name, colored(cmp.Or(q.color, palette[i])))
		}
	}
	return p
}

const (
	perGPU   = "GPU {{gpu}}" // The name of a query.
	gpuHours = "suffix: h"   // A unit. Grafana's own would turn large amounts into weeks.
)

// bars adds the ten largest values of an expression, which must be grouped by the label.
func (b *board) bars(width uint32, title, unit, description, label, expr string) {
	q := query{name: "{{" + label + "}}", expr: "sort_desc(topk(10, " + expr + "))"}
	b.WithPanel(bargauge.NewPanelBuilder().Id(b.id()).Title(title).Description(description).Span(width).Height(8).
		Datasource(datasource).WithTarget(b.target(0, q).Instant()).Unit(unit).Min(0).ReduceOptions(lastValue()).
		DisplayName("${__field.labels." + label + "}").ColorScheme(colors(dashboard.FieldColorModeIdFixed, blue)).
		Orientation(common.VizOrientationHorizontal).DisplayMode(common.BarGaugeDisplayModeBasic).
		ValueMode(common.BarGaugeValueModeText).NamePlacement(common.BarGaugeNamePlacementLeft))
}

// racks is like bars, for an expression that is grouped by cluster and rack.
func (b *board) racks(width uint32, title, unit, description, expr string) {
	b.bars(width, title, unit, description, "rack", "label_join("+expr+`, "rack", " ", "cluster", "rack")`)
}

// table adds a table of the labels, which are separated by spaces, and one column per query. Rows are joined on the
// labels that the queries share. They are sorted by the first query, largest first, unless the first label is gpu.
func (b *board) table(width uint32, title, description, labels string, columns ...query) {
	p := table.NewPanelBuilder().Id(b.id()).Title(title).Description(description).Span(width).Height(9).
		Datasource(datasource).NoValue("-").MinWidth(70)

	var fields []string          // Grafana's names of the columns, in order.
	names := map[string]string{} // Column headers by field.
	for label := range strings.FieldsSeq(labels) {
		fields = append(fields, label)
		names[label] = strings.ToUpper(label[:1]) + label[1:]
		if label == "gpu" || label == "uuid" || label == "xid" {
			names[label] = strings.ToUpper(label)
		}
		if w := labelWidths[label]; w > 0 {
			p.OverrideByName(names[label], []dashboard.DynamicConfigValue{{Id: "custom.width", Value: w}})
		}
	}

	var targets []cog.Builder[variants.Dataquery]
	for i, c := range columns {
		// Grafana appends the ID of the query (see target) only if the panel has several.
		field := "Value"
		if len(columns) > 1 {
			field = fmt.Sprintf("Value #%c", 'A'+i)
		}
		fields = append(fields, field)
		names[field] = c.name
		targets = append(targets, b.target(i, c).Instant().Format(prometheus.PromQueryFormatTable))
		p.OverrideByName(c.name, []dashboard.DynamicConfigValue{{Id: "unit", Value: c.unit}})
	}

	order := map[string]int{}
	for i, field := range fields {
		order[field] = i
	}
	sortBy := common.NewTableSortByFieldStateBuilder().DisplayName(columns[0].name).Desc(true)
	if fields[0] == "gpu" {
		sortBy.DisplayName("GPU").Desc(false)
	}
	for _, field := range fields {
		if links := cellLinks(field, fields); len(links) > 0 {
			p.OverrideByName(names[field], []dashboard.DynamicConfigValue{{Id: "links", Value: links}})
		}
	}
	b.WithPanel(p.Targets(targets).SortBy([]cog.Builder[common.TableSortByFieldState]{sortBy}).
		Transformations([]dashboard.DataTransformerConfig{
			{Id: "merge", Options: map[string]any{}},
			{Id: "filterFieldsByName", Options: map[string]any{"include": map[string]any{"names": fields}}},
			{Id: "organize", Options: map[string]any{"indexByName": order, "renameByName": names}},
		}))
}

// labelWidths are the widths in pixels of the columns that need more or less than an equal share.
var labelWidths = map[string]int{
	"gpu": 70, "xid": 60, "node": 190, "workload": 240, "model": 210, "uuid": 310, "cause": 200,
}
