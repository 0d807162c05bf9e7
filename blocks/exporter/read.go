package exporter

import (
	"context"
	"errors"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/replicas"
)

// outputSeries overrides the labels of a series and drops its start timestamps, which the widely supported XOR chunk
// encoding cannot store.
type outputSeries struct {
	storage.Series
	labels labels.Labels
}

func (s outputSeries) Labels() labels.Labels { return s.labels }

func (s outputSeries) Iterator(it chunkenc.Iterator) chunkenc.Iterator {
	if last, ok := it.(noSTIterator); ok {
		it = last.Iterator
	}
	return noSTIterator{s.Series.Iterator(it)}
}

type noSTIterator struct{ chunkenc.Iterator }

func (noSTIterator) AtST() int64 { return 0 }

// copyBlock writes the selected series of m to w, one metric at a time to match the storage order.
func (e *exporter) copyBlock(
	ctx context.Context, r *scan.Reader, m *block.Manifest, tr block.TimeRange, w writer,
) (samples int64, err error) {
	for _, name := range m.MetricNames() {
		for i, match := range e.Match {
			q := r.Querier(e.Tenant, []*block.Manifest{m}, tr.From, tr.To-1)
			// Unsorted selection reads the file sequentially.
			set := q.Chunks().Select(ctx, false, nil, append(block.MetricSelector(name), match...)...)
			n, err := e.copySeries(set, e.Match[:i], tr, w)
			samples += n
			if err = errors.Join(err, q.Close()); err != nil {
				return samples, err
			}
		}
	}
	return samples, nil
}

// copySeries writes set to w, omitting series that an earlier selector has already matched.
func (e *exporter) copySeries(
	set storage.ChunkSeriesSet, earlier [][]*labels.Matcher, tr block.TimeRange, w writer,
) (samples int64, err error) {
	builder := labels.NewBuilder(labels.EmptyLabels())
	var iterator chunks.Iterator
	for set.Next() {
		s := set.At()
		ls := s.Labels()
		if slices.ContainsFunc(earlier, func(matchers []*labels.Matcher) bool { return matches(ls, matchers) }) {
			continue
		}
		iterator = s.Iterator(iterator)
		metas, err := storage.ExpandChunks(iterator)
		if err != nil {
			return samples, err
		}
		builder.Reset(ls)
		n, err := w.add(outputSeries{
			replicas.MergeWeighted(ls, [][]chunks.Meta{metas}, tr.From, tr.To-1),
			builder.Del(e.ReplicaLabels...).Labels(),
		})
		samples += n
		if err != nil {
			return samples, err
		}
	}
	return samples, set.Err()
}

func matches(ls labels.Labels, matchers []*labels.Matcher) bool {
	return !slices.ContainsFunc(matchers, func(m *labels.Matcher) bool { return !m.Matches(ls.Get(m.Name)) })
}
