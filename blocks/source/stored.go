package source

import (
	"errors"

	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
)

// Decoder is the Loader of a NameTable whose chunks are in this process. It can read most series without making objects
// of their chunks, whose garbage would cost more than decoding them. Times are inclusive, in Unix ms.
type Decoder interface {
	// Extent returns bounds on the timestamps of a series.
	Extent(ref Ref) (mint, maxt int64)
	// Decode is samples.Reader.AppendFloats for a series. It may fail with samples.ErrIrregular.
	Decode(dst *samples.Floats, ref Ref, mint, maxt int64, limit int) error
	// Pace is dedup.Pacer.Pace for a series.
	Pace(ref Ref, mint int64) (_ *dedup.Tail, maxt int64)
}

// DecoderOf returns the Decoder of a table, or nil.
func DecoderOf(t Table) Decoder {
	if named, ok := t.(*NameTable); ok {
		decoder, _ := named.Loader.(Decoder)
		return decoder
	}
	return nil
}

// Stored holds the samples that one table has of a series, and loads them on demand. It implements chunkenc.Iterable,
// samples.Reader and dedup.Pacer. It is not safe for concurrent use.
type Stored struct {
	copy       Copy
	decoder    Decoder // May be nil.
	mint, maxt int64

	isLoaded bool
	chunks   []replicas.Chunk
	merged   replicas.Series
}

// Reset makes s hold the samples of a copy in [mint, maxt] (Unix ms), and reuses its memory.
func (s *Stored) Reset(c Copy, mint, maxt int64) {
	s.copy, s.decoder = c, DecoderOf(c.Table)
	s.mint, s.maxt = mint, maxt
	s.isLoaded = false
}

// AppendChunk appends s as a single chunk, unless it is empty. The table must have a Decoder.
func (s *Stored) AppendChunk(dst []replicas.Chunk) []replicas.Chunk {
	mint, maxt := s.decoder.Extent(s.copy.Ref)
	if mint, maxt = max(mint, s.mint), min(maxt, s.maxt); mint > maxt {
		return dst
	}
	return append(dst, replicas.Chunk{Samples: s, MinTime: mint, MaxTime: maxt, Weight: 1})
}

func (s *Stored) load() (err error) {
	if s.isLoaded {
		return nil
	}
	if s.chunks, err = s.copy.Table.AppendChunks(s.chunks[:0], s.copy.Ref, s.mint, s.maxt); err != nil {
		return err
	}
	s.merged.Reset(s.chunks, s.mint, s.maxt)
	s.isLoaded = true
	return nil
}

// AppendFloats implements samples.Reader.
func (s *Stored) AppendFloats(dst *samples.Floats, mint, maxt int64, limit int) error {
	if s.decoder != nil && !s.isLoaded {
		from := dst.Len()
		err := s.decoder.Decode(dst, s.copy.Ref, max(mint, s.mint), min(maxt, s.maxt), limit)
		if err == nil || !errors.Is(err, samples.ErrIrregular) {
			return err
		}
		dst.Truncate(from)
	}
	if err := s.load(); err != nil {
		return err
	}
	return s.merged.AppendFloats(dst, mint, maxt, limit)
}

// HasHistograms returns false if the chunks cannot be loaded. Reading the samples then returns the error.
func (s *Stored) HasHistograms() bool { return s.load() == nil && s.merged.HasHistograms() }

// Iterator implements chunkenc.Iterable.
func (s *Stored) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if err := s.load(); err != nil {
		return samples.ErrIterator(err)
	}
	return s.merged.Iterator(it)
}

// Pace implements dedup.Pacer.
func (s *Stored) Pace(mint int64) (_ *dedup.Tail, maxt int64) {
	if s.decoder == nil {
		return nil, 0
	}
	return s.decoder.Pace(s.copy.Ref, mint)
}
