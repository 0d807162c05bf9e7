package inventory

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Files returns the objects of a table that together hold each sample once, and warnings that say how their content
// differs from what queries see. replicaLabels apply until a compactor has recorded its own.
func (inv *Inventory) Files(resolution, table string, replicaLabels []string) (files, warnings []string) {
	v := inv.listing.Version
	if err := v.CheckOpen(inv.tenant); err != nil {
		return nil, []string{err.Error()}
	}
	if v.Settings != nil {
		replicaLabels = v.Settings.ReplicaLabels
	}

	listing := inv.listing
	// Leave out the blocks of rule backfills that can still be undone. They get a warning below.
	_, listing.Raw = v.SplitUndoable(listing.Raw)
	var current []*block.Manifest
	for _, day := range listing.Periods(catalog.PeriodOptions{ReplicaLabels: replicaLabels}).Days(block.UTCDays) {
		current = append(current, day.Current()...)
	}
	current = slices.DeleteFunc(current, func(m *block.Manifest) bool { return resolutionName(m) != resolution })
	partial := map[string]bool{}
	for _, m := range current {
		partial[cliutil.Day(m.From)] = m.Partial()
	}
	current = slices.DeleteFunc(current, (*block.Manifest).OmitsAll)
	blocks, upToDate := disjointBlocks(current)
	for _, m := range blocks {
		for _, f := range m.Files() {
			dir := strings.Split(f.Name, "/")[1] // The table follows the resolution; see block.Manifest.FileDir.
			// A block that still has its HA replicas stores the same table under this prefix.
			if strings.TrimPrefix(dir, "replica_") == table {
				files = append(files, path.Join(block.TenantPrefix(inv.tenant), f.Name))
			}
		}
	}

	for _, m := range inv.allBlocks {
		day := cliutil.Day(m.From)
		switch current, listed := upToDate[day]; {
		case partial[day]:
			warnings = append(warnings, day+" lacks some or all aggregates at this resolution: read its raw samples")
		case listed && !current:
			warnings = append(warnings, day+" is outdated until its month is compacted again")
		case !listed && (m.IsRaw() || resolutionName(m) == resolution):
			warnings = append(warnings, day+" is omitted: it has no fully compacted block at this resolution")
		}
	}
	backfills := v.Select(catalog.KindRuleBackfill, block.TombstonePending)
	for _, op := range slices.Concat(v.Active(catalog.KindDeletion), v.Active(catalog.KindRetention), backfills) {
		warnings = append(warnings, fmt.Sprintf("the files do not reflect %s yet: %s", op, op.Reason))
	}
	slices.Sort(files)
	return files, slices.Compact(warnings)
}

// disjointBlocks returns the stored blocks of the given days, such that no two have the same day. A monthly block's
// files cannot be listed in part, so it wins even over a daily block that has since replaced one of its days. upToDate
// has an entry for each day in the files, which is false for such a replaced day.
func disjointBlocks(days []*block.Manifest) (blocks []*block.Manifest, upToDate map[string]bool) {
	monthsFirst := func(a, b *block.Manifest) int { return len(b.WholeBlock().Days) - len(a.WholeBlock().Days) }
	slices.SortStableFunc(days, monthsFirst)
	refs := catalog.Refs(days...)
	upToDate = map[string]bool{}
	listed := func(day catalog.Ref) bool {
		_, ok := upToDate[cliutil.Day(day.From)]
		return ok
	}
	for _, m := range days {
		if stored := catalog.Refs(m.WholeBlock()); !slices.ContainsFunc(stored, listed) {
			blocks = append(blocks, m.WholeBlock())
			for _, day := range stored {
				upToDate[cliutil.Day(day.From)] = slices.Contains(refs, day)
			}
		}
	}
	return blocks, upToDate
}
