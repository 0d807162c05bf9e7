package retention

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	const day, year = 24 * time.Hour, 365 * 24 * time.Hour
	for _, c := range []struct {
		text, selector   string
		raw, downsampled time.Duration
	}{
		{`{__name__=~"vllm:.+", a="}"}  raw 7d, downsampled 1y`, `{__name__=~"vllm:.+",a="}"}`, 7 * day, year},
		{`up raw 30d`, `{__name__="up"}`, 30 * day, 30 * day},
		{`{} downsampled forever,raw 1y`, `{}`, year, forever},
		{`{} raw 1y, downsampled 365d`, `{}`, year, year},
		{`raw 30d, downsampled 1y`, `{}`, 30 * day, year},
		{`raw raw 30d`, `{__name__="raw"}`, 30 * day, 30 * day},
		{`1y`, `{}`, year, year},
		{`forever`, `{}`, forever, forever},
	} {
		t.Run(c.text, func(t *testing.T) {
			rules, err := Parse([]string{c.text})
			require.NoError(t, err)
			require.Equal(t, c.selector, rules[0].matchers.String())
			require.Equal(t, c.raw, rules[0].period(0))
			require.Equal(t, c.downsampled, rules[0].period((5 * time.Minute).Milliseconds()))
			require.Equal(t, c.downsampled, rules[0].period(time.Hour.Milliseconds()))
		})
	}
}

// want says whether the configured rules mean the same as those that a catalog has recorded.
func TestAsRecorded(t *testing.T) {
	for _, c := range []struct {
		name, configured, recorded string
		want                       bool
	}{
		{"other spelling", `1y`, `{} raw 365d, downsampled 1y`, true},
		{"other raw period", `up raw 6d, downsampled 1y`, `up raw 7d, downsampled 1y`, false},
		{"other downsampled period", `up raw 7d, downsampled 30d`, `up raw 7d, downsampled 1y`, false},
		{"other selector", `1y`, `up raw 1y`, false},
		{"exception removed", `1y`, `up raw 2y; {} raw 1y`, false},
		// The first matching rule applies, so up{a="1"} would go from 1y to 7d.
		{"exception to a later rule removed", `{a="1"} raw 7d; 1y`, `up raw 1y; {a="1"} raw 7d; {} raw 1y`, false},
		{"unknown syntax", `1y`, `{} raw 1y, 1d 1y`, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			rules, err := Parse(strings.Split(c.configured, "; "))
			require.NoError(t, err)
			_, got := rules.AsRecorded(strings.Split(c.recorded, "; "))
			require.Equal(t, c.want, got)
		})
	}
}

func TestParseMetricName(t *testing.T) {
	for text, want := range map[string]string{
		`up{job="a"} raw 30d`:                 `{job="a",__name__="up"}`,
		` node:power raw 30d, downsampled 1y`: `{__name__="node:power"}`,
		`tenant raw 30d`:                      `{__name__="tenant"}`,
		`up{job="a b"} raw 30d`:               `{job="a b",__name__="up"}`,
	} {
		rules, err := Parse([]string{text})
		require.NoError(t, err)
		require.Equal(t, want, rules[0].matchers.String())
	}
}

// The first matching rule applies, so a rule is unreachable if an earlier one matches all of its series.
func TestValidate(t *testing.T) {
	for _, c := range []struct{ name, selectors, wantErr string }{
		{
			"replica label", `{replica="a"}; {}`,
			`rule 1, {replica="a"} raw 5d: cannot match on replica, an HA replica label: dedup`,
		},
		{"absent replica label", `x{replica=""}`, "cannot match on replica"},
		{"other label", `{shard!="a"}`, ""},
		{"after all series", `{}; up`, "rule 2, up raw 5d: unreachable"},
		{"after all names", `{__name__=~".+"}; {a="1"}`, "unreachable"},
		{"more matchers", `up; up{job="a"}`, "unreachable"},
		{"set within a prefix", `{a=~"x.*"}; {a=~"x1|x2"}`, "unreachable"},
		{"longer prefix", `{a=~"x.+"}; {a=~"xy.*"}`, "unreachable"},
		{"prefix after any value", `{a!=""}; {a=~"x.*"}`, "unreachable"},
		{"prefix avoids the excluded value", `{a!="y"}; {a=~"x.*"}`, "unreachable"},
		{"contradiction", `{a="1",a="2"}`, "no series can match"},
		{"narrowest first", `up{job="a"}; up; {}`, ""},
		{"the prefix itself remains", `{a=~"x.+"}; {a=~"x.*"}`, ""},
		{"set beyond a prefix", `{a=~"x.*"}; {a=~"x1|y"}`, ""},
		{"alternative beyond a prefix", `{a=~"x.*"}; {a=~"x.*|y"}`, ""},
		{"series without the label remain", `{a=~".+"}; {}`, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			var texts []string
			for selector := range strings.SplitSeq(c.selectors, "; ") {
				texts = append(texts, selector+" raw 5d")
			}
			rules, err := Parse(texts)
			require.NoError(t, err)

			err = rules.Validate([]string{"replica"})
			if c.wantErr == "" {
				require.NoError(t, err)
			} else {
				require.ErrorContains(t, err, c.wantErr)
			}
		})
	}
}

func TestParseErrors(t *testing.T) {
	for text, want := range map[string]string{
		`raw 1y, downsampled 7d`: `downsampled 7d is shorter than raw 1y`,
		`downsampled 1y`:         `missing raw retention period`,
		`up 7d`:                  `rule 2, up 7d: at "up 7d": expected a selector and periods`,
		`acme {} raw 7d`:         `acme is ambiguous: write acme{...} for a metric`,
		`tenant=a {} raw 7d`:     `a tenant's rules go into its section of the limits file`,
		`{a=b} raw 7d`:           `at "{a=b} raw 7d": `,
		`{} raw 7x`:              `at " raw 7x": invalid period "7x"`,
		`{} raw 7d, 2h 1y`:       `at " 2h 1y": expected raw or downsampled`,
		`{} raw 7d, raw 8d`:      `at " raw 8d": duplicate period for raw`,
		`{} raw 7d,`:             `at "": expected raw or downsampled and a period`,
		`{} raw 12h`:             `at " raw 12h": invalid period "12h": must be at least 1d`,
		`{} downsampled 1y`:      `missing raw retention period`,
		`{}`:                     `at "": expected raw or downsampled and a period`,
	} {
		_, err := Parse([]string{"{} raw 1d", text})
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, "rule 2, ")
	}
}
