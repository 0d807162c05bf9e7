package importer

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
)

// retentionCheck sorts the series of one day by what retention does to them.
type retentionCheck struct {
	day            block.TimeRange
	isExpired      func(labels.Labels) bool // Nil if no selector has expired on the day.
	outlivedFilter block.Filter             // See retention.Rules.PastAllRetention.

	expired  seriesTally // Rejected, because only their aggregates remain.
	outlived seriesTally // Older than every retention period.
	visible  bool        // Some series is neither expired nor outlived.
}

// seriesTally counts distinct series and remembers the first few.
type seriesTally struct {
	n        int
	examples []string
	hash     uint64 // Independent of the order of the series.
}

const maxExamples = 3

func (t *seriesTally) add(ls labels.Labels) {
	t.n++
	if t.n <= maxExamples {
		t.examples = append(t.examples, ls.String())
	}
	t.hash += labels.StableHash(ls)
}

// newRetentionCheck prepares the check of a day. Expired series are rejected because their stored aggregates would be
// replaced by those of the imported samples alone; see catalog.ExpiredSeries.
func (im *importer) newRetentionCheck(d dayPlan) *retentionCheck {
	day := im.periods.At(d.timeRange())
	return &retentionCheck{
		day:            d.timeRange(),
		isExpired:      catalog.ExpiredSeries(day.TimeRange, day.Raw(), day.Downsampled(), nil),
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
	if err := c.run(ctx, in.TSDBBlocks); err != nil {
		return false, fmt.Errorf("check for expired series: %w", err)
	}
	im.mu.Lock()
	im.checks = append(im.checks, c)
	im.mu.Unlock()
	if c.expired.n == 0 {
		return c.visible, nil
	}
	in.Omit = c.isExpired
	// The day is only partly imported, so it must not count as done: a later run has to report the rejected series
	// again, or import them if their aggregates have expired.
	// An import is recognized by its source IDs, so derive other IDs from the set of rejected series. untimed removes
	// the time of this run, so that a rerun that rejects the same series finds the partial import.
	in.Sources = deriveSources(untimed(in.Sources), fmt.Sprintf("without=%x", c.expired.hash), im.Now())
	return c.visible && !catalog.IsImported(im.existing, c.day, in.Sources), nil
}

// run classifies the series in blocks.
func (c *retentionCheck) run(ctx context.Context, blocks []tsdb.BlockReader) error {
	seen := map[uint64]bool{} // A series is usually in several of the blocks.
	var metas []chunks.Meta
	inDay := func(m chunks.Meta) bool { return m.MinTime < c.day.To && m.MaxTime >= c.day.From }
	for _, b := range blocks {
		err := bucket.EachSeries(ctx, b, &metas, func(_ storage.SeriesRef, ls labels.Labels) error {
			if hash := ls.Hash(); !seen[hash] && slices.ContainsFunc(metas, inDay) {
				seen[hash] = true
				c.count(ls)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (c *retentionCheck) count(ls labels.Labels) {
	switch {
	case c.isExpired != nil && c.isExpired(ls):
		c.expired.add(ls)
	case c.outlivedFilter.Hides(ls):
		c.outlived.add(ls)
	default:
		c.visible = true
	}
}
