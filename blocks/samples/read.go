// Package samples reads the float samples of a series in bulk, which is several times faster than passing them one at a
// time through a stack of iterators.
package samples

import (
	"errors"
	"math"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
)

// Reader is an optional interface for a series or chunk. A wrapper should forward it with Append and HasHistograms.
type Reader interface {
	// AppendFloats appends the samples in [mint, maxt] (Unix ms) to dst. It may stop at any point after it has appended
	// limit samples. It returns ErrHistograms if it meets a native histogram. After an error, dst may have grown.
	AppendFloats(dst *Floats, mint, maxt int64, limit int) error
	// HasHistograms reports whether there may be native histograms. It does not decode samples.
	HasHistograms() bool
}

// All is the limit that reads every sample.
const All = math.MaxInt

// ErrHistograms means that a series must be read through its iterator.
var ErrHistograms = errors.New("series contains native histograms")

// Append is Reader.AppendFloats for any series or chunk. Nothing may be appending to a chunk concurrently.
func Append(dst *Floats, src chunkenc.Iterable, mint, maxt int64, limit int) error {
	switch src := src.(type) {
	case Reader:
		return src.AppendFloats(dst, mint, maxt, limit)
	case chunkenc.Chunk:
		if src.Encoding() == chunkenc.EncXOR2 {
			// The bulk decoder leaves a chunk whose start timestamps vary to Prometheus' iterator.
			if err := appendXOR2(dst, src.Bytes(), mint, maxt, limit); !errors.Is(err, errStartChanges) {
				return err
			}
		}
	}
	return AppendByIterator(dst, src, mint, maxt, limit)
}

// AppendByIterator is like Append, but always uses the iterator of src.
func AppendByIterator(dst *Floats, src chunkenc.Iterable, mint, maxt int64, limit int) error {
	it := src.Iterator(dst.it)
	dst.it = it
	// Needed is the caller's optional hint of the time spans that it will look at. Seek past the rest.
	for first, last := range dst.Needed.Within(mint, maxt) {
		typ := it.Seek(first)
		for ; typ != chunkenc.ValNone && it.AtT() <= last; typ = it.Next() {
			if typ != chunkenc.ValFloat {
				return ErrHistograms
			}
			t, v := it.At()
			dst.Add(t, v, it.AtST())
			limit--
			if limit <= 0 {
				return it.Err()
			}
		}
		if typ == chunkenc.ValNone {
			break
		}
	}
	return it.Err()
}

// HasHistograms is Reader.HasHistograms for any series or chunk. A series that is not a Reader has to be decoded.
// Errors are left for the next read to report.
func HasHistograms(src chunkenc.Iterable) bool {
	switch src := src.(type) {
	case Reader:
		return src.HasHistograms()
	case chunkenc.Chunk:
		enc := src.Encoding()
		return enc != chunkenc.EncXOR2 && enc != chunkenc.EncXOR
	}
	it := src.Iterator(nil)
	typ := it.Next()
	for typ == chunkenc.ValFloat {
		typ = it.Next()
	}
	return typ != chunkenc.ValNone
}

// ErrIterator returns an iterator that has no samples and fails with err.
func ErrIterator(err error) chunkenc.Iterator {
	return errIterator{Iterator: chunkenc.NewNopIterator(), err: err}
}

type errIterator struct {
	chunkenc.Iterator
	err error
}

func (it errIterator) Err() error { return it.err }

// WithoutStarts hides the start timestamps of an iterator. An encoder then chooses the older chunk encodings, which
// more programs can read.
type WithoutStarts struct{ chunkenc.Iterator }

// AtST implements chunkenc.Iterator.
func (WithoutStarts) AtST() int64 { return 0 }
