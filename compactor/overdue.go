package compactor

import (
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Work that is stuck waiting never fails, so the failure metrics miss it. The checks in this file report it by its age.

// overdueAfter exceeds the longest normal wait: an erasure of today's samples waits up to 30 hours for the day to
// close, and a late upload can then postpone the day's merge for 24 hours.
const overdueAfter = 3 * 24 * time.Hour

// overdueWork names what should have finished by now.
type overdueWork struct {
	days     []string // Such as "2026-11-03".
	erasures []string // Such as "deletion 17".
}

// findOverdue returns the days that have not been compacted, newest first, and the deletions that are final (can no
// longer be undone) but have not completed.
func findOverdue(t *tenantView) (overdue overdueWork) {
	for _, day := range slices.Backward(t.days) {
		// A day's age counts from its end or from its last upload, whichever is later.
		age := min(t.now.Sub(time.UnixMilli(day.To)), quietFor(day, t.now))
		if day.NeedsCompaction() && age >= overdueAfter && !t.awaitsUndoWindow(mergeAll(day)) {
			overdue.days = append(overdue.days, cliutil.Day(day.From))
		}
	}
	for _, op := range t.version.Deletions() {
		// A time in the future is from a clock that was ahead, so the erasure may be of any age.
		isLate := op.State == block.TombstoneFinal && t.now.Sub(op.FinalSince()).Abs() >= overdueAfter
		// A deletion from such a clock can extend into the future. It is reported at once, because distributors reject
		// the matching current samples until it is over.
		coversPresent := op.Kind == catalog.KindDeletion && op.Tombstones[0].To > latestPlausible(t.now)
		if isLate || (coversPresent && op.State.Active()) {
			overdue.erasures = append(overdue.erasures, op.String())
		}
	}
	return overdue
}

// reportOverdue logs the tenant's overdue work whenever it changes.
func (c *Compactor) reportOverdue(t *tenantView) {
	overdue := findOverdue(t)
	if n := len(overdue.days); n > 0 && !slices.Equal(overdue.days, t.state.overdue.days) {
		c.opts.Logger.Warn("compaction is overdue", "tenant", t.name, "days", n, "oldest", overdue.days[n-1])
	}
	if n := len(overdue.erasures); n > 0 && !slices.Equal(overdue.erasures, t.state.overdue.erasures) {
		c.opts.Logger.Warn("erasure is overdue", "tenant", t.name, "erasures", n, "oldest", overdue.erasures[0])
	}
	t.state.overdue = overdue
}
