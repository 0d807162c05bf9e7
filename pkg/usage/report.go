package usage

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/alias"
)

// Report is the response of /api/v1/status/usage.
type Report struct {
	RecordedSince time.Time `json:"recordedSince"`
	// Total covers the metrics that the request selects, including those beyond its limit.
	Total   Total    `json:"total"`
	Metrics []Metric `json:"metrics"`
	// Rules holds the relabeling rules for unused metrics as YAML, under the keys "prometheus" and "varve".
	Rules map[string]string `json:"rules,omitempty"`
	Notes []string          `json:"notes"`
}

// Total is the cost of several metrics.
type Total struct {
	Metrics      int   `json:"metrics"`
	ActiveSeries int64 `json:"activeSeries"`
	BytesPerDay  int64 `json:"bytesPerDay"`
}

func sum(metrics []Metric) Total {
	total := Total{Metrics: len(metrics)}
	for _, m := range metrics {
		total.ActiveSeries += m.ActiveSeries
		total.BytesPerDay += m.BytesPerDay
	}
	return total
}

// Metric is the cost and the use of one metric.
type Metric struct {
	Name           string    `json:"name"`
	ActiveSeries   int64     `json:"activeSeries"`
	SeriesInMemory int64     `json:"seriesInMemory"`
	BytesPerDay    int64     `json:"bytesPerDay"`
	Labels         []Label   `json:"labels,omitempty"` // Those with the most values.
	LastRead       time.Time `json:"lastRead,omitzero"`
	// ReadAs is the alias or the pattern of the last read, unless that named the metric itself. If it stands for
	// several patterns, LastRead is the time of the newest.
	ReadAs   string   `json:"readAs,omitempty"`
	NeededBy []string `json:"neededBy,omitempty"` // See Need.By.
}

// Label is the number of values that a label has among a metric's series in memory.
type Label struct {
	Name   string `json:"name"`
	Values uint64 `json:"values"`
}

// Need says that some metrics must be kept even if nothing has read them.
type Need struct {
	By       string // "model", "pages", or "rule " and the rule's name.
	Selector []*labels.Matcher
}

// Facts is what is known about a tenant's metrics.
type Facts struct {
	Tenant  string
	Now     time.Time
	Record  *Record
	Needs   []Need
	Aliases *alias.Table
	// UnusedFor is the time for which Propose wants a metric to be unread. It is zero if nothing is to be proposed.
	UnusedFor time.Duration
	// Lookback, unless it is zero, limits the series from which Describe learns what a selector such as {job="node"}
	// reads. Describe then need not load all of history, but may miss a use, so Propose refuses such Facts.
	Lookback time.Duration
	// Lookup returns the sorted names of the metrics that have matching series in a time range.
	Lookup func(selector []*labels.Matcher, mint, maxt time.Time) ([]string, error)
}

// Describe fills in when the metrics were last read, and who needs them.
func (f Facts) Describe(ctx context.Context, metrics []Metric) error {
	// A read of an alias returns the samples of the metric too.
	readBy := map[string][]*Metric{}
	for i, m := range metrics {
		for _, name := range f.Aliases.Expand(m.Name) {
			readBy[name] = append(readBy[name], &metrics[i])
			metrics[i].noteRead(name, f.Record.Names[name])
		}
	}
	if err := f.addPatternReads(ctx, readBy); err != nil {
		return err
	}

	for _, need := range f.Needs {
		// An alert on {job="node", state="failed"} matches nothing until it matters, so only the job counts.
		selector := matchersOn(need.Selector, model.MetricNameLabel, model.JobLabel)
		needed, err := f.resolve(ctx, readBy, selector)
		if err != nil {
			return err
		}
		for _, m := range needed {
			m.noteNeed(need.By)
		}
	}
	return nil
}

func (f Facts) addPatternReads(ctx context.Context, readBy map[string][]*Metric) error {
	patterns := maps.Clone(f.Record.Patterns)
	if f.UnusedFor > 0 {
		// In a union with a recent pattern, an old one would keep its metrics from being proposed.
		since := f.usedSince().Unix()
		maps.DeleteFunc(patterns, func(_ string, t int64) bool { return t < since })
	}
	for _, read := range summarize(patterns) {
		metrics, err := f.resolve(ctx, readBy, read.selector)
		if err != nil {
			return err
		}
		for _, m := range metrics {
			m.noteRead(read.as, read.at)
		}
	}
	return nil
}

func (m *Metric) noteRead(as string, seconds int64) {
	t := time.Unix(seconds, 0).UTC()
	if seconds == 0 || !t.After(m.LastRead) {
		return
	}
	m.LastRead = t
	m.ReadAs = as
	if as == m.Name {
		m.ReadAs = ""
	}
}

// maxNeededBy limits Metric.NeededBy, because thousands of rules may each match thousands of metrics.
const maxNeededBy = 10

func (m *Metric) noteNeed(by string) {
	if len(m.NeededBy) < maxNeededBy && !slices.Contains(m.NeededBy, by) {
		m.NeededBy = append(m.NeededBy, by)
	}
}

// resolve returns the metrics that a selector may have read, or would read now. It may repeat some.
func (f Facts) resolve(
	ctx context.Context, readBy map[string][]*Metric, selector []*labels.Matcher,
) (metrics []*Metric, _ error) {
	names := listedNames(selector)
	switch {
	case len(names) > 0:
	case len(matchersOn(selector, model.MetricNameLabel)) == len(selector):
		for name := range readBy {
			rejects := func(m *labels.Matcher) bool { return !m.Matches(name) }
			if ctx.Err() == nil && !slices.ContainsFunc(selector, rejects) {
				names = append(names, name)
			}
		}
	default:
		// Only the series can tell, and a query may have asked for any time: {job="old"} may have ended a year ago.
		since := time.Unix(0, 0)
		if f.Lookback > 0 {
			since = f.Now.Add(-f.Lookback)
		}
		found, err := f.Lookup(selector, since, f.Now)
		if err != nil {
			return nil, err
		}
		names = found
	}
	for _, name := range names {
		metrics = append(metrics, readBy[name]...)
	}
	return metrics, ctx.Err()
}

func matchersOn(selector []*labels.Matcher, names ...string) []*labels.Matcher {
	isOther := func(m *labels.Matcher) bool { return !slices.Contains(names, m.Name) }
	return slices.DeleteFunc(slices.Clone(selector), isOther)
}
