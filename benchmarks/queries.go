package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
)

// query is an entry of a query set. See queries/tuned.yaml.
type query struct {
	Name  string `yaml:"name"`
	Kind  string `yaml:"kind"`
	Query string `yaml:"query"`
	Label string `yaml:"label"`

	Ranges []string `yaml:"ranges"` // patterns for the ranges of the corpus that it runs on; empty for all

	set string
}

// A panel is a range query, a stat or a rule is an instant query, and the other kinds call the metadata endpoints.
var queryKinds = []string{"panel", "stat", "rule", "labels", "series"}

func (q query) isValid() bool {
	if q.Name == "" || q.Query == "" || !slices.Contains(queryKinds, q.Kind) {
		return false
	}
	if q.Kind == "labels" {
		return q.Label != ""
	}
	return q.Label == ""
}

// readQueries returns the queries whose names match pattern, from the built-in sets or files that sets names.
func readQueries(sets []string, pattern string) (queries []query, err error) {
	re, err := regexp.Compile(pattern)
	if err != nil {
		return nil, fmt.Errorf("invalid pattern for query names: %w", err)
	}
	for _, set := range sets {
		var list []query
		if err := readYAML("queries", set, &list); err != nil {
			return nil, fmt.Errorf("read query set: %w", err)
		}
		for i, q := range list {
			if !q.isValid() {
				return nil, fmt.Errorf("%s, query %d: want a name, a query, a kind in %q, and a label for the kind labels only",
					set, i+1, queryKinds)
			}
			if err := checkRangePatterns(q.Ranges); err != nil {
				return nil, fmt.Errorf("%s, ranges of query %d: %w", set, i+1, err)
			}
			q.set = set
			if re.MatchString(q.Name) {
				queries = append(queries, q)
			}
		}
	}
	if len(queries) == 0 {
		return nil, fmt.Errorf("no query matches %q", pattern)
	}
	return queries, nil
}

// dashboard holds what Grafana would substitute into a query.
type dashboard struct {
	end          time.Time
	length, step time.Duration
	node         string

	age  time.Duration // of end, which is usually now
	zone time.Duration // the user's offset from UTC
	// withinData starts the range no earlier than the second day of the data set, and ends it one step before age.
	withinData bool
}

// request is a query that is bound to a dashboard.
type request struct {
	query
	expr     string // without variables
	path     string
	params   url.Values
	useCache bool // whether the store may use its results cache
}

func (q query) bind(d dashboard) request {
	duration := func(d time.Duration) string { return model.Duration(d).String() }
	// The fixed values occur in the labels of simulator/fleet. $instance is the node_exporter of its first node.
	variables := strings.NewReplacer(
		"$__interval", duration(d.step), "$__range", duration(d.length),
		"$__rate_interval", duration(max(d.step+scrapeInterval, 4*scrapeInterval)),
		"$cluster", "gpu-eu-01", "$node", d.node, "$instance", "10.120.0.0:9100",
		"$namespace", "(research-llm|speech|recsys|search)", "$model", "meta-llama/Llama-3.1-8B-Instruct")
	req := request{query: q, expr: variables.Replace(q.Query)}
	start := formatSeconds(d.end.Add(-d.length).UnixMilli())
	end := formatSeconds(d.end.UnixMilli())
	switch q.Kind {
	case "panel":
		req.path = "/api/v1/query_range"
		req.params = url.Values{"query": {req.expr}, "start": {start}, "end": {end}, "step": {duration(d.step)}}
	case "labels":
		req.path = "/api/v1/label/" + q.Label + "/values"
		req.params = url.Values{"match[]": {req.expr}, "start": {start}, "end": {end}}
	case "series":
		req.path = "/api/v1/series"
		req.params = url.Values{"match[]": {req.expr}, "start": {start}, "end": {end}}
	default:
		req.path = "/api/v1/query"
		req.params = url.Values{"query": {req.expr}, "time": {end}}
	}
	return req
}

// isVectorized reports whether Varve's plan for a PromQL request has a vectorized node, which can read projections.
func (s *store) isVectorized(ctx context.Context, req request) (bool, error) {
	req.path = "/api/v1/explain"
	plan, err := s.query(ctx, req)
	if err != nil {
		return false, fmt.Errorf("explain: %w", err)
	}
	return strings.Contains(string(plan), `"operator":"vectorized"`), nil
}

// meter holds the flags that control how a query is measured.
type meter struct {
	MinCPU  time.Duration `name:"min-cpu" default:"50ms" help:"Repeat each query until it has used this much CPU time. 0 runs it once, without warm-up."`
	Timeout time.Duration `default:"1m" help:"Maximum duration of a query."`
}

func (m meter) validate() error {
	if m.MinCPU < 0 {
		return errors.New("--min-cpu must not be negative")
	}
	if m.Timeout <= 0 {
		return errors.New("--timeout must be positive")
	}
	return nil
}

// cost is what a query took on one store. If it failed, the times are lower bounds.
type cost struct {
	cpu, wall time.Duration
	busiest   time.Duration // CPU time of the process that used the most
}

func (c *cost) add(other cost) {
	c.cpu += other.cpu
	c.wall += other.wall
	c.busiest += other.busiest
}

// once runs req, and returns its cost and the response.
func (m meter) once(ctx context.Context, s *store, req request) (c cost, body []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	u, err := s.during(func() (err error) {
		start := time.Now()
		body, err = s.query(ctx, req)
		c.wall = time.Since(start)
		return err
	})
	c.cpu = u.cpu
	for _, p := range u.byProcess {
		c.busiest = max(c.busiest, p.cpu)
	}
	return c, body, err
}

// measure returns the mean cost of req after a warm-up, and the last response.
func (m meter) measure(ctx context.Context, s *store, req request) (cost, []byte, error) {
	const maxRuns, longQuery = 30, 500 * time.Millisecond
	first, body, err := m.once(ctx, s, req)
	if err != nil || m.MinCPU == 0 || first.cpu > longQuery { // A long query gains little from a warm-up.
		return first, body, err
	}
	var total cost
	var runs time.Duration // a count, typed to divide durations
	for ; total.cpu < m.MinCPU && runs < maxRuns; runs++ {
		var c cost
		if c, body, err = m.once(ctx, s, req); err != nil {
			return c, nil, err
		}
		total.add(c)
	}
	return cost{cpu: total.cpu / runs, wall: total.wall / runs, busiest: total.busiest / runs}, body, nil
}
