package querier

import (
	"errors"
	"maps"
	"math"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

// scanRecent scans the ingesters, and returns the periods that it has probed. The ingesters may skip the blocks that
// sel.view lists as uploaded, so the scan is repeated if that view has become too old meanwhile, or the bucket has
// failed.
func (sel *selected) scanRecent() (probed []*catalog.Period, err error) {
	for {
		view := sel.view
		probed = sel.compactedPeriods()
		if plan.HasAliases(sel.read.aliases, probed) {
			sel.rules.MetricAliases = true
		}
		if sel.touchesReplicas() {
			sel.rules.HAReplicas = true
		}
		sel.findTombstones()
		if err := sel.scanIngesters(probed); err != nil {
			return probed, err
		}
		if view == nil { // The ingesters were not asked to leave anything to the bucket.
			return probed, nil
		}

		// The snapshot is pinned, so listing again returns the same one for as long as it is usable.
		if err := sel.listBlocks(); err != nil {
			return nil, err
		}
		if sel.view != nil && sel.view.Snapshot == view.Snapshot {
			return probed, nil
		}
		sel.inputs.Close()
		sel.inputs = merge.Inputs{}
	}
}

// touchesReplicas reports whether any uploaded samples in the read's range were received with a replica label. The read
// must then deduplicate even if it finds only one replica: if another replica takes over just after a merged range,
// deduplication drops the last samples of the first.
func (sel *selected) touchesReplicas() bool {
	r := &sel.read
	if sel.view == nil || r.mode == lookup {
		return false
	}
	for _, m := range sel.view.Raw(r.start, r.end) {
		for _, name := range r.ReplicaLabels {
			if block.Contains(m.Labels, name) || block.Contains(m.RemovedReplicaLabels, name) {
				return true
			}
		}
	}
	return false
}

// scanIngesters sets sel.inputs.Recent. It also asks the ingesters whether they have samples that affect the probed
// periods (see inputsOf). Such samples were backfilled or uploaded recently, so the compacted blocks may lack them.
func (sel *selected) scanIngesters(probed []*catalog.Period) error {
	mint, maxt := sel.rules.ReadRange(sel.read.start, sel.read.end)
	req := sel.request(sel.selectors(), mint, maxt)
	req.Probe = sel.probes(probed)
	req.Bound = sel.read.bound
	if sel.view != nil {
		req.Uploaded = sel.stores.uploadedBlocks(sel.view, mint, maxt)
		// A query of compacted periods takes all it can from the bucket, because Parquet is faster to scan in bulk.
		inBulk := sel.read.forProjections || sel.read.BesideProjections || slices.ContainsFunc(probed, isDay)
		hasCopies := slices.ContainsFunc(probed, (*catalog.Period).HasDisposableParts)
		// A request that allows a partial response skips nothing: if the bucket failed, it would lose samples that the
		// ingesters have.
		req.SkipUploaded = (inBulk || hasCopies) && sel.read.prefersBucket && !req.PartialResponse
		// For copies alone, an ingester skips only those uploaded blocks in which the read selects many series.
		if !inBulk {
			req.SkipAbove = maxLocalSeries
		}
	}
	if req.SkipUploaded && len(req.Uploaded) > 0 {
		sel.read.bypassedIngesters.Store(true)
	}
	if sel.read.leavesBlocks && sel.view != nil {
		maps.Copy(req.Uploaded, sel.stores.uploadedBacklogs(sel.view, mint, maxt))
		req.SkipUploaded, req.SkipAbove = true, 0
	}

	if sel.allowsDigestRead(mint, maxt, probed) {
		rules := &sel.rules
		req.Output = &source.Output{Start: rules.Start, End: rules.End, Deduplicate: rules.HAReplicas, Now: rules.Now}
	}

	recent, err := sel.stores.ingesters.Scan(sel.ctx, req)
	skipsAllUploaded := req.SkipUploaded && req.SkipAbove == 0
	if errors.Is(err, budget.ErrExceeded) && len(req.Uploaded) > 0 && !skipsAllUploaded {
		// An ingester holds all labels of the series that it selects from its blocks. The bucket loads only those in use.
		req.SkipUploaded, req.SkipAbove = true, 0
		recent, err = sel.stores.ingesters.Scan(sel.ctx, req)
	}
	if err != nil {
		return sel.outage.ofIngesters(err)
	}
	sel.inputs.Recent = recent
	return nil
}

// allowsDigestRead reports whether a read of [mint, maxt] (Unix ms) meets the conditions of source.Request.Output.
func (sel *selected) allowsDigestRead(mint, maxt int64, probed []*catalog.Period) bool {
	if canRetry := sel.read.mode.hasWindow() && !sel.read.allReplicas; !canRetry {
		return false
	}
	if len(sel.rules.Tombstones) > 0 || sel.rules.MergesAliases() {
		return false
	}
	hasRawBlocks := sel.view != nil && len(sel.view.Raw(mint, maxt)) > 0
	return !hasRawBlocks && len(probed) == 0
}

// maxLocalSeries is the number of series up to which an ingester's own blocks are preferred to today's copies. For the
// GPUs of one node, they take half the CPU, and no requests.
const maxLocalSeries = 128

// inputsOf returns the time range in which new samples can change what the read takes from a period. Samples after the
// period affect only the deduplication of its last minutes, so they do not count if the read ends earlier.
func (sel *selected) inputsOf(p *catalog.Period) block.TimeRange {
	if _, last := dedup.ReadRange(sel.read.start, sel.read.end, sel.rules.Now); last < p.To {
		return p.TimeRange
	}
	return p.Inputs()
}

// probes divides the inputs of the periods, which may overlap, into sorted and disjoint ranges.
// If the inputs of Monday include Tuesday's first hour, the ranges are Monday, that hour, and the rest of Tuesday.
func (sel *selected) probes(periods []*catalog.Period) (probes []block.TimeRange) {
	covered := int64(math.MinInt64) // The end of the last probe.
	cover := func(from, to int64) {
		if to > covered {
			probes = append(probes, block.TimeRange{From: max(covered, from), To: to})
			covered = to
		}
	}
	for _, p := range periods {
		cover(p.From, p.To)
		cover(p.From, sel.inputsOf(p).To)
	}
	return probes
}

// recent returns the summary of the ingesters' scan, which is empty if the request does without them.
func (sel *selected) recent() source.Summary {
	if sel.inputs.Recent == nil {
		return source.Summary{}
	}
	return sel.inputs.Recent.Summary()
}

// uploadedBlocks returns the TSDB blocks whose samples in [mint, maxt] (Unix ms) the bucket has as they were received.
// It ignores older days, whose sources are many and have usually left the ingesters.
func (s *stores) uploadedBlocks(view *store.View, mint, maxt int64) series.BlockSet {
	oldest := s.now().UnixMilli() - s.cfg.IngesterRetention.Milliseconds() - plan.DayMillis
	isOldDay := func(m *block.Manifest) bool { return m.To-m.From >= plan.DayMillis && m.To < oldest }
	return catalog.Uploaded(slices.DeleteFunc(view.Raw(mint, maxt), isOldDay))
}

// uploadedBacklogs is like uploadedBlocks for the days of any age that have just been written. The ingesters may still
// hold a backlog of those.
func (s *stores) uploadedBacklogs(view *store.View, mint, maxt int64) series.BlockSet {
	since := s.now().Add(-s.cfg.IngesterRetention)
	isOlder := func(m *block.Manifest) bool { return m.ID.Timestamp().Before(since) }
	return catalog.Uploaded(slices.DeleteFunc(view.Raw(mint, maxt), isOlder))
}
