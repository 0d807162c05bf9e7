package retention

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestParse(t *testing.T) {
	rules, err := Parse([]string{
		`{__name__=~"vllm:.+", a="}"}  raw 7d, 1h 1y`, `team-a {} raw 30d`, `{} raw 1y,5m 2y, 1h forever`,
	})
	require.NoError(t, err)
	day := 24 * time.Hour
	// The keys are resolutions in milliseconds: 0 is raw, 300_000 is 5m and 3_600_000 is 1h.
	require.Equal(t, map[int64]time.Duration{0: 7 * day, 3_600_000: 365 * day}, rules[0].periods)
	require.Len(t, rules[0].matchers, 2)
	require.Equal(t, map[int64]time.Duration{0: 365 * day, 300_000: 730 * day, 3_600_000: forever}, rules[2].periods)
	require.Len(t, rules.ForTenant("team-a"), 3)
	require.Len(t, rules.ForTenant("team-b"), 2)
}

func TestParseErrors(t *testing.T) {
	for text, want := range map[string]string{
		`raw 7d`:            `rule 2, raw 7d: at "raw 7d": expected a selector in braces`,
		`a/b {} raw 7d`:     `at "a/b {} raw 7d": `,
		`{a=b} raw 7d`:      `at "{a=b} raw 7d": `,
		`{} raw 7x`:         `at " raw 7x": invalid period "7x"`,
		`{} raw 7d, 2h 1y`:  `at " 2h 1y": invalid resolution "2h": must be raw, 5m or 1h`,
		`{} raw 7d, raw 8d`: `at " raw 8d": duplicate resolution raw`,
		`{} raw 7d,`:        `at "": expected a resolution and a period`,
		`{} raw 12h`:        `at " raw 12h": invalid period "12h": must be at least 1d`,
		`{} 1h 1y`:          `missing raw retention period`,
		`{}`:                `at "": expected a resolution and a period`,
	} {
		_, err := Parse([]string{"{} raw 1d", text})
		require.ErrorContains(t, err, want)
		require.ErrorContains(t, err, "rule 2, ")
	}
}
