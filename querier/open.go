package querier

import (
	"context"
	"fmt"
	"math"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// This file finds the series of one selector in the ingesters and the bucket. It divides the time of a read into two
// kinds of ranges:
//
//   - A planned range is read from a single compacted block, possibly a downsampled one.
//   - A merged range is any time that is left. Its raw blocks are merged with the ingesters' samples as they are read.
//
// A compacted period can be planned only if its block has all samples, and no tombstone masks any. Late samples may
// still be in the ingesters, so the scan of the ingesters also probes each such period: it asks whether they have
// samples in it. For example, a query from Monday to Thursday, which is today, plans the first three days and merges
// Thursday. If an ingester reports a late sample for Tuesday, then Tuesday is merged as well.
//
// Planned and merged ranges divide [read.start, read.end]. The ingesters and the blocks of merged ranges are read with
// a margin (merge.Rules.ReadRange), because deduplication and aliases depend on the neighboring samples.
//
// Until a day is compacted, its two-hour ranges can be planned too, once the compactor has written disposable blocks
// for them. This file calls those "copies". They only speed up reads: the received blocks, which hold the samples as
// they were uploaded, remain. They are unrelated to source.Copy. See docs/design/catalog.md.

// read is what a caller wants from the stores, for one tenant and selector.
type read struct {
	*plan.Scan // See readMode.hasWindow.
	tenant     string
	start, end int64 // Inclusive, in Unix ms.
	mode       readMode
	aliases    []alias.Alias // Other names of the selected metric.

	promQL      bool // Annotate what a query should know, such as the days that it omits.
	allReplicas bool // See source.Request.
	limit       int  // See source.Request.

	// prefersBucket makes the read take recent periods from the bucket, although the ingesters may still have their
	// samples. If it does so, it sets *bypassedIngesters.
	// That flag lets a query that fails try again with the ingesters; see scanOpener.noteBypassError.
	prefersBucket     bool
	bypassedIngesters *atomic.Bool
	// withoutBucket makes the read do without the bucket, with a warning, as if it could not be listed.
	withoutBucket bool
	// forProjections is set if the read only finds out which projections are current.
	forProjections bool
}

type readMode int

const (
	evaluate readMode = iota // Read the most compact data that gives the result of the scan's function.
	rawOnly                  // Like evaluate, but without aggregates.
	streamed                 // Read raw samples, each series once and in order.
	retained                 // Read raw samples, at any time until the result is closed.
	lookup                   // Read only labels, including those of series whose raw samples have expired.
)

// hasWindow reports whether the function of the read is known, which is what allows choosing one block for each day.
// Other reads are a single merged range.
func (m readMode) hasWindow() bool { return m == evaluate || m == rawOnly }

// selected holds the series of a read, and the state of the search for them.
type selected struct {
	*merge.Set // Nil until scanAll has succeeded.

	ctx    context.Context
	stores *stores
	read   read
	outage outagePolicy
	rules  merge.Rules
	inputs merge.Inputs
	plan   plan.Request // The blocks that were chosen, and why.
	annos  annotations.Annotations

	view        *store.View // Nil if the request does without the bucket.
	readsBlocks bool        // Some samples or labels come from the bucket.
	blockCtx    context.Context
	cancel      context.CancelFunc // Cancels blockCtx. Both are nil until blockContext is called.
}

// open selects the series of a read, whether for PromQL or for the adapter. It selects them again if it finds HA
// replicas or aliases that it did not expect, because merging those takes more from the sources, and if it can avoid a
// bucket that hangs. The caller must close the result.
func (s *stores) open(ctx context.Context, r read) (*selected, error) {
	var needs merge.Needs
	if _, known := s.haTenants.Load(r.tenant); known && len(r.ReplicaLabels) > 0 {
		needs.HAReplicas = true
	}
	for { // Needs only grow, and the use of the bucket only shrinks, so this ends.
		sel := s.newSelected(ctx, r, needs)
		err := sel.scanAll()
		// Even if the scan has succeeded from caches, reading the samples might not.
		if sel.readsBlocks && s.bucketIsHanging(err) && sel.canDoWithoutBucket() {
			sel.Close()
			r.withoutBucket = !r.prefersBucket // Preferring the ingesters may be enough for a complete result.
			r.prefersBucket = false
			continue
		}
		if err != nil {
			sel.Close()
			return nil, err
		}
		needs = sel.Found().Or(sel.Needs)
		if needs == sel.Needs {
			sel.annotate()
			return sel, nil
		}
		sel.Close()
		if needs.HAReplicas {
			s.haTenants.Store(r.tenant, true) // Spares the tenant's later reads the second selection.
		}
	}
}

func (s *stores) newSelected(ctx context.Context, r read, needs merge.Needs) *selected {
	// Pin one version of the catalog for this read, unless its request has done so for all reads.
	ctx = withPins(ctx, &pins{})
	outage := outagePolicy{ctx: ctx, stores: s}
	sel := &selected{ctx: ctx, stores: s, read: r, outage: outage, plan: plan.Request{Scan: r.Scan}}
	if r.mode != rawOnly {
		sel.plan.MaxResolution = maxResolution(ctx)
	}
	sel.rules = merge.Rules{
		Start: r.start, End: r.end, Now: s.now().UnixMilli(), ReplicaLabels: r.ReplicaLabels,
		Metric: r.Metric, Aliases: r.aliases, Spellings: r.Spellings, Needs: needs,
		OnTie: func(stored stream.Labels, t int64) { s.recordTie(ctx, stored, t) },
	}
	return sel
}

// Close invalidates the samples.
func (sel *selected) Close() {
	sel.inputs.Close()
	if sel.cancel != nil {
		sel.cancel()
	}
}

func (sel *selected) canDoWithoutBucket() bool {
	from, _ := sel.rules.ReadRange(sel.read.start, sel.read.end)
	return sel.stores.canDoWithoutBucket(sel.ctx, from)
}

// scanAll scans every source of a read, and sets sel.Set. The ingesters come first, because the choice of blocks
// depends on what they hold.
func (sel *selected) scanAll() error {
	if err := sel.scanRecentAndPlan(); err != nil {
		return err
	}
	if err := sel.scanBlocks(); err != nil {
		return err
	}
	sel.Set = merge.New(sel.rules, sel.inputs)
	return nil
}

// scanRecentAndPlan scans the ingesters, and decides from their answer which blocks to read.
func (sel *selected) scanRecentAndPlan() error {
	if err := sel.listBlocks(); err != nil {
		return err
	}
	probed, err := sel.scanRecent()
	if err != nil {
		return err
	}
	if err := sel.checkRestriction(); err != nil {
		return err
	}
	if sel.view != nil && requestOptions(sel.ctx).RemoteRead {
		if err := checkReplicaStored(sel.view, sel.read); err != nil {
			return err
		}
	}
	sel.planRanges(probed)
	return nil
}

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

// listBlocks sets sel.view, which is nil if the listing fails. That is an error only if the read needs the bucket.
func (sel *selected) listBlocks() (err error) {
	from, _ := sel.rules.ReadRange(sel.read.start, sel.read.end)
	if sel.read.withoutBucket {
		return sel.outage.ofListing(bucket.ErrHanging, from)
	}
	// Whether the read needs a margin depends on the blocks, so load the widest.
	mint, maxt := sel.rules.WidestReadRange()
	sel.view, err = sel.stores.view(sel.ctx, sel.read.tenant, mint, maxt)
	if err != nil {
		return sel.outage.ofListing(err, from)
	}
	// A range that has yet to be restored counts as an outage. A warning would not keep rules from recording wrong
	// results.
	err = sel.view.Version().CheckRestored(sel.read.start, sel.read.end)
	return sel.outage.ofListing(err, from)
}

// findTombstones sets the tombstones that apply to the ingesters.
func (sel *selected) findTombstones() {
	mint, maxt := sel.rules.ReadRange(sel.read.start, sel.read.end)
	tombstones := sel.stores.tombstones(sel.view, sel.read.tenant, mint, maxt)
	sel.rules.Tombstones = slices.DeleteFunc(tombstones, sel.isUnaffectedBy)
	// Only its samples tell whether a series that a tombstone selects is left with any.
	sel.rules.LabelsOnly = sel.read.mode == lookup && len(sel.rules.Tombstones) == 0
}

// isUnaffectedBy reports whether t cannot match any series of the read.
func (sel *selected) isUnaffectedBy(t *block.Tombstone) bool {
	for _, matchers := range sel.selectors() {
		if len(t.SelectorsFor(matchers)) > 0 {
			return false
		}
	}
	return true
}

// selectors returns the selectors for the stored series of the read, under any of their aliases.
func (sel *selected) selectors() [][]*labels.Matcher {
	return (&plan.Request{Scan: sel.read.Scan, Aliases: sel.read.aliases}).Selectors()
}

// request returns the request for the samples in [mint, maxt] (Unix ms). The restriction of the credential is applied
// here, so no source can return other series.
func (sel *selected) request(selectors [][]*labels.Matcher, mint, maxt int64) source.Request {
	r := &sel.read
	return source.Request{
		Tenant:          r.tenant,
		Selectors:       restrict(sel.ctx, selectors),
		Start:           mint,
		End:             maxt,
		Shard:           r.Shard,
		Identity:        sel.rules.Identity(),
		LabelsOnly:      sel.rules.LabelsOnly,
		UsedLabels:      sel.usedLabels(),
		Limit:           r.limit,
		Retain:          r.mode == retained,
		PartialResponse: requestOptions(sel.ctx).PartialResponse,
		AllReplicas:     r.allReplicas,
	}
}

// usedLabels returns the stored labels that the read is expected to get one by one.
func (sel *selected) usedLabels() []string {
	used := sel.read.UsedLabels.Names
	usesRenamedLabel := alias.Named(used...) != (alias.Spellings{})
	if usesRenamedLabel || sel.rules.LabelAliases {
		for _, pair := range alias.RenamedLabels { // The merge looks at both names of a renamed label.
			used = slices.Concat(used, pair[:])
		}
	}
	return used
}

// periods returns the state of all periods for the selected series.
func (sel *selected) periods() *catalog.Periods {
	return sel.view.Periods(sel.stores.tenantReplicaLabels(sel.read.tenant), sel.selectors()...)
}

// compactedPeriods returns the periods that the read could take from a single block each.
func (sel *selected) compactedPeriods() []*catalog.Period {
	s := sel.stores
	r := &sel.read
	if !r.mode.hasWindow() || sel.view == nil || sel.keepsReplicas() {
		return nil
	}
	if r.prefersBucket {
		return sel.plan.Periods(sel.periods(), r.start, r.end)
	}

	// The read prefers the ingesters, so it plans only the whole days that they may no longer have.
	if s.ingestersCover(r.start) {
		return nil
	}
	return slices.DeleteFunc(sel.plan.Periods(sel.periods(), r.start, r.end), func(p *catalog.Period) bool {
		return s.ingestersCover(p.From) || !isDay(p)
	})
}

// isDay tells a day from a two-hour range, the only other kind of period.
func isDay(p *catalog.Period) bool { return p.To-p.From >= plan.DayMillis }

// keepsReplicas reports whether the read needs a replica label, which compacted blocks may have removed.
func (sel *selected) keepsReplicas() bool {
	return sel.read.KeepsReplicas || requestOptions(sel.ctx).NoDedup
}

// scanIngesters sets sel.inputs.Recent. It also asks the ingesters whether they have samples that affect the probed
// periods (see inputsOf). Such samples were backfilled or uploaded recently, so the compacted blocks may lack them.
func (sel *selected) scanIngesters(probed []*catalog.Period) error {
	mint, maxt := sel.rules.ReadRange(sel.read.start, sel.read.end)
	req := sel.request(sel.selectors(), mint, maxt)
	req.Probe = sel.probes(probed)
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

	if sel.allowsDigestRead(mint, maxt, probed) {
		rules := &sel.rules
		req.Output = &source.Output{Start: rules.Start, End: rules.End, Deduplicate: rules.HAReplicas, Now: rules.Now}
	}

	recent, err := sel.stores.ingesters.Scan(sel.ctx, req)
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

// checkRestriction fails if the credential is restricted by a label that the stored series no longer have.
func (sel *selected) checkRestriction() error {
	if sel.view == nil {
		return nil
	}
	mint, maxt := sel.rules.ReadRange(sel.read.start, sel.read.end)
	return checkRestriction(sel.ctx, slices.Concat(sel.view.Raw(mint, maxt), sel.view.DownsampledOnly(mint, maxt)))
}

// planRanges chooses a block and a resolution for each range that needs no merging. The rest is merged.
func (sel *selected) planRanges(probed []*catalog.Period) {
	req := &sel.plan
	if sel.rules.MetricAliases {
		req.Aliases = sel.read.aliases
	}
	req.MergesLabels = sel.rules.LabelAliases
	if len(probed) == 0 {
		sel.noteNoRanges()
		return
	}

	annos := req.Plan(probed, sel.cleanPeriods(probed))
	lacksRestrictedLabel := func(r scan.Range) bool { return restrictedBy(sel.ctx, r.RemovedReplicaLabels) != "" }
	if slices.ContainsFunc(req.Ranges, lacksRestrictedLabel) {
		req.Ranges = nil
		sel.noteAll("the credential is restricted by a replica label")
		return
	}
	sel.annos.Merge(annos)
	sel.annos.Merge(req.RetentionAnnotations(sel.read.aliases))
	if sel.read.mode == rawOnly {
		sel.noteAll("aggregates do not give the exact result for these series")
	}
}

// cleanPeriods returns the probed periods whose blocks have all samples, and in which no tombstone masks one.
func (sel *selected) cleanPeriods(probed []*catalog.Period) []*catalog.Period {
	req := &sel.plan
	occupied := sel.recent().Occupied
	complete := slices.DeleteFunc(slices.Clone(probed), func(p *catalog.Period) bool {
		return slices.ContainsFunc(occupied, sel.inputsOf(p).Overlaps)
	})
	req.NoteExcluded(probed, complete, "the ingesters hold samples that the block may lack")

	clean := complete
	for _, matchers := range restrict(sel.ctx, req.Selectors()) {
		clean = sel.stores.bucket.Reader().Unmasked(sel.blockContext(), sel.read.tenant, clean, matchers)
	}
	req.NoteExcluded(complete, clean, "a tombstone has not been applied to the block yet")
	return clean
}

// noteNoRanges explains why the whole read is merged, if there is a reason other than a lack of compacted periods.
func (sel *selected) noteNoRanges() {
	switch {
	case sel.view == nil:
		sel.noteAll("the bucket is unavailable")
	case sel.keepsReplicas() && !sel.stores.ingestersCover(sel.read.start):
		sel.noteAll("the query keeps HA replicas separate")
	}
}

// noteAll explains how the whole time range is read.
func (sel *selected) noteAll(reason string) {
	sel.plan.Note(block.Inclusive(sel.read.start, sel.read.end), reason)
}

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
		if len(ranges) == 0 {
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

// annotate adds the annotations that are known before any series is read.
func (sel *selected) annotate() {
	r := &sel.read
	sel.annos.Merge(sel.outage.report(r.tenant, r.start, r.end))
	if sel.view == nil {
		return
	}
	for _, merged := range sel.inputs.Merged {
		blocks := sel.view.Raw(merged.MinTime, merged.MaxTime)
		if r.mode == lookup {
			blocks = slices.Concat(sel.view.DownsampledOnly(merged.MinTime, merged.MaxTime), blocks)
		}
		for _, matchers := range sel.selectors() {
			sel.annos.Merge(removedLabelWarnings(blocks, matchers))
			if r.mode != lookup {
				sel.annos.Merge(scan.RetentionAnnotations(blocks, matchers))
			}
		}
		if r.promQL {
			sel.warnIfExpired(merged)
		}
	}
}

// warnIfExpired warns if a merged range omits series that only have aggregates.
func (sel *selected) warnIfExpired(merged merge.Range) {
	s := sel.stores
	if s.ingestersCover(merged.MinTime) || requestOptions(sel.ctx).NoDedup {
		return
	}
	req := plan.Request{Scan: sel.read.Scan, Aliases: sel.read.aliases, MaxResolution: maxResolution(sel.ctx)}
	periods := req.Periods(sel.periods(), merged.MinTime, merged.MaxTime)
	if days := req.DownsampledOnlyRanges(periods); len(days) > 0 {
		sel.annos.Add(fmt.Errorf("%w: the query needs raw samples of %s, and omits those that have expired from %s to %s",
			annotations.PromQLWarning, block.Selector(req.Matchers),
			plan.FormatTime(days[0].From), plan.FormatTime(days[len(days)-1].To)))
	}
}

// removedLabelWarnings returns a warning if a matcher uses a replica label that deduplication has removed.
func removedLabelWarnings(blocks []*block.Manifest, matchers []*labels.Matcher) (annos annotations.Annotations) {
	for _, m := range slices.Backward(blocks) {
		if name := block.Selector(matchers).Uses(m.RemovedReplicaLabels); name != "" {
			return annos.Add(fmt.Errorf("HA deduplication has removed the label %s from stored data before %s",
				name, plan.FormatTime(m.To)))
		}
	}
	return nil
}
