package exporter

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// formatRange describes the requested time range. An open end is MinInt64 or MaxInt64, and is left out.
func (e *exporter) formatRange() (text string) {
	if e.From != math.MinInt64 {
		text = " from " + cliutil.Time(e.From)
	}
	if e.To != math.MaxInt64 {
		text += " until " + cliutil.Time(e.To)
	}
	return text
}

// availableRangeHint returns an error suffix with the time range that blocks, sorted by time, cover.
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

func (e *exporter) printf(format string, args ...any) { fmt.Fprintf(e.Out, format+"\n", args...) }

func (e *exporter) describeExpired() string {
	first, last := slices.Min(e.expiredDays), slices.Max(e.expiredDays)
	if first != last {
		first += " to " + last
	}
	return fmt.Sprintf("some or all selected series have expired at this resolution on %s (%s); "+
		"a Parquet or CSV export with a coarser --resolution may have them", cliutil.Plural(len(e.expiredDays), "day"), first)
}

// noteTie implements build.Output.OnTie.
func (e *exporter) noteTie(tied labels.Labels, t int64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.exampleTie = fmt.Sprintf("%s at %s", tied, cliutil.Time(t))
}

// reportOmissions prints which of the requested data the bucket could not supply.
func (e *exporter) reportOmissions() {
	if len(e.dedupOnly) > 0 {
		e.printf("only deduplicated data is available for %s: %s",
			cliutil.Plural(len(e.dedupOnly), "day"), strings.Join(e.dedupOnly, ", "))
	}
	if len(e.expiredDays) > 0 {
		e.printf("skipped: %s", e.describeExpired())
	}
	if e.exampleTie != "" {
		e.printf("replicas disagree on some samples and no value has a majority, for example on %s; the export may "+
			"have a value that was rejected as conflicting", e.exampleTie)
	}
	if end := maxTime(e.inventory.Days()); end < min(e.To, e.Now().UnixMilli()) {
		e.printf("the bucket has no samples after %s; any that ingesters have not uploaded yet were not exported",
			cliutil.Time(end))
	} else if e.To > e.Now().Add(-uploadDelay).UnixMilli() {
		e.printf("samples that ingesters have not uploaded yet were not exported")
	}
}

// uploadDelay is about the longest time for which a sample is only on ingesters.
const uploadDelay = 4 * time.Hour

// report prints a summary of the export. It returns an error if any day was unreadable.
func (e *seriesExporter) report() error {
	e.printf("exported %s from tenant %s: %d samples", cliutil.Plural(e.writtenDays, "day"), e.Tenant, e.exportedSamples)
	if e.existingDays > 0 {
		e.printf("already exported: %s", cliutil.Plural(e.existingDays, "day"))
	}
	for _, desc := range e.target.skipped() {
		e.printf("skipped: %s", desc)
	}
	e.reportOmissions()
	for _, err := range e.failed {
		e.printf("skipped: %v", err)
	}
	if len(e.failed) > 0 {
		return series.Errorf(series.Corrupt, "failed to read %s; see above", cliutil.Plural(len(e.failed), "day"))
	}
	return nil
}
