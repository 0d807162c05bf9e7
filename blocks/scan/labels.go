package scan

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
)

// Labels implements source.Source.
func (b Blocks) Labels(
	ctx context.Context, req source.Request, name string,
) ([]string, annotations.Annotations, error) {
	lookup := &labelLookup{
		reader: b.Reader, tenant: req.Tenant, mint: req.Start, maxt: min(req.End, MaxTime), limit: req.Limit,
		found: map[string]bool{},
	}
	warnings, err := b.readAvailable(ctx, req, func(ranges []Range) error {
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(maxConcurrentLookups)
		// Start with the latest blocks, which are the smallest. Larger ones need not search for strings already found.
		for _, r := range slices.Backward(splitShards(ranges)) {
			for _, matchers := range req.Selectors {
				group.Go(func() error { return lookup.add(ctx, r.Manifest, matchers, name) })
			}
		}
		return group.Wait()
	})
	if err != nil {
		return nil, nil, err
	}
	return source.Truncate(slices.Sorted(maps.Keys(lookup.found)), req.Limit), warnings, nil
}

// labelLookup collects label names or values. It looks at the rows of a block only if the block's index lists some that
// are still missing, so its cost follows the size of the answer. A row is an entry of the block's series table: a label
// set without a metric name.
type labelLookup struct {
	reader     *Reader
	tenant     string
	mint, maxt int64
	limit      int // 0 means no limit.

	mu    sync.Mutex // Guards the fields below.
	found map[string]bool
	last  string // Unless empty, anything greater is beyond the limit.
}

// isMissing reports whether s would add to the answer.
func (l *labelLookup) isMissing(s string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return s != "" && (l.last == "" || s < l.last) && !l.found[s]
}

func (l *labelLookup) insert(s string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s == "" {
		return
	}
	l.found[s] = true
	// The answer is the first l.limit strings in sorted order. Pruning only at twice that many amortizes the sort.
	if l.limit > 0 && len(l.found)/2 >= l.limit {
		l.last = slices.Sorted(maps.Keys(l.found))[l.limit-1]
		maps.DeleteFunc(l.found, func(s string, _ bool) bool { return s > l.last })
	}
}

func isNameMatcher(m *labels.Matcher) bool { return m.Name == model.MetricNameLabel }

func isLabelMatcher(m *labels.Matcher) bool { return !isNameMatcher(m) }

// add adds the values of a label in a block, or the label names if name is empty.
func (l *labelLookup) add(ctx context.Context, m *block.Manifest, matchers []*labels.Matcher, name string) error {
	switch {
	case len(m.Data) == 0 && m.Err() == nil: // Fully expired.
		return nil
	case name == model.MetricNameLabel:
		return l.addMetrics(ctx, m, matchers)
	}
	t, err := l.reader.SeriesTable(ctx, l.tenant, m)
	if err != nil {
		return err
	}
	if ok, err := t.mayMatch(ctx, matchers); err != nil || !ok {
		return err
	}
	if name == "" {
		return l.addNames(ctx, t, matchers)
	}
	return l.addValues(ctx, t, matchers, name)
}

// mayLackData reports whether a row that satisfies matchers may still have no series to show.
//
// All metrics share the series table, and it keeps the rows of expired and deleted series. The caller must then ask the
// indexes of the data files, which is slower.
func mayLackData(m *block.Manifest, matchers []*labels.Matcher) bool {
	return slices.ContainsFunc(matchers, isNameMatcher) || len(m.Hidden(nil)) > 0 || len(m.MaskingTombstones(nil)) > 0
}

// inPart reports whether a request with matchers covers only part of a block.
// Without matchers, and for label names, the whole block may answer, as in Prometheus; see source.Source.Labels.
func (l *labelLookup) inPart(m *block.Manifest, matchers []*labels.Matcher) bool {
	return len(matchers) > 0 && (m.From < l.mint || m.MaxTime() > l.maxt)
}

func (l *labelLookup) addValues(ctx context.Context, t *SeriesTable, matchers []*labels.Matcher, name string) error {
	if ok, err := t.mayHave(ctx, name, l.isMissing); err != nil || !ok {
		return err
	}

	column, err := t.Column(ctx, name)
	if err != nil {
		return err
	}
	rows, err := t.matchRows(ctx, matchers)
	if err != nil {
		return err
	}
	if l.inPart(t.manifest, matchers) || mayLackData(t.manifest, matchers) {
		candidates, err := t.narrow(ctx, rows, name, l.isMissing)
		if err != nil {
			return err
		}
		if rows, err = t.withData(ctx, candidates, matchers, l.mint, l.maxt); err != nil {
			return err
		}
	}
	for value := range valuesIn(column, rows) {
		l.insert(value)
	}
	return nil
}

func (l *labelLookup) addNames(ctx context.Context, t *SeriesTable, matchers []*labels.Matcher) error {
	if !l.isMissing(model.MetricNameLabel) && !slices.ContainsFunc(t.Names(), l.isMissing) {
		return nil
	}
	rows, err := t.matchRows(ctx, matchers)
	if err != nil {
		return err
	}
	if mayLackData(t.manifest, matchers) {
		if rows, err = t.withData(ctx, rows, matchers, l.mint, l.maxt); err != nil {
			return err
		}
	}
	if rows.count(0, t.Len()) == 0 {
		return nil
	}

	l.insert(model.MetricNameLabel)
	for _, name := range t.Names() {
		if !l.isMissing(name) {
			continue
		}
		has, err := t.HasIn(ctx, name, rows)
		if err != nil {
			return err
		}
		if has {
			l.insert(name)
		}
	}
	return nil
}

// addMetrics adds the name of each metric that has a matching series. The manifest's list of metrics suffices if
// there are no matchers, or if they are all on the metric name and the request covers the whole block.
func (l *labelLookup) addMetrics(ctx context.Context, m *block.Manifest, matchers []*labels.Matcher) error {
	// A corrupt manifest lists no metrics. searchMetrics reports its error.
	if l.inPart(m, matchers) || slices.ContainsFunc(matchers, isLabelMatcher) || m.Err() != nil {
		return l.searchMetrics(ctx, m, matchers)
	}
	for _, name := range m.MatchingMetrics(matchers) {
		// A deletion hides the name only if it covers all of the metric's series for the whole block.
		if !metricMasked(m, name) {
			l.insert(name)
		}
	}
	return nil
}

// searchMetrics looks for one matching series of each metric that is still missing.
func (l *labelLookup) searchMetrics(ctx context.Context, m *block.Manifest, matchers []*labels.Matcher) error {
	if m.Err() == nil && !slices.ContainsFunc(m.MatchingMetrics(matchers), l.isMissing) {
		return nil
	}
	t, rows, err := l.reader.openMatching(ctx, l.tenant, m, matchers)
	if err != nil || t == nil {
		return err
	}
	// Both callbacks return whether to continue.
	return t.eachSection(ctx, FullRanges([]*block.Manifest{m})[0], matchers, func(frag *Fragment) (bool, error) {
		if !l.isMissing(frag.Metric) {
			return true, nil
		}
		s, err := frag.newSearch(ctx, rows, l.mint, l.maxt)
		if err != nil {
			return false, err
		}
		return true, frag.find(ctx, s, func(source.Ref) bool {
			l.insert(frag.Metric)
			return false
		})
	})
}
