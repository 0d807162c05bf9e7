package querier

import (
	"fmt"
	"slices"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/querier/merge"
	"github.com/varvedb/varve/querier/plan"
)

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
