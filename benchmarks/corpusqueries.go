package main

import (
	_ "embed"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/promparser"
)

var (
	//go:embed corpus-tuned.yaml
	tunedQueries []byte
	//go:embed corpus-held-out.yaml
	heldOutQueries []byte
)

// dashboardRange is a time range with the step that Grafana chooses for a panel 900 pixels wide.
type dashboardRange struct {
	length, step time.Duration
	// resolution is the width of the aggregates that cover the range, if its goal applies only to the queries that they
	// can answer.
	resolution time.Duration
}

const (
	rulesRange   = "rules" // stands for no range: rules are evaluated once, at the end of the data
	refreshRange = "24h"
	yearRange    = "1y"
)

var dashboardRanges = map[string]dashboardRange{
	rulesRange:   {step: time.Second},
	"1h":         {length: time.Hour, step: scrapeInterval},
	"6h":         {length: 6 * time.Hour, step: scrapeInterval},
	refreshRange: {length: dayLength, step: 2 * time.Minute},
	"7d":         {length: 7 * dayLength, step: 10 * time.Minute},
	"30d":        {length: 30 * dayLength, step: time.Hour, resolution: 5 * time.Minute},
	yearRange:    {length: 360 * dayLength, step: 12 * time.Hour, resolution: time.Hour},
}

// corpusQuery is a query and the name of the set that it belongs to.
type corpusQuery struct {
	query
	set string
}

// readCorpus returns the queries whose names match pattern, from the built-in sets or files that sets names.
func readCorpus(sets []string, pattern string) (queries []corpusQuery, err error) {
	re, err := regexp.Compile(pattern)
	if err != nil {
		return nil, fmt.Errorf("invalid --run: %w", err)
	}
	for _, set := range sets {
		text, ok := map[string][]byte{"tuned": tunedQueries, "held-out": heldOutQueries}[set]
		if !ok {
			if text, err = os.ReadFile(set); err != nil {
				return nil, fmt.Errorf("read query set: %w", err)
			}
		}
		list, err := parseQueries(text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", set, err)
		}
		for _, q := range list {
			if re.MatchString(q.Name) {
				queries = append(queries, corpusQuery{q, set})
			}
		}
	}
	if len(queries) == 0 {
		return nil, fmt.Errorf("no query matches %q", pattern)
	}
	return queries, nil
}

// corpusRequest is a query bound to a data set and a range.
type corpusRequest struct {
	corpusQuery
	rangeName string
	path      string
	params    url.Values
	exact     bool // the range's aggregates can answer it exactly
}

// requests binds the queries that apply to the named range. Like Grafana, it aligns end to the step.
func (d *corpusData) requests(queries []corpusQuery, rangeName string, end time.Time) ([]corpusRequest, error) {
	r := dashboardRanges[rangeName]
	node := "gpu-eu-01-node-00001"
	if d.Copies > 1 {
		node += "-0"
	}
	duration := func(d time.Duration) string { return model.Duration(d).String() }
	variables := strings.NewReplacer(
		"$__interval", duration(r.step), "$__range", duration(r.length),
		"$__rate_interval", duration(max(r.step+scrapeInterval, 4*scrapeInterval)),
		"$cluster", "gpu-eu-01", "$node", node, "$instance", "10.120.0.0:9100",
		"$namespace", "(research-llm|speech|recsys|search)", "$model", "meta-llama/Llama-3.1-8B-Instruct")
	var requests []corpusRequest
	for _, q := range queries {
		if (q.Kind == "rule") != (rangeName == rulesRange) {
			continue
		}
		if q.Query = variables.Replace(q.Query); q.Kind == "panel" {
			q.Range, q.Step = r.length, r.step
		}
		// urlFor adds a second to [all], which must remain a multiple of the step.
		q.Query = strings.ReplaceAll(q.Query, "[all", "["+duration(r.length))
		to := end.Truncate(max(r.step, q.Step)).UnixMilli()
		req := corpusRequest{corpusQuery: q, rangeName: rangeName}
		req.path, req.params = q.urlFor(&load{from: to - r.length.Milliseconds(), to: to, nodes: []string{node}}, 0)
		expr, err := promparser.Parser{}.ParseExpr(req.params.Get("query"))
		if err != nil {
			return nil, fmt.Errorf("query %q: %w", q.Name, err)
		}
		if !d.GPUOnly || readsYearMetrics(expr) {
			req.exact = r.resolution > 0 && answerable(expr, r.resolution)
			requests = append(requests, req)
		}
	}
	return requests, nil
}

func readsYearMetrics(expr parser.Expr) bool {
	for _, selector := range parser.ExtractSelectors(expr) {
		if slices.ContainsFunc(selector, func(m *labels.Matcher) bool {
			return m.Name == model.MetricNameLabel && !m.Matches("up") && !slices.ContainsFunc(yearMetrics, m.Matches)
		}) {
			return false
		}
	}
	return true
}

// answerable reports whether aggregates of the given width determine the result of node at aligned steps. It follows
// docs/design/downsampling.md and ignores what Varve does, so a missed optimization counts against the goal.
func answerable(node parser.Node, width time.Duration) bool {
	switch n := node.(type) {
	case *parser.VectorSelector:
		return n.OriginalOffset%width == 0
	case *parser.MatrixSelector:
		if n.Range < width || n.Range%width > scrapeInterval { // Boundary samples cover a small excess.
			return false
		}
	case *parser.SubqueryExpr:
		if isThreshold(n.Expr) && n.Step == time.Minute { // Daily distributions cover this.
			return n.Range%dayLength == 0 && n.OriginalOffset%dayLength == 0
		}
		if n.Step == 0 || n.Step%width != 0 || n.OriginalOffset%width != 0 {
			return false
		}
	case *parser.Call:
		readsSamples := n.Func.Name == "timestamp" || slices.ContainsFunc(n.Args, func(arg parser.Expr) bool {
			_, ok := arg.(*parser.MatrixSelector)
			return ok
		})
		if readsSamples && !aggregateFunctions.MatchString(n.Func.Name) {
			return false
		}
	}
	return !slices.ContainsFunc(parser.Children(node), func(n parser.Node) bool { return !answerable(n, width) })
}

var aggregateFunctions = regexp.MustCompile(
	`^(rate|increase|delta|changes|resets|(avg|min|max|sum|count|first|last|present|absent)_over_time)$`)

// isThreshold reports whether expr compares a selector with a number.
func isThreshold(expr parser.Expr) bool {
	switch e := expr.(type) {
	case *parser.ParenExpr:
		return isThreshold(e.Expr)
	case *parser.BinaryExpr:
		_, selector := e.LHS.(*parser.VectorSelector)
		_, number := e.RHS.(*parser.NumberLiteral)
		return selector && number && e.Op.IsComparisonOperator()
	}
	return false
}
