package rules_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
)

// prometheusRule returns an object of eight lines, the last of which is the rule.
func prometheusRule(metadata, rule string) string {
	return fmt.Sprintf(`kind: PrometheusRule
metadata: {%s}
spec:
  groups:
  - name: g
    partial_response_strategy: warn
    rules:
    - {%s}
`, metadata, rule)
}

func listOf(objects ...string) string {
	list := "kind: List\nitems:"
	for _, o := range objects {
		list += "\n- " + strings.ReplaceAll(strings.TrimSpace(o), "\n", "\n  ")
	}
	return list
}

func TestParsePrometheusRules(t *testing.T) {
	a := prometheusRule("namespace: a, name: x", "record: r, expr: 1")
	b := prometheusRule("namespace: b, name: x", "alert: A, expr: up")
	both := []string{"f:a/x g 1", "f:b/x g up"}
	const mimir = "\ngroups: [{name: g, rules: [{record: r, expr: 1}]}]\n"
	for _, c := range []struct {
		name, content string
		want          []string
	}{
		{"one object", a, both[:1]},
		{"documents", "---\n# Empty.\n---\n" + a + "---\n" + b + "---\n", both},
		{"list", listOf(a, b), both},
		{"list and object", listOf(a) + "\n---\n" + b, both},
		{"namespace", "namespace: a" + mimir, []string{"f:a g 1"}},
		{"namespaces", "namespace: a" + mimir + "---\nnamespace: b" + mimir, []string{"f:a g 1", "f:b g 1"}},
		{"empty list", "{apiVersion: v1, kind: List, items: [], metadata: {resourceVersion: ''}}", nil},
		{"no groups", "{kind: PrometheusRule, metadata: {name: x}, spec: {}, status: {}}", nil},
		{"JSON", `{"kind": "PrometheusRuleList", "items": [{"kind": "PrometheusRule", "metadata": {"name": "x"},
			"spec":{"groups":[{"name":"g","rules":[{"alert":"A","expr":"up \u003e 0"}]}]}}]}`, []string{"f:x g up > 0"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			groups, err := rules.Parse("f", []byte(c.content), rules.Defaults{Interval: time.Minute})
			require.NoError(t, err)
			var got []string
			for _, g := range groups {
				got = append(got, g.File+" "+g.Name+" "+g.Rules[0].Text())
			}
			require.Equal(t, c.want, got)
		})
	}
}

func TestParseInvalidPrometheusRules(t *testing.T) {
	valid := prometheusRule("name: ok", "record: r, expr: 1")
	// The rule is at line 18, as the list has a header of two lines and two objects of eight.
	second := func(rule string) string { return listOf(valid, prometheusRule("namespace: a, name: x", rule)) }
	// Each object is valid, but together their 9.6 MB of annotations exceed the 8 MiB that a file may have.
	var large []string
	for i := range 600 {
		rule := "alert: A, expr: up, annotations: {a: " + strings.Repeat("x", 16_000) + "}"
		large = append(large, prometheusRule(fmt.Sprint("name: x", i), rule))
	}
	for _, c := range []struct{ name, content, want string }{
		{"expression", second("alert: A, expr: sum("), `f:a/x: 18:26: group "g", rule 1, "A": could not parse`},
		{"duration", second("alert: A, expr: up, for: soon"), "f:a/x: 18:9: not a valid duration"},
		{"field of a rule", second("alert: A, expr: up, fro: 1m"), "f:a/x: yaml: line 18: field fro not found"},
		{"field of a group", strings.Replace(valid, "rules:", "rule:", 1), "field rule not found"},
		{"field of the spec", strings.Replace(valid, "groups:", "group:", 1), "field group not found"},
		{"field of a list", "{kind: List, item: []}", "field item not found"},
		{"repeated group", valid + "  - name: g", `f:ok: 9:5: groupname: "g" is repeated`},
		{"repeated object", valid + "---\n" + valid, "f: 13:3: ok is already defined at line 4"},
		{"repeated namespace", "namespace: a\n---\nnamespace: a", "f: 3:1: a is already defined at line 1"},
		{"list as namespace", "namespace: [a]", "cannot unmarshal"},
		{"long namespace", "namespace: " + strings.Repeat("a", 2000), "namespace is longer than"},
		{"other kind", listOf("{kind: Pod, metadata: {name: p}}"), `f: 3:3: object "p": kind must be PrometheusRule`},
		{"no name", prometheusRule("", "record: r, expr: 1"), "metadata.name is missing"},
		{"no spec", "{kind: PrometheusRule, metadata: {name: x}, groups: []}", "spec is missing"},
		{"plain document", valid + "---\ngroups: []", "f: 10:1: multiple YAML documents"},
		{"objects share limits", strings.Join(large, "---\n"), "annotations of all alerts exceed the limit"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := rules.Parse("f", []byte(c.content), rules.Defaults{Interval: time.Minute})
			require.ErrorContains(t, err, c.want)
			require.Equal(t, series.Invalid, series.KindOf(err))
		})
	}
}
