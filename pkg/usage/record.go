// Package usage records which metrics are read, reports what each costs and who needs it, and proposes relabeling rules
// for the unused ones.
//
// Whoever applies a wrong proposal loses data. Wherever this package is unsure, it therefore takes a metric for used.
package usage

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/series"
)

// The bounds of a Record.
const (
	maxNames        = 20_000
	maxNameBytes    = 200 // A longer name is kept as a pattern.
	maxPatterns     = 1_000
	maxPatternBytes = 4 << 10
	maxPauses       = 100
)

// Record holds the time of the last read of a tenant's metrics, in Unix seconds. Records can be merged in any order,
// and more than once.
//
// INVARIANT: it has every read after Since. To stay within its bounds, it widens patterns, or else forgets the oldest
// reads and advances Since. A flood of reads can thus shorten the record, but cannot make a metric look unused.
type Record struct {
	Started int64 `json:"started"`
	// Forgotten is the time of the latest read that may have been dropped, or 0.
	Forgotten int64            `json:"forgotten,omitzero"`
	Names     map[string]int64 `json:"names"`
	// Patterns holds the selectors that do not list their metrics, such as {__name__=~"node_.+"} and {job="node"}.
	Patterns map[string]int64 `json:"patterns"`
	// Saved is when a process last saved the record, and so was known to be recording.
	Saved int64 `json:"saved,omitzero"`
	// Pauses has the end of each period in which no process may have been recording, by its start.
	Pauses map[int64]int64 `json:"pauses,omitempty"`
}

func newRecord(now int64) *Record {
	return &Record{Started: now, Names: map[string]int64{}, Patterns: map[string]int64{}}
}

// Since returns the time from which the record is complete.
func (r *Record) Since() time.Time { return time.Unix(max(r.Started, r.Forgotten), 0).UTC() }

// minPause exceeds the time for which a busy cluster may not save, so that a new member finds no pause.
const minPause = time.Hour

// noteRecorder notes that a process has been recording from its start until now. Nobody can have read a metric while
// Varve was stopped, so that time says nothing about the metric's use.
func (r *Record) noteRecorder(start, now int64) {
	lastSign := max(r.Started, r.Saved)
	if start-lastSign > int64(minPause.Seconds()) {
		r.addPause(lastSign, start)
	}
	r.Saved = max(r.Saved, now)
}

func (r *Record) addPause(start, end int64) {
	if r.Pauses == nil {
		r.Pauses = map[int64]int64{}
	}
	r.Pauses[start] = max(r.Pauses[start], end)
	if len(r.Pauses) > maxPauses {
		oldest := slices.Min(slices.Collect(maps.Keys(r.Pauses)))
		r.Forgotten = max(r.Forgotten, r.Pauses[oldest])
		delete(r.Pauses, oldest)
	}
}

// recordedBefore returns the start of the period up to now that has the given length without its pauses. For example,
// 30 days that include a pause of 40 begin 70 days ago.
func (r *Record) recordedBefore(now time.Time, length time.Duration) time.Time {
	from := now.Add(-length)
	for _, start := range slices.Backward(slices.Sorted(maps.Keys(r.Pauses))) {
		if end := r.Pauses[start]; end > from.Unix() {
			from = from.Add(-time.Duration(end-start) * time.Second)
		}
	}
	return from
}

// length returns the time from Since to now, without the pauses.
func (r *Record) length(now time.Time) time.Duration {
	since := r.Since().Unix()
	seconds := now.Unix() - since
	for start, end := range r.Pauses {
		seconds -= max(0, end-max(start, since))
	}
	return time.Duration(max(0, seconds)) * time.Second
}

func (r *Record) add(selector []*labels.Matcher, now int64) {
	names := listedNames(selector)
	for _, name := range names {
		advance(r.Names, name, now)
	}
	if len(names) == 0 {
		advance(r.Patterns, patternOf(selector), now)
	}
	r.trim()
}

func (r *Record) merge(o *Record) {
	r.Started = min(r.Started, o.Started)
	r.Forgotten = max(r.Forgotten, o.Forgotten)
	r.Saved = max(r.Saved, o.Saved)
	for start, end := range o.Pauses {
		r.addPause(start, end)
	}
	for name, t := range o.Names {
		advance(r.Names, name, t)
	}
	for pattern, t := range o.Patterns {
		advance(r.Patterns, pattern, t)
	}
	r.trim()
}

func advance(times map[string]int64, key string, t int64) {
	if t > times[key] {
		times[strings.Clone(key)] = t // The key may be part of a large request.
	}
}

func (r *Record) trim() {
	r.forgetOldest(r.Names, maxNames)
	if len(r.Patterns) > maxPatterns {
		r.Patterns = widen(r.Patterns)
		r.forgetOldest(r.Patterns, maxPatterns*3/4) // Leaves room, so that the next read need not parse them all again.
	}
}

// widen merges the patterns that differ only in the values of labels other than the metric name and the job. Those of a
// dashboard with {job="kubelet", pod="$pod"} all become {job="kubelet", pod!=""}.
func widen(patterns map[string]int64) map[string]int64 {
	widened := map[string]int64{}
	limited := promparser.Parser{Limiter: &promparser.Limiter{}}
	for pattern, t := range patterns {
		selector, err := limited.ParseMetricSelector(pattern)
		if err != nil {
			selector = nil // Take it for a read of everything.
		}
		var wider []*labels.Matcher
		for _, m := range selector {
			switch {
			case m.Name == model.MetricNameLabel || m.Name == model.JobLabel:
				wider = append(wider, m)
			case !m.Matches(""): // Otherwise, as in pod!="a", a series need not even have the label.
				wider = append(wider, labels.MustNewMatcher(labels.MatchNotEqual, m.Name, ""))
			}
		}
		advance(widened, patternOf(wider), t)
	}
	return widened
}

// forgetOldest reduces times to half of limit if it exceeds that limit, so that it rarely has to sort.
func (r *Record) forgetOldest(times map[string]int64, limit int) {
	if len(times) <= limit {
		return
	}
	sorted := slices.Sorted(maps.Values(times))
	last := sorted[len(sorted)-limit/2]
	maps.DeleteFunc(times, func(_ string, t int64) bool { return t <= last })
	r.Forgotten = max(r.Forgotten, last)
}

// listedNames returns the metrics that a selector names one by one, as up and {__name__=~"a|b"} do.
func listedNames(selector []*labels.Matcher) []string {
	isLong := func(name string) bool { return len(name) > maxNameBytes }
	for _, m := range selector {
		if m.Name != model.MetricNameLabel {
			continue
		}
		if names := series.PossibleValues(m); len(names) > 0 && !slices.ContainsFunc(names, isLong) {
			return names
		}
	}
	return nil
}

// patternOf returns a selector of bounded length that matches at least the same metrics.
func patternOf(selector []*labels.Matcher) string {
	// Like a name, a pattern of names counts whatever the other labels are. Otherwise a dashboard with
	// {__name__=~"node_.+", instance="$node"} would take an entry for each node.
	hasNamePattern := SelectsByName(selector)
	var kept []string
	size := 0
	for _, m := range selector {
		if !narrows(m) || (hasNamePattern && m.Name != model.MetricNameLabel) {
			continue
		}
		text := m.String()
		if size+len(text) < maxPatternBytes { // Leaving out a matcher only selects more.
			kept = append(kept, text)
			size += len(text) + len(",")
		}
	}
	return "{" + strings.Join(kept, ",") + "}"
}

// narrows is false for the usual ways to select every series, such as __name__!="".
func narrows(m *labels.Matcher) bool {
	isRegexp := m.Type == labels.MatchRegexp
	acceptsAll := isRegexp && m.Value == ".*"
	acceptsNonEmpty := (isRegexp && m.Value == ".+") || (m.Type == labels.MatchNotEqual && m.Value == "")
	acceptsAllNames := acceptsNonEmpty && m.Name == model.MetricNameLabel
	return !acceptsAll && !acceptsAllNames
}

// SelectsByName reports whether a selector asks for certain metrics, as up and {__name__=~"node_.+"} do.
func SelectsByName(selector []*labels.Matcher) bool {
	return slices.ContainsFunc(selector, func(m *labels.Matcher) bool {
		isPositive := m.Type == labels.MatchEqual || m.Type == labels.MatchRegexp
		return m.Name == model.MetricNameLabel && isPositive && narrows(m)
	})
}

// AppendSelectors appends the selectors of all that an expression reads.
func AppendSelectors(dst [][]*labels.Matcher, node parser.Node) [][]*labels.Matcher {
	switch n := node.(type) {
	case *parser.VectorSelector:
		return append(dst, n.LabelMatchers)
	case *parser.Call:
		if n.Func.Name == "info" { // It reads this metric without naming it.
			implied := labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, "target_info")
			dst = append(dst, []*labels.Matcher{implied})
		}
	}
	for child := range parser.ChildrenIter(node) {
		dst = AppendSelectors(dst, child)
	}
	return dst
}
