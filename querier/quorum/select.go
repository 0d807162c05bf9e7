package holders

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
	storewire "github.com/varvedb/varve/pkg/storerpc"
)

type sampleQuerier struct{ *querier }

// Select implements storage.Querier. Its series come sorted.
func (q *sampleQuerier) Select(ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
	return q.sel(ctx, hints, matchers, q.choose)
}

type chunkQuerier struct{ *querier }

// Select implements storage.ChunkQuerier. Its series come sorted. It spares nobody: the series go out as they come, and to find out which value is right all copies of all of them
// would have to be kept.
func (q *chunkQuerier) Select(ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.ChunkSeriesSet {
	all := func(wanted slots.Set, _ []*labels.Matcher) (asked, spare []int) { return q.view.asked(wanted), nil }
	return storage.NewSeriesSetToChunkSet(q.sel(ctx, hints, matchers, all))
}

// sel begins to read from those members whom choose names of the ones that may hold what matches.
func (q *querier) sel(ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher, choose func(slots.Set, []*labels.Matcher) (asked, spare []int)) *selection {
	matchers = slices.Clone(matchers)
	wanted := q.s.cfg.Keys.Matching(q.tenant, matchers)
	ctx, _ = q.bound(ctx) // what was read is used until the querier is closed
	// Whole chunks of replicas are equal as a rule, and cutting them would cost each member more than leaving samples out costs here.
	hints, from, to := storewire.Uncut(q.mint, q.maxt, hints)
	ask := func(ctx context.Context, of Ingester, give func(copied) bool) (annotations.Annotations, error) {
		return q.copies(ctx, of, hints, matchers, give)
	}
	s := &selection{mint: max(from, q.mint), maxt: min(to, q.maxt)}
	s.round = round[copied]{q: q, ctx: ctx, ask: ask, behind: s.behind, goesOn: series.PartialAllowed(ctx)}
	members, spare := choose(wanted, matchers)
	s.begin(wanted, members, spare)
	if len(spare) > 0 {
		s.others = sync.OnceValues(func() (map[string][]chunks.Meta, error) {
			q.s.metrics.calledIn.WithLabelValues(calledDisputed).Inc()
			return readAll(&round[copied]{q: q, ctx: ctx, ask: ask, goesOn: true}, wanted, spare)
		})
	}
	return s
}

// copied is what one member has of a series.
type copied struct {
	series storage.ChunkSeries
	bytes  series.LabelBytes // its labels, to compare: they are built once for all replicas
	chunks []chunks.Meta
}

// copies gives what a member has of the series that match, sorted by their labels. It is valid until the querier is closed.
func (q *querier) copies(ctx context.Context, of Ingester, hints *storage.SelectHints, matchers []*labels.Matcher, give func(copied) bool) (annotations.Annotations, error) {
	opened, _, err := of.ChunkQuerier(ctx, q.tenant, q.mint, q.maxt, nil)
	if err != nil {
		return nil, err
	}
	q.done.Go(func() {
		<-q.life.Done()
		opened.Close() // its errors were told by the series
	})
	set := opened.Select(ctx, true, hints, matchers...)
	for set.Next() {
		s := set.At()
		metas, err := collect(s)
		if err != nil {
			return nil, err
		}
		if !give(copied{s, labelBytes(s), metas}) {
			return nil, ctx.Err()
		}
	}
	return set.Warnings(), set.Err()
}

// labelBytes returns the labels of a series as bytes, as they are if they came so.
func labelBytes(s storage.ChunkSeries) series.LabelBytes {
	if came, ok := s.(interface{ LabelBytes() series.LabelBytes }); ok {
		return came.LabelBytes()
	}
	return series.AppendLabels(nil, s.Labels())
}

func collect(s storage.ChunkSeries) (metas []chunks.Meta, err error) {
	it := s.Iterator(nil)
	for it.Next() {
		metas = append(metas, it.At())
	}
	return metas, it.Err()
}

// selection merges what the members have. It implements storage.SeriesSet.
type selection struct {
	round[copied]
	mint int64 // of the samples that are shown, Unix ms
	maxt int64

	last    series.LabelBytes // of the current series; nil before the first
	current *replicas.Series
	of      [][]chunks.Meta
	others  others // nil: nobody was spared
}

// behind returns what tells the series that were merged, or whose place in the order has gone by. Those who had them then were enough.
func (s *selection) behind() func(copied) bool {
	last := s.last // it stays so until the one that is called in has a series at hand
	return func(c copied) bool { return last != nil && c.bytes.Compare(last) <= 0 }
}

// Next implements storage.SeriesSet.
func (s *selection) Next() bool {
	if s.err != nil {
		return false
	}
	s.fill()
	if s.err != nil {
		return false
	}
	var first *copied
	for _, r := range s.readers {
		if r.have && (first == nil || r.part.bytes.Compare(first.bytes) < 0) {
			first = &r.part
		}
	}
	if first == nil {
		return false
	}
	s.last = first.bytes
	of := s.of[:0]
	for _, r := range s.readers {
		if r.have && bytes.Equal(r.part.bytes, s.last) {
			of = append(of, r.part.chunks)
			r.have = false
		}
	}
	s.current = replicas.Merge(first.series.Labels(), of, s.mint, s.maxt)
	if len(s.spare) > 0 { // else all who have it were asked
		s.current.AskWhereDisputed(s.others, s.last)
	}
	clear(of)
	s.of = of
	return true
}

// others returns what those have who were spared, by the labels. They are asked for all of it at once, where the others do not agree on a value: that is rare, but where it happens it may be in each series.
type others func() (map[string][]chunks.Meta, error)

// Copies implements replicas.Others.
func (o others) Copies(labels series.LabelBytes) ([]chunks.Meta, error) {
	all, err := o()
	return all[string(labels)], err
}

// readAll returns the chunks of all series that members have, by their labels. One that is silent has none: the answer is sure without it.
func readAll(r *round[copied], wanted slots.Set, members []int) (map[string][]chunks.Meta, error) {
	all := map[string][]chunks.Meta{}
	r.begin(wanted, members, nil)
	for {
		r.fill()
		if r.err != nil {
			return nil, r.err
		}
		more := false
		for _, m := range r.readers {
			if m.have {
				all[string(m.part.bytes)] = append(all[string(m.part.bytes)], m.part.chunks...)
				m.have, more = false, true
			}
		}
		if !more {
			return all, nil
		}
	}
}

// At implements storage.SeriesSet.
func (s *selection) At() storage.Series { return s.current }

// Err implements storage.SeriesSet.
func (s *selection) Err() error { return s.err }

// Warnings implements storage.SeriesSet.
func (s *selection) Warnings() annotations.Annotations {
	warnings, _ := orWarning(s.ctx, s.lacks)
	return warnings.Merge(s.warnings)
}
