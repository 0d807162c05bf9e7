package retention

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	rules, err := Parse([]string{
		`{__name__=~"vllm:.+", a="}"}  raw 7d, 1h 1y`, `up raw 30d`, `{} raw 1y,5m 2y, 1h forever`,
	})
	require.NoError(t, err)
	day := 24 * time.Hour
	// The keys are resolutions in milliseconds: 0 is raw, 300_000 is 5m and 3_600_000 is 1h.
	require.Equal(t, map[int64]time.Duration{0: 7 * day, 3_600_000: 365 * day}, rules[0].periods)
	require.Len(t, rules[0].matchers, 2)
	require.Equal(t, map[int64]time.Duration{0: 365 * day, 300_000: 730 * day, 3_600_000: forever}, rules[2].periods)
}

func TestParseMetricName(t *testing.T) {
	for text, want := range map[string]string{
		`up{job="a"} raw 30d`:        `{job="a",__name__="up"}`,
		` node:power raw 30d, 1h 1y`: `{__name__="node:power"}`,
		`tenant raw 30d`:             `{__name__="tenant"}`,
		`up{job="a b"} raw 30d`:      `{job="a b",__name__="up"}`,
	} {
		rules, err := Parse([]string{text})
		require.NoError(t, err)
		require.Equal(t, want, rules[0].matchers.String())
	}
}

func TestValidate(t *testing.T) {
	for selectors, want := range map[string]string{
		`{replica="a"}; {}`:         "rule 1, {replica=\"a\"} raw 5d: cannot match on replica, an HA replica label: dedup",
		`x{replica=""}`:             "cannot match on replica",
		`{shard!="a"}`:              "",
		`{}; up`:                    "rule 2, up raw 5d: unreachable",
		`{__name__=~".+"}; {a="1"}`: "unreachable",
		`up; up{job="a"}`:           "unreachable",
		`{a=~"x.*"}; {a=~"x1|x2"}`:  "unreachable",
		`{a=~"x.+"}; {a=~"xy.*"}`:   "unreachable",
		`{a!=""}; {a=~"x.*"}`:       "unreachable",
		`{a!="y"}; {a=~"x.*"}`:      "unreachable",
		`{a="1",a="2"}`:             "no series can match",
		`up{job="a"}; up; {}`:       "",
		`{a=~"x.+"}; {a=~"x.*"}`:    "",
		`{a=~"x.*"}; {a=~"x1|y"}`:   "",
		`{a=~"x.*"}; {a=~"x.*|y"}`:  "",
		`{a=~".+"}; {}`:             "",
	} {
		rules, err := Parse(strings.Split(strings.ReplaceAll(selectors, "; ", " raw 5d;")+" raw 5d", ";"))
		require.NoError(t, err)
		if err := rules.Validate([]string{"replica"}); want == "" {
			require.NoError(t, err, selectors)
		} else {
			require.ErrorContains(t, err, want, selectors)
		}
	}
}

func TestParseErrors(t *testing.T) {
	for text, want := range map[string]string{
		`raw 7d`:             `rule 2, raw 7d: at "raw 7d": expected a selector and periods`,
		`acme {} raw 7d`:     `acme is ambiguous: write acme{...} for a metric`,
		`tenant=a {} raw 7d`: `a tenant's rules go into its section of the limits file`,
		`{a=b} raw 7d`:       `at "{a=b} raw 7d": `,
		`{} raw 7x`:          `at " raw 7x": invalid period "7x"`,
		`{} raw 7d, 2h 1y`:   `at " 2h 1y": invalid resolution "2h": must be raw, 5m or 1h`,
		`{} raw 7d, raw 8d`:  `at " raw 8d": duplicate resolution raw`,
		`{} raw 7d,`:         `at "": expected a resolution and a period`,
		`{} raw 12h`:         `at " raw 12h": invalid period "12h": must be at least 1d`,
		`{} 1h 1y`:           `missing raw retention period`,
		`{}`:                 `at "": expected a resolution and a period`,
	} {
		_, err := Parse([]string{"{} raw 1d", text})
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, "rule 2, ")
	}
}
