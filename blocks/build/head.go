package build

import (
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
)

// NewHead returns a buffer for Input.TSDBBlocks, which keeps its full chunks in dir. The samples of each series must be
// appended in order, but any order among series is allowed. The caller must close it.
func NewHead(dir string) (*tsdb.Head, error) {
	opts := tsdb.DefaultHeadOptions()
	opts.ChunkDirRoot = dir
	// A head rejects samples that are more than half a ChunkRange older than its newest one. 1<<40 ms is about 35
	// years.
	opts.ChunkRange = 1 << 40
	opts.IsolationDisabled = true
	opts.SamplesPerChunk = 720
	opts.StripeSize = 256
	head, err := tsdb.NewHead(nil, nil, nil, nil, opts, nil)
	if err != nil {
		return nil, err
	}
	if err := head.Init(math.MinInt64); err != nil {
		return nil, errors.Join(err, head.Close())
	}
	return head, nil
}

// Append adds the samples of m to a head.
func Append(ctx context.Context, head *tsdb.Head, m promql.Matrix) error {
	for _, s := range m {
		app := head.Appender(ctx)
		appendErr := appendSeries(app, s)
		if err := errors.Join(appendErr, app.Commit()); err != nil {
			return fmt.Errorf("buffer %s: %w", s.Metric, err)
		}
	}
	return nil
}

// appendSeries appends the floats and histograms of s, merged by time.
func appendSeries(app storage.Appender, s promql.Series) (err error) {
	var ref storage.SeriesRef
	floats := s.Floats
	histograms := s.Histograms
	for len(floats) > 0 || len(histograms) > 0 {
		floatIsNext := len(histograms) == 0 || (len(floats) > 0 && floats[0].T < histograms[0].T)
		if floatIsNext {
			ref, err = app.Append(ref, s.Metric, floats[0].T, floats[0].F)
			floats = floats[1:]
		} else {
			ref, err = app.AppendHistogram(ref, s.Metric, histograms[0].T, nil, histograms[0].H)
			histograms = histograms[1:]
		}
		if err != nil {
			return err
		}
	}
	return nil
}
