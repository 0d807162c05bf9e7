package querier

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/plan"
)

// ChunkQuerier implements storage.ChunkQueryable for remote read.
func (q queryable) ChunkQuerier(mint, maxt int64) (storage.ChunkQuerier, error) {
	q.budgeted = false // A streamed response does not collect its series.
	return chunkAdapter{&adapter{queryable: q, mint: mint, maxt: maxt}}, nil
}

// chunkAdapter serves streamed remote reads. They cannot negotiate encodings, so it uses only those that Prometheus
// 2.40 understands.
type chunkAdapter struct{ *adapter }

func (a chunkAdapter) Select(
	ctx context.Context, sorted bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	set := a.adapter.Select(ctx, sorted, hints, matchers...)
	if isSeriesLookup(hints) {
		return withEmptyChunks{set}
	}
	return storage.NewSeriesSetToChunkSet(withoutStarts{set})
}

// withEmptyChunks gives each series one chunk without samples, because a streamed response omits series without chunks.
type withEmptyChunks struct{ storage.SeriesSet }

func (s withEmptyChunks) At() storage.ChunkSeries {
	return &storage.ChunkSeriesEntry{
		Lset: s.SeriesSet.At().Labels(),
		ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
			return storage.NewListChunkSeriesIterator(chunks.Meta{Chunk: chunkenc.NewXORChunk()})
		},
	}
}

// withoutStarts hides start timestamps, which would make the encoder choose the newer encodings.
type withoutStarts struct{ storage.SeriesSet }

func (s withoutStarts) At() storage.Series {
	stored := s.SeriesSet.At()
	return &storage.SeriesEntry{Lset: stored.Labels(), SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator {
		return samples.WithoutStarts{Iterator: stored.Iterator(nil)}
	}}
}

// checkReplicaStored returns a series.Invalid error if a read requires a label that deduplication has removed from some
// of its days. A Prometheus of an HA pair does so by default: it adds its external labels, such as
// prometheus_replica="a", to every selector. Those days would seem empty although their samples exist, so allow_expired
// does not waive this check. Ignoring the matcher instead could mix in the samples of other senders.
func checkReplicaStored(view *store.View, r read) error {
	for _, m := range slices.Backward(view.Raw(r.start, r.end)) {
		for _, matcher := range r.Matchers {
			if requiresRemovedLabel(matcher, m) {
				return series.Errorf(series.Invalid, "HA deduplication has removed the label %s before %s; to read the "+
					"deduplicated series, set filter_external_labels: false in Prometheus' remote_read, and do not "+
					"select by that label", matcher.Name, plan.FormatTime(m.To))
			}
		}
	}
	return nil
}

func requiresRemovedLabel(matcher *labels.Matcher, m *block.Manifest) bool {
	return slices.Contains(m.RemovedReplicaLabels, matcher.Name) && !matcher.Matches("")
}

// withoutRemovedLabels returns the matchers of a remote series lookup, except those that require a label that
// deduplication has removed from some of its days. Rejecting the lookup would not help, because Prometheus'
// /api/v1/series discards the errors of remote reads. Unlike a read of samples, a lookup may return extra series.
func (s *stores) withoutRemovedLabels(ctx context.Context, r read, matchers []*labels.Matcher) []*labels.Matcher {
	view, err := s.view(ctx, r.tenant, r.start, r.end)
	if err != nil { // Opening the read decides whether it can do without the bucket.
		return matchers
	}
	kept := slices.Clone(matchers)
	for _, m := range slices.Concat(view.Raw(r.start, r.end), view.DownsampledOnly(r.start, r.end)) {
		kept = slices.DeleteFunc(kept, func(matcher *labels.Matcher) bool { return requiresRemovedLabel(matcher, m) })
	}
	return kept
}

// checkComplete implements RequestOptions.RequireComplete. It returns a series.Invalid error if a read includes a day
// on which matching raw samples have expired, or on which deduplication has removed a label that the request needs, or
// if it overlaps a known loss of samples. Lookups are exempt, because they need no samples.
// Remote read cannot carry warnings, so this fails where a query would warn, unless the URL has allow_expired=true.
func (s *stores) checkComplete(ctx context.Context, r read) error {
	if !requestOptions(ctx).RequireComplete || r.mode == lookup {
		return nil
	}
	if lost := s.dataLossWarnings(r.tenant, r.start, r.end).AsErrors(); len(lost) > 0 {
		return series.Errorf(series.Invalid, "%w; add allow_expired=true to the URL to get those that remain", lost[0])
	}
	view, err := s.view(ctx, r.tenant, r.start, r.end)
	if err != nil {
		return fmt.Errorf("query bucket: %w", err)
	}
	if err := checkReplicaStored(view, r); err != nil { // First, because the errors below advise allow_expired.
		return err
	}

	periods := view.Periods(s.tenantReplicaLabels(r.tenant))
	candidates := slices.Clone(periods.Raw())
	for _, p := range periods.All() {
		if m := p.Coarsest().Block; m != nil { // The coarsest block has every series that any resolution has.
			candidates = append(candidates, m)
		}
	}
	block.Sort(candidates)
	// Check the latest block first, because the error advises starting the read after the block that fails.
	for _, m := range slices.Backward(candidates) {
		overlaps := m.From <= r.end && m.To > r.start
		if !overlaps {
			continue
		}
		expired, err := s.hasExpiredSamples(ctx, r, periods.Raw(), m)
		if err != nil {
			return err
		}
		if expired {
			return incompleteError(m, "raw samples of %s have expired", block.Selector(r.Matchers))
		}
		if !m.IsRaw() {
			continue
		}
		for _, name := range m.RemovedReplicaLabels {
			selects := func(lm *labels.Matcher) bool { return lm.Name == name }
			if requestOptions(ctx).NoDedup || slices.ContainsFunc(r.Matchers, selects) {
				return incompleteError(m, "HA deduplication has removed the label %s", name)
			}
		}
	}
	return nil
}

// hasExpiredSamples reports whether the block m shows that raw samples of r have expired. A raw block tells by its
// manifest. A downsampled block tells by having aggregates of a series that has expired from the raw blocks.
func (s *stores) hasExpiredSamples(
	ctx context.Context, r read, raw []*block.Manifest, m *block.Manifest,
) (bool, error) {
	if m.IsRaw() {
		return !m.RetainsAny(r.Matchers), nil
	}
	expired := false
	markExpired := func(labels.Labels, int64, int64) { expired = true }
	for _, permitted := range restrict(ctx, aggregateSelectors(r, m)) {
		if err := s.eachExpired(ctx, r.tenant, raw, m, permitted, m.TimeRange(), markExpired); err != nil {
			return false, err
		}
	}
	return expired, nil
}

// aggregateSelectors returns selectors for the aggregates in m of all series that r selects. They have the labels as
// they were stored, except those that deduplication has removed.
func aggregateSelectors(r read, m *block.Manifest) (selectors [][]*labels.Matcher) {
	isRemoved := func(lm *labels.Matcher) bool { return slices.Contains(m.RemovedReplicaLabels, lm.Name) }
	for _, matchers := range (&plan.Request{Scan: r.Scan}).Selectors() {
		selectors = append(selectors, slices.DeleteFunc(slices.Clone(matchers), isRemoved))
	}
	return selectors
}

func incompleteError(m *block.Manifest, format string, args ...any) error {
	return series.Errorf(series.Invalid, "%s before %s; start the read at that time, or add allow_expired=true to the "+
		"URL to get the samples that remain", fmt.Sprintf(format, args...), time.UnixMilli(m.To).UTC().Format(time.RFC3339))
}
