package querier

import (
	"context"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
	"github.com/varvedb/varve/querier/stream"
)

// This file and the open_*.go files find the series of one selector in the ingesters and the bucket. They divide the
// time of a read into two kinds of ranges:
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
// for them. These files call those "copies". They only speed up reads: the received blocks, which hold the samples as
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
	bound       *source.Bound

	// prefersBucket makes the read take recent periods from the bucket, although the ingesters may still have their
	// samples. If it does so, it sets *bypassedIngesters.
	// That flag lets a query that fails try again with the ingesters; see scanOpener.noteBypassError.
	prefersBucket     bool
	bypassedIngesters *atomic.Bool
	// withoutBucket makes the read do without the bucket, with a warning, as if it could not be listed.
	withoutBucket bool
	// leavesBlocks makes the read select only the samples that are not in the bucket yet. The caller must read
	// selected.blocksToMerge itself.
	leavesBlocks bool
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

// checkRestriction fails if the credential is restricted by a label that the stored series no longer have.
func (sel *selected) checkRestriction() error {
	if sel.view == nil {
		return nil
	}
	mint, maxt := sel.rules.ReadRange(sel.read.start, sel.read.end)
	return checkRestriction(sel.ctx, slices.Concat(sel.view.Raw(mint, maxt), sel.view.DownsampledOnly(mint, maxt)))
}
