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
		reader: b.Reader, tenant: req.Tenant, mint: req.Start, maxt: min(req.End, MaxTime), found: map[string]bool{},
	}
	warnings, err := b.readPartial(ctx, req, func(ranges []Range) error {
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(maxConcurrentLabelLookups)
		for _, r := range splitShards(ranges) {
			for _, matchers := range req.Selectors {
				group.Go(func() error { return lookup.add(ctx, r.Manifest, matchers, name) })
			}
		}
		return group.Wait()
	})
	if err != nil {
		return nil, nil, err
	}
	delete(lookup.found, "") // Series without the label.
	return source.Truncate(slices.Sorted(maps.Keys(lookup.found)), req.Limit), warnings, nil
}

// maxConcurrentLabelLookups is low because each lookup may decompress all labels of a block.
const maxConcurrentLabelLookups = 4

// labelLookup collects label names or values.
type labelLookup struct {
	reader     *Reader
	tenant     string
	mint, maxt int64

	mu    sync.Mutex // Guards found.
	found map[string]bool
}

func (l *labelLookup) insert(s string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.found[s] = true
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
	var rows []bool
	inPart := name != "" && len(matchers) > 0 && (m.From < l.mint || m.To-1 > l.maxt)
	if inPart || slices.ContainsFunc(matchers, isNameMatcher) || len(m.Hidden(nil))+len(m.MaskingTombstones(nil)) > 0 {
		rows, err = t.UsedRows(ctx, matchers, l.mint, l.maxt)
	} else {
		rows, err = t.matchRows(ctx, matchers)
	}
	if err != nil || rows != nil && !slices.Contains(rows, true) {
		return err
	}
	if name != "" {
		return t.eachValue(ctx, name, rows, l.insert)
	}
	l.insert(model.MetricNameLabel)
	for name := range t.NamesIn(rows) {
		l.insert(name)
	}
	return nil
}

// addMetrics adds the name of each metric that has a matching series. Without matchers, the manifest tells.
func (l *labelLookup) addMetrics(ctx context.Context, m *block.Manifest, matchers []*labels.Matcher) error {
	inPart := len(matchers) > 0 && (m.From < l.mint || m.To-1 > l.maxt)
	if inPart || slices.ContainsFunc(matchers, isLabelMatcher) || m.Err() != nil {
		return l.reader.EachFragment(ctx, l.tenant, m, matchers, l.mint, l.maxt, func(f *Fragment) { l.insert(f.Metric) })
	}
	for _, file := range m.Data {
		for _, name := range file.MatchingMetrics(matchers) {
			if !metricMasked(m, name) {
				l.insert(name)
			}
		}
	}
	return nil
}
