package quorum

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/stored"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	"github.com/varvedb/varve/pkg/storerpc"
)

type sampleQuerier struct{ *querier }

// Select implements storage.Querier. Series are always sorted.
func (q *sampleQuerier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	return q.selectSeries(ctx, hints, matchers, q.choose)
}

type chunkQuerier struct{ *querier }

// Select implements storage.ChunkQuerier. Series are always sorted. It queries every replica up front, without
// standbys. If two replicas disagreed on a sample, asking a standby would buffer all its series, which streaming must
// avoid.
func (q *chunkQuerier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.ChunkSeriesSet {
	all := func(wanted slots.Set, _ []*labels.Matcher) (queried, standby []int) {
		return q.view.readSet(wanted), nil
	}
	return storage.NewSeriesSetToChunkSet(q.selectSeries(ctx, hints, matchers, all))
}

// selectSeries starts a read. choose returns the ingesters to query now, and the standbys to query only if needed.
func (q *querier) selectSeries(
	ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher,
	choose func(slots.Set, []*labels.Matcher) (queried, standby []int),
) *seriesSet {
	matchers = slices.Clone(matchers)
	wanted := q.s.cfg.Keys.Matching(q.tenant, matchers)
	ctx, _ = q.bindContext(ctx) // results stay in use until the querier is closed
	// Request untrimmed chunks. They are usually identical across replicas, and filtering samples here is cheaper than
	// re-encoding on every ingester.
	hints, from, to := storerpc.DisableTrimming(q.mint, q.maxt, hints)
	fetch := func(ctx context.Context, ing Ingester, yield func(seriesReplica) bool) (annotations.Annotations, error) {
		return q.streamSeries(ctx, ing, hints, matchers, yield)
	}
	s := &seriesSet{mint: max(from, q.mint), maxt: min(to, q.maxt)}
	s.round = round[seriesReplica]{
		q: q, ctx: ctx, fetch: fetch, skipFilter: s.skipFilter, allowPartial: series.PartialAllowed(ctx),
	}
	members, standby := choose(wanted, matchers)
	s.start(wanted, members, standby)
	if len(standby) > 0 {
		s.tiebreaker = sync.OnceValues(func() (map[string][]chunks.Meta, error) {
			q.s.metrics.hedged.WithLabelValues(hedgeConflict).Inc()
			return readAll(&round[seriesReplica]{q: q, ctx: ctx, fetch: fetch, allowPartial: true}, wanted, standby)
		})
	}
	return s
}

// seriesReplica is one ingester's replica of a series.
type seriesReplica struct {
	bytes  series.LabelBytes
	chunks []chunks.Meta
}

// streamSeries yields an ingester's matching series in label order. They are valid until the querier is closed.
func (q *querier) streamSeries(
	ctx context.Context, ing Ingester, hints *storage.SelectHints, matchers []*labels.Matcher,
	yield func(seriesReplica) bool,
) (annotations.Annotations, error) {
	iq, _, err := ing.ChunkQuerier(ctx, q.tenant, q.mint, q.maxt, q.skip)
	if err != nil {
		return nil, err
	}
	q.wg.Go(func() {
		<-q.lifetime.Done()
		iq.Close() // the series set reports errors
	})
	set := iq.Select(ctx, true, hints, matchers...)
	for set.Next() {
		s := set.At()
		metas, err := storage.ExpandChunks(s.Iterator(nil))
		if err != nil {
			return nil, err
		}
		if !yield(seriesReplica{labelBytes(s), metas}) {
			return nil, ctx.Err()
		}
	}
	return set.Warnings(), set.Err()
}

// labelBytes returns the encoded labels of s, reusing the wire encoding if available.
func labelBytes(s storage.ChunkSeries) series.LabelBytes {
	if enc, ok := s.(interface{ LabelBytes() series.LabelBytes }); ok {
		return enc.LabelBytes()
	}
	return storerpc.AppendLabels(nil, s)
}

// seriesSet merges the ingesters' streams. It implements storage.SeriesSet.
type seriesSet struct {
	round[seriesReplica]
	mint int64 // inclusive sample range, Unix ms
	maxt int64

	last       series.LabelBytes // labels of current; nil before the first series
	current    *stored.Series
	chunkSets  [][]chunks.Meta
	tiebreaker standbyChunks // consulted if replicas disagree on a sample; nil if there are no standbys
}

// skipFilter returns a predicate that matches series up to the current one, which were already read from a quorum.
func (s *seriesSet) skipFilter() func(seriesReplica) bool {
	last := s.last // s.last cannot advance while the standby catches up, because Next waits for every reader
	return func(c seriesReplica) bool { return last != nil && c.bytes.Compare(last) <= 0 }
}

func (s *seriesSet) Next() bool {
	if s.err != nil {
		return false
	}
	s.fill()
	if s.err != nil {
		return false
	}
	var first *seriesReplica
	for _, r := range s.readers {
		if r.ready && (first == nil || r.value.bytes.Compare(first.bytes) < 0) {
			first = &r.value
		}
	}
	if first == nil {
		return false
	}
	s.last = first.bytes
	chunkSets := s.chunkSets[:0]
	for _, r := range s.readers {
		if r.ready && bytes.Equal(r.value.bytes, s.last) {
			chunkSets = append(chunkSets, r.value.chunks)
			r.ready = false
		}
	}
	merged := replicas.Merge(labels.EmptyLabels(), chunkSets, s.mint, s.maxt)
	if len(s.standby) > 0 { // otherwise every replica has been queried
		merged.SetStandby(s.tiebreaker, s.last)
	}
	s.current = &stored.Series{Name: stored.ParseName(s.last), Loader: stored.Loaded{Series: merged}}
	clear(chunkSets)
	s.chunkSets = chunkSets
	return true
}

// standbyChunks returns the standbys' chunks, keyed by encoded labels. The first time replicas disagree, it fetches all
// series at once: such conflicts are rare, but may affect every series when they occur.
type standbyChunks func() (map[string][]chunks.Meta, error)

// Chunks implements replicas.Standby.
func (load standbyChunks) Chunks(labels series.LabelBytes) ([]chunks.Meta, error) {
	all, err := load()
	return all[string(labels)], err
}

// readAll returns the ingesters' chunks, keyed by encoded labels. Failed ingesters are ignored because the result
// already has a quorum.
func readAll(r *round[seriesReplica], wanted slots.Set, members []int) (map[string][]chunks.Meta, error) {
	all := map[string][]chunks.Meta{}
	r.start(wanted, members, nil)
	for {
		r.fill()
		if r.err != nil {
			return nil, r.err
		}
		more := false
		for _, m := range r.readers {
			if m.ready {
				all[string(m.value.bytes)] = append(all[string(m.value.bytes)], m.value.chunks...)
				m.ready, more = false, true
			}
		}
		if !more {
			return all, nil
		}
	}
}

func (s *seriesSet) At() storage.Series { return s.current }

func (s *seriesSet) Err() error { return s.err }

func (s *seriesSet) Warnings() annotations.Annotations {
	warnings, _ := orWarning(s.ctx, s.quorumErr)
	return warnings.Merge(s.warnings)
}
