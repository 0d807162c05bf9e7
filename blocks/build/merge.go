package build

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// This file merges the samples of a raw block, one series at a time. A series has a copy in each input that holds it,
// and under each HA replica. Values are stored as integers where possible: at scale 2, the value 1.25 is the decimal
// 125. An outlier is a value that its scale cannot represent, and is stored as a float. At
// encoding.FloatScale, all values are stored as floats.

// inputSeries identifies a series in one input block.
type inputSeries struct {
	seriesKey
	input int32  // Index into writer.inputs.
	ref   uint64 // From inputReader.selectMetric.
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

	sections := sectionWriter{w: w, metric: metric}
	mixed := false
	for copies := range source.Runs(inputs, func(s inputSeries) encoding.ID { return s.id }) {
		mixed = mixed || w.isMixed(copies)
		seriesScale, err := w.mergeAtBestScale(metric, copies, scale)
		if err != nil {
			return err
		}
		if err := w.reportTie(); err != nil {
			return err
		}
		if err := errors.Join(sections.writeSamples(copies[0].id, seriesScale), ctx.Err()); err != nil {
			return err
		}
	}
	if mixed {
		w.manifest.MixedMetrics = source.Union(w.manifest.MixedMetrics, []string{metric})
	}
	return sections.end()
}

// tie is a sample on which the copies of a series disagree without a majority.
type tie struct {
	series inputSeries // Any of the copies.
	t      int64       // Unix ms.
}

// tieObserver implements replicas.TieObserver for the copies of one HA replica.
type tieObserver struct {
	w      *writer
	series inputSeries
}

func (o tieObserver) ObserveTie(t int64) {
	isInMargin := t < o.w.in.From || t >= o.w.in.To // Such a sample belongs to an adjacent block.
	if !isInMargin && o.w.tie == nil {
		o.w.tie = &tie{series: o.series, t: t}
	}
}

// reportTie passes the tie of the buffered series, if it has one, to Output.OnTie.
func (w *writer) reportTie() error {
	if w.tie == nil || w.out.OnTie == nil {
		return nil
	}
	ls, err := w.inputs[w.tie.series.input].selectedLabels(w.tie.series.ref)
	if err != nil {
		return err
	}
	w.out.OnTie(ls, w.tie.t)
	return nil
}

// isMixed reports whether a series was received both with and without a replica label in the block's time range.
// See block.Shard.MixedMetrics.
func (w *writer) isMixed(copies []inputSeries) bool {
	var labeled, unlabeled bool
	for _, s := range copies {
		if p, ok := w.inputs[s.input].(*parquetReader); ok {
			isDeduplicated := p.HasRemovedReplicas() // It no longer shows how the series was received.
			if isDeduplicated || !p.TimeRange().Overlaps(w.manifest.TimeRange()) {
				continue
			}
		}
		if isUnlabeled(w.haReplicas[s.haReplica]) {
			unlabeled = true
		} else {
			labeled = true
		}
	}
	return labeled && unlabeled
}

// find returns a metric's series from all inputs, sorted by ID, HA replica and input. They are valid until the next
// call.
func (w *writer) find(ctx context.Context, metric string) ([]inputSeries, error) {
	w.found = w.found[:0]
	for i, r := range w.inputs {
		err := r.selectMetric(ctx, metric, func(ref uint64, k seriesKey) {
			if w.isInTable(k.id) {
				w.found = mapped.Append(w.space, w.found, inputSeries{seriesKey: k, input: int32(i), ref: ref})
			}
		})
		if err != nil {
			return nil, err
		}
	}
	slices.SortFunc(w.found, func(a, b inputSeries) int {
		return cmp.Or(a.id.Compare(b.id), cmp.Compare(a.haReplica, b.haReplica), cmp.Compare(a.input, b.input))
	})
	return w.found, nil
}

// detectScale picks the number of decimal places for the metric's values from a subset of its samples.
func (w *writer) detectScale(metric string, inputs []inputSeries) (int, error) {
	const (
		maxSeries  = 16  // Evenly spaced among the inputs.
		maxSamples = 256 // From the start of each.
	)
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

// mergeAtBestScale buffers a series like merge and returns its scale. That is the metric's scale, so that a query reads
// few files, unless too many values do not fit: the series may have been idle when the metric's scale was chosen.
func (w *writer) mergeAtBestScale(metric string, copies []inputSeries, scale int) (int, error) {
	const minOutliers = 64
	if err := w.merge(metric, copies, scale, samples.All); err != nil {
		return scale, err
	}
	outliers := len(w.floats.values)
	total := len(w.decimals.values) + outliers
	// DetectScale itself accepts 1% of outliers (OutlierRatio). minOutliers keeps a short series from changing its
	// scale for a few values: of 240 samples, 63 may be outliers, and of 10,000, 99.
	fitsScale := outliers < max(minOutliers, total/encoding.OutlierRatio)
	if scale == encoding.FloatScale || fitsScale {
		return scale, nil
	}

	seriesScale := w.detectBufferedScale(scale)
	if seriesScale == scale {
		return scale, nil
	}
	return seriesScale, w.merge(metric, copies, seriesScale, samples.All)
}

// detectBufferedScale picks a scale from evenly spaced values of the series that has been buffered at the given scale.
func (w *writer) detectBufferedScale(scale int) int {
	const maxSamples = 512
	decimals := w.decimals.values
	floats := w.floats.values
	n := len(decimals) + len(floats)
	values := make([]float64, 0, maxSamples)
	for i := 0; i < n; i += 1 + n/maxSamples {
		if i < len(decimals) {
			values = append(values, encoding.Float(decimals[i], scale))
		} else {
			values = append(values, encoding.Float(floats[i-len(decimals)], encoding.FloatScale))
		}
	}
	return encoding.DetectScale(values)
}

// merge combines the copies of one series, one per input and HA replica, and buffers up to limit samples in w.decimals,
// w.floats and w.histograms. copies must be sorted by HA replica.
func (w *writer) merge(metric string, copies []inputSeries, scale, limit int) error {
	w.decimals.clear()
	w.floats.clear()
	w.histograms = w.histograms[:0]
	w.tie = nil

	// mint and maxt bound what is read. Choosing among HA replicas needs samples beyond the block's
	// range, but dedup.Series returns only those within it.
	mint, maxt := w.in.From, w.in.timeRange().MaxTime()
	haReplicaOf := func(s inputSeries) int32 { return s.haReplica }
	if len(w.in.ReplicaLabels) == 0 {
		// Nothing is deduplicated. Only one HA replica has samples in the range, but an input may reach beyond it.
		haReplicaOf = func(inputSeries) int32 { return 0 }
	}
	hasHAReplicas := haReplicaOf(copies[0]) != haReplicaOf(copies[len(copies)-1])
	if hasHAReplicas {
		mint, maxt = dedup.ReadRange(mint, maxt, w.in.Now)
	}

	// First merge the copies of each HA replica, and then choose among the HA replicas.
	haReplicas := make([]dedup.Replica, 0, 2)
	for run := range source.Runs(copies, haReplicaOf) {
		var all []replicas.Chunk
		for _, s := range run {
			var err error
			if all, err = w.inputs[s.input].appendChunks(all, s.ref, mint, maxt); err != nil {
				return err
			}
		}
		merged := replicas.Merge(all, mint, maxt)
		merged.Ties = tieObserver{w: w, series: run[0]}
		haReplicas = append(haReplicas, dedup.Replica{ID: w.haReplicas[run[0].haReplica], Samples: merged})
	}
	merged := haReplicas[0].Samples
	if hasHAReplicas {
		// The metric up is special, because its value 0 means only that one HA replica's scrape has failed.
		merged = dedup.Series{
			Replicas: haReplicas, MinTime: w.in.From, MaxTime: w.in.timeRange().MaxTime(), Now: w.in.Now, Up: metric == "up",
		}
	}

	if samples.HasHistograms(merged) {
		return w.addWithHistograms(merged, scale, limit)
	}
	w.merged.Truncate(0)
	err := samples.Append(&w.merged, merged, mint, maxt, limit)
	// Append may have read more samples than the limit.
	w.merged.Truncate(min(limit, w.merged.Len()))
	for i := w.addDecimals(scale); i < w.merged.Len(); i++ {
		w.add(w.merged.Times[i], w.merged.At(i), w.merged.StartAt(i), scale)
	}
	return err
}

// addDecimals is like add for the samples of w.merged up to the first that is no decimal, but works in bulk and
// converts a repeated value once. It returns their number. Most series have no others, and no start timestamps.
func (w *writer) addDecimals(scale int) int {
	if scale == encoding.FloatScale || len(w.merged.Starts) > 0 {
		return 0
	}
	values := w.decimals.values
	var decimal, converted int64 // The bits of 0.0 are 0.
	for _, bits := range w.merged.Values {
		if bits != converted {
			d, ok := encoding.ToDecimal(math.Float64frombits(uint64(bits)), scale)
			if !ok {
				break
			}
			decimal, converted = d, bits
		}
		values = append(values, decimal)
	}
	n := len(values)
	w.decimals.values = values
	w.decimals.times = append(w.decimals.times, w.merged.Times[:n]...)
	w.decimals.starts = append(w.decimals.starts, make([]int64, n)...)
	return n
}

// addWithHistograms buffers up to limit samples of a series that may have native histograms.
// Histograms take a second pass, which is skipped if the limit is reached. That loses nothing: only detectScale sets a
// limit, and it looks only at floats.
func (w *writer) addWithHistograms(merged chunkenc.Iterable, scale, limit int) error {
	w.iterator = merged.Iterator(w.iterator)
	hasHistograms := false
	for ; limit > 0; limit-- {
		switch w.iterator.Next() {
		case chunkenc.ValNone:
			if err := w.iterator.Err(); err != nil {
				return err
			}
			if !hasHistograms {
				return nil
			}
			return w.encodeHistograms(onlyHistograms{merged.Iterator(nil)})
		case chunkenc.ValFloat:
			t, v := w.iterator.At()
			w.add(t, v, w.iterator.AtST(), scale)
		default:
			hasHistograms = true
		}
	}
	return nil
}

// add buffers a sample as a decimal if that is lossless, and otherwise as a float, which goes to another file.
func (w *writer) add(t int64, v float64, start int64, scale int) {
	if scale != encoding.FloatScale {
		if d, ok := encoding.ToDecimal(v, scale); ok {
			w.decimals.add(t, d, start)
			return
		}
	}
	w.floats.add(t, int64(math.Float64bits(v)), start)
}

// onlyHistograms skips the floats of a series, which addWithHistograms has already buffered.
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
