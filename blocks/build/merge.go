package build

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
)

// inputSeries identifies a series in one input block.
type inputSeries struct {
	seriesKey
	input int32
	ref   uint64
}

func (w *writer) writeMetric(ctx context.Context, metric string) error {
	inputs, err := w.find(ctx, metric)
	if err != nil {
		return err
	}
	scale, err := w.detectScale(metric, inputs)
	if err != nil {
		return err
	}
	sections := sectionWriter{w: w, metric: metric, scale: scale}
	for copies := range runs(inputs, func(s inputSeries) encoding.ID { return s.id }) {
		if err := w.merge(metric, copies, scale, math.MaxInt); err != nil {
			return err
		}
		if err := errors.Join(sections.writeSamples(copies[0].id), ctx.Err()); err != nil {
			return err
		}
	}
	return sections.end()
}

// runs yields the maximal subslices of s whose elements have the same key.
func runs[T any, K comparable](s []T, key func(T) K) iter.Seq[[]T] {
	return func(yield func([]T) bool) {
		for start, end := 0, 1; start < len(s); end++ {
			if end < len(s) && key(s[end]) == key(s[start]) {
				continue
			}
			if !yield(s[start:end]) {
				return
			}
			start = end
		}
	}
}

// find returns a metric's series from all inputs, sorted by ID, HA replica and input.
func (w *writer) find(ctx context.Context, metric string) (matches []inputSeries, err error) {
	for i, r := range w.inputs {
		err := r.selectMetric(ctx, metric, w.key, func(ref uint64, k seriesKey) {
			if _, ok := w.tableRows[k.id]; ok { // Other series lie outside the block's time range.
				matches = append(matches, inputSeries{k, int32(i), ref})
			}
		})
		if err != nil {
			return nil, err
		}
	}
	slices.SortFunc(matches, func(a, b inputSeries) int {
		return cmp.Or(a.id.Compare(b.id), cmp.Compare(a.haReplica, b.haReplica), cmp.Compare(a.input, b.input))
	})
	return matches, nil
}

// detectScale picks the number of decimal places for the metric's values from a subset of its samples.
func (w *writer) detectScale(metric string, inputs []inputSeries) (int, error) {
	const maxSeries, maxSamples = 16, 256
	var values []float64
	n := min(maxSeries, len(inputs))
	for i := range n {
		idx := i * len(inputs) / n
		if err := w.merge(metric, inputs[idx:idx+1], encoding.FloatScale, maxSamples); err != nil {
			return 0, err
		}
		for _, bits := range w.floats.values {
			values = append(values, math.Float64frombits(uint64(bits)))
		}
	}
	return encoding.DetectScale(values), nil
}

// merge combines the copies of one series, one per input and HA replica, and buffers up to limit samples in w.decimals,
// w.floats and w.histograms. copies must be sorted by HA replica.
func (w *writer) merge(metric string, copies []inputSeries, scale, limit int) error {
	w.decimals.clear()
	w.floats.clear()
	w.histograms = w.histograms[:0]
	from, to := w.in.From, w.in.To-1
	hasHAReplicas := copies[0].haReplica != copies[len(copies)-1].haReplica
	if hasHAReplicas {
		from, to = dedup.ReadRange(from, to, w.in.Now)
	} else if limit == math.MaxInt {
		if ok, err := w.concat(copies); ok || err != nil {
			for i, p := range w.joined.Points {
				w.add(p.T, p.F, w.joined.StartAt(i), scale)
			}
			return err
		}
	}
	haReplicas := make([]dedup.Replica, 0, 2)
	for run := range runs(copies, func(s inputSeries) int32 { return s.haReplica }) {
		chunkLists := make([][]chunks.Meta, 0, len(run))
		for _, s := range run {
			metas, err := w.inputs[s.input].chunks(s.ref, from, to)
			if err != nil {
				return err
			}
			chunkLists = append(chunkLists, metas)
		}
		merged := replicas.MergeWeighted(labels.EmptyLabels(), chunkLists, from, to)
		haReplicas = append(haReplicas, dedup.Replica{ID: w.haReplicas[run[0].haReplica], Samples: merged})
	}
	iterate := func(it chunkenc.Iterator) chunkenc.Iterator {
		if !hasHAReplicas {
			return haReplicas[0].Samples.Iterator(it)
		}
		return dedup.Iterate(it, dedup.Series{
			Replicas: haReplicas, From: w.in.From, To: w.in.To - 1, Now: w.in.Now, Up: metric == "up",
		})
	}
	w.iterator = iterate(w.iterator)
	hasHistograms := false
	for ; limit > 0; limit-- {
		switch w.iterator.Next() {
		case chunkenc.ValNone:
			if err := w.iterator.Err(); err != nil || !hasHistograms {
				return err
			}
			return w.encodeHistograms(onlyHistograms{iterate(nil)})
		case chunkenc.ValFloat:
			t, v := w.iterator.At()
			w.add(t, v, w.iterator.AtST(), scale)
		default:
			hasHistograms = true
		}
	}
	return nil
}

func (w *writer) add(t int64, v float64, start int64, scale int) {
	if scale != encoding.FloatScale {
		if d, ok := encoding.ToDecimal(v, scale); ok {
			w.decimals.add(t, d, start)
			return
		}
	}
	w.floats.add(t, int64(math.Float64bits(v)), start)
}

// concat is the fast path of merge, for floats from Parquet blocks. It concatenates the copies into w.joined. It
// returns false unless each copy starts after the previous one or repeats it exactly, as ingester replicas usually do.
func (w *writer) concat(copies []inputSeries) (ok bool, err error) {
	w.joined.Reset()
	last := 0 // Start of the previous copy in w.joined.
	for _, s := range copies {
		r, ok := w.inputs[s.input].(*parquetReader)
		if !ok {
			return false, nil
		}
		if r.From >= w.in.To || r.To <= w.in.From {
			continue // Adjacent block, needed only for deduplication.
		}
		hasHistograms, err := r.selected.Floats(int(s.ref), &w.scratch)
		if hasHistograms || err != nil {
			return false, err
		}
		switch n := len(w.joined.Points); {
		case len(w.scratch.Points) == 0:
		case n == 0 || w.joined.Points[n-1].T < w.scratch.Points[0].T:
			last = n
			w.joined.Add(w.scratch.Points, w.scratch.Starts)
		case !endsWith(&w.joined, &w.scratch, last):
			return false, nil
		}
	}
	return true, nil
}

// endsWith reports whether the samples of s, starting at index from, are bit-identical to those of o.
func endsWith(s, o *scan.FloatIterator, from int) bool {
	if len(s.Points)-from != len(o.Points) {
		return false
	}
	for i, p := range o.Points {
		q := s.Points[from+i]
		if p.T != q.T || math.Float64bits(p.F) != math.Float64bits(q.F) || o.StartAt(i) != s.StartAt(from+i) {
			return false
		}
	}
	return true
}

type onlyHistograms struct{ chunkenc.Iterator }

func (o onlyHistograms) Next() chunkenc.ValueType {
	for {
		if kind := o.Iterator.Next(); kind != chunkenc.ValFloat {
			return kind
		}
	}
}

func (w *writer) encodeHistograms(it chunkenc.Iterator) error {
	encoded := storage.NewSeriesToChunkEncoder(&storage.SeriesEntry{
		Lset: labels.EmptyLabels(), SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator { return it },
	}).Iterator(nil)
	for encoded.Next() {
		w.histograms = append(w.histograms, encoded.At())
	}
	return encoded.Err()
}
