package main

import (
	"go/ast"
	goparser "go/parser"
	"go/token"
	"io/fs"
	"net/http"
	"net/url"
	"path"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// parserUsers maps the functions of Prometheus that create a parser without limits, or do so unless they are given one,
// to the only file that may use them, or to "" if none may.
var parserUsers = map[string]string{
	"promql/parser.NewParser": "pkg/promparser/parser.go",
	"promql.NewEngine":        "querier/querier.go",
	"web/api/v1.NewAPI":       "querier/internal/upstream/upstream.go",
	"rules.NewManager":        "",
	"rules.FileLoader":        "",
}

func TestOnlyPromparserParsesPromQL(t *testing.T) {
	const root = "../../"
	found := 0
	require.NoError(t, filepath.WalkDir(root, func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isHiddenDir := d.IsDir() && name != root && d.Name()[0] == '.'
		isOnlyForTests := d.Name() == "gputest" || d.Name() == "rulertest"
		if isHiddenDir || isOnlyForTests || d.Name() == "node_modules" {
			return fs.SkipDir
		}
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return nil
		}

		file, err := goparser.ParseFile(token.NewFileSet(), name, nil, goparser.SkipObjectResolution)
		require.NoError(t, err)
		for _, used := range prometheusSymbols(file) {
			if user, ok := parserUsers[used]; ok {
				assert.Equal(t, root+user, filepath.ToSlash(name), "use pkg/promparser instead of %s", used)
				found++
			}
		}
		return nil
	}))
	// Three entries of parserUsers name a file. Fewer uses would mean that the search is broken.
	require.GreaterOrEqual(t, found, 3)
}

// prometheusSymbols returns the names from Prometheus' packages that a file uses, such as promql.NewEngine.
func prometheusSymbols(file *ast.File) (symbols []string) {
	packages := map[string]string{}
	for _, spec := range file.Imports {
		imported, _ := strconv.Unquote(spec.Path.Value)
		name := path.Base(imported)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		packages[name] = strings.TrimPrefix(imported, "github.com/prometheus/prometheus/")
	}
	for node := range ast.Preorder(file) {
		if s, ok := node.(*ast.SelectorExpr); ok {
			if x, ok := s.X.(*ast.Ident); ok {
				symbols = append(symbols, packages[x.Name]+"."+s.Sel.Name)
			}
		}
	}
	return symbols
}

func TestPromQLLimitsApplyToEveryEndpoint(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--web.enable-admin-api", "--limits.min-rule-interval=1s")
	s.waitReady(t, 200, "ready")
	const period = "?start=1700000000&end=1700000060"
	// Each expression just exceeds a limit of package promparser: maxTerms (10,000), maxPrintCost (5e8, against 9,990
	// terms times 59,990 bytes) and maxRepeatedTerms (20,000, against 21 times 1,000).
	for text, want := range map[string]string{
		strings.Repeat("-", 10_001) + "up":                      "10001 operators and brackets",
		strings.Repeat("-", 9990) + strings.Repeat("u", 50_000): "times the length",
		`up{a=~"` + strings.Repeat("(a.{1000})", 21) + `"}`:     "counted repetitions",
	} {
		check := func(method, path, body string) {
			status, response := s.request(t, method, path, body)
			assert.Equal(t, http.StatusBadRequest, status, "%.60s", path)
			assert.Contains(t, response, want, "%.60s", path)
		}
		for _, path := range []string{"query", "query_range", "query_exemplars", "explain", "format_query", "parse_query"} {
			check("GET", "/api/v1/"+path+period+"&step=1&query="+url.QueryEscape(text), "")
		}
		for _, path := range []string{"/api/v1/series", "/api/v1/labels", "/api/v1/rules", "/federate"} {
			check("GET", path+"?match[]="+url.QueryEscape(text), "")
		}
		check("POST", "/api/v1/admin/tsdb/delete_series?match[]="+url.QueryEscape(text), "")
		group := "{name: g, rules: [{record: r, expr: '" + text + "'}, {alert: A, expr: r}]}"
		check("POST", "/config/v1/rules/ns", group)
		check("POST", "/api/v1/rules/backtest"+period, "groups: ["+group+"]")
		check("POST", "/api/v1/rules/backfill"+period, "groups: ["+group+"]")
	}

	// A query in a template is parsed only when the rule runs, so the group is accepted and the error appears later.
	group := `{name: g, interval: 1s, rules: [{alert: A, expr: vector(1),
		annotations: {a: '{{ query "` + strings.Repeat("-", 10_001) + `up" }}'}}]}`
	status, body := s.request(t, "POST", "/config/v1/rules/ns", group)
	require.Equal(t, http.StatusAccepted, status, body)
	s.waitResponse(t, "/api/v1/rules", "10001 operators and brackets")
}
