package dedup

import (
	"math"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/series"
)

// Iterate returns an iterator over the deduplicated samples. It reuses the given iterator if possible.
func Iterate(it chunkenc.Iterator, in Series) chunkenc.Iterator {
	s, ok := it.(*iterator)
	if !ok {
		s = &iterator{}
	}
	// The caller may ask for any value, and the zero Spans contains every timestamp.
	s.rest, s.err = s.planner.plan(in, in.knownOutput(), samples.Spans{})
	s.it = nil
	s.typ = chunkenc.ValNone
	s.mint = in.MinTime
	s.maxt = in.MaxTime
	// Floats are served from the buffers that planning has filled. Those hold only the counts of native histograms, so
	// such a replica is read again. A replica is complete if planning has read it to the end; runs refer to no others.
	for i := range s.planner.replicas {
		if r := &s.planner.replicas[i]; r.hasHistograms && r.complete {
			r.it = r.Samples.Iterator(r.it)
		} else {
			r.buf.Rewind()
		}
	}
	return s
}

// Iterator implements chunkenc.Iterable.
func (s Series) Iterator(it chunkenc.Iterator) chunkenc.Iterator { return Iterate(it, s) }

// iterator is a chunkenc.Iterator over the samples of planned runs.
// A run is a sequence of consecutive samples that the planner has chosen from one HA replica; see plan.go.
type iterator struct {
	planner    planner
	mint, maxt int64             // inclusive range of the output
	rest       []run             // the current run and those after it
	it         chunkenc.Iterator // the current run's replica

	typ chunkenc.ValueType
	t   int64
	err error
}

func (s *iterator) Next() chunkenc.ValueType {
	switch {
	case s.typ == chunkenc.ValNone:
		return s.Seek(math.MinInt64)
	// A run ends at a sample, so before that sample its replica always has a next one.
	case s.t >= s.rest[0].maxt:
		return s.Seek(s.t + 1)
	}
	return s.load(s.it.Next())
}

func (s *iterator) Seek(t int64) chunkenc.ValueType {
	if s.typ != chunkenc.ValNone && s.t >= t {
		return s.typ
	}
	t = max(t, s.mint)
	for len(s.rest) > 0 && s.rest[0].maxt < t {
		s.rest = s.rest[1:]
	}
	if len(s.rest) == 0 {
		s.typ = chunkenc.ValNone
		return s.typ
	}
	r := &s.planner.replicas[s.rest[0].replica]
	s.it = &r.buf
	if r.hasHistograms {
		s.it = r.it
	}
	return s.load(s.it.Seek(max(t, s.rest[0].mint)))
}

// load makes the replica's sample current.
func (s *iterator) load(typ chunkenc.ValueType) chunkenc.ValueType {
	if typ != chunkenc.ValNone {
		s.t = s.it.AtT()
	} else {
		s.err = s.earlyEndError()
	}
	s.typ = typ
	if s.err != nil || s.t > s.maxt {
		s.typ = chunkenc.ValNone
		s.rest = nil
	}
	return s.typ
}

// earlyEndError explains why the current replica has no more samples, although the plan has seen some.
func (s *iterator) earlyEndError() error {
	if err := s.it.Err(); err != nil {
		return err
	}
	return series.Errorf(series.Internal, "deduplicate: HA replica %q ended early, before timestamp %d",
		s.planner.replicas[s.rest[0].replica].ID, s.rest[0].maxt)
}

func (s *iterator) At() (int64, float64) { return s.it.At() }

// AtHistogram implements chunkenc.Iterator. It clears the counter reset hint at the start of a run, where the hint may
// refer to a sample that was not emitted.
// The start extends to run.firstT, where the run began before planner.splice moved the switch between replicas.
func (s *iterator) AtHistogram(h *histogram.Histogram) (int64, *histogram.Histogram) {
	t, h := s.it.AtHistogram(h)
	if s.t <= s.rest[0].firstT && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (s *iterator) AtFloatHistogram(h *histogram.FloatHistogram) (int64, *histogram.FloatHistogram) {
	t, h := s.it.AtFloatHistogram(h)
	if s.t <= s.rest[0].firstT && h.CounterResetHint != histogram.GaugeType {
		h.CounterResetHint = histogram.UnknownCounterReset
	}
	return t, h
}

func (s *iterator) AtT() int64 { return s.t }

func (s *iterator) AtST() int64 { return s.it.AtST() }

func (s *iterator) Err() error { return s.err }
