package querier

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// Aliases are equivalent names of a metric or label, such as before and after an exporter upgrade. Metric aliases apply
// only to PromQL. Label aliases also apply to the series and label endpoints. See docs/design/deduplication.md.

// renamesLabels reports whether label aliases apply to the request.
func (f *fanout) renamesLabels(ctx context.Context) bool {
	return f.aliases.RenamesLabels() && !requestOptions(ctx).NoAliases
}

// lookupAliases returns the metric name that matchers require, and its aliases unless the request disables them.
func (f *fanout) lookupAliases(ctx context.Context, matchers []*labels.Matcher) (metric string, aliases []alias.Alias) {
	if requestOptions(ctx).NoAliases {
		return "", nil
	}
	for _, m := range matchers {
		if m.Name == model.MetricNameLabel {
			if m.Type != labels.MatchEqual || metric != "" {
				return "", nil
			}
			metric = m.Value
		}
	}
	return metric, f.aliases.Aliases(metric)
}

// hasAliasData reports whether an alias of the selected metric may have samples in [mint, maxt]. It checks only metric
// names, so the samples may belong to other series or lie elsewhere in an overlapping block.
func (f *fanout) hasAliasData(ctx context.Context, mint, maxt int64, matchers []*labels.Matcher) bool {
	_, aliases := f.lookupAliases(ctx, matchers)
	if len(aliases) == 0 {
		return false
	}
	q := f.newSampleQuerier(mint, maxt)
	defer q.Close()
	names := alias.Matchers(nil, aliasNames(aliases))
	values, _, err := q.lazyQuerier.LabelValues(ctx, model.MetricNameLabel, nil, names...)
	return err != nil || len(values) > 0 // on error, assume so; reading the samples will report the error
}

func aliasNames(aliases []alias.Alias) (names []string) {
	for _, n := range aliases {
		names = append(names, n.Name)
	}
	return names
}

// aliasQueryable applies aliases to the selectors of a PromQL query.
type aliasQueryable struct{ f *fanout }

func (a aliasQueryable) Querier(mint, maxt int64) (storage.Querier, error) {
	open := func() storage.Querier { return a.f.newAliasQuerier(mint, maxt) }
	return sortedQuerier{&tenantsQuerier{f: a.f, open: open}}, nil
}

// sortedQuerier always sorts by labels, so that results have the same order as in Prometheus.
type sortedQuerier struct{ storage.Querier }

func (q sortedQuerier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	return q.Querier.Select(ctx, true, hints, matchers...)
}

func (f *fanout) newAliasQuerier(mint, maxt int64) *aliasQuerier {
	return &aliasQuerier{sampleQuerier: f.newSampleQuerier(mint, maxt)}
}

type aliasQuerier struct {
	*sampleQuerier
	padded []*sampleQuerier // opened by Select over the wider time range that merging aliases needs
}

func (q *aliasQuerier) Close() error {
	errs := []error{q.sampleQuerier.Close()}
	for _, p := range q.padded {
		errs = append(errs, p.Close())
	}
	return errors.Join(errs...)
}

func (q *aliasQuerier) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	matchers, spellings, marked := alias.Unmark(matchers)
	metric, aliases := q.f.lookupAliases(ctx, matchers)
	if len(aliases) == 0 && !marked || hints == nil {
		return q.sampleQuerier.Select(ctx, sorted, hints, matchers...)
	}
	names := append([]alias.Alias{{Name: metric, Factor: 1}}, aliases...)
	selectors := [][]*labels.Matcher{matchers}
	if marked {
		selectors = alias.Selectors(matchers)
	}
	for i := 0; len(aliases) > 0 && i < len(selectors); i++ {
		selectors[i] = alias.Matchers(selectors[i], aliasNames(names))
	}
	return &aliasSet{
		sets: q.selectAll(ctx, sorted, hints, selectors), sorted: sorted,
		names: names, spellings: spellings, marked: marked, start: hints.Start, end: hints.End, now: q.now,
		selectPadded: func() []storage.SeriesSet {
			paddedHints := *hints
			paddedHints.Start, paddedHints.End = alias.ReadRange(hints.Start, hints.End)
			padded := q.f.newSampleQuerier(paddedHints.Start, paddedHints.End)
			q.padded = append(q.padded, padded)
			return padded.selectAll(ctx, false, &paddedHints, selectors)
		},
	}
}

func (s *sampleQuerier) selectAll(
	ctx context.Context, sorted bool, hints *storage.SelectHints, selectors [][]*labels.Matcher,
) (sets []storage.SeriesSet) {
	for _, matchers := range selectors {
		sets = append(sets, s.Select(ctx, sorted, hints, matchers...))
	}
	return sets
}

// aliasSet merges series that differ only in the aliases that they are stored under. The first call to Next reads the
// whole input. If there may be series to merge, it reads again over a wider range, so that the merge does not depend on
// the query range.
type aliasSet struct {
	seriesList
	sorted          bool                // by labels
	sets            []storage.SeriesSet // disjoint
	names           []alias.Alias       // the queried name comes first; it is empty if the selector has none
	spellings       alias.Spellings
	marked          bool  // spellings were chosen for a PromQL selector
	start, end, now int64 // Unix ms
	// selectPadded repeats the Select over the wider time range. It is nil if the caller reads no samples.
	selectPadded func() []storage.SeriesSet

	loaded   bool
	labelsIn map[string]bool // caches hasLabel
	hasher   encoding.Hasher
}

func (s *aliasSet) Next() bool {
	if !s.loaded {
		s.loaded = true
		s.resolve()
	}
	return s.seriesList.Next()
}

func (s *aliasSet) resolve() {
	if s.load(s.sets); s.Error != nil {
		return
	}
	hasAlias := func(stored plan.Series) bool { return s.nameIndex(stored) > 0 }
	inOrder := len(s.sets) == 1
	if len(s.names) > 1 && slices.ContainsFunc(s.Series, hasAlias) || s.spellings.Merges(s.hasLabel) {
		if s.selectPadded != nil {
			s.load(s.selectPadded())
		}
		s.merge()
		inOrder = false
	}
	if s.marked {
		s.Annotations.Merge(s.spellings.Annotations(s.hasLabel))
	}
	if s.spellings.Renames(s.hasLabel) {
		s.rename()
		inOrder = false
	}
	if !inOrder {
		sortSeries(s.Series, s.sorted)
	}
}

func (s *aliasSet) load(sets []storage.SeriesSet) {
	s.seriesList, s.labelsIn = seriesList{}, map[string]bool{}
	for _, set := range sets {
		readAll(&s.seriesList, set)
	}
}

func hasDCGMName(s plan.Series) bool { return alias.IsDCGM(s.Get(model.MetricNameLabel)) }

// hasLabel reports whether any series to which label aliases apply has the label.
func (s *aliasSet) hasLabel(name string) bool {
	found, ok := s.labelsIn[name]
	if !ok {
		found = slices.ContainsFunc(s.Series, func(stored plan.Series) bool {
			return stored.Get(name) != "" && hasDCGMName(stored)
		})
		s.labelsIn[name] = found
	}
	return found
}

// rename gives labels the names that the query uses.
func (s *aliasSet) rename() {
	var buf []labels.Label
	for i, stored := range s.Series {
		if hasDCGMName(stored) {
			renamed := &renamedSeries{Series: stored, spellings: s.spellings}
			buf = renamed.AppendLabels(buf[:0])
			renamed.id, s.Series[i] = s.hasher.SliceID(buf), renamed
		}
	}
}

// renamedSeries applies spellings to the labels of a series as they are read.
type renamedSeries struct {
	plan.Series
	spellings alias.Spellings
	id        encoding.ID
}

func (s *renamedSeries) ID() encoding.ID       { return s.id }
func (s *renamedSeries) Labels() labels.Labels { return s.spellings.Apply(s.Series.Labels()) }

// values returns the values of both labels in alias.RenamedLabels[i].
func (s *renamedSeries) values(i int) [2]string {
	pair := alias.RenamedLabels[i]
	return s.spellings.Values(i, [2]string{s.Series.Get(pair[0]), s.Series.Get(pair[1])})
}

func (s *renamedSeries) Get(name string) string {
	for i := range alias.RenamedLabels {
		if k := slices.Index(alias.RenamedLabels[i][:], name); k >= 0 {
			return s.values(i)[k]
		}
	}
	return s.Series.Get(name)
}

func (s *renamedSeries) AppendLabels(dst []labels.Label) []labels.Label {
	all := s.Series.AppendLabels(dst)[len(dst):]
	for i, pair := range alias.RenamedLabels {
		for k, value := range s.values(i) {
			all = stream.Set(all, labels.Label{Name: pair[k], Value: value})
		}
	}
	return append(dst, all...)
}

// nameIndex returns the index in s.names of the name that a series is stored under.
func (s *aliasSet) nameIndex(stored plan.Series) int {
	metric := stored.Get(model.MetricNameLabel)
	return max(0, slices.IndexFunc(s.names, func(a alias.Alias) bool { return a.Name == metric }))
}

// aliasPart is one of the stored series that make up an aliasSeries.
type aliasPart struct {
	storage.Series
	name   int           // index in aliasSet.names
	labels labels.Labels // with the queried name
	rank   int           // lower ranks take precedence; odd if it has a new label name
}

// merge combines the aliases of each series. The queried metric name takes precedence, and then the old label names.
func (s *aliasSet) merge() {
	var groups [][]aliasPart
	indexes := map[string]int{}
	for _, stored := range s.Series {
		p := aliasPart{Series: stored, labels: stored.Labels()}
		if p.name = s.nameIndex(stored); p.name > 0 {
			p.labels = labels.NewBuilder(p.labels).Set(model.MetricNameLabel, s.names[0].Name).Labels()
		}
		normal := p.labels
		if alias.IsDCGM(normal.Get(model.MetricNameLabel)) {
			normal = s.spellings.Normalize(normal)
		}
		if p.rank = 2 * p.name; !labels.Equal(normal, p.labels) {
			p.rank++
		}
		key := string(normal.Bytes(nil))
		i, ok := indexes[key]
		if !ok {
			i, indexes[key], groups = len(groups), len(groups), append(groups, nil)
		}
		groups[i] = append(groups[i], p)
	}
	s.Series = s.Series[:0]
	clear(s.labelsIn)
	annotated := make([]bool, len(s.names))
	for _, parts := range groups {
		slices.SortStableFunc(parts, func(a, b aliasPart) int { return a.rank - b.rank })
		merged := &aliasSeries{now: s.now}
		for _, p := range parts {
			merged.names = append(merged.names, alias.Source{Alias: s.names[p.name], Samples: p.Series})
			if p.name > 0 && !annotated[p.name] && s.inRange(p) {
				annotated[p.name] = true
				s.Annotations.Add(alias.Annotation(s.names[0].Name, s.names[p.name].Name))
			}
		}
		s.Series = append(s.Series, withLabels(merged, s.labelsOf(parts), &s.hasher))
	}
}

// labelsOf returns the labels of a part that contributes to the query. The old label names win under any metric name.
func (s *aliasSet) labelsOf(parts []aliasPart) labels.Labels {
	parts = slices.SortedStableFunc(slices.Values(parts), func(a, b aliasPart) int { return a.rank%2 - b.rank%2 })
	i := slices.IndexFunc(parts[:len(parts)-1], s.inRange)
	if i < 0 {
		i = len(parts) - 1
	}
	return parts[i].labels
}

// inRange reports whether p has a sample other than a stale marker in the query range.
func (s *aliasSet) inRange(p aliasPart) bool {
	it := p.Iterator(nil)
	for kind := it.Seek(s.start); kind != chunkenc.ValNone && it.AtT() <= s.end; kind = it.Next() {
		if kind != chunkenc.ValFloat {
			return true
		}
		if _, v := it.At(); !value.IsStaleNaN(v) {
			return true
		}
	}
	return false
}

// aliasSeries holds the samples of a series stored under one or more aliases.
type aliasSeries struct {
	names []alias.Source // in order of precedence
	now   int64          // Unix ms
}

func (s *aliasSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if first := s.names[0]; len(s.names) == 1 && first.Factor == 1 {
		return first.Samples.Iterator(it)
	}
	return alias.Merge(it, s.names, s.now)
}
