package rules_test

import (
	"context"
	"fmt"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/template"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

func parseAlert(fields string) (*rules.Group, error) {
	content := "groups: [{name: g, rules: [{alert: A, " + fields + "}]}]"
	groups, err := rules.Parse("f.yml", []byte(content), rules.Defaults{Interval: time.Minute})
	if err != nil {
		return nil, err
	}
	return groups[0], nil
}

// countedSeries answers an expression that is a number with that many series.
func countedSeries(_ context.Context, q rules.Query) (m promql.Matrix, _ error) {
	n, _ := strconv.Atoi(q.Expr)
	b := labels.NewScratchBuilder(2)
	for i := range n {
		b.Reset()
		b.Add("instance", fmt.Sprintf("node-%d.example.org:9100", i))
		b.Add("job", "node")
		s := promql.Series{Metric: b.Labels()}
		for t := q.Steps.Start; t <= q.Steps.End; t += q.Steps.Interval {
			s.Floats = append(s.Floats, promql.FPoint{T: t, F: 1234.5})
		}
		m = append(m, s)
	}
	return m, nil
}

// evalAlert evaluates an alerting rule once.
func evalAlert(ctx context.Context, tb testing.TB, fields string, query rules.QueryFunc) *rules.State {
	g, err := parseAlert(fields)
	require.NoError(tb, err)
	return evalGroup(ctx, g, query)
}

func evalGroup(ctx context.Context, g *rules.Group, query rules.QueryFunc) *rules.State {
	e := rules.NewEvaluator(g, rules.Env{
		Live: true, Query: query, ExternalURL: externalURL(),
		Append: func(context.Context, *rules.Rule, promql.Matrix) error { return nil },
	})
	e.Eval(ctx, rules.At(firstStep))
	return e.States[0]
}

// ordinaryTemplates use the idioms of public rule packs, and the syntax that rewriting a template could damage.
// To limit their cost, templates are rewritten to call metering functions such as _enter and _leave.
var ordinaryTemplates = []string{
	`Disk of {{ $labels.instance }} has {{ printf "%.2f" $value }}% left.`,
	"Host down ({{ $labels.instance }})\n  VALUE = {{ $value }}\n  LABELS = {{ $labels }}",
	`{{ $value | humanizePercentage }} {{ humanizeDuration $value }} {{ .Value | humanize1024 }} {{ $labels.none }}`,
	`{{ printf "%.4g" $value }} of {{ $labels.job }}/{{ .Labels.instance | stripPort | toUpper }} {{ $externalURL }}`,
	`{{ with printf "%d" 3 | query }}{{ . | first | value | humanize }} {{ (index . 1).Labels.job }}{{ end }}`,
	`{{ range $i, $s := query "1000" | sortByLabel "instance" }}{{ if lt $i 3 }}{{ $s.Labels.instance }}{{ end }}{{end}}`,
	`{{ reReplaceAll "^(.*):[0-9]+$" "${1}" $labels.instance }} {{ if match "^node-\\d{1,3}" $labels.instance }}y{{end}}`,
	`{{ range $k, $v := $labels }}{{ if eq $k "job" }}{{ continue }}{{ end }}{{ $k }}={{ $v | urlquery }}{{ end }}`,
	`{{ if gt $value 2e3 }}a{{ else if and $labels.job (not $labels.none) }}b{{ else }}c{{ end }}`,
	`{{ with $labels.none }}a{{ else with $labels.job }}{{ . }}{{ end }} {{ or $labels.job (index $labels 1) }}`,
	`{{ define "t" }}<{{ .arg0 }}{{ .arg1 }}>{{ end }}{{ template "t" (args 1 $value) }}{{ block "b" . }}b{{ end }}`,
	`{{ $x := 0 }}{{ range $x = 5 }}{{ if eq $x 3 }}{{ break }}{{ end }}{{ end }}{{ $x }} {{ -3 }} {{ 'a' }}`,
	`up{ {{- $labels.job -}} } { {{- /* comment */ -}} {_leave}} {{ "{{" }} {{ (args).none }} {{ print (args).none }}`,
	`{{ (now | toTime).Format "2006-01-02" }} {{ (toDuration $value).Round 1e9 }} {{ printf "%*d %[1]d" 4 2 }}`,
	`{{ (toTime $value).Local.Year }} {{ ((toTime $value).Add (toDuration 60).Abs).Sub (toTime 0).UTC }}`,
	`{{ index $labels "job" | title }} {{ slice $labels.instance 0 4 }} {{ len $labels }} {{ graphLink "up" }} {{ $ }}`,
}

func TestTemplatesMatchPrometheus(t *testing.T) {
	query := func(ctx context.Context, expr string, _ time.Time) (v promql.Vector, _ error) {
		m, err := countedSeries(ctx, rules.Query{Expr: expr, Steps: rules.At(firstStep)})
		for _, s := range m {
			v = append(v, promql.Sample{Metric: s.Metric, F: s.Floats[0].F})
		}
		return v, err
	}
	samples, _ := query(t.Context(), "1", time.Time{})
	data := template.AlertTemplateData(samples[0].Metric.Map(), map[string]string{}, externalURL().String(), samples[0])
	for _, text := range ordinaryTemplates {
		source := "{{$labels := .Labels}}{{$value := .Value}}{{$externalURL := .ExternalURL}}" + text
		want, err := template.NewTemplateExpander(t.Context(), source, "x", data, model.Time(firstStep), query,
			externalURL(), nil).Expand()
		require.NoError(t, err)
		s := evalAlert(t.Context(), t, fmt.Sprintf("expr: 1, labels: {l: %q}, annotations: {a: %[1]q}", text), countedSeries)
		require.NoError(t, s.Err, text)
		require.Len(t, s.Alerts, 1)
		for _, a := range s.Alerts {
			assert.Equal(t, want, a.Labels.Get("l"), text)
			assert.Equal(t, want, a.Annotations.Get("a"), text)
		}
	}
}

func TestTemplateErrorsBecomeTheResult(t *testing.T) {
	s := evalAlert(t.Context(), t, `expr: 1, annotations: {a: '{{ query "0" | first }}'}`, countedSeries)
	require.NoError(t, s.Err)
	require.Len(t, s.Alerts, 1)
	for _, a := range s.Alerts {
		require.Contains(t, a.Annotations.Get("a"), "first() called on vector with no elements")
	}
}

// Methods would escape metering: Compact, for example, fills the gaps between spans with empty buckets.
func TestTemplatesCannotCallMethodsOfHistograms(t *testing.T) {
	h := &histogram.FloatHistogram{
		Count: 2, Sum: 3, PositiveBuckets: []float64{1, 1},
		PositiveSpans: []histogram.Span{{Length: 1}, {Offset: 100, Length: 1}},
	}
	query := func(context.Context, rules.Query) (promql.Matrix, error) {
		return promql.Matrix{{Histograms: []promql.HPoint{{T: firstStep, H: h.Copy()}}}}, nil
	}
	expand := func(text string) (result string) {
		s := evalAlert(t.Context(), t, fmt.Sprintf("expr: h, labels: {l: %q}", text), query)
		require.NoError(t, s.Err, text)
		for _, a := range s.Alerts {
			result = a.Labels.Get("l")
		}
		return result
	}
	for _, bind := range []string{
		`{{with $value}}`, `{{with .Value}}`, `{{with query "h" | first | value}}`,
		`{{with (index ("h" | query) 0).Value}}`, `{{$q := query "h"}}{{with (first $q).Value}}`,
	} {
		assert.Contains(t, expand(bind+`{{(.Compact 2000000000).Mul 2.0}}{{end}}`), "can't evaluate field Compact", bind)
		assert.Equal(t, fmt.Sprint(h, h, " 2 3"), expand(bind+`{{.}} {{.String}} {{.Count}} {{.Sum}}{{end}}`), bind)
	}
}

func TestHostileTemplatesFailTheirRule(t *testing.T) {
	const large = `{{$x := printf "%50000s" ""}}`
	grow := func(step string) string { return `{{$x := "<%1\\"}}{{range 100}}{{$x = ` + step + `}}{{end}}` }
	for _, text := range []string{
		// Long loops.
		`{{range 1000000}}{{printf "%999999s" ""}}{{end}}`,
		`{{range 1000000000000}}{{end}}`,
		`{{range 1000}}{{range 1000}}{{range 1000}}{{continue}}{{end}}{{end}}{{end}}`,
		`{{range 0}}{{else}}{{with 1}}{{if 0}}{{else}}{{range 1000000000000}}{{end}}{{end}}{{end}}{{end}}`,
		`{{range 1000}}` + strings.Repeat("x", 100) + `{{end}}`,
		// Recursion.
		`{{define "a"}}{{range 1}}{{template "a"}}{{end}}{{end}}{{template "a"}}`,
		`{{template "alert" .}}`,
		`{{define "a"}}{{if .}}{{template "a" slice . 1}}{{template "a" slice . 1}}{{end}}{{end}}` +
			`{{template "a" "123456789012345678901234567890"}}`,
		// Values that grow exponentially.
		grow(`print $x $x`), grow(`println $x $x`), grow(`printf "%s%s" $x $x`), grow(`printf "%q" $x`),
		grow(`html $x $x`), grow(`js $x`), grow(`$x | js`), grow(`urlquery $x $x`), grow(`args $x $x`),
		grow(`reReplaceAll "" $x $x`), grow(`reReplaceAll ".+" "$0$0" $x`),
		`{{$t := toTime 1734000000}}{{"1"` + strings.Repeat(` | $t.Format`, 100) + `}}`,
		`{{$x := "\\"}}{{len ` + strings.Repeat(`(js `, 100) + `$x` + strings.Repeat(`)`, 100) + `}}`,
		// One call on a large value.
		large + `{{$y := print` + strings.Repeat(" $x", 5000) + `}}`,
		large + `{{$y := printf "` + strings.Repeat("%[1]s", 3000) + `" $x}}`,
		large + `{{$y := reReplaceAll "(.*z)| " "" $x}}`,
		large + `{{$y := reReplaceAll "^.*" "` + strings.Repeat("$0", 5000) + `" $x}}`,
		large + `{{match "( ?){1000}z" $x}}`,
		large + `{{match $x ""}}`,
		large + `{{query $x}}`,
		// Padding and precision.
		`{{$y := printf "` + strings.Repeat("%999999[1]d", 1000) + `" 1}}`,
		`{{$y := printf "` + strings.Repeat("%[1]*[1]d", 1000) + `" -999999}}`,
		`{{$y := printf "` + strings.Repeat("%.999999[1]f", 1000) + `" 1.0}}`,
		`{{$y := printf "%999999v" (args` + strings.Repeat(" 1", 1000) + `)}}`,
		// A short pattern that compiles to a large program.
		`{{match "(?:` + strings.Repeat("a?", 400) + `){1000}" ""}}`,
		// Many queries, a large result, and large output.
		`{{range 1000}}{{$y := query "1"}}{{end}}`,
		`{{$y := query "50000"}}`,
		strings.Repeat(`{{$labels.instance}}`, 800) + `{{printf "%60000s" ""}}`,
	} {
		for _, kind := range []string{"label", "annotation"} {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			s := evalAlert(t.Context(), t, fmt.Sprintf("expr: 1, %ss: {x: %q}", kind, text), countedSeries)
			runtime.ReadMemStats(&after)
			if assert.Error(t, s.Err, "%.100s", text) {
				assert.Regexp(t, "^"+kind+` "x": .* the limit`, s.Err.Error())
			}
			assert.False(t, rules.Retryable(s.Err))
			assert.Empty(t, s.Alerts)
			// This is no production limit, but a loose bound that catches a template which allocates before it is
			// stopped.
			assert.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(100<<20), "%.100s", text)
		}
	}
}

func TestOversizedTemplatesAreRejected(t *testing.T) {
	nest := func(action string, n int) string { return strings.Repeat(action, n) + strings.Repeat("{{end}}", n) }
	aliases := "a: &a '" + strings.Repeat("{{1}}", 3000) + "'"
	for i := range 900 {
		aliases += fmt.Sprintf(", a%d: *a", i)
	}
	for _, c := range []struct{ name, fields, want string }{
		{
			"long label",
			"labels: {x: '" + strings.Repeat("{{$labels.x}}", 40_000) + "'}",
			`rule "A": template "x" exceeds the limit`,
		},
		{
			"deeply nested annotation",
			"annotations: {x: '" + nest("{{if 1}}", 20_000) + "'}",
			`rule "A": template "x" exceeds the limit`,
		},
		{
			"nested loops",
			"labels: {x: '" + nest("{{range 1}}", 11) + "'}",
			`template "x": range is nested more than 10`,
		},
		{"many aliases", "annotations: {" + aliases + "}", "of all alerts exceed the limit"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := parseAlert("expr: up, " + c.fields)
			require.ErrorContains(t, err, c.want)
			require.Equal(t, series.Invalid, series.KindOf(err))
		})
	}
	// A template must not call a metering function itself, even in a group's labels, which Prometheus does not check.
	_, err := rules.Parse("f", []byte("groups: [{name: g, labels: {x: '{{_leave}}'}, rules: [{alert: A, expr: up}]}]"),
		rules.Defaults{Interval: time.Minute})
	require.ErrorContains(t, err, `function "_leave" not defined`)
}

// costly is a template that stays just within the limit of one expansion, and takes little time.
// Its precision is charged as 3 million units of work; see meter.printf. A rule may spend 2^30 units, which is enough
// for 200 expansions but not for 400. A replay may spend 16 times that.
const costly = `'{{ printf "%.999999s" "" }}'`

func TestTemplatesAreLimitedInTotal(t *testing.T) {
	const want = "the templates of all alerts together exceed the limit"
	require.NoError(t, evalAlert(t.Context(), t, "expr: 200, annotations: {a: "+costly+"}", countedSeries).Err)
	s := evalAlert(t.Context(), t, "expr: 200, labels: {a: "+costly+"}, annotations: {a: "+costly+"}", countedSeries)
	require.ErrorContains(t, s.Err, want)
	// Each value is within the 64 KiB of one expansion, but the five exceed the 256 KiB of an alert.
	s = evalAlert(t.Context(), t, `expr: 1, labels: {a: &a '{{printf "%60000s" ""}}', b: *a, c: *a},
		annotations: {a: *a, b: *a}`, countedSeries)
	require.ErrorContains(t, s.Err, "of an alert exceed the limit")

	// Each window of this backtest is within the limit.
	g, err := parseAlert("expr: 200, labels: {a: " + costly + "}")
	require.NoError(t, err)
	// A window never spans two days, so this gives each step its own, in which the labels are expanded again.
	g.Interval = 24 * time.Hour
	replay := rules.Replay{Groups: []*rules.Group{g}, MinTime: firstStep, Query: countedSeries}
	// Each step costs 200 * 3 million units, so the replay's 16 * 2^30 run out before step 30.
	replay.MaxTime = firstStep + 100*g.Interval.Milliseconds()
	_, err = rules.Backtest(t.Context(), replay)
	require.ErrorContains(t, err, want)
}

func TestSlowTemplateQueriesFailTheirRule(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hanging := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
			if q.Expr == "slow" {
				<-ctx.Done()
			}
			return countedSeries(ctx, q)
		}
		s := evalAlert(t.Context(), t, `expr: 1, annotations: {a: '{{ query "slow" }}'}`, hanging)
		require.ErrorContains(t, s.Err, "exceed the limit on time")
	})
}

func TestTemplatesStopWhenCanceled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	canceling := func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		cancel()
		return countedSeries(ctx, q)
	}
	s := evalAlert(ctx, t, `expr: 1, annotations: {a: '{{ range 10 }}{{ end }}'}`, canceling)
	require.ErrorIs(t, s.Err, context.Canceled)
}

func BenchmarkTemplates(b *testing.B) {
	for _, builtIn := range []bool{false, true} {
		b.Run(fmt.Sprint("metered=", !builtIn), func(b *testing.B) {
			g, err := parseAlert(fmt.Sprintf("expr: 100, annotations: {a: %q, b: %q, c: %q}",
				ordinaryTemplates[0], ordinaryTemplates[1], ordinaryTemplates[3]))
			require.NoError(b, err)
			g.Rules[0].BuiltIn = builtIn
			for b.Loop() {
				require.NoError(b, evalGroup(b.Context(), g, countedSeries).Err)
			}
		})
	}
}
