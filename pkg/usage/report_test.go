package usage_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/usage"
)

const day = 24 * time.Hour

// site is a tenant with a few series and a year of recorded reads. It counts the lookups of a report.
type site struct {
	usage.Facts
	series  []labels.Labels
	lookups int
}

func newSite() *site {
	s := &site{series: []labels.Labels{
		labels.FromStrings("__name__", "api", "job", "api", "pod", "p1", "team", "a"),
		labels.FromStrings("__name__", "db", "job", "db.eu", "pod", "p2", "zone", "z"),
		labels.FromStrings("__name__", "jobless", "rack", "r"),
		labels.FromStrings("__name__", "node", "job", "node", "host.name", "h"),
		labels.FromStrings("__name__", "spare", "job", "spare"),
	}}
	s.Now = time.Unix(0, 0).Add(1000 * day)
	s.Record = &usage.Record{Started: s.Now.Add(-365 * day).Unix(), Patterns: map[string]int64{}}
	s.Lookup = func(selector []*labels.Matcher, _, _ time.Time) ([]string, error) {
		s.lookups++
		return s.matching(selector), nil
	}
	return s
}

func (s *site) matching(selector []*labels.Matcher) (names []string) {
	for _, series := range s.series {
		rejects := func(m *labels.Matcher) bool { return !m.Matches(series.Get(m.Name)) }
		if !slices.ContainsFunc(selector, rejects) {
			names = append(names, series.Get("__name__"))
		}
	}
	return names
}

// read records patterns, each a second older than the one before.
func (s *site) read(age time.Duration, patterns ...string) {
	for i, pattern := range patterns {
		s.Record.Patterns[pattern] = s.Now.Add(-age).Unix() - int64(i)
	}
}

func (s *site) describe(t *testing.T) (metrics []usage.Metric) {
	for _, name := range s.matching(nil) {
		metrics = append(metrics, usage.Metric{Name: name, ActiveSeries: 1})
	}
	require.NoError(t, s.Describe(t.Context(), metrics))
	return metrics
}

// numbered returns n patterns, in which # is replaced by a number.
func numbered(n int, pattern string) (patterns []string) {
	for i := range n {
		patterns = append(patterns, strings.ReplaceAll(pattern, "#", fmt.Sprint(i)))
	}
	return patterns
}

func TestReportsMakeFewLookups(t *testing.T) {
	const all = "api db jobless node spare"
	for _, tc := range []struct {
		name     string
		patterns []string // They are older than {job="node"}.
		lookups  int
		read     string
	}{
		{"a dashboard", nil, 1, "node"},
		{"pods of a job", numbered(100, `{job="api",pod="p#"}`), 2, "api node"},
		{"jobs", append(numbered(999, `{job="job-#"}`), `{job="db.eu"}`), 2, "db node"},
		{"long jobs", numbered(999, `{job="#`+strings.Repeat("x", 100)+`"}`), 1, all},
		{"patterns of jobs", append(numbered(50, `{job=~"#.+"}`), `{job=~"a.+"}`), 2, "api node"},
		{"no job", numbered(999, `{pod="p#"}`), 2, "api db node"},
		{"optional job", []string{`{job=~"api|",rack="r"}`}, 2, "jobless node"},
		{"quoted label", []string{`{"host.name"="h"}`, `{"host.name"="i"}`}, 2, "node"},
		{"negations in a job", numbered(999, `{job="api",pod!="p#"}`), 2, "api node"},
		{"only negations", numbered(999, `{job!="j#",pod!=""}`), 2, "api db node"},
		{"patterns of names", append(numbered(50, `{__name__=~"#.+"}`), `{__name__=~"d.+"}`), 1, "db node"},
		{"three labels", []string{`{team="a"}`, `{zone="z"}`, `{rack="r"}`, `{team="b"}`}, 4, "api db jobless node"},
		{"many labels", numbered(999, `{label#="x"}`), 4, all},
		{"flags", []string{`{job=~"(?i)x.+"}`, `{job=~"SPAR.+"}`}, 2, "node"},
		{"open quote", []string{`{job=~".+\\Qx"}`, `{job=~"ap.+"}`}, 2, "api node"},
		{"long expressions", numbered(999, `{job=~"#`+strings.Repeat("(a.|b)*", 500)+`"}`), 1, all},
		{"long expression on a pod", []string{`{job="api",pod=~"` + strings.Repeat("(a.|b)*", 500) + `"}`}, 2, "api node"},
		{"repetitions", []string{`{__name__=~"(.?){1000}x"}`}, 1, all},
		{"corrupt pattern", []string{`{job=`}, 1, all},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := newSite()
			s.read(0, `{job="node"}`)
			s.read(time.Hour, tc.patterns...)
			var read []string
			for _, m := range s.describe(t) {
				if !m.LastRead.IsZero() {
					read = append(read, m.Name)
				}
				assert.Equal(t, m.Name == "node", m.LastRead.Equal(s.Now), "only the dashboard has read just now")
			}
			assert.Equal(t, tc.lookups, s.lookups)
			assert.Equal(t, tc.read, strings.Join(read, " "))
		})
	}
}

func TestMergedPatternsHideNoRead(t *testing.T) {
	patterns := []string{
		`{job="api"}`, `{job="db.eu",pod="p2"}`, `{job=~"(?i)NO.+"}`, `{job=~"^sp.+$"}`, `{job=~"x|",rack="r"}`,
		`{job!="api",pod!=""}`, `{job="",rack!=""}`, `{pod=~"p[12]"}`, `{team="a",zone!="z"}`, `{zone="z"}`,
		`{"host.name"=~".+"}`, `{__name__=~"j.+"}`, `{__name__!="api",job="spare"}`,
	}
	for subset := 0; subset < 1<<len(patterns); subset += 11 {
		s := newSite()
		lastReads := map[string]int64{}
		for i, pattern := range patterns {
			if subset&(1<<i) == 0 {
				continue
			}
			s.read(time.Duration((i+subset)%len(patterns))*time.Hour, pattern)
			selector, err := promparser.Parser{}.ParseMetricSelector(pattern)
			require.NoError(t, err)
			for _, name := range s.matching(selector) {
				lastReads[name] = max(lastReads[name], s.Record.Patterns[pattern])
			}
		}
		for _, m := range s.describe(t) {
			if at, isRead := lastReads[m.Name]; isRead {
				require.GreaterOrEqual(t, m.LastRead.Unix(), at, "%s after %v", m.Name, s.Record.Patterns)
			}
		}
		require.LessOrEqual(t, s.lookups, 4)
	}
}

func TestOldPatternsKeepNoMetric(t *testing.T) {
	s := newSite()
	s.UnusedFor = 30 * day
	s.read(0, `{job="node"}`, `{job="api"}`)
	s.read(30*day+5*time.Minute, `{job="db.eu"}`) // A repetition may be unsaved.
	s.read(31*day, `{job="spare"}`, `{}`)

	report, err := s.Propose(s.describe(t), func(string) bool { return true })
	require.NoError(t, err)
	require.Contains(t, report.Rules["prometheus"], `regex: "jobless|spare"`)
}
