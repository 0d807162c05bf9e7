package importer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
)

// retentionCheck sorts the series of one day by what retention does to them.
type retentionCheck struct {
	day            block.TimeRange
	isExpired      func(labels.Labels) bool // Nil if no selector has expired on the day.
	outlivedFilter block.Filter             // See retention.Rules.PastAllRetention.

	expired  seriesTally // Rejected, because only their aggregates remain.
	outlived seriesTally // Older than every retention period.
	visible  bool        // Some series is neither.
}

// seriesTally counts distinct series and remembers the first few.
type seriesTally struct {
	n        int
	examples []string
	hash     uint64 // Independent of the order of the series.
}

const maxExamples = 3

func (t *seriesTally) add(ls labels.Labels) {
	if t.n++; t.n <= maxExamples {
		t.examples = append(t.examples, ls.String())
	}
	t.hash += labels.StableHash(ls)
}

func (im *importer) newRetentionCheck(d dayPlan) *retentionCheck {
	return &retentionCheck{
		day:            d.timeRange(),
		isExpired:      catalog.ExpiredSeries(d.timeRange(), im.live, im.downsampled, nil),
		outlivedFilter: im.Retention.PastAllRetention(d.to, im.Now()),
	}
}

// checkRetention removes the rejected series from in and records the outcome for the report. It returns false if
// nothing remains to be imported.
func (im *importer) checkRetention(ctx context.Context, d dayPlan, in *build.Input) (ok bool, err error) {
	c := im.newRetentionCheck(d)
	if c.isExpired == nil && c.outlivedFilter == nil {
		return true, nil
	}
	if in.TSDBBlocks, err = c.run(ctx, in.TSDBBlocks); err != nil {
		return false, fmt.Errorf("check for expired series: %w", err)
	}
	im.mu.Lock()
	im.checks = append(im.checks, c)
	im.mu.Unlock()
	if c.expired.n == 0 {
		return c.visible, nil
	}
	// The day is only partly imported, so it must not count as done: a later run has to report the rejected series
	// again, or import them if their aggregates have expired.
	in.Sources = deriveSources(untimed(in.Sources), fmt.Sprintf("without=%x", c.expired.hash), im.Now())
	return c.visible && !sourcesOfDay(im.existing, c.day).containsAll(in.Sources), nil
}

// run classifies the series in blocks, and returns the blocks without the expired ones.
func (c *retentionCheck) run(ctx context.Context, blocks []tsdb.BlockReader) (kept []tsdb.BlockReader, err error) {
	indexes, metrics := map[*withoutSeries]tsdb.IndexReader{}, map[string]bool{}
	for _, b := range blocks {
		ix, err := b.Index()
		if err != nil {
			return nil, err
		}
		defer ix.Close()
		names, err := ix.LabelValues(ctx, model.MetricNameLabel, nil)
		if err != nil {
			return nil, err
		}
		for _, name := range names {
			metrics[name] = true
		}
		view := &withoutSeries{b, map[storage.SeriesRef]bool{}}
		kept, indexes[view] = append(kept, view), ix
	}
	for _, metric := range slices.Sorted(maps.Keys(metrics)) {
		seen := map[uint64]bool{}
		for view, ix := range indexes {
			err := eachSeries(ctx, ix, metric, c.day, func(ref storage.SeriesRef, ls labels.Labels) {
				isExpired := c.isExpired != nil && c.isExpired(ls)
				if isExpired {
					view.omitted[ref] = true
				}
				if hash := ls.Hash(); !seen[hash] {
					seen[hash] = true
					c.count(ls, isExpired)
				}
			})
			if err != nil {
				return nil, err
			}
		}
	}
	return kept, nil
}

func (c *retentionCheck) count(ls labels.Labels, isExpired bool) {
	switch {
	case isExpired:
		c.expired.add(ls)
	case c.outlivedFilter.Hides(ls):
		c.outlived.add(ls)
	default:
		c.visible = true
	}
}

// eachSeries calls f for each series of a metric that has chunks in tr.
func eachSeries(
	ctx context.Context, ix tsdb.IndexReader, metric string, tr block.TimeRange,
	f func(storage.SeriesRef, labels.Labels),
) error {
	postings, err := ix.Postings(ctx, model.MetricNameLabel, metric)
	if err != nil {
		return err
	}
	builder, metas := labels.NewScratchBuilder(0), []chunks.Meta{}
	for postings.Next() {
		if err := ix.Series(postings.At(), &builder, &metas); err != nil {
			return err
		}
		if slices.ContainsFunc(metas, func(m chunks.Meta) bool { return m.MinTime < tr.To && m.MaxTime >= tr.From }) {
			f(postings.At(), builder.Labels())
		}
	}
	return errors.Join(postings.Err(), ctx.Err())
}

// withoutSeries is a TSDB block in which some series have no chunks.
type withoutSeries struct {
	tsdb.BlockReader
	omitted map[storage.SeriesRef]bool
}

func (w *withoutSeries) Index() (tsdb.IndexReader, error) {
	ix, err := w.BlockReader.Index()
	return indexWithout{ix, w.omitted}, err
}

type indexWithout struct {
	tsdb.IndexReader
	omitted map[storage.SeriesRef]bool
}

func (ix indexWithout) Series(ref storage.SeriesRef, b *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	err := ix.IndexReader.Series(ref, b, metas)
	if ix.omitted[ref] && metas != nil {
		*metas = (*metas)[:0]
	}
	return err
}
