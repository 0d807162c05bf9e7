package querier

import (
	"cmp"
	"context"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// portableSet converts chunks from the newer encodings, which support start timestamps, to the older, portable ones.
// Remote read cannot negotiate encodings, and a client may fail on an unknown one or misread it.
type portableSet struct {
	storage.ChunkSeriesSet
	ctx context.Context
}

// Next checks for cancellation, which the underlying set only does at the start.
func (s *portableSet) Next() bool { return s.ctx.Err() == nil && s.ChunkSeriesSet.Next() }

func (s *portableSet) At() storage.ChunkSeries { return portableSeries{s.ChunkSeriesSet.At(), s.ctx} }

func (s *portableSet) Err() error { return iterationError(s.ctx, s.ChunkSeriesSet.Err()) }

type portableSeries struct {
	storage.ChunkSeries
	ctx context.Context
}

func (s portableSeries) Iterator(it chunks.Iterator) chunks.Iterator {
	if old, ok := it.(*portableIterator); ok {
		old.Iterator, old.ctx, old.recoded = s.ChunkSeries.Iterator(old.Iterator), s.ctx, nil
		return old
	}
	return &portableIterator{Iterator: s.ChunkSeries.Iterator(nil), ctx: s.ctx}
}

// portableIterator re-encodes one chunk at a time and passes portable chunks through.
type portableIterator struct {
	chunks.Iterator
	ctx     context.Context
	recoded chunks.Iterator // nil if the current chunk is passed through
	samples chunkenc.Iterator
}

func (it *portableIterator) Next() bool {
	for {
		if it.recoded != nil {
			if it.recoded.Next() {
				return true
			}
			if it.recoded.Err() != nil {
				return false
			}
			it.recoded = nil
		}
		if it.ctx.Err() != nil || !it.Iterator.Next() {
			return false
		}
		chunk := it.Iterator.At().Chunk
		if chunk == nil || isPortable(chunk.Encoding()) {
			return true
		}
		it.recoded = it.recode(chunk)
	}
}

func (it *portableIterator) At() chunks.Meta {
	if it.recoded != nil {
		return it.recoded.At()
	}
	return it.Iterator.At()
}

func (it *portableIterator) Err() error {
	if it.recoded != nil && it.recoded.Err() != nil {
		return it.recoded.Err()
	}
	return cmp.Or(it.Iterator.Err(), it.ctx.Err())
}

func (it *portableIterator) recode(chunk chunkenc.Chunk) chunks.Iterator {
	it.samples = chunk.Iterator(it.samples)
	samples := it.samples
	return storage.NewSeriesToChunkEncoder(&storage.SeriesEntry{
		Lset:             labels.EmptyLabels(),
		SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator { return withoutST{samples} },
	}).Iterator(nil)
}

func isPortable(e chunkenc.Encoding) bool {
	return e == chunkenc.EncXOR || e == chunkenc.EncHistogram || e == chunkenc.EncFloatHistogram
}

// withoutST hides start timestamps, which would make the encoder choose the newer encodings.
type withoutST struct{ chunkenc.Iterator }

func (withoutST) AtST() int64 { return 0 }
