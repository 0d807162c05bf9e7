package querier

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/exemplars"
)

// Series that differ only in replica labels come from HA replicas, and are deduplicated into one series without those
// labels. Copies of the same series from different ingesters and blocks have already been merged at this point. See
// docs/design/deduplication.md.

// replicaLabels returns the sorted labels to deduplicate on: the tenant's replica labels, except those that a matcher
// requires to be present. For example, prometheus_replica="a" keeps the label and prometheus_replica=~".*" does not.
// Grouping by a replica label also keeps it; see replicaGroupingParser.
func (f *fanout) replicaLabels(ctx context.Context, matchers ...[]*labels.Matcher) []string {
	if requestOptions(ctx).NoDedup {
		return nil
	}
	name, err := tenant.FromContext(ctx)
	if err != nil {
		return nil // openStores reports the missing tenant
	}
	replicaLabels := slices.Sorted(slices.Values(f.cfg.replicaLabelsFor(name)))
	return slices.DeleteFunc(replicaLabels, func(label string) bool {
		return slices.ContainsFunc(matchers, func(all []*labels.Matcher) bool {
			return slices.ContainsFunc(all, func(m *labels.Matcher) bool { return m.Name == label && !m.Matches("") })
		})
	})
}

// overfetchFactor is the expected maximum number of HA replicas. A series limit applies after deduplication, so the
// ingesters and the bucket are asked for the limit times this factor.
const overfetchFactor = 4

// raiseLimit returns hints with the limit multiplied by overfetchFactor, or removed on overflow.
func raiseLimit(hints *storage.SelectHints) *storage.SelectHints {
	if hints == nil || hints.Limit == 0 {
		return hints
	}
	raised := *hints
	if raised.Limit *= overfetchFactor; raised.Limit > math.MaxInt32 || raised.Limit < hints.Limit {
		raised.Limit = 0
	}
	return &raised
}

// isLongRange reports whether the range is long enough to benefit from chunk-level merging, which decodes a chunk held
// by both the ingesters and the bucket only once.
func isLongRange(hints *storage.SelectHints) bool {
	return hints != nil && hints.Func != "series" && hints.End-hints.Start > time.Hour.Milliseconds()
}

// dedupSet merges series that differ only in replica labels. The first call to Next reads the whole input, because HA
// replicas are not necessarily adjacent.
type dedupSet struct {
	storage.SeriesSet
	replicaLabels []string // sorted
	sorted        bool
	noRetry       bool // if truncated, do not read again with a higher limit
	limit         int  // after deduplication; 0 means no limit

	q      *sampleQuerier
	tenant string
	hints  *storage.SelectHints // for the underlying read, with the limit raised
	padded bool                 // the input covers the wider time range needed to choose between HA replicas
	open   func(hints *storage.SelectHints, padded bool) storage.SeriesSet

	loaded      bool
	series      []*dedupSeries
	hasReplicas bool // some series has more than one HA replica
	truncated   bool // the input hit the raised limit, but deduplication left fewer than limit series
	pos         int
}

func (s *dedupSet) init() {
	if s.hints != nil {
		s.limit = s.hints.Limit
	}
	s.hints = raiseLimit(s.hints)
	_, hasReplicas := s.q.f.haTenants.Load(s.tenant)
	s.padded = hasReplicas && s.wantsSamples()
	s.SeriesSet = s.open(s.hints, s.padded)
	s.pos = -1
}

func (s *dedupSet) wantsSamples() bool { return s.hints == nil || s.hints.Func != "series" }

func (s *dedupSet) Next() bool {
	if !s.loaded {
		s.loaded = true
		s.load()
		if s.hasReplicas && !s.padded && s.wantsSamples() {
			s.q.f.haTenants.Store(s.tenant, true)
			s.padded = true
			s.reload()
		}
		for s.truncated && !s.noRetry {
			s.hints = raiseLimit(s.hints)
			s.reload()
		}
	}
	s.pos++
	return s.pos < len(s.series) && s.Err() == nil
}

func (s *dedupSet) reload() {
	s.SeriesSet = s.open(s.hints, s.padded)
	s.load()
}

func (s *dedupSet) At() storage.Series { return s.series[s.pos] }

func (s *dedupSet) load() {
	var replica replicaID
	var builder *labels.Builder
	s.series = nil
	severalReplicas, limit, n := false, seriesLimit(s.hints), 0
	for ; (limit == 0 || n < limit) && s.SeriesSet.Next(); n++ {
		stored := s.SeriesSet.At()
		ls := stored.Labels()
		changed := replica.update(ls, s.replicaLabels)
		severalReplicas = severalReplicas || changed && n > 0
		if replica.present {
			if builder == nil {
				builder = labels.NewBuilder(ls) // starting from empty labels would allocate a symbol table
			}
			builder.Reset(ls)
			ls = builder.Del(s.replicaLabels...).Labels()
		}
		ds := &dedupSeries{labels: ls, set: s, buf: [1]dedup.Replica{{ID: replica.id, Samples: stored}}}
		ds.replicas = ds.buf[:]
		s.series = append(s.series, ds)
	}
	if severalReplicas { // a single HA replica cannot produce duplicates
		s.series = groupReplicas(s.series)
	}
	s.hasReplicas = len(s.series) < n
	if s.sorted {
		slices.SortFunc(s.series, func(a, b *dedupSeries) int { return labels.Compare(a.labels, b.labels) })
	}
	if s.limit > 0 && len(s.series) > s.limit {
		s.series = s.series[:s.limit]
	}
	s.truncated = limit > 0 && n == limit && len(s.series) < s.limit && s.Err() == nil
}

// groupReplicas merges series with equal labels, preserving the order of first occurrence.
func groupReplicas(series []*dedupSeries) []*dedupSeries {
	byHash := make(map[uint64][]*dedupSeries, len(series))
	kept := series[:0]
	for _, s := range series {
		hash := s.labels.Hash()
		sameLabels := func(other *dedupSeries) bool { return labels.Equal(other.labels, s.labels) }
		if i := slices.IndexFunc(byHash[hash], sameLabels); i >= 0 {
			first := byHash[hash][i]
			first.replicas = append(first.replicas, s.replicas...)
			continue
		}
		byHash[hash] = append(byHash[hash], s)
		kept = append(kept, s)
	}
	return kept
}

func seriesLimit(hints *storage.SelectHints) int {
	if hints == nil {
		return 0
	}
	return hints.Limit
}

// replicaID identifies an HA replica. It is reused across series because consecutive series usually come from the same
// one.
type replicaID struct {
	values  []string // one per replica label
	present bool     // at least one value is non-empty
	id      string   // values, joined
}

// update loads the replica label values from ls and reports whether they changed.
func (r *replicaID) update(ls labels.Labels, replicaLabels []string) (changed bool) {
	if r.values == nil {
		r.values, changed = make([]string, len(replicaLabels)), true
	}
	for j, name := range replicaLabels {
		if value := ls.Get(name); value != r.values[j] {
			r.values[j], changed = value, true
		}
	}
	if changed {
		r.id = strings.Join(r.values, "\xff") // invalid UTF-8, so no label value contains it
		r.present = slices.ContainsFunc(r.values, func(v string) bool { return v != "" })
	}
	return changed
}

// dedupSeries holds the HA replicas of one series.
type dedupSeries struct {
	labels   labels.Labels
	set      *dedupSet
	replicas []dedup.Replica
	buf      [1]dedup.Replica // backs replicas, saving an allocation in the common case
}

func (s *dedupSeries) Labels() labels.Labels { return s.labels }

func (s *dedupSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if !s.set.padded { // Next would have switched to a padded read if any series had several HA replicas
		return s.replicas[0].Samples.Iterator(it)
	}
	return dedup.Iterate(it, dedup.Series{
		Replicas: s.replicas, From: s.set.q.mint, To: s.set.q.maxt, Now: s.set.q.now,
		Up: s.labels.Get(model.MetricNameLabel) == "up",
	})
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
