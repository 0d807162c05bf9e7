package importer

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"

	"github.com/varvedb/varve/pkg/outofrange"
)

// divertedBit turns the reference of a series or chunk into that of its out-of-range readings. Real references are
// file offsets, which never have this bit.
const divertedBit = 1 << 62

// divertOutOfRange reads the series of all metrics that have a range of valid values, and makes the view present their
// other readings, such as DCGM's sentinels for missing data, as separate series of the metric outofrange.MetricName.
func (v *blockView) divertOutOfRange(ctx context.Context) (err error) {
	v.series = map[storage.SeriesRef][]chunks.Meta{}
	v.split = map[chunks.ChunkRef]*outofrange.Range{}
	ix, err := v.BlockReader.Index()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, ix.Close()) }()
	data, err := v.BlockReader.Chunks()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, data.Close()) }()

	p := ix.PostingsForLabelMatching(ctx, model.MetricNameLabel, func(name string) bool {
		return outofrange.ForMetric(name) != nil
	})
	p = v.onlySelected(p)
	builder := labels.NewScratchBuilder(32)
	var metas []chunks.Meta
	for p.Next() {
		if err := errors.Join(ctx.Err(), ix.Series(p.At(), &builder, &metas)); err != nil {
			return err
		}
		r := outofrange.ForMetric(builder.Labels().Get(model.MetricNameLabel))
		if err := v.addSeries(data, p.At(), metas, r); err != nil {
			return err
		}
	}
	v.added = slices.DeleteFunc(slices.Sorted(maps.Keys(v.series)), func(ref storage.SeriesRef) bool {
		return ref&divertedBit == 0
	})
	return p.Err()
}

// addSeries records how to split a series, if it has out-of-range readings.
func (v *blockView) addSeries(
	data tsdb.ChunkReader, ref storage.SeriesRef, metas []chunks.Meta, r *outofrange.Range,
) error {
	var kept, diverted []chunks.Meta
	var it chunkenc.Iterator
	for _, m := range metas {
		c, _, err := data.ChunkOrIterable(m)
		if err != nil {
			return err
		}
		var in, out int64
		for it = c.Iterator(it); it.Next() == chunkenc.ValFloat; {
			if _, value := it.At(); r.Excludes(value) {
				out++
			} else {
				in++
			}
		}
		if it.Err() != nil {
			return it.Err()
		}
		// A chunk of native histograms counts as neither in nor out, and must stay.
		if out == 0 || in > 0 {
			kept = append(kept, m)
		}
		if out > 0 {
			v.split[m.Ref] = r
			v.readings += out
			m.Ref |= divertedBit
			diverted = append(diverted, m)
		}
	}
	if len(diverted) > 0 {
		v.series[ref] = kept
		v.series[ref|divertedBit] = diverted
	}
	return nil
}

func (v *blockView) Chunks() (tsdb.ChunkReader, error) {
	data, err := v.BlockReader.Chunks()
	return divertedChunks{ChunkReader: data, view: v}, err
}

// LabelValues adds the metric of the diverted series. Package build asks only for metric names, without matchers, so no
// other label needs adjusting.
func (ix viewIndex) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, error) {
	values, err := ix.IndexReader.LabelValues(ctx, name, hints, matchers...)
	if name == model.MetricNameLabel && len(ix.view.added) > 0 && !slices.Contains(values, outofrange.MetricName) {
		values = append(slices.Clip(values), outofrange.MetricName)
	}
	return values, err
}

// Postings finds the diverted series by their metric name and among all series, but not by their other labels.
func (ix viewIndex) Postings(ctx context.Context, name string, values ...string) (index.Postings, error) {
	p, err := ix.IndexReader.Postings(ctx, name, values...)
	if err != nil {
		return p, err
	}
	p = ix.view.onlySelected(p)
	all, _ := index.AllPostingsKey()
	namesDiverted := name == model.MetricNameLabel && slices.Contains(values, outofrange.MetricName)
	if name == all || namesDiverted {
		p = index.Merge(ctx, p, index.NewListPostings(ix.view.added))
	}
	return p, nil
}

// divertedChunks serves a split chunk in two parts: its out-of-range readings if the reference has divertedBit, and
// otherwise the valid ones.
type divertedChunks struct {
	tsdb.ChunkReader
	view *blockView
}

func (data divertedChunks) ChunkOrIterable(m chunks.Meta) (chunkenc.Chunk, chunkenc.Iterable, error) {
	diverted := m.Ref&divertedBit != 0
	m.Ref &^= divertedBit
	whole, iterable, err := data.ChunkReader.ChunkOrIterable(m)
	r := data.view.split[m.Ref]
	if err != nil || r == nil {
		return whole, iterable, err
	}
	part, err := chunkenc.NewEmptyChunk(whole.Encoding())
	if err != nil {
		return nil, nil, err
	}
	app, err := part.Appender()
	if err != nil {
		return nil, nil, err
	}
	it := whole.Iterator(nil)
	for it.Next() == chunkenc.ValFloat {
		if t, value := it.At(); r.Excludes(value) == diverted {
			app.Append(it.AtST(), t, value)
		}
	}
	return part, nil, it.Err()
}
