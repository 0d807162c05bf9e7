package querier

import (
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/plan"
)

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
