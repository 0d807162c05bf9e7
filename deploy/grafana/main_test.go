package main

import (
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/promql/promqltest"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/series"
)

func TestDashboardsAreCurrent(t *testing.T) {
	files, err := generate()
	require.NoError(t, err)
	entries, err := os.ReadDir("dashboards")
	require.NoError(t, err)
	var names []string
	for _, e := range entries {
		content, err := os.ReadFile("dashboards/" + e.Name())
		require.NoError(t, err)
		require.True(t, slices.Equal(files[e.Name()], content), "%s is out of date; run make generate", e.Name())
		names = append(names, e.Name())
	}
	require.ElementsMatch(t, slices.Collect(maps.Keys(files)), names)
}

// TestPanels checks the layout, and that queries read only the permitted metrics and honor the dashboard's filter.
// TestPanelsOnIncidents, and TestDashboards in e2e, run them.
func TestPanels(t *testing.T) {
	for _, c := range []struct {
		board   *board
		metrics string
	}{
		{fleet(), "^varve:"},
		{node(), "^varve:"},
		{capacity(), "^varve:"},
		{workloads(), "^varve:"},
		{server(), "^(varve|process)_"},
	} {
		b := c.board
		d, err := b.Build()
		require.NoError(t, err)
		require.Equal(t, "varve", *d.Templating.List[0].Current.Value.String, "the UID of the data source")
		widths := map[uint32]uint32{} // By position from the top.
		for _, p := range d.Panels {
			if p.Panel == nil {
				continue
			}
			widths[p.Panel.GridPos.Y] += p.Panel.GridPos.W
			for _, target := range p.Panel.Targets {
				query := target.(prometheus.Dataquery).Expr
				checkQuery(t, b, query, c.metrics)
				if strings.Contains(query, "$price") {
					assert.Contains(t, *p.Panel.Description, "estimate")
				}
				if p.Panel.Type == "timeseries" {
					assert.NotRegexp(t, "varve:run_(team_)?seconds", query, "a single step can book an hour")
				}
			}
		}
		// Each row of panels must fill Grafana's grid of 24 columns.
		for y, width := range widths {
			require.EqualValues(t, 24, width, "%s at %d", b.name, y)
		}
	}
}

// checkQuery checks that each selector has the board's filter, and a name that matches the pattern metrics.
func checkQuery(t *testing.T, b *board, query, metrics string) {
	literals := strings.NewReplacer("$__rate_interval", "1m", "$__interval", "1m", "$__range", "1h", "$price", "1")
	expr, err := parser.NewParser(parser.Options{}).ParseExpr(literals.Replace(query))
	require.NoError(t, err, query)
	require.NotRegexp(t, `/ sum\(\w+\(`+ledger.RecordedSeconds, query, "restricted credentials cannot read it")
	parser.Inspect(expr, func(n parser.Node, _ []parser.Node) error {
		if a, ok := n.(*parser.AggregateExpr); ok {
			checkAggregation(t, a)
		}
		s, ok := n.(*parser.VectorSelector)
		if !ok || s.Name == ledger.RecordedSeconds { // It has no labels.
			return nil
		}
		require.Regexp(t, metrics, s.Name, query)
		checkListed(t, s.Name)
		if slices.Contains(gpu.SpendMetrics, s.Name) { // They sum all clusters.
			return nil
		}
		for _, want := range b.matchers {
			require.True(t, slices.ContainsFunc(s.LabelMatchers, func(m *labels.Matcher) bool {
				return m.String() == want
			}), "%s lacks %s", s, want)
		}
		return nil
	})
}

// checkListed checks that a site which sends only what "varve gpu metrics" lists has a metric.
func checkListed(t *testing.T, name string) {
	t.Helper()
	if !series.IsModelMetric(name) {
		assert.Contains(t, gpu.PageMetrics(), name, "add it to gpu/needs.go")
	}
}

// TestSelectorsAreListed also covers variables and annotations, which TestPanels does not parse.
func TestSelectorsAreListed(t *testing.T) {
	files, err := generate()
	require.NoError(t, err)
	selector := regexp.MustCompile(`([\w:]+)\{\w+[=!]|label_values\(([\w:]+)[,{]`)
	for name, content := range files {
		matches := selector.FindAllStringSubmatch(string(content), -1)
		require.NotEmpty(t, matches, name)
		for _, match := range matches {
			checkListed(t, match[1]+match[2]) // Only one group matches.
		}
	}
}

func TestAnnotations(t *testing.T) {
	// Annotations are evaluated at 10m with a step of 10m, so they must include ShortOnGPU, which fired only at 1m. The
	// fleet and capacity boards show only critical alerts, and the latter has no filter for the rack.
	storage := promqltest.LoadedStorage(t, strings.ReplaceAll(`load 1m
		varve:gpu_info{cluster="c", rack="r", node="n", gpu="0"} 1x10
		ALERTS{alertname="ShortOnGPU", FIRING, rack="r", node="n", gpu="0", severity="critical"} _ 1 stale
		ALERTS{alertname="OtherGPU", FIRING, rack="r", node="n", gpu="1"} 1x10
		ALERTS{alertname="Node", FIRING, rack="r", node="n"} 1x10
		ALERTS{alertname="OtherNode", FIRING, rack="r", node="m"} 1x10
		ALERTS{alertname="Rack", FIRING, rack="r"} 1x10
		ALERTS{alertname="OtherRack", FIRING, rack="s", severity="critical"} 1x10
		ALERTS{alertname="Pending", alertstate="pending", cluster="c", node="n", severity="critical"} 1x10
		ALERTS{alertname="Workload", FIRING, team="t", workload="w"} 1x10
		ALERTS{alertname="OtherTeam", FIRING, team="u", workload="w"} 1x10
		ALERTS_FOR_WORKLOAD{alertname="Hardware", FIRING, node="m", team="t", workload="w"} 1x10
		ALERTS{alertname="VarveDown", FIRING, instance="i"} 1x10`, "FIRING", `alertstate="firing", cluster="c"`))
	engine := promqltest.NewTestEngine(t, false, 0, promqltest.DefaultMaxSamplesPerQuery)
	variables := strings.NewReplacer("$__interval", "10m", "$cluster", "c", "$rack", "r", "$node", "n", "$gpu", "0",
		"$team", "t", "$workload", ".*", "$job", "j", "$instance", "i")
	for _, c := range []struct {
		board *board
		want  []string
	}{
		{fleet(), []string{"ShortOnGPU"}},
		{node(), []string{"ShortOnGPU", "Node", "Rack"}},
		{workloads(), []string{"Workload", "Hardware"}},
		{capacity(), []string{"ShortOnGPU", "OtherRack"}},
		{server(), []string{"VarveDown"}},
	} {
		t.Run(c.board.name, func(t *testing.T) {
			d, err := c.board.Build()
			require.NoError(t, err)
			expr := variables.Replace(*d.Annotations.List[0].Expr)
			q, err := engine.NewInstantQuery(t.Context(), storage, nil, expr, time.Unix(600, 0))
			require.NoError(t, err)
			defer q.Close()
			alerts, err := q.Exec(t.Context()).Vector()
			require.NoError(t, err)
			var got []string
			for _, a := range alerts {
				got = append(got, a.Metric.Get("alertname"))
			}
			require.ElementsMatch(t, c.want, got)
		})
	}
}

func TestLinksLeadToPages(t *testing.T) {
	routes, err := os.ReadFile("../../web/web.go")
	require.NoError(t, err)
	files, err := generate()
	require.NoError(t, err)
	for name, content := range files {
		links := regexp.MustCompile(`\$\{varve_url:raw}(.*?)\?`).FindAllStringSubmatch(string(content), -1)
		require.NotEmpty(t, links, name)
		for _, link := range links {
			// A pattern of http.ServeMux may end in {$}.
			require.Regexp(t, `"`+link[1]+`(\{\$})?"`, string(routes), name)
		}
	}
}

func checkAggregation(t *testing.T, a *parser.AggregateExpr) {
	t.Helper()
	by := func(names ...string) bool {
		return slices.ContainsFunc(names, func(name string) bool { return slices.Contains(a.Grouping, name) })
	}
	if by("rack", "node", "gpu", "workload", "run") {
		assert.True(t, by("cluster", "uuid"), "%s merges equal names of different clusters", a)
	}
	if a.Op == parser.SUM {
		assert.NotContains(t, a.String(), "avg_over_time", "pods that follow each other would each count in full")
	}
}
