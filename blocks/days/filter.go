package days

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
)

// Filter hides series. The first clause that matches a series counts. One that none matches is shown.
type Filter []Clause

// Clause is about some series.
type Clause struct {
	Series Selector `json:"series"`
	Hidden bool     `json:"hidden,omitempty"`
}

// Selector selects the series that all matchers match.
type Selector []*labels.Matcher

func (s Selector) String() string {
	texts := make([]string, 0, len(s))
	for _, m := range s {
		texts = append(texts, m.String())
	}
	return "{" + strings.Join(texts, ",") + "}"
}

// MarshalText implements encoding.TextMarshaler: the selector as PromQL has it.
func (s Selector) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (s *Selector) UnmarshalText(text []byte) error {
	all, err := parser.NewParser(parser.Options{}).ParseMetricSelector(string(text))
	if err != nil {
		return fmt.Errorf("parse the selector %s: %w", text, err)
	}
	*s = all
	return nil
}

// Of returns what is left to decide of the series that these matchers match. Nothing is left if all are shown.
func (f Filter) Of(matchers []*labels.Matcher) (left Filter) {
	for _, c := range f {
		open, apart := c.Series, false
		for _, q := range matchers {
			apart = apart || slices.ContainsFunc(c.Series, func(m *labels.Matcher) bool { return excludes(m, q) })
			if q.Type == labels.MatchEqual {
				open = slices.DeleteFunc(slices.Clone(open), func(m *labels.Matcher) bool { return m.Name == q.Name })
			}
		}
		if apart {
			continue
		}
		left = append(left, Clause{open, c.Hidden})
		if len(open) == 0 {
			break
		}
	}
	for len(left) > 0 && !left[len(left)-1].Hidden {
		left = left[:len(left)-1]
	}
	return left
}

// excludes tells whether it is sure that no series matches both.
func excludes(a, b *labels.Matcher) bool {
	return a.Name == b.Name &&
		(a.Type == labels.MatchEqual && !b.Matches(a.Value) || b.Type == labels.MatchEqual && !a.Matches(b.Value))
}

// all tells whether everything is hidden.
func (f Filter) all() bool {
	shown := func(c Clause) bool { return !c.Hidden }
	return len(f) > 0 && len(f[len(f)-1].Series) == 0 && !slices.ContainsFunc(f, shown)
}

func (f Filter) equal(o Filter) bool {
	return slices.EqualFunc(f, o, func(a, b Clause) bool {
		return a.Hidden == b.Hidden && a.Series.String() == b.Series.String()
	})
}

func named(metric string) []*labels.Matcher {
	return []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, labels.MetricName, metric)}
}

// Without returns the manifest as readers see it who hide series of it. It is not to be uploaded.
func (m *Manifest) Without(filters ...Filter) *Manifest {
	seen := *m
	seen.Expired = unite(m.Expired, filters)
	if len(seen.Expired) == len(m.Expired) {
		return m
	}
	seen.Data = nil
	for _, o := range m.Data {
		o.Metrics = slices.DeleteFunc(slices.Clone(o.Metrics), seen.hides)
		if len(o.Metrics) > 0 {
			seen.Data = append(seen.Data, o)
		}
	}
	return &seen
}

// hides tells whether no series of a metric is shown.
func (m *Manifest) hides(metric string) bool { return !m.Shows(named(metric)) }

// unite returns the filters of both lists, each once.
func unite(all, more []Filter) []Filter {
	all = slices.Clone(all)
	for _, f := range more {
		if len(f) > 0 && !slices.ContainsFunc(all, f.equal) {
			all = append(all, f)
		}
	}
	return all
}

// leftOf returns what is left of filters for series that match.
func leftOf(all []Filter, matchers []*labels.Matcher) (left []Filter) {
	for _, f := range all {
		left = unite(left, []Filter{f.Of(matchers)})
	}
	return left
}

// hidden returns which of the series that match are not shown.
func (m *Manifest) hidden(matchers []*labels.Matcher) []Filter { return leftOf(m.Expired, matchers) }

// missing returns of which of the series that match something has expired.
func (m *Manifest) missing(matchers []*labels.Matcher) []Filter {
	return unite(m.hidden(matchers), leftOf(m.Lacks, matchers))
}

// Whole tells whether nothing of it has ever expired.
func (m *Manifest) Whole() bool { return len(m.Expired)+len(m.Lacks) == 0 }

// Has tells whether there is something in the manifest that the filter hides.
func (m *Manifest) Has(f Filter) bool {
	for _, o := range m.Data {
		for _, metric := range o.Metrics {
			of := f.Of(named(metric))
			if len(of) > 0 && !slices.ContainsFunc(m.hidden(named(metric)), of.equal) {
				return true
			}
		}
	}
	return false
}

// Covers tells whether it is sure that no more of the series that match has expired than in another manifest.
func (m *Manifest) Covers(o *Manifest, matchers []*labels.Matcher) bool {
	return allWithin(m.missing(matchers), o.missing(matchers))
}

// Exceeds tells whether the manifest covers another one, and may show more of the series that match.
func (m *Manifest) Exceeds(o *Manifest, matchers []*labels.Matcher) bool {
	return m.Covers(o, matchers) && !(o.Covers(m, matchers) && allWithin(o.hidden(matchers), m.hidden(matchers)))
}

func allWithin(all, others []Filter) bool {
	return !slices.ContainsFunc(all, func(f Filter) bool { return !slices.ContainsFunc(others, f.within) })
}

// within tells whether it is sure that another filter hides all that this one hides.
func (f Filter) within(o Filter) bool {
	return o.all() || len(f) <= len(o) && slices.EqualFunc(f, o[:len(f)], func(a, b Clause) bool {
		return (!a.Hidden || b.Hidden) && a.Series.String() == b.Series.String()
	})
}

// Shows tells whether any series that matches may be shown.
func (m *Manifest) Shows(matchers []*labels.Matcher) bool {
	return !slices.ContainsFunc(m.hidden(matchers), Filter.all)
}

// Notes tells of the latest of some manifests, which are sorted by time, that hides series that match.
func Notes(all []*Manifest, matchers []*labels.Matcher) (notes annotations.Annotations) {
	for _, m := range slices.Backward(all) {
		if len(m.missing(matchers)) > 0 {
			return notes.Add(fmt.Errorf("%w: samples of %s have expired, all or some of those before %s (--retention)",
				annotations.PromQLInfo, Selector(matchers), time.UnixMilli(m.To).UTC().Format(time.RFC3339)))
		}
	}
	return nil
}

// shown returns which of these rows, nil for all, the day shows of a metric.
func (t *Table) shown(ctx context.Context, rows []bool, metric string) ([]bool, error) {
	if len(t.day.Expired) == 0 {
		return rows, nil
	}
	return t.passing(ctx, rows, t.day.hidden(named(metric)))
}

// passing returns which of these rows, nil for all, no filter hides.
func (t *Table) passing(ctx context.Context, rows []bool, filters []Filter) ([]bool, error) {
	for _, f := range filters {
		shown := slices.Clone(rows)
		if rows == nil {
			shown = slices.Repeat([]bool{true}, len(t.IDs))
		}
		decided := make([]bool, len(t.IDs))
		for _, c := range f {
			matched, err := t.matching(ctx, c.Series)
			if err != nil {
				return nil, err
			}
			for row := range decided {
				if !decided[row] && (matched == nil || matched[row]) {
					decided[row], shown[row] = true, shown[row] && !c.Hidden
				}
			}
		}
		rows = shown
	}
	return rows, nil
}

// used returns which rows of the table have something of a time that matches, and is shown.
func (t *Table) used(ctx context.Context, matchers []*labels.Matcher, mint, maxt int64) ([]bool, error) {
	used := make([]bool, len(t.IDs))
	return used, t.r.eachSource(ctx, t.tenant, t.day, matchers, mint, maxt, func(from *Source) {
		for _, s := range from.Found {
			used[s.Row] = true
		}
	})
}

// eachSource calls f with what a manifest has of the series that match, file by file: the series of all metrics of a
// month would not fit into memory.
func (r *Reader) eachSource(
	ctx context.Context, tenant string, m *Manifest, matchers []*labels.Matcher, mint, maxt int64, f func(*Source),
) error {
	if m.damage != nil {
		return r.failed(ctx, tenant, m, m.object, m.damage)
	}
	for i := range m.Data {
		one := *m
		one.Data = m.Data[i : i+1]
		sources, err := r.Sources(ctx, tenant, matchers, Wholes([]*Manifest{&one}), mint, maxt, false)
		if err != nil {
			return err
		}
		for _, s := range sources {
			f(s)
		}
	}
	return nil
}

// Freed returns how many bytes of a manifest's files a filter hides, roughly.
func (r *Reader) Freed(ctx context.Context, tenant string, m *Manifest, f Filter) (bytes int64, err error) {
	seen := m.Without(f)
	if seen == m {
		return 0, nil
	}
	left := map[string]bool{}
	for _, o := range seen.Data {
		left[o.Name] = true
	}
	before := *m
	before.Data = nil
	for _, o := range m.Data {
		if left[o.Name] {
			before.Data = append(before.Data, o)
		} else {
			bytes += o.Bytes
		}
	}
	for sign, of := range map[int64]*Manifest{1: &before, -1: seen} {
		err := r.eachSource(ctx, tenant, of, nil, math.MinInt64, latest, func(from *Source) {
			for _, s := range from.Found {
				bytes += sign * from.Size(s.First, int64(s.N))
			}
		})
		if err != nil {
			return 0, err
		}
	}
	return bytes, nil
}
