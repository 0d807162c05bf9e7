package querier

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/exemplars"
	"github.com/varvedb/varve/querier/plan"
)

// Series that differ only in replica labels come from HA replicas, and are deduplicated into one series without those
// labels. See docs/design/deduplication.md.

// replicaLabels returns the sorted labels to deduplicate on: the tenant's replica labels, except those that a matcher
// requires to be present. For example, prometheus_replica="a" keeps the label and prometheus_replica=~".*" does not.
// Grouping by a replica label also keeps it; see package plan.
func (f *fanout) replicaLabels(ctx context.Context, matchers ...[]*labels.Matcher) []string {
	if requestOptions(ctx).NoDedup {
		return nil
	}
	var replicaLabels []string
	for _, name := range tenant.AllFromContext(ctx) { // A query of several tenants is planned with those of all.
		replicaLabels = append(replicaLabels, f.cfg.replicaLabelsFor(name)...)
	}
	slices.Sort(replicaLabels)
	return slices.DeleteFunc(slices.Compact(replicaLabels), func(label string) bool {
		return slices.ContainsFunc(matchers, func(all []*labels.Matcher) bool {
			return slices.ContainsFunc(all, func(m *labels.Matcher) bool { return m.Name == label && !m.Matches("") })
		})
	})
}

// overfetchFactor is the expected maximum number of HA replicas. A series limit applies after deduplication, so the
// ingesters and the bucket are asked for the limit times this factor.
const overfetchFactor = 4

// dedupSet joins the series of all stores, and merges those that differ only in replica labels. The first call to Next
// reads the whole input, because neither the stores nor the HA replicas share an order.
type dedupSet struct {
	seriesList
	ctx           context.Context
	budget        *budget.Budget
	q             *sampleQuerier
	matchers      []*labels.Matcher
	replicaLabels []string // sorted
	sorted        bool
	noRetry       bool // if truncated, do not read again with a higher limit
	limit         int  // after deduplication; 0 means no limit

	hints      storage.SelectHints // for the stores, with the limit raised but the time range not padded
	padded     bool                // the input covers the wider time range needed to choose between HA replicas
	mint, maxt int64               // the time range of the input
	input      []storage.SeriesSet // one per store; nil once read

	hasReplicas bool // some series has more than one HA replica
	truncated   bool // the input hit the raised limit, but deduplication left fewer than limit series
}

// newDedupSet starts a Select. If deduplication leaves fewer than hints.Limit series although more may exist, the set
// reads again with a higher limit.
func (s *sampleQuerier) newDedupSet(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers []*labels.Matcher,
) *dedupSet {
	// The plan passes the replica labels that the query groups by as synthetic matchers; see package plan.
	matchers, groupedBy := plan.ExtractGroupingLabels(matchers)
	set := &dedupSet{
		ctx: ctx, q: s, matchers: matchers, replicaLabels: plan.Subtract(s.f.replicaLabels(ctx, matchers), groupedBy),
		budget: budget.FromContext(ctx), sorted: sorted, hints: storage.SelectHints{Start: s.mint, End: s.maxt},
	}
	if hints != nil { // remote read may omit them
		set.hints, set.limit = *hints, hints.Limit
	}
	if len(set.replicaLabels) > 0 {
		set.raiseLimit()
		name, _ := tenant.FromContext(ctx)
		_, hasReplicas := s.f.haTenants.Load(name)
		set.padded = hasReplicas && !isSeriesLookup(hints)
	}
	set.start()
	return set
}

// raiseLimit multiplies the stores' limit by overfetchFactor, or removes it on overflow.
func (s *dedupSet) raiseLimit() {
	if s.hints.Limit > math.MaxInt32/overfetchFactor {
		s.hints.Limit = 0
	}
	s.hints.Limit *= overfetchFactor
}

// start sends the Select to each store.
func (s *dedupSet) start() {
	hints, open := s.hints, s.q.get
	if s.padded {
		hints.Start, hints.End = dedup.ReadRange(hints.Start, hints.End, s.q.now)
		open = s.q.padded.get
	}
	s.seriesList, s.mint, s.maxt = seriesList{}, hints.Start, hints.End
	stores, warnings, err := open(s.ctx)
	if s.Error = err; err != nil {
		return
	}
	s.Annotations.Merge(warnings)
	for _, q := range stores.each {
		// With a limit, the stores must agree on which series to omit.
		s.input = append(s.input, q.Select(s.ctx, hints.Limit > 0, &hints, slices.Clone(s.matchers)...))
	}
}

func (s *dedupSet) Next() bool {
	for s.input != nil {
		s.load()
		switch {
		case s.Error != nil:
		case s.hasReplicas && !s.padded && !isSeriesLookup(&s.hints):
			name, _ := tenant.FromContext(s.ctx)
			s.q.f.haTenants.Store(name, true)
			s.padded = true
			s.start()
		case s.truncated && !s.noRetry:
			s.raiseLimit()
			s.start()
		}
	}
	return s.seriesList.Next()
}

// storedCopy is one HA replica of a series, as one store has it.
type storedCopy struct {
	*stored.Series
	metric  string      // a copy of Metric, which saves sorting a pointer chase
	id      encoding.ID // without the replica labels
	replica string
}

// compareSeries returns 0 for the copies of one deduplicated series.
func compareSeries(a, b *storedCopy) int {
	if a.metric != b.metric {
		return strings.Compare(a.metric, b.metric)
	}
	return a.id.Compare(b.id)
}

// load reads the input into s.Series.
func (s *dedupSet) load() {
	copies, hitLimit, err := s.readInput()
	if s.Error = iterationError(s.ctx, err); s.Error != nil {
		return
	}
	s.group(copies)
	s.truncated = hitLimit && len(s.Series) < s.limit
	if s.sorted {
		for _, series := range s.Series {
			series.(*dedupSeries).labels = series.Labels()
		}
		sortSeries(s.Series, true)
	}
	if s.limit > 0 {
		s.Series = s.Series[:min(len(s.Series), s.limit)]
	}
}

// selectedSeriesBytes approximates the memory that a query holds for each series of each store, apart from its chunks.
const selectedSeriesBytes = 512

// readInput drains the stores' sets, and reports whether any of them reached the limit.
func (s *dedupSet) readInput() (copies []storedCopy, hitLimit bool, err error) {
	input, identifier := s.input, stored.Identifier{ReplicaLabels: s.replicaLabels}
	s.input = nil
	const batch = 64 // series between checks of the context and the budget
	for _, set := range input {
		for n := 0; set.Next(); {
			c := storedCopy{Series: stored.From(set.At(), s.mint, s.maxt)}
			c.metric = c.Metric
			c.id, c.replica = identifier.Identify(c.Set)
			if copies = stored.Collect(copies, c, set); len(copies)%batch == 0 {
				if err := cmp.Or(s.ctx.Err(), s.budget.Reserve(batch*selectedSeriesBytes)); err != nil {
					return nil, false, err
				}
			}
			if n++; n == s.hints.Limit {
				hitLimit = true
				break
			}
		}
		if s.Annotations.Merge(set.Warnings()); set.Err() != nil {
			return nil, false, set.Err()
		}
	}
	return copies, hitLimit, nil
}

// group sets s.Series, ordered by metric name and ID.
func (s *dedupSet) group(copies []storedCopy) {
	order := make([]*storedCopy, len(copies))
	for i := range copies {
		order[i] = &copies[i]
	}
	slices.SortFunc(order, func(a, b *storedCopy) int {
		if c := compareSeries(a, b); c != 0 {
			return c
		}
		return strings.Compare(a.replica, b.replica)
	})
	n := 0
	for i := range order {
		if i == 0 || compareSeries(order[i-1], order[i]) != 0 {
			n++
		}
	}
	all := make([]dedupSeries, n)
	s.Series, s.hasReplicas = make([]plan.Series, n), false
	for i := range all {
		end := 1
		for end < len(order) && compareSeries(order[0], order[end]) == 0 {
			end++
		}
		s.hasReplicas = s.hasReplicas || order[0].replica != order[end-1].replica
		all[i], s.Series[i], order = dedupSeries{set: s, copies: order[:end]}, &all[i], order[end:]
	}
}

// dedupSeries holds the HA replicas of one series.
type dedupSeries struct {
	set    *dedupSet
	copies []*storedCopy // sorted by HA replica
	labels labels.Labels // set only if the series were sorted by labels

	// The result of load, once retain has been called.
	replicas []dedup.Replica
	err      error
}

func (s *dedupSeries) ID() encoding.ID { return s.copies[0].id }

func (s *dedupSeries) Get(name string) string {
	if slices.Contains(s.set.replicaLabels, name) {
		return ""
	}
	return s.copies[0].Get(name)
}

func (s *dedupSeries) AppendLabels(dst []labels.Label) []labels.Label {
	return s.copies[0].Append(dst, s.set.replicaLabels)
}

func (s *dedupSeries) Labels() labels.Labels {
	if s.labels.IsEmpty() {
		return s.copies[0].Build(s.set.replicaLabels)
	}
	return s.labels
}

// loadedChunkBytes approximates the memory that a loaded chunk takes. Its data is memory-mapped or already counted.
const loadedChunkBytes = 96

// retain loads the chunks for all later reads, which then agree on whether the series has histograms.
func (s *dedupSeries) retain() {
	if s.replicas != nil || s.err != nil {
		return
	}
	loaded, err := s.load(false)
	n := 0
	for _, r := range loaded {
		n += len(r.Samples.(*replicas.Series).Weighted())
	}
	if s.err = cmp.Or(err, s.set.budget.Reserve(int64(n)*loadedChunkBytes)); s.err == nil {
		s.replicas = loaded
	}
}

// load returns the HA replicas, each merged from its copies in the stores. If lazy is set, all but the first are loaded
// as far as they are read.
func (s *dedupSeries) load(lazy bool) ([]dedup.Replica, error) {
	if s.replicas != nil || s.err != nil {
		return s.replicas, s.err
	}
	dst := make([]dedup.Replica, 0, min(2, len(s.copies)))
	for rest := s.copies; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].replica == rest[0].replica {
			n++
		}
		r := dedup.Replica{ID: rest[0].replica}
		var err error
		if lazy && len(dst) > 0 {
			r.Samples = &lazyReplica{set: s.set, copies: rest[:n], step: -1}
		} else if r.Samples, err = s.set.merge(rest[:n], s.set.mint); err != nil {
			return nil, err
		}
		dst, rest = append(dst, r), rest[n:]
	}
	return dst, nil
}

// merge loads the copies of one HA replica, from mint on.
func (s *dedupSet) merge(copies []*storedCopy, mint int64) (*replicas.Series, error) {
	same := make([]*stored.Series, 0, 4)
	for _, c := range copies {
		same = append(same, c.Series)
	}
	return stored.Merge(same, mint, s.maxt)
}

// lazyReplica is an HA replica of which deduplication usually needs little or nothing. It implements samples.Reader
// and dedup.Pacer.
type lazyReplica struct {
	set    *dedupSet
	copies []*storedCopy
	merged *replicas.Series // nil until loaded
	since  int64            // merged may lack earlier samples
	step   int64            // negative until known
}

func (r *lazyReplica) load(since int64) (err error) {
	if since = max(since, r.set.mint); r.merged == nil || since < r.since {
		r.since = since
		r.merged, err = r.set.merge(r.copies, since)
	}
	return err
}

func (r *lazyReplica) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if err := r.load(r.set.mint); err != nil {
		return stored.ErrIterator(err)
	}
	return r.merged.Iterator(it)
}

func (r *lazyReplica) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if err := r.load(mint); err != nil {
		return err
	}
	return r.merged.AppendFloats(dst, mint, maxt, limit)
}

func (r *lazyReplica) HasHistograms() bool {
	return r.load(r.set.mint) == nil && r.merged.HasHistograms()
}

func (r *lazyReplica) ShortestStep() int64 {
	if r.step >= 0 {
		return r.step
	}
	pace, lastWindow := dedup.EmptyPace(), dedup.LastWindow(r.set.mint, r.set.maxt, r.set.q.now)
	for _, c := range r.copies {
		if _, ok := c.Loader.(stored.Pacer); !ok {
			return 0
		}
	}
	for i := 0; i < len(r.copies) && pace.Step > 0; i++ {
		pace = pace.Join(r.copies[i].Loader.(stored.Pacer).Pace(lastWindow))
	}
	r.step = pace.Step
	return r.step
}

func (s *dedupSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	loaded, err := s.load(true)
	if err != nil {
		return stored.ErrIterator(err)
	}
	if !s.set.padded { // Next would have switched to a padded read if any series had several HA replicas
		return loaded[0].Samples.Iterator(it)
	}
	return dedup.Iterate(it, s.deduplicated(loaded))
}

func (s *dedupSeries) deduplicated(loaded []dedup.Replica) dedup.Series {
	q := s.set.q
	return dedup.Series{Replicas: loaded, From: q.mint, To: q.maxt, Now: q.now, Up: s.copies[0].Metric == "up"}
}

func dropReplicaLabels(names, replicaLabels []string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return slices.Contains(replicaLabels, name) })
}

// LabelNames omits replica labels unless a matcher requires them.
func (s *sampleQuerier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	replicaLabels := s.f.replicaLabels(ctx, matchers)
	if len(replicaLabels) == 0 || hints == nil || hints.Limit == 0 {
		names, warnings, err := s.lazyQuerier.LabelNames(ctx, hints, matchers...)
		return dropReplicaLabels(names, replicaLabels), warnings, err
	}
	raised := *hints
	raised.Limit += len(replicaLabels)
	names, warnings, err := s.lazyQuerier.LabelNames(ctx, &raised, matchers...)
	names = dropReplicaLabels(names, replicaLabels)
	return names[:min(len(names), hints.Limit)], warnings, err
}

// dedupExemplars merges the exemplars of HA replicas.
func dedupExemplars(results []exemplar.QueryResult, replicaLabels []string) []exemplar.QueryResult {
	if len(replicaLabels) == 0 {
		return results
	}
	merged := results[:0:0]
	index := map[string]int{}
	for _, r := range results {
		r.SeriesLabels = labels.NewBuilder(r.SeriesLabels).Del(replicaLabels...).Labels()
		key := r.SeriesLabels.String()
		i, ok := index[key]
		if !ok {
			index[key] = len(merged)
			merged = append(merged, r)
			continue
		}
		merged[i].Exemplars = exemplars.Merge(slices.Concat(merged[i].Exemplars, r.Exemplars))
	}
	return merged
}
