package exporter

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/inventory"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

func (e *exporter) formatRange() (text string) {
	if e.From != math.MinInt64 {
		text = " from " + cliutil.Time(e.From)
	}
	if e.To != math.MaxInt64 {
		text += " until " + cliutil.Time(e.To)
	}
	return text
}

// availableRangeHint returns an error suffix with the time range that blocks cover.
func availableRangeHint(blocks []*block.Manifest) string {
	if len(blocks) == 0 {
		return ""
	}
	return fmt.Sprintf("; data is available from %s to %s",
		cliutil.Time(blocks[0].From), cliutil.Time(maxTime(blocks)))
}

func maxTime(blocks []*block.Manifest) (end int64) {
	for _, m := range blocks {
		end = max(end, m.To)
	}
	return end
}

// report prints a summary of the export. It returns an error if any day was unreadable.
func (e *exporter) report() error {
	printf := func(format string, args ...any) { fmt.Fprintf(e.Out, format+"\n", args...) }
	exported := e.doneDays - e.existingDays - len(e.failed)
	printf("exported %s from tenant %s: %d samples", cliutil.Plural(exported, "day"), e.Tenant, e.samples)
	if e.existingDays > 0 {
		printf("already exported: %s", cliutil.Plural(e.existingDays, "day"))
	}
	if len(e.dedupOnly) > 0 {
		printf("only deduplicated data is available for %s: %s",
			cliutil.Plural(len(e.dedupOnly), "day"), strings.Join(e.dedupOnly, ", "))
	}
	for _, desc := range e.target.skipped() {
		printf("skipped: %s", desc)
	}
	live := e.inventory.LiveSet(inventory.Raw).Live
	expired := slices.DeleteFunc(block.Overlapping(live, e.From, e.To), (*block.Manifest).FullyRetained)
	if len(expired) > 0 {
		printf("skipped: expired samples before %s (downsampled data is not exported)", cliutil.Time(maxTime(expired)))
	}
	if end := maxTime(live); end < min(e.To, e.Now().UnixMilli()) {
		printf("the bucket ends at %s; newer samples were not exported", cliutil.Time(end))
	}
	for _, m := range e.unreadable {
		printf("skipped: unreadable block %s", m.Name())
	}
	for _, err := range e.failed {
		printf("skipped: %v", err)
	}
	if n := len(e.unreadable) + len(e.failed); n > 0 {
		return series.Errorf(series.Corrupt, "failed to read %s; see above", cliutil.Plural(n, "day"))
	}
	return nil
}
