package main

import (
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"
)

func TestCorpus(t *testing.T) {
	if testing.Short() {
		t.Skip("builds and runs Varve")
	}
	binary := os.Getenv("VARVE")
	if binary == "" {
		binary = filepath.Join(t.TempDir(), "varve")
		out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", binary, "../cmd/varve").CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	f := corpusFlags{
		Dir: t.TempDir(), Target: "targets/varve.yaml", Bin: map[string]string{"varve": binary}, Baseline: binary,
		NoPeer: true, Sets: []string{"tuned"}, Run: "gpu-temperature-average|gpu-energy-total|gpu-heating-up",
		Ranges: []string{rulesRange, refreshRange, yearRange}, MinCPU: time.Nanosecond, Timeout: time.Minute,
	}
	sets := []corpusData{{
		Name: "small", Ranges: f.Ranges, Nodes: 1, Days: 2, RawDays: 1, Interval: 4 * time.Minute, GPUOnly: true,
	}}
	var report strings.Builder
	require.NoError(t, corpus(t.Context(), f, sets, &report, io.Discard))
	for _, row := range []string{"| rules | 1 |", "| 24h | 2 |", "| 24h, refresh | 1 |", "| 1y, exact | 2 |"} {
		require.Contains(t, report.String(), "\n"+row)
	}
	for _, note := range []string{"failed", "no data", "baseline's", "baseline has"} {
		require.NotContains(t, report.String(), note)
	}

	report.Reset()
	f.Sets, f.Run, f.Ranges = []string{"split.yaml"}, "energy", []string{refreshRange}
	require.NoError(t, splitQueries(t.Context(), splitFlags{f, 2, 1}, sets, &report, io.Discard))
	require.Regexp(t, `\n\| 24h \| energy by cluster \| \d+ \| \d+, \d+ \|`, report.String())

	left, err := os.ReadDir(f.Dir)
	require.NoError(t, err)
	require.Len(t, left, 1, "only the data set must remain")
}

// A query that selects nothing would be fast on any store.
func TestCorpusSelectsGeneratedSeries(t *testing.T) {
	queries, err := readCorpus([]string{"tuned", "held-out"}, "")
	require.NoError(t, err)
	d := (&corpusFlags{}).datasets()[0]
	d.End = time.Date(2026, 12, 25, 17, 47, 0, 0, time.UTC)
	set, err := d.generate(0, d.End.Add(-time.Minute).UnixMilli(), d.End.UnixMilli())
	require.NoError(t, err)
	rules, err := d.requests(queries, rulesRange, d.End)
	require.NoError(t, err)
	panels, err := d.requests(queries, "1h", d.End)
	require.NoError(t, err)
	require.Len(t, append(rules, panels...), len(queries))
	for _, req := range append(rules, panels...) {
		expr, err := parser.NewParser(parser.Options{}).ParseExpr(req.params.Get("query"))
		require.NoError(t, err)
		for _, selector := range parser.ExtractSelectors(expr) {
			found := slices.ContainsFunc(set, func(s memSeries) bool {
				return !slices.ContainsFunc(selector, func(m *labels.Matcher) bool { return !m.Matches(s.Labels.Get(m.Name)) })
			})
			require.Equal(t, !strings.HasPrefix(req.Query, "absent"), found, "%s: %v", req.Name, selector)
		}
	}
}

func TestAnswerable(t *testing.T) {
	for query, want := range map[string]bool{
		`sum(x / (x + y offset 1d))`:           true,
		`rate(x[12h30s])`:                      true,
		`max_over_time(sum(x)[30d:12h])`:       true,
		`sum_over_time((x < bool 5)[360d:1m])`: true,
		`rate(x[5m])`:                          false,
		`rate(x[90m])`:                         false,
		`x + irate(x[12h])`:                    false,
		`timestamp(x)`:                         false,
		`x offset 10m`:                         false,
		`max_over_time(sum(x)[1d:1m])`:         false,
	} {
		expr, err := parser.NewParser(parser.Options{}).ParseExpr(query)
		require.NoError(t, err)
		require.Equal(t, want, answerable(expr, time.Hour), query)
	}
}

func TestCheckResults(t *testing.T) {
	parse := func(values, infos string) *queryData {
		r, err := parseResult([]byte(`{"infos":[` + infos + `],"data":{"result":[{"metric":{},"values":[` + values + `]}]}}`))
		require.NoError(t, err)
		return r
	}
	const values = `[1,"100"],[2,"NaN"],[3,"+Inf"]`
	for name, tc := range map[string]struct {
		role  int
		other *queryData
		notes int
	}{
		"equal baseline":       {baselineStore, parse(values, ""), 0},
		"baseline value":       {baselineStore, parse(`[1,"100.1"],[2,"NaN"],[3,"+Inf"]`, ""), 1},
		"baseline infinity":    {baselineStore, parse(`[1,"100"],[2,"NaN"],[3,"1"]`, ""), 1},
		"baseline annotation":  {baselineStore, parse(values, `"info"`), 1},
		"similar peer":         {peerStore, parse(`[1,"110"],[3,"+Inf"]`, ""), 0},
		"peer with other sum":  {peerStore, parse(`[1,"200"],[3,"+Inf"]`, ""), 1},
		"peer with less data":  {peerStore, parse(`[1,"100"]`, ""), 1},
		"empty result":         {varveStore, parse("", ""), 1},
		"approximated by plan": {varveStore, parse(values, `"samples are estimated"`), 1},
	} {
		results := [numStores]*queryData{varveStore: parse(values, "")}
		results[tc.role] = tc.other
		require.Len(t, checkResults(results, true), tc.notes, name)
	}
}

func TestCorpusGoals(t *testing.T) {
	run := func(rangeName string, varve, peer time.Duration, err error) outcome {
		o := outcome{corpusRequest: corpusRequest{rangeName: rangeName, exact: true}}
		o.costs[varveStore] = cost{ran: true, cpu: varve, wall: varve, err: err}
		o.costs[peerStore] = cost{ran: peer > 0, cpu: peer}
		return o
	}
	const s = time.Second
	for name, tc := range map[string]struct {
		outcomes []outcome
		want     string
	}{
		"fast":           {[]outcome{run("1h", s, 9*s, nil), run("1h", s, s, nil)}, "yes"},
		"one slow query": {[]outcome{run("1h", s, 9*s, nil), run("1h", 2*s, s, nil)}, "**no**"},
		"fast failure":   {[]outcome{run("1h", s, 9*s, errors.New("status 422"))}, "**no**"},
		"no peer":        {[]outcome{run("1h", s, 0, nil)}, "unknown"},
		"slow month":     {[]outcome{run("30d", s, 2*s, nil)}, "**no**"},
		"fast year":      {[]outcome{run(yearRange, s/2, 0, nil)}, "yes"},
		"slow year":      {[]outcome{run(yearRange, 2*s, 0, nil)}, "**no**"},
	} {
		var b strings.Builder
		writeGoal(&b, tc.outcomes[0].group(), tc.outcomes)
		require.True(t, strings.HasSuffix(b.String(), "| "+tc.want+" |\n"), "%s: %s", name, b.String())
	}
}
