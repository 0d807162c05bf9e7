// Package stored defines the form in which ingesters and the bucket return series. Labels stay encoded and chunks stay
// on disk until they are needed, because most queries read few of the labels, and because building labels.Labels costs
// more than decoding an hour of samples.
package stored

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/samples"
	"github.com/varvedb/varve/pkg/series"
)

// Series is a storage.Series as one store has it, including any HA replica labels. It is valid until its querier is
// closed. Different series may be read concurrently.
type Series struct {
	Name
	Loader
}

// Loader provides the chunks of a series.
type Loader interface {
	// Load returns the chunks, limited to the selected time range. It may omit those that end before since (Unix ms).
	// The labels of the result are empty.
	Load(since int64) (*replicas.Series, error)
}

// Pacer is an optional interface for a Loader whose time range is a dedup.ReadRange.
type Pacer interface {
	// Pace is like dedup.MeasurePace on the loaded series, but may describe a wider time range.
	Pace(lastWindow int64) dedup.Pace
}

// Labels implements storage.Series. It builds the labels on every call.
func (s *Series) Labels() labels.Labels { return s.Build(nil) }

// Iterator implements storage.Series.
func (s *Series) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	loaded, err := s.Load(math.MinInt64)
	if err != nil {
		return ErrIterator(err)
	}
	return loaded.Iterator(it)
}

// AppendFloats implements samples.Reader.
func (s *Series) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	loaded, err := s.Load(mint)
	if err != nil {
		return err
	}
	return loaded.AppendFloats(dst, mint, maxt, limit)
}

// HasHistograms implements samples.Reader. It returns false on errors, which recur when the samples are read.
func (s *Series) HasHistograms() bool {
	loaded, err := s.Load(math.MinInt64)
	return err == nil && loaded.HasHistograms()
}

// ErrIterator returns an iterator that has no samples and fails with err.
func ErrIterator(err error) chunkenc.Iterator { return errIterator{chunkenc.NewNopIterator(), err} }

type errIterator struct {
	chunkenc.Iterator
	err error
}

func (it errIterator) Err() error { return it.err }

// Loaded is a Loader for chunks that are already in memory.
type Loaded struct{ *replicas.Series }

// Load implements Loader.
func (l Loaded) Load(int64) (*replicas.Series, error) { return l.Series, nil }

// From returns s if it is a *Series, and otherwise adapts its samples in [mint, maxt] (Unix ms).
func From(s storage.Series, mint, maxt int64) *Series {
	if stored, ok := s.(*Series); ok {
		return stored
	}
	return &Series{ParseName(series.AppendLabels(nil, s.Labels())), Samples(s, mint, maxt)}
}

// Samples returns a Loader for samples that are available only through an iterator.
func Samples(s chunkenc.Iterable, mint, maxt int64) Loader { return &opaqueChunk{s, mint, maxt} }

// opaqueChunk presents samples as a chunk without an encoding.
type opaqueChunk struct {
	samples    chunkenc.Iterable
	mint, maxt int64
}

func (c *opaqueChunk) Load(int64) (*replicas.Series, error) {
	metas := []chunks.Meta{{Chunk: c, MinTime: c.mint, MaxTime: c.maxt}}
	return replicas.Merge(labels.EmptyLabels(), [][]chunks.Meta{metas}, c.mint, c.maxt), nil
}

func (c *opaqueChunk) Iterator(chunkenc.Iterator) chunkenc.Iterator { return c.samples.Iterator(nil) }

func (c *opaqueChunk) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	return samples.Append(dst, c.samples, mint, maxt, limit)
}

func (c *opaqueChunk) HasHistograms() bool { return samples.HasHistograms(c.samples) }

// Bytes returns an identifier, so that different chunks are not taken for copies of each other.
func (c *opaqueChunk) Bytes() []byte { return fmt.Appendf(nil, "%p", c) }

func (*opaqueChunk) Encoding() chunkenc.Encoding { return chunkenc.EncNone }
func (*opaqueChunk) Appender() (chunkenc.Appender, error) {
	return nil, errors.New("chunk is read-only")
}
func (*opaqueChunk) NumSamples() int { return 0 }
func (*opaqueChunk) Compact()        {}
func (*opaqueChunk) Reset([]byte)    {}

// Merge loads the copies of a series from several stores, limited to [mint, maxt] (Unix ms).
func Merge(copies []*Series, mint, maxt int64) (*replicas.Series, error) {
	if len(copies) == 1 {
		return copies[0].Load(mint)
	}
	loaded, metas := make([]*replicas.Series, 0, 4), make([][]chunks.Meta, 0, 4)
	for _, c := range copies {
		s, err := c.Load(mint)
		if err != nil {
			return nil, err
		}
		loaded, metas = append(loaded, s), append(metas, s.Weighted())
	}
	merged := replicas.MergeWeighted(labels.EmptyLabels(), metas, mint, maxt)
	for _, s := range loaded {
		merged.InheritStandby(s)
	}
	return merged, nil
}

// List is a storage.SeriesSet over a slice.
type List[S storage.Series] struct {
	Series      []S // The series that Next has yet to return.
	Annotations annotations.Annotations
	Error       error

	current S
}

// Next implements storage.SeriesSet.
func (l *List[S]) Next() bool {
	if len(l.Series) == 0 || l.Error != nil {
		return false
	}
	l.current, l.Series = l.Series[0], l.Series[1:]
	return true
}

// Remaining returns the number of series that Next has yet to return.
func (l *List[S]) Remaining() int { return len(l.Series) }

// Collect appends v, which stands for the current series of set, to dst. If the set knows how many series remain, dst
// grows only once.
func Collect[T any](dst []T, v T, set storage.SeriesSet) []T {
	if len(dst) == cap(dst) {
		if list, ok := set.(interface{ Remaining() int }); ok {
			dst = slices.Grow(dst, 1+list.Remaining())
		}
	}
	return append(dst, v)
}

// At implements storage.SeriesSet.
func (l *List[S]) At() storage.Series { return l.current }

// Err implements storage.SeriesSet.
func (l *List[S]) Err() error { return l.Error }

// Warnings implements storage.SeriesSet.
func (l *List[S]) Warnings() annotations.Annotations { return l.Annotations }
