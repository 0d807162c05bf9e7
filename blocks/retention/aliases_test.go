package retention

import (
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql/parser"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/alias"
)

func TestWithAliases(t *testing.T) {
	table := alias.NewTable(append(alias.DCGM(), alias.Pair{Name: "new", Alias: "old", Factor: 1}))
	expand := func(text string) (Rules, error) {
		rules, err := Parse(strings.Split(text, "; "))
		require.NoError(t, err)
		return rules.WithAliases(table)
	}
	// Each case lists the series that are kept and destroyed after 10 days.
	for text, want := range map[string][2]string{
		`old raw forever; {} raw 5d`:                   {`old new`, `other`},
		`new{a="1"} raw 5d, downsampled 1y; {} raw 5d`: {`new{a="1"} old{a="1"}`, `old{a="2"} new`},
		`{__name__!="old"} raw 5d`:                     {`old new`, `other`},
		`old raw 5d`:                                   {`new other`, `old`},
		`old raw 5d; new raw forever; {} raw 5d`:       {`new`, `old other`},
		`old{a="1"} raw 5d; old raw 1y; {} raw 5d`:     {`old new`, `old{a="1"} new{a="1"}`},
		`{__name__=~"DCGM_FI_.*"} raw 1y; {} raw 5d`:   {`dcgm_gpu_temp`, `dcgm_other`},
		`{Hostname="n1"} raw forever; {} raw 5d`: {
			`DCGM_FI_X{Hostname="n1"} DCGM_FI_X{hostname="n1"}`, `DCGM_FI_X{hostname="n2"} other{hostname="n1"}`,
		},
		`{Hostname!="n1"} raw 5d`: {
			`DCGM_FI_X{Hostname="n1"} DCGM_FI_X{hostname="n1"}`, `DCGM_FI_X{hostname="n2"} DCGM_FI_X other{hostname="n1"}`,
		},
		`DCGM_FI_DEV_GPU_UTIL{Hostname="n1"} raw forever; {} raw 5d`: {
			`DCGM_FI_DEV_GPU_UTIL_RATIO{hostname="n1"}`, `DCGM_FI_DEV_GPU_UTIL_RATIO{hostname="n2"}`,
		},
	} {
		rules, err := expand(text)
		require.NoError(t, err, text)
		rules, err = Parse(rules.Strings()) // As for the record in the bucket.
		require.NoError(t, err, text)
		outlived := rules.PastAllRetention(0, time.UnixMilli(0).AddDate(0, 0, 10))
		for i, list := range want {
			for _, s := range strings.Fields(list) {
				ls, err := parser.NewParser(parser.Options{}).ParseMetric(s)
				require.NoError(t, err)
				require.Equal(t, i == 1, outlived.Hides(ls), "%s under %s", s, text)
			}
		}
	}

	for _, text := range []string{
		`{__name__=~"vllm:.+"} raw 7d; {team="a"} raw 2y; {} raw 1y`,
		`{Hostname="n1"} raw 5d; {} raw 1y`,
	} {
		rules, err := expand(text)
		require.NoError(t, err)
		require.Equal(t, text, strings.Join(rules.Strings(), "; "), "no rule needs to be generated")
	}
	_, err := expand(`new raw forever; old raw 5d`)
	require.ErrorContains(t, err, "rule 2, old raw 5d: unreachable")
}
