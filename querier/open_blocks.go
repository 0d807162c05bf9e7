package querier

import (
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// blockContext returns the context that the reads of blocks share. The first call starts its timeout, if it has one.
func (sel *selected) blockContext() context.Context {
	if sel.blockCtx == nil {
		sel.blockCtx, sel.cancel = sel.newBlockContext(sel.ctx)
	}
	return sel.blockCtx
}

// newBlockContext leaves time to respond without the bucket if it hangs: with a partial response if the request allows
// that, or from the ingesters if they may have everything. An ingester keeps a block until its last sample is too old,
// so what counts is the end of the two-hour range in which the read starts.
func (sel *selected) newBlockContext(ctx context.Context) (context.Context, context.CancelFunc) {
	r := &sel.read
	hasAlternative := r.prefersBucket && sel.stores.ingestersCover(block.UTCDays.Base(r.start).To)
	if hasAlternative || sel.canDoWithoutBucket() {
		ctx = bucket.FailFast(ctx)
	}
	if hasAlternative {
		return sel.stores.withBucketTimeout(ctx)
	}
	return (&outagePolicy{ctx: ctx, stores: sel.stores}).blockContext()
}

// maxConcurrentRanges limits how many of a read's merged ranges are looked up at a time.
const maxConcurrentRanges = 4

// scanBlocks scans the planned ranges, and the raw blocks of each merged range. It does so concurrently, because
// each takes several rounds of requests.
func (sel *selected) scanBlocks() error {
	r := &sel.read
	remaining := plan.MergedRanges(sel.plan.Ranges, r.start, r.end)
	sel.inputs.Merged = make([]merge.Range, len(remaining))

	var group errgroup.Group
	group.SetLimit(maxConcurrentRanges)
	start := func(dst *source.Selection, dstErr *error, req source.Request, ranges []scan.Range) {
		if len(ranges) == 0 || r.leavesBlocks {
			return
		}
		sel.readsBlocks = true
		ctx := sel.blockContext()
		blocks := scan.Blocks{Reader: sel.stores.bucket.Reader(), Ranges: ranges}
		group.Go(func() error {
			*dst, *dstErr = blocks.Scan(ctx, req)
			return nil
		})
	}

	// An unreadable copy is no reason for a partial response, because another attempt can read the received blocks.
	planned := sel.request(sel.plan.Selectors(), r.start, r.end)
	readsCopies := slices.ContainsFunc(sel.plan.Ranges, func(r scan.Range) bool { return r.Disposable })
	if readsCopies {
		planned.PartialResponse = false
		r.bypassedIngesters.Store(true)
	}
	var plannedErr error
	start(&sel.inputs.Compacted, &plannedErr, planned, sel.plan.Ranges)

	mergedErrs := make([]error, len(remaining))
	for i, bounds := range remaining {
		merged := &sel.inputs.Merged[i]
		merged.MinTime, merged.MaxTime = bounds[0], bounds[1]
		mint, maxt := sel.rules.ReadRange(merged.MinTime, merged.MaxTime)
		start(&merged.Blocks, &mergedErrs[i], sel.request(sel.selectors(), mint, maxt), sel.blocksToMerge(mint, maxt))
	}
	_ = group.Wait() // Each scan keeps its own error, because a partial response warns about all of them.

	if readsCopies && plannedErr != nil {
		return plannedErr
	}
	if err := sel.outage.ofBlocks(plannedErr); err != nil {
		return err
	}
	for _, scanErr := range mergedErrs {
		if err := sel.outage.ofBlocks(scanErr); err != nil {
			return err
		}
	}
	return nil
}

// blocksToMerge returns the blocks to read for [mint, maxt] (Unix ms), except those that the ingesters serve.
func (sel *selected) blocksToMerge(mint, maxt int64) []scan.Range {
	if sel.view == nil {
		return nil
	}
	blocks := catalog.WithoutServed(sel.view.Raw(mint, maxt), sel.recent().Blocks)
	if sel.read.mode == lookup {
		blocks = append(blocks, sel.view.DownsampledOnly(mint, maxt)...)
	}
	ranges := scan.FullRanges(blocks)
	for i := range ranges {
		tr := &ranges[i].TimeRange
		if ranges[i].IsRaw() {
			*tr = tr.Intersect(block.Inclusive(mint, maxt))
		}
	}
	return ranges
}
