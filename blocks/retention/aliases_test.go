package retention

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
)

// Among the built-in aliases, dcgm_gpu_temp is another name of a DCGM_FI_ metric, and DCGM_FI_DEV_GPU_UTIL_RATIO is one
// of DCGM_FI_DEV_GPU_UTIL. The labels Hostname and hostname are aliases only in DCGM metrics.
func TestWithAliases(t *testing.T) {
	table := alias.NewTable(append(alias.DCGM(), alias.Pair{Name: "new", Alias: "old", Factor: 1}))
	expand := func(t *testing.T, text string) (Rules, error) {
		rules, err := Parse(strings.Split(text, "; "))
		require.NoError(t, err)
		return rules.WithAliases(table)
	}
	// Each case lists the series that are kept and destroyed after 10 days. A series follows the first rule that
	// matches it, and is kept if none does. Rules are matched both with and without aliases, and the longer retention
	// wins.
	for _, c := range []struct{ name, rules, kept, destroyed string }{
		{name: "alias extends retention", rules: `old raw forever; {} raw 5d`, kept: `old new`, destroyed: `other`},
		{
			name:      "other matchers still apply",
			rules:     `new{a="1"} raw 5d, downsampled 1y; {} raw 5d`,
			kept:      `new{a="1"} old{a="1"}`,
			destroyed: `old{a="2"} new`,
		},
		{name: "other aliases gain nothing", rules: `old raw forever; {} raw 5d`, destroyed: `dcgm_gpu_temp`},
		{name: "exclusion covers both names", rules: `{__name__!="old"} raw 5d`, kept: `old new`, destroyed: `other`},
		{name: "alias never shortens retention", rules: `old raw 5d`, kept: `new other`, destroyed: `old`},
		{name: "a rule for each name", rules: `old raw 5d; new raw forever; {} raw 5d`, kept: `new`, destroyed: `old other`},
		{
			name:      "exception to an extension",
			rules:     `old{a="1"} raw 5d; old raw 1y; {} raw 5d`,
			kept:      `old new`,
			destroyed: `old{a="1"} new{a="1"}`,
		},
		{
			name:      "regular expression",
			rules:     `{__name__=~"DCGM_FI_.*"} raw 1y; {} raw 5d`,
			kept:      `dcgm_gpu_temp`,
			destroyed: `dcgm_other`,
		},
		{
			name:      "label alias",
			rules:     `{Hostname="n1"} raw forever; {} raw 5d`,
			kept:      `DCGM_FI_X{Hostname="n1"} DCGM_FI_X{hostname="n1"}`,
			destroyed: `DCGM_FI_X{hostname="n2"} other{hostname="n1"}`,
		},
		{
			name:      "negated label alias",
			rules:     `{Hostname!="n1"} raw 5d`,
			kept:      `DCGM_FI_X{Hostname="n1"} DCGM_FI_X{hostname="n1"}`,
			destroyed: `DCGM_FI_X{hostname="n2"} DCGM_FI_X other{hostname="n1"}`,
		},
		{
			name:      "metric and label aliases",
			rules:     `DCGM_FI_DEV_GPU_UTIL{Hostname="n1"} raw forever; {} raw 5d`,
			kept:      `DCGM_FI_DEV_GPU_UTIL_RATIO{hostname="n1"}`,
			destroyed: `DCGM_FI_DEV_GPU_UTIL_RATIO{hostname="n2"}`,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			rules, err := expand(t, c.rules)
			require.NoError(t, err)
			rules, err = Parse(rules.Strings()) // As for the record in the bucket.
			require.NoError(t, err)

			outlived := rules.PastAllRetention(0, time.UnixMilli(0).AddDate(0, 0, 10))
			isDestroyed := func(series string) bool {
				ls, err := parser.NewParser(parser.Options{}).ParseMetric(series)
				require.NoError(t, err)
				return outlived.Hides(ls)
			}
			for _, s := range strings.Fields(c.kept) {
				require.False(t, isDestroyed(s), s)
			}
			for _, s := range strings.Fields(c.destroyed) {
				require.True(t, isDestroyed(s), s)
			}
		})
	}

	// No alias extends a retention here: vllm metrics and team have none, and hostname could only shorten 1y to 5d.
	for _, text := range []string{
		`{__name__=~"vllm:.+"} raw 7d; {team="a"} raw 2y; {} raw 1y`,
		`{Hostname="n1"} raw 5d; {} raw 1y`,
	} {
		rules, err := expand(t, text)
		require.NoError(t, err)
		require.Equal(t, text, strings.Join(rules.Strings(), "; "), "no rule needs to be generated")
	}
	// Through the alias, the first rule keeps old forever, so the second could never apply. In the reverse order, as in
	// "a rule for each name", old matches the 5d rule first both with and without aliases.
	_, err := expand(t, `new raw forever; old raw 5d`)
	require.ErrorContains(t, err, "rule 2, old raw 5d: unreachable")
}
