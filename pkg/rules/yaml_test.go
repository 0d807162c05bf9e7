package rules_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

func TestParseRejectsExpensiveFiles(t *testing.T) {
	// 400 copies of long exceed the 32 MiB of maxExpandedBytes. The other counts exceed maxIndicators (250,000),
	// maxKeys (1000) and the 20,000 repeated terms that package promparser allows.
	long := strings.Repeat("x", 100_000)
	times := func(rule string, n int) string { return strings.Repeat(rule+", ", n) }
	var keys strings.Builder
	for i := range 1001 {
		fmt.Fprintf(&keys, "k%d: v, ", i)
	}
	for _, c := range []struct{ name, group, want string }{
		{
			"aliases of a large rule",
			"rules: [&r {record: r, expr: " + long + "}, " + times("*r", 400) + "]",
			"aliases are expanded",
		},
		{"long list", "rules: [" + times("a", 300_000) + "]", "separators and brackets"},
		{"long rule name", "rules: [{alert: " + long + ", expr: up}]", "rule 1: name is longer than"},
		{"long group name", "}, {name: " + long, "name is longer than"},
		{"alias of itself", "rules: &r [*r]", "aliases are expanded"},
		{
			"inherited labels",
			"labels: {a: " + long + "}, rules: [" + times("{record: r, expr: up}", 400) + "]",
			"once each rule has them",
		},
		{"many keys", "labels: {" + keys.String() + "}", "mapping has 1001 keys"},
		{"repeated keys", "labels: {" + times("a: b", 1000) + "}", `mapping key "a" is already defined`},
		{
			"regexps of all rules",
			"rules: [" + times("{record: r, expr: 'up{a=~\"(a.{1000})\"}'}", 30) + "]",
			"counted repetitions",
		},
		{"many errors", "rules: [" + times("{record: r}", 3000) + "]", "must be set"},
	} {
		t.Run(c.name, func(t *testing.T) {
			_, err := rules.Parse("f", []byte("groups: [{name: g, "+c.group+"}]"), rules.Defaults{Interval: time.Minute})
			require.ErrorContains(t, err, c.want)
			assert.Less(t, len(err.Error()), 4000)
		})
	}
}
