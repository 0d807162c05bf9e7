package verdict

import (
	"context"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// A verdict must change nothing but failures, so it never recomputes steps whose owners could come out differently,
// such as those of another release; see package gpumodel. It is then pending until an operator asks for a backfill.
// The catalog keeps every backfill and its undo, so no state of a verdict has to be updated.

// SkippedPart is a time range within one day, in Unix milliseconds.
type SkippedPart struct {
	From int64 `json:"from"`
	To   int64 `json:"to"` // Exclusive.
}

// MarkPending sets Pending in each verdict of the log.
func (l Log) MarkPending(ctx context.Context, c *catalog.Catalog, tenant string) error {
	if !slices.ContainsFunc(l, func(v Verdict) bool { return len(v.Skipped) > 0 }) {
		return nil
	}
	version, err := c.Read(ctx, tenant)
	if err != nil {
		return series.Errorf(series.Unavailable, "find the backfills that have applied verdicts: %w", err)
	}
	replaced := modelReplacements(version)
	for i, v := range l {
		l[i].Pending = v.NeededBackfill(tenant, replaced)
	}
	return nil
}

// modelReplacements returns the parts of the GPU model that backfills have replaced, unless they were undone.
func modelReplacements(v *catalog.Version) (replaced []block.StoredTombstone) {
	isFence := func(t block.StoredTombstone) bool { return len(t.Series) > 0 }
	for _, op := range v.Operations {
		// Only a tenant's own rules need fences; see package recompute.
		isOfModel := op.Kind == catalog.KindRuleBackfill && !slices.ContainsFunc(op.Tombstones, isFence)
		if isOfModel && op.State != block.TombstoneCanceled {
			replaced = append(replaced, op.Tombstones...)
		}
	}
	return replaced
}

// NeededBackfill returns the command for the skipped parts that have not been replaced since v was given, or "".
func (v Verdict) NeededBackfill(tenant string, replaced []block.StoredTombstone) string {
	left := slices.DeleteFunc(slices.Clone(v.Skipped), func(p SkippedPart) bool {
		return slices.ContainsFunc(replaced, func(t block.StoredTombstone) bool {
			return t.TimeRange().Overlaps(block.TimeRange(p)) && int64(t.ID.Time()) >= v.Decided.UnixMilli()
		})
	})
	if len(left) == 0 {
		return ""
	}
	lastDay := block.UTCDays.Day(left[len(left)-1].From)
	return cliutil.ModelBackfill(tenant, cliutil.Day(left[0].From), cliutil.Day(lastDay.To))
}
