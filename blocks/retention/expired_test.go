package retention

import (
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/days"
)

// A finer level expires only when the coarser ones that the rule still keeps are there.
func TestExpired(t *testing.T) {
	day := 24 * time.Hour
	rules, err := Parse([]string{`{job="a"} raw 7d, 1h 30d`, `{job="b"} raw forever`})
	require.NoError(t, err)
	source := []ulid.ULID{{1}}
	samples := &days.Manifest{From: 0, To: day.Milliseconds(), Sources: source}
	hours := &days.Manifest{From: 0, To: day.Milliseconds(), Sources: source, Window: time.Hour.Milliseconds()}
	minutes := &days.Manifest{From: 0, To: day.Milliseconds(), Sources: source, Window: 300_000}
	older := &days.Manifest{From: 0, To: day.Milliseconds(), Sources: []ulid.ULID{{2}}, Window: time.Hour.Milliseconds()}
	hides := func(f days.Filter, name, job string) bool {
		left := f.Of([]*labels.Matcher{
			labels.MustNewMatcher(labels.MatchEqual, "__name__", name), labels.MustNewMatcher(labels.MatchEqual, "job", job),
		})
		return len(left) > 0 && left[0].Hidden
	}
	for _, c := range []struct {
		name   string
		of     *days.Manifest
		levels []*days.Manifest
		age    int // days since the day's end
		hidden bool
	}{
		{"young", samples, []*days.Manifest{hours}, 6, false},
		{"old", samples, []*days.Manifest{hours}, 7, true},
		{"old, without its level", samples, nil, 29, false},
		{"old, and the level lacks some blocks", samples, []*days.Manifest{older}, 29, false},
		{"older than its level would be", samples, nil, 30, true},
		{"a level that is not kept", minutes, []*days.Manifest{hours, minutes}, 0, true},
		{"a level that is not kept, without the coarser one", minutes, []*days.Manifest{minutes}, 0, false},
		{"the coarsest level", hours, []*days.Manifest{hours}, 29, false},
		{"the coarsest level, old", hours, []*days.Manifest{hours}, 30, true},
	} {
		now := time.UnixMilli(0).Add(time.Duration(1+c.age) * day)
		f := rules.Expired(c.of, c.levels, now)
		require.Equal(t, c.hidden, hides(f, "x", "a"), c.name)
		require.False(t, hides(f, "x", "c"), "no rule matches")
		if c.of == samples {
			require.False(t, hides(f, "x", "b"), "it is kept for ever")
		}
		require.Empty(t, rules.Gone(c.of, c.levels, now.Add(-time.Hour), now), "the rules are new")
		require.Equal(t, c.hidden, hides(rules.Gone(c.of, c.levels, time.Time{}, now.Add(Grace)), "x", "a"), c.name)
	}
}
