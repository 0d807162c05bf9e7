package importer

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/mapped"
)

// retentionCheck sorts the series of one day by what retention does to them.
type retentionCheck struct {
	day            block.TimeRange
	closed         scan.SampleCounts // See scan.Reader.ClosedSeries.
	outlivedFilter block.Filter      // See retention.Rules.PastAllRetention.

	rejected seriesTally // Closed, and their aggregates lack some of the source's samples.
	outlived seriesTally // Older than every retention period.
	repeated int         // Closed, but their aggregates cover the source's samples.
	visible  bool        // Some series is neither closed nor outlived.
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

// checkRetention removes the closed series from in and records the outcome for the report. It returns false if nothing
// remains to be imported. in is valid until space is closed.
func (im *importer) checkRetention(
	ctx context.Context, space *mapped.Space, d dayPlan, in *build.Input,
) (ok bool, err error) {
	c := &retentionCheck{day: d.timeRange(), outlivedFilter: im.Retention.PastAllRetention(d.to, im.Now())}
	if !d.downsampled { // The compactor keeps the fuller aggregates, so aggregates need no check.
		day := im.periods.At(c.day)
		c.closed, err = im.newReader().ClosedSeries(
			ctx, space, im.Tenant, c.day, day.Raw(), day.Downsampled(), im.ReplicaLabels)
		if err != nil {
			return false, fmt.Errorf("find the tenant's expired series: %w", err)
		}
	}
	if c.closed.IsEmpty() && c.outlivedFilter == nil {
		return true, nil
	}
	if err := c.run(ctx, space, in.TSDBBlocks); err != nil {
		return false, fmt.Errorf("check for expired series: %w", err)
	}
	im.mu.Lock()
	im.checks = append(im.checks, c)
	im.skipped.stored += c.repeated
	im.mu.Unlock()
	in.Omit = c.closed.Has
	if c.rejected.n == 0 {
		return c.visible, nil
	}
	// The day is only partly imported, so it must not count as done: a later run has to report the rejected series
	// again, or import them if their aggregates have expired.
	// An import is recognized by its source IDs, so derive other IDs from the set of rejected series. The keys lack
	// the time of this run, so that a rerun that rejects the same series finds the partial import.
	in.Sources = block.ImportSources(block.ImportKeys(in.Sources), fmt.Sprintf("without=%x", c.rejected.hash), im.Now())
	return c.visible && !catalog.IsImported(im.existing, c.day, in.Sources), nil
}

// run classifies the series in blocks.
func (c *retentionCheck) run(ctx context.Context, space *mapped.Space, blocks []tsdb.BlockReader) error {
	// A series is usually in several of the blocks, so both maps are by the hash of its labels.
	seen := mapped.NewMap[uint64, struct{}](space)
	samples := mapped.NewMap[uint64, scan.HourlyCounts](space) // Of closed series.
	for _, b := range blocks {
		err := eachSeriesOfDay(ctx, b, c.day, func(ls labels.Labels, countSamples func(*scan.HourlyCounts) error) error {
			hash := ls.Hash()
			_, isSeen := seen.Get(hash)
			switch stored, isClosed := c.closed.Of(ls); {
			case isSeen:
				return nil
			case isClosed:
				// A wider import meets the series of a narrower one again. Only further samples would be lost.
				counts, _ := samples.Get(hash)
				err := countSamples(&counts)
				samples.Set(hash, counts)
				if err != nil || stored.HasMostOf(counts) {
					return err
				}
				c.rejected.add(ls)
			case c.outlivedFilter.Hides(ls):
				c.outlived.add(ls)
			default:
				c.visible = true
			}
			seen.Set(hash, struct{}{})
			return nil
		})
		if err != nil {
			return err
		}
	}
	c.repeated = samples.Len() - c.rejected.n
	return nil
}

// eachSeriesOfDay calls f for the series of b that have chunks in a day. countSamples works only for a raw block.
func eachSeriesOfDay(
	ctx context.Context, b tsdb.BlockReader, day block.TimeRange,
	f func(ls labels.Labels, countSamples func(*scan.HourlyCounts) error) error,
) error {
	data, err := b.Chunks()
	if err != nil {
		return err
	}
	defer data.Close()
	var metas []chunks.Meta
	countSamples := func(counts *scan.HourlyCounts) error {
		for _, m := range metas {
			c, _, err := data.ChunkOrIterable(m)
			if err != nil {
				return err
			}
			for it := c.Iterator(nil); it.Next() != chunkenc.ValNone; {
				if t := it.AtT(); t >= day.From && t < day.To {
					counts.Add(t, 1)
				}
			}
		}
		return nil
	}
	return bucket.EachSeries(ctx, b, &metas, func(_ storage.SeriesRef, ls labels.Labels) error {
		isOutside := func(m chunks.Meta) bool { return !m.OverlapsClosedInterval(day.From, day.MaxTime()) }
		metas = slices.DeleteFunc(metas, isOutside)
		if len(metas) == 0 {
			return nil
		}
		return f(ls, countSamples)
	})
}
