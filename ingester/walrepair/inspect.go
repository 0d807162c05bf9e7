package walrepair

import (
	"errors"
	"fmt"
	"log/slog"
	"math"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/record"
	"github.com/prometheus/prometheus/tsdb/tombstones"
)

// recordInfo summarizes a WAL record.
type recordInfo struct {
	maxRef     uint64
	series     int
	samples    int
	minT, maxT int64 // Sample time range.
	unknown    bool  // Unknown record type, skipped by the TSDB.
	// sampleRefs holds the series of each sample or out-of-order m-map marker. The next record overwrites it.
	sampleRefs []chunks.HeadSeriesRef
}

// inspector checks records with the decoder that WAL replay uses. It reuses its buffers, because every start scans the
// whole WAL.
type inspector struct {
	decoder record.Decoder
	floats  []record.RefSample
	info    recordInfo
}

func (in *inspector) observeRef(ref chunks.HeadSeriesRef) {
	in.info.maxRef = max(in.info.maxRef, uint64(ref))
}

func (in *inspector) observeSample(ref chunks.HeadSeriesRef, t int64) {
	in.observeRef(ref)
	info := &in.info
	if info.samples == 0 {
		info.minT, info.maxT = t, t
	}
	info.samples++
	info.minT, info.maxT = min(info.minT, t), max(info.maxT, t)
	info.sampleRefs = append(info.sampleRefs, ref)
}

// inspect returns an error if decoding rec fails or panics, either of which would abort WAL replay.
func (in *inspector) inspect(rec []byte) (info recordInfo, err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
		if err != nil {
			err = fmt.Errorf("decode %s record of %d bytes: %w", record.Type(rec[0]), len(rec), err)
		}
	}()
	in.info = recordInfo{sampleRefs: in.info.sampleRefs[:0]}
	err = in.decode(rec)
	return in.info, err
}

func (in *inspector) decode(rec []byte) (err error) {
	switch record.Type(rec[0]) {
	case record.Series:
		return in.skimSeries(rec)
	case record.Samples, record.SamplesV2:
		in.floats, err = in.decoder.Samples(rec, in.floats[:0])
		for _, s := range in.floats {
			in.observeSample(s.Ref, s.T)
		}
	case record.HistogramSamples, record.CustomBucketsHistogramSamples, record.HistogramSamplesV2:
		histograms, err := in.decoder.HistogramSamples(rec, nil)
		for _, s := range histograms {
			in.observeSample(s.Ref, s.T)
		}
		return err
	case record.FloatHistogramSamples, record.CustomBucketsFloatHistogramSamples, record.FloatHistogramSamplesV2:
		histograms, err := in.decoder.FloatHistogramSamples(rec, nil)
		for _, s := range histograms {
			in.observeSample(s.Ref, s.T)
		}
		return err
	case record.Tombstones:
		stones, err := in.decoder.Tombstones(rec, nil)
		for _, s := range stones {
			in.observeRef(chunks.HeadSeriesRef(s.Ref))
		}
		return err
	case record.MmapMarkers:
		markers, err := in.decoder.MmapMarkers(rec, nil)
		for _, m := range markers {
			in.observeRef(m.Ref)
			in.info.sampleRefs = append(in.info.sampleRefs, m.Ref)
		}
		return err
	case record.Exemplars:
		_, err = in.decoder.Exemplars(rec, nil)
	case record.Metadata:
		_, err = in.decoder.Metadata(rec, nil)
	case record.MinValidTime:
		_, err = in.decoder.MinValidTime(rec)
	default:
		if isCompressed(rec) {
			return errors.New("corrupt frame header: record is Snappy-compressed but not flagged as compressed")
		}
		in.info.unknown = true
	}
	return err
}

// skimSeries checks a series record without building its labels, which would take about as long as replaying it.
func (in *inspector) skimSeries(rec []byte) error {
	d := encoding.Decbuf{B: rec[1:]}
	for d.Len() > 0 && d.Err() == nil {
		in.observeRef(chunks.HeadSeriesRef(d.Be64()))
		in.info.series++
		for n := d.Uvarint64(); n > 0 && d.Err() == nil; n-- {
			d.UvarintBytes() // Name.
			d.UvarintBytes() // Value.
		}
	}
	return d.Err()
}

// isCompressed reports whether rec is a Snappy-compressed record of a known type. This detects corrupt compression
// flags, which the frame checksum does not cover.
func isCompressed(rec []byte) bool {
	if n, err := snappy.DecodedLen(rec); err != nil || n == 0 || n > maxSnappyRatio*len(rec) {
		return false
	}
	raw, err := snappy.Decode(nil, rec)
	if err != nil {
		return false
	}
	info, err := (&inspector{decoder: newDecoder()}).inspect(raw)
	return err == nil && !info.unknown
}

func newDecoder() record.Decoder {
	return record.NewDecoder(labels.NewSymbolTable(), slog.New(slog.DiscardHandler))
}

// decodeSeries returns the series defined by the valid record rec, if it is a series record.
func decodeSeries(rec []byte) []record.RefSeries {
	if record.Type(rec[0]) != record.Series {
		return nil
	}
	dec := newDecoder()             // A shared decoder would retain all labels in its symbol table.
	list, _ := dec.Series(rec, nil) // Validated by inspect.
	return list
}

// reserveRefsRecord returns a record that prevents the TSDB from reusing series references up to ref. It is a tombstone
// over all time, which makes replay treat ref as allocated. Without it, a new series could receive the reference of a
// lost one and inherit its samples on the next replay.
func reserveRefsRecord(ref uint64) []byte {
	var enc record.Encoder
	return enc.Tombstones([]tombstones.Stone{{
		Ref:       storage.SeriesRef(ref),
		Intervals: tombstones.Intervals{{Mint: math.MinInt64, Maxt: math.MaxInt64}},
	}}, nil)
}
