package retention

import (
	"testing"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

// Data past its retention period expires only after it has been downsampled. For job a, raw samples must stay until
// the day has up-to-date aggregates, or until their period of 30 days has passed as well.
func TestExpired(t *testing.T) {
	day := 24 * time.Hour
	rules, err := Parse([]string{`{job="a"} raw 7d, downsampled 30d`, `{job="b"} raw forever`})
	require.NoError(t, err)
	// manifest returns a block for the first day of 1970, built from the TSDB block numbered source.
	manifest := func(resolution time.Duration, source byte) *block.Manifest {
		return &block.Manifest{
			To: day.Milliseconds(), Sources: []ulid.ULID{{15: source}}, Resolution: resolution.Milliseconds(),
		}
	}
	raw := manifest(0, 1)
	res5m := manifest(5*time.Minute, 1)
	res1h := manifest(time.Hour, 1)
	outdated := manifest(time.Hour, 2) // Built from a different TSDB block than raw.
	// hides reports whether f hides the series with the given metric name and job label.
	hides := func(f block.Filter, name, job string) bool {
		clauses := f.Restrict([]*labels.Matcher{
			labels.MustNewMatcher(labels.MatchEqual, "__name__", name), labels.MustNewMatcher(labels.MatchEqual, "job", job),
		})
		return len(clauses) > 0 && clauses[0].Hidden
	}
	for _, c := range []struct {
		name        string
		manifest    *block.Manifest
		downsampled []*block.Manifest
		age         int // Days since the day's end.
		wantExpired bool
	}{
		{"raw within retention", raw, []*block.Manifest{res1h, res5m}, 6, false},
		{"raw past retention", raw, []*block.Manifest{res1h, res5m}, 7, true},
		{"raw not yet downsampled", raw, nil, 29, false},
		{"1h block is missing sources", raw, []*block.Manifest{outdated, res5m}, 29, false},
		{"raw past 1h retention", raw, nil, 30, true},
		{"5m within retention", res5m, []*block.Manifest{res1h, res5m}, 29, false},
		{"5m past retention", res5m, []*block.Manifest{res1h, res5m}, 30, true},
		{"1h within retention", res1h, []*block.Manifest{res1h}, 29, false},
		{"1h past retention", res1h, []*block.Manifest{res1h}, 30, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			now := time.UnixMilli(0).Add(time.Duration(1+c.age) * day)
			period := catalogtest.Periods(append(c.downsampled, raw)).Of(raw)
			f := rules.Expired(period, c.manifest, now)
			require.Equal(t, c.wantExpired, hides(f, "x", "a"))
			require.False(t, hides(f, "x", "c"), "a series that matches no rule must not expire")
			if c.manifest == raw {
				require.False(t, hides(f, "x", "b"), "raw samples of job b must be retained forever")
			}
			// Deletable differs from Expired only for the days of a monthly block.
			f = rules.Deletable(period, c.manifest, now)
			require.Equal(t, c.wantExpired, hides(f, "x", "a"))
		})
	}
}
