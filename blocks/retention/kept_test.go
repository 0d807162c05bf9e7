package retention

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
)

const dayMillis = 24 * 3_600_000

func mustParse(t *testing.T, text string) Rules {
	rules, err := Parse(strings.Split(text, "; "))
	require.NoError(t, err)
	return rules
}

// compactedDay holds the blocks of the first day of 1970.
type compactedDay struct{ raw, fine, hourly *block.Manifest }

func newCompactedDay() compactedDay {
	manifest := func(resolution time.Duration) *block.Manifest {
		data := []block.File{{Metrics: block.NewMetricSet("x", "y")}}
		return &block.Manifest{To: dayMillis, Resolution: resolution.Milliseconds(), Data: data}
	}
	return compactedDay{raw: manifest(0), fine: manifest(5 * time.Minute), hourly: manifest(time.Hour)}
}

func (d compactedDay) period() *catalog.Period {
	return catalogtest.Periods([]*block.Manifest{d.raw, d.fine, d.hourly}, "replica").Of(d.raw)
}

// daysLater returns a time after the end of a compactedDay.
func daysLater(days int64) time.Time { return time.UnixMilli((1 + days) * dayMillis) }

// hiddenMetrics lists which of x and y a filter hides.
func hiddenMetrics(f block.Filter) string {
	isVisible := func(metric string) bool { return !f.Hides(labels.FromStrings("__name__", metric)) }
	return strings.Join(slices.DeleteFunc([]string{"x", "y"}, isVisible), " ")
}

// Ten days on, the raw samples are past retention, and the aggregates are not.
func TestRawSamplesStayUnlessAggregatesCanReplaceThem(t *testing.T) {
	rules := mustParse(t, "x raw 7d, downsampled 30d; raw 7d, downsampled 30d")
	x := block.MetricSelector("x")
	onlyX := []block.Filter{{{Series: x, Hidden: true}}}
	allButX := []block.Filter{{{Series: x}, {Hidden: true}}}
	for _, c := range []struct {
		name        string
		change      func(compactedDay)
		wantExpired string
	}{
		{"complete aggregates", func(compactedDay) {}, "x y"},
		{"x is mixed", func(d compactedDay) { d.hourly.MixedMetrics = []string{"x"} }, "y"},
		{"mixed name is no pattern", func(d compactedDay) { d.hourly.MixedMetrics = []string{"."} }, "x y"},
		{"1h block has lost x", func(d compactedDay) { d.hourly.Expired = onlyX }, "y"},
		{"1h block has only x", func(d compactedDay) { d.hourly.Expired = allButX }, "x"},
		{"only the 5m block has lost x", func(d compactedDay) { d.fine.Expired = onlyX }, "x y"},
		{"raw block has lost the same", func(d compactedDay) { d.raw.Expired, d.hourly.Expired = onlyX, onlyX }, "x y"},
		{"part of the day is being deleted", func(d compactedDay) {
			deletion := &block.Tombstone{To: dayMillis / 2, Series: []block.Selector{block.MetricSelector("y")}}
			*d.hourly = *block.AttachTombstones([]*block.Manifest{d.hourly}, []*block.Tombstone{deletion})[0]
		}, "x"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := newCompactedDay()
			c.change(d)
			require.Equal(t, c.wantExpired, hiddenMetrics(rules.Expired(d.period(), d.raw, daysLater(10))))
			require.Equal(t, "x y", hiddenMetrics(rules.Expired(d.period(), d.raw, daysLater(30))))
		})
	}
}

func TestExpiredByRule(t *testing.T) {
	rules := mustParse(t, "x raw 7d; raw 8d, downsampled 30d")
	d := newCompactedDay()
	byRule := func(age int64) (hidden []string) {
		for _, f := range rules.ExpiredByRule(d.raw, []*block.Manifest{d.fine, d.hourly}, daysLater(age)) {
			hidden = append(hidden, hiddenMetrics(f))
		}
		return hidden
	}
	require.Equal(t, []string{"x", ""}, byRule(7))
	require.Equal(t, []string{"x", "y"}, byRule(8))
	d.hourly.MixedMetrics = []string{"y"}
	require.Equal(t, []string{"x", ""}, byRule(8))
}

func TestRawExpiredFollowsTheFirstMatchingRule(t *testing.T) {
	rules := mustParse(t, "x raw 7d; y raw 30d")
	for _, c := range []struct {
		name, metric string
		age          int64
		want         *Rule
	}{
		{"within retention", "x", 6, nil},
		{"past retention", "x", 7, &rules[0]},
		{"longer rule", "y", 7, nil},
		{"no rule", "z", 100, nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			series := labels.FromStrings("__name__", c.metric)
			require.Equal(t, c.want, rules.RawExpired(series.Get, dayMillis, daysLater(c.age)))
		})
	}
}

// Deduplication has removed the label node from a day of a monthly block, so any series of x may have had node="a".
func TestRuleOnARemovedLabelKeepsWhatItMightMatch(t *testing.T) {
	rules := mustParse(t, `x{node="a"} raw 1y; 7d`)
	d := newCompactedDay()
	d.hourly.RemovedReplicaLabels = []string{"node"}
	month := &block.Manifest{To: 31 * dayMillis, Resolution: d.hourly.Resolution, Days: []*block.Manifest{d.hourly}}
	day := month.SplitDays()[0]

	require.Equal(t, "y", hiddenMetrics(rules.Expired(d.period(), day, daysLater(7))))
	require.Equal(t, daysLater(37), rules[1].DeletableFrom(day))
	require.Empty(t, rules.Deletable(d.period(), day, daysLater(36)))
	require.Equal(t, "y", hiddenMetrics(rules.Deletable(d.period(), day, daysLater(37))))

	found := rules.Unevaluable([]*block.Manifest{d.raw, day})
	require.Equal(t, []Unevaluable{{Rule: rules[0].Text, Label: "node", Blocks: 1, TimeRange: day.TimeRange()}}, found)
	require.Contains(t, found[0].String(), "from 1970-01-01 to 1970-01-01")
}

// x, with 1,000 bytes, expires either way.
func TestFullDownsamplingMustNotWasteSpace(t *testing.T) {
	rules := mustParse(t, "x raw 1d; raw 7d, downsampled 30d")
	// Each sample of the day needs an aggregate, which is eight times as large, at each of two resolutions.
	const large = (negligibleBytes + maxGrowth*96) / 16
	for _, c := range []struct {
		name                    string
		age, bytesOfY, rawBytes int64
		hourlyIsComplete        bool
		err                     error
		wantBlocks              int
	}{
		{name: "adds little", age: 7, bytesOfY: 96, rawBytes: large, wantBlocks: 2},
		{name: "adds too much", age: 7, bytesOfY: 95, rawBytes: large},
		{name: "frees nothing", age: 7, rawBytes: 1},
		{name: "1h block is complete", age: 7, bytesOfY: 96, rawBytes: 2 * large, hourlyIsComplete: true, wantBlocks: 1},
		{name: "within retention", age: 6, bytesOfY: 101, rawBytes: 100},
		{name: "unknown size", age: 7, bytesOfY: 101, rawBytes: 100, err: errors.New("network error")},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := newCompactedDay()
			d.raw.Samples = 1 << 20 // Too sparse to get 1h aggregates in any case.
			d.raw.Series = 1 << 20
			d.raw.Data[0].Bytes = c.rawBytes
			d.fine.OmittedBytes = 1
			if !c.hourlyIsComplete {
				d.hourly.OmittedBytes = 1
			}
			sizes := map[string]int64{"x": 1000, "x y": 1000 + c.bytesOfY}
			reclaimable := func(f block.Filter) (int64, error) { return sizes[hiddenMetrics(f)], c.err }
			planned, err := rules.FullDownsampling(d.period(), daysLater(c.age), reclaimable)
			require.ErrorIs(t, err, c.err)
			require.Len(t, planned, c.wantBlocks)
		})
	}
}

func TestLongest(t *testing.T) {
	require.Equal(t, 72*time.Hour, mustParse(t, "x raw 1d, downsampled 3d; 2d").Longest())
	require.Equal(t, forever, mustParse(t, "x raw 1d").Longest(), "other series have no rule")
}

func TestRulesOfATenant(t *testing.T) {
	require.Empty(t, Func(nil).For("a"))
	rules := Fixed(mustParse(t, "1d")).For("a")
	require.True(t, rules.Equal(mustParse(t, "1d")))
	require.False(t, rules.Equal(mustParse(t, "2d")))
}

func TestValidateNamesTheRulesAtFault(t *testing.T) {
	for _, c := range []struct{ name, first, second, wantErr string }{
		{"contradiction", `x`, `{a="1",a="2"}`, `^rule 2, .*no series`},
		{"same matcher", `{a!~"x.*"}`, `{a!~"x.*",b="1"}`, `^rule 2, .* and rule 1, `},
		{"any value", `{a=~".*"}`, `x`, "unreachable"},
		{"set after another label", `{b=~"1|2|3"}`, `{a="1",b=~"1|2"}`, "unreachable"},
		{"same prefix", `{a=~"x.*"}`, `{a=~"x.+"}`, "unreachable"},
		{"negated prefix", `{a=~"x.*"}`, `{a!~"x.*"}`, ""},
		{"other exclusion", `{a!="x"}`, `{a!="y"}`, ""},
		{"excluded metric", `{__name__!="x"}`, `{}`, ""},
		{"label may be absent", `{a=~".+"}`, `{a!="y"}`, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := mustParse(t, c.first+" raw 1d; "+c.second+" raw 1d").Validate(nil)
			if c.wantErr == "" {
				require.NoError(t, err)
			} else {
				require.Regexp(t, c.wantErr, err)
			}
		})
	}
}
