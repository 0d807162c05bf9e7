package build

import (
	"context"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/replicas"
)

// inputReader reads a TSDB or Parquet block in two passes: first the label sets, for the output's series table, and
// then the samples, one metric at a time. Series references are specific to the reader.
type inputReader interface {
	// eachLabelSet calls f for each label set that may have samples in [from, to). All calls must have the same range.
	eachLabelSet(ctx context.Context, from, to int64, f labelSetFunc) error
	// keep takes the arguments of a labelSetFunc, and returns a reference for kept. It may add the labels to s.
	keep(s *spill, ref uint64, ls []labels.Label) uint64
	// kept returns the labels. The slice is valid until the next call, and the strings until the reader or s is closed.
	kept(s *spill, ref uint64) ([]labels.Label, error)
	// metrics returns all metric names, including "" if there are unnamed series. eachLabelSet must be called first.
	metrics() []string
	// prepare must be called after the output's series table is written, and before the methods below.
	prepare(ctx context.Context, makeKey keyFunc) error
	// selectMetric calls f for each series of a metric. The references are valid until the next call.
	selectMetric(ctx context.Context, name string, f func(ref uint64, k seriesKey)) error
	// selectedLabels returns the labels for a reference from selectMetric. It is slow, and meant for messages.
	selectedLabels(ref uint64) (labels.Labels, error)
	// appendChunks appends the chunks that overlap [mint, maxt] for a reference from selectMetric.
	appendChunks(dst []replicas.Chunk, ref uint64, mint, maxt int64) ([]replicas.Chunk, error)
	close() error
}

// keyFunc returns the key that a label set has in the block being written; see writer.key.
type keyFunc func([]labels.Label) seriesKey

// labelSetFunc is called with a label set whose slice and strings it must not retain, and returns its key.
type labelSetFunc func(ref uint64, ls []labels.Label) seriesKey

func appendLabels(dst []labels.Label, ls labels.Labels) []labels.Label {
	ls.Range(func(l labels.Label) { dst = append(dst, l) })
	return dst
}
