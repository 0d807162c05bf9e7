package promparser

import (
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// If an upgrade of Prometheus adds a type of node, or a field that refers to memory, this test needs a query with it.
func TestCopyCoversEveryNodeAndField(t *testing.T) {
	c := copyChecker{t: t, filled: map[reflect.Type]map[string]bool{}}
	for _, text := range []string{
		`topk by (a, b) (3, -(x{a=~"b.*"} @ 100 offset (1m + step())))`,
		`rate(x[2m * 2] @ end()) / on (a) group_left (b) fill_left (1) fill_right (2) y`,
		`max_over_time(x[1h / 2:1m + 1m] @ 100 offset (1m * 2))`,
		`label_replace(x anchored, "a", "b", "c", "d") > bool end()`,
	} {
		expr, err := Parser{}.ParseExpr(text)
		require.NoError(t, err, text)
		c.check(expr)

		printed := expr.String()
		prepared, err := promql.PreprocessExpr(Copy(expr), time.Unix(0, 0), time.Unix(600, 0), time.Minute)
		require.NoError(t, err, text)
		require.Equal(t, printed, expr.String())
		c.check(prepared)
	}

	var visited []string
	for typ, filled := range c.filled {
		visited = append(visited, typ.Name())
		for field := range typ.Fields() {
			isSetByEvaluation := field.Name == "Series" || field.Name == "UnexpandedSeriesSet"
			assert.True(t, filled[field.Name] || !isReference(field.Type) || isSetByEvaluation,
				"no query sets %s.%s", typ, field.Name)
		}
	}
	require.Subset(t, visited, nodeTypes(t))
}

// nodeTypes returns the names of the types that implement parser.Expr, from Prometheus' source.
func nodeTypes(t *testing.T) (names []string) {
	pkg := reflect.TypeFor[parser.Call]().PkgPath()
	dir, err := exec.CommandContext(t.Context(), "go", "list", "-find", "-f", "{{.Dir}}", pkg).Output()
	require.NoError(t, err)
	source, err := os.ReadFile(filepath.Join(strings.TrimSpace(string(dir)), "ast.go"))
	require.NoError(t, err)
	for _, match := range regexp.MustCompile(`(\w+)\) PromQLExpr\(\)`).FindAllStringSubmatch(string(source), -1) {
		names = append(names, match[1])
	}
	require.Contains(t, names, "VectorSelector")
	return names
}

func isReference(typ reflect.Type) bool {
	kind := typ.Kind()
	return kind == reflect.Pointer || kind == reflect.Interface || kind == reflect.Slice || kind == reflect.Map
}

// copyChecker compares trees with their copies.
type copyChecker struct {
	t      *testing.T
	filled map[reflect.Type]map[string]bool // The fields of each struct that have had a value.
}

func (c copyChecker) check(expr parser.Expr) {
	copied := Copy(expr)
	require.True(c.t, reflect.DeepEqual(expr, copied), "%s", expr)
	c.requireSeparate(reflect.ValueOf(expr), reflect.ValueOf(copied))
}

// requireSeparate checks that two equal values share their matchers and functions, and no other memory.
func (c copyChecker) requireSeparate(a, b reflect.Value) {
	typ := a.Type()
	if typ == reflect.TypeFor[*labels.Matcher]() || typ == reflect.TypeFor[*parser.Function]() {
		require.Equal(c.t, a.Pointer(), b.Pointer(), "%s must be shared", typ)
		return
	}
	if isReference(typ) && a.IsNil() {
		return
	}
	switch a.Kind() {
	case reflect.Interface:
		c.requireSeparate(a.Elem(), b.Elem())
	case reflect.Pointer:
		require.NotEqual(c.t, a.Pointer(), b.Pointer(), "%s is shared", typ)
		c.requireSeparate(a.Elem(), b.Elem())
	case reflect.Slice:
		require.True(c.t, a.Cap() == 0 || a.Pointer() != b.Pointer(), "%s is shared", typ)
		for i := range a.Len() {
			c.requireSeparate(a.Index(i), b.Index(i))
		}
	case reflect.Struct:
		if c.filled[typ] == nil {
			c.filled[typ] = map[string]bool{}
		}
		for i := range a.NumField() {
			if !a.Field(i).IsZero() {
				c.filled[typ][typ.Field(i).Name] = true
			}
			c.requireSeparate(a.Field(i), b.Field(i))
		}
	default:
		require.False(c.t, isReference(typ), "Copy does not handle %s", typ)
	}
}
