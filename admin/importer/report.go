package importer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

func (im *importer) printf(format string, args ...any) { fmt.Fprintf(im.Out, format+"\n", args...) }

func location(b *bucket.Client) string { return cmp.Or(b.Location, b.LocalDir) }

// printSenders lists the sets of external labels in the source, and what to know about them before an import.
func (im *importer) printSenders(ctx context.Context) error {
	pl := im.planner()
	if im.Range != (block.TimeRange{}) {
		im.printf("time range: the whole UTC days from %s to %s",
			cliutil.Day(pl.within.From), cliutil.Day(pl.within.MaxTime()))
	}
	bySender := map[string][]*sourceBlock{}
	for _, b := range im.plan.usable {
		name := b.addedLabels(im.Labels).String()
		bySender[name] = append(bySender[name], b)
	}
	var senders []labels.Labels
	for _, name := range slices.Sorted(maps.Keys(bySender)) {
		senders = append(senders, bySender[name][0].addedLabels(im.Labels))
		im.printf("external labels %s: %s", name, describeResolutions(pl, bySender[name]))
	}

	isConfigured := func(name string) bool { return slices.Contains(im.ReplicaLabels, name) }
	if names := slices.DeleteFunc(likelyReplicaLabels(senders), isConfigured); len(names) > 0 {
		im.printf("warning: %s may identify HA replicas, whose series would count twice. If so, set "+
			"%s for the server and the import. "+
			"Downsampled blocks cannot be deduplicated after their import.",
			strings.Join(names, " and "),
			cliutil.Command("--deduplication.replica-label="+strings.Join(source.Union(im.ReplicaLabels, names), ",")))
	}

	planned := slices.DeleteFunc(slices.Clone(im.plan.usable), func(b *sourceBlock) bool {
		return !slices.ContainsFunc(im.plan.days, func(d dayPlan) bool { return slices.Contains(d.blocks, b) })
	})
	conflicts, err := findConflicts(ctx, im.Source, planned)
	for _, name := range conflicts {
		im.printf("warning: some series have a label %[1]s that differs from the external one. The external label wins, "+
			"and their own value becomes exported_%[1]s. For live series to match, see the guide to migrating.", name)
	}
	return err
}

// describeResolutions lists the days of a sender's blocks by the finest resolution that each has.
func describeResolutions(pl planner, blocks []*sourceBlock) string {
	var parts []string
	listed := map[block.TimeRange]bool{}
	for _, res := range slices.Concat([]downsample.Resolution{{Name: "raw"}}, downsample.Resolutions) {
		isOther := func(b *sourceBlock) bool { return b.resolution() != res.Width }
		days := pl.days(slices.DeleteFunc(slices.Clone(blocks), isOther))
		days = slices.DeleteFunc(days, func(day block.TimeRange) bool { return listed[day] })
		for _, day := range days {
			listed[day] = true
		}
		if len(days) > 0 {
			parts = append(parts, fmt.Sprintf("%s on %s (%s to %s)", res.Name, cliutil.Plural(len(days), "day"),
				cliutil.Day(days[len(days)-1].From), cliutil.Day(days[0].From)))
		}
	}
	return strings.Join(parts, ", ")
}

// printPlan describes what an import would do. If im.Server is set, the samples come from a running server, so there
// are no source blocks or sizes to print.
func (im *importer) printPlan() {
	bytes := int64(0)
	var outlived []dayPlan
	newestFirst := func(a, b dayPlan) int { return cmp.Compare(b.from, a.from) }
	listed := slices.Clone(im.plan.days)
	if im.Server == nil {
		slices.SortStableFunc(listed, newestFirst)
	}
	for _, d := range listed {
		noun := "block"
		if d.downsampled {
			noun = "downsampled block"
		}
		if im.Server != nil {
			im.printf("%s", cliutil.Day(d.from))
		} else {
			im.printf("%s  %s, %s", cliutil.Day(d.from), cliutil.Plural(len(d.blocks), noun), cliutil.Bytes(d.bytes))
		}
		bytes += d.bytes
		day := im.periods.At(d.timeRange())
		if !d.downsampled && catalog.ExpiredSeries(day.TimeRange, day.Raw(), day.Downsampled(), nil) != nil {
			im.printf("  series of which only the aggregates remain on this day may be rejected")
		}
		if !d.downsampled && im.hasEstimates(d) {
			im.printf("  the tenant has imported aggregates, so this day gets no ledger unless it is deleted first")
		}
		if im.Retention.PastAllRetention(d.to, im.Now()) != nil {
			im.printf("  for some or all series, this day is older than every retention period")
			outlived = append(outlived, d)
		}
	}
	days := cliutil.Plural(countDays(im.plan.days), "day")
	if im.Server != nil {
		im.printf("would import %s into tenant %s in %s", days, im.Tenant, location(im.Bucket))
	} else {
		im.printf("would import %s from %s (%s) into tenant %s in %s",
			days, location(im.Source), cliutil.Bytes(bytes), im.Tenant, location(im.Bucket))
		im.printf("would use up to %s of temporary space in %s", cliutil.Bytes(im.peakDiskUsage()), im.Dir)
	}
	if n := countDays(outlived); n > 0 {
		im.printf("warning: retention rules out some or all series on %s; see --retention", cliutil.Plural(n, "day"))
	}
	im.printDownsampled(im.plan.days)
	im.printOverridden("would override", im.plan.days)
}

// countDays counts a day once, even if it has both raw and downsampled blocks.
func countDays(days []dayPlan) int {
	starts := map[int64]bool{}
	for _, d := range days {
		starts[d.from] = true
	}
	return len(starts)
}

// printDownsampled says what to expect of the downsampled days.
func (im *importer) printDownsampled(days []dayPlan) {
	days = slices.DeleteFunc(slices.Clone(days), func(d dayPlan) bool { return !d.downsampled })
	if len(days) == 0 {
		return
	}
	slices.SortFunc(days, func(a, b dayPlan) int { return cmp.Compare(a.from, b.from) })
	im.printf("note: on %s from %s to %s, some or all series have only aggregates. These days get no GPU ledger. "+
		"If such a day has other data too, queries warn until the compactor has combined both.",
		cliutil.Plural(len(days), "day"), cliutil.Day(days[0].from), cliutil.Day(days[len(days)-1].from))
}

func (im *importer) showProgress(status string) {
	im.mu.Lock()
	defer im.mu.Unlock()
	totalDays := len(im.finishedDays)
	totalBytes := im.finishedBytes
	for _, d := range im.plan.days {
		if !im.finishedDays[d.key()] {
			totalDays++
			totalBytes += d.bytes
		}
	}
	im.progress.Show(fmt.Sprintf("%d of %d days, %s samples, %s%s; %s", len(im.finishedDays), totalDays,
		cliutil.Count(im.uploaded.samples), cliutil.Bytes(im.uploaded.bytes),
		im.progress.ETA(im.finishedBytes, totalBytes), status))
}

func (im *importer) printSummary() {
	im.printf("imported %s into tenant %s in %s: %d samples, %s, up to %d series per day",
		cliutil.Plural(countDays(im.uploadedDays), "day"), im.Tenant, location(im.Bucket),
		im.uploaded.samples, cliutil.Bytes(im.uploaded.bytes), im.uploaded.series)
	im.printDownsampled(im.uploadedDays)
	im.printOverridden("overrode", im.uploadedDays)
}

// printOverridden names the deletions whose samples an import of the days restores, if the source has any.
func (im *importer) printOverridden(verb string, days []dayPlan) {
	for _, t := range im.tombstones {
		isUntouched := func(d dayPlan) bool {
			return !slices.ContainsFunc(d.blocks, func(b *sourceBlock) bool { return b.touchedBy(t, d.timeRange()) })
		}
		if n := countDays(slices.DeleteFunc(slices.Clone(days), isUntouched)); n > 0 {
			im.printf("warning: %s deletion %s of %s on %s; repeat the deletion if the source has matching samples",
				verb, t.ID, t.Selector(), cliutil.Plural(n, "day"))
		}
	}
}

func (im *importer) printSkipped() {
	if n := im.diverted.Load(); n > 0 {
		im.printf("note: stored %s as %s, apart from the valid ones",
			cliutil.Plural(int(n), "impossible GPU reading"), outofrange.MetricName)
	}
	if im.existingDays > 0 {
		im.printf("already imported: %s", cliutil.Plural(im.existingDays, "day"))
	}
	if im.manifestErr != nil {
		im.printf("ignored corrupt blocks in the destination when checking for imported days: %v", im.manifestErr)
	}
	for _, reason := range slices.Sorted(maps.Keys(im.plan.skipped)) {
		blocks := im.plan.skipped[reason]
		im.printf("skipped: %s (%s)", cliutil.Plural(len(blocks), "block"), reason)
		for _, b := range blocks {
			if b.err != nil {
				im.printf("  %s, %s to %s: %v", b.ULID, cliutil.Time(b.MinTime), cliutil.Time(b.MaxTime), b.err)
			}
		}
	}
	if n := im.skipped.stored; n > 0 {
		im.printf("skipped: %s (the tenant already has at least %d%% of their samples, raw or as aggregates)",
			cliutil.Plural(n, "series-day"), scan.MostPercent)
	}
	if n := im.skipped.invalid; n > 0 {
		im.printf("skipped: %s (impossible GPU readings; see --write.keep-out-of-range)",
			cliutil.Plural(n, "downsampled interval"))
	}
	for _, err := range im.failed {
		im.printf("skipped: %v", err)
	}
	for _, from := range im.plan.tooRecent {
		im.printf("skipped: %s (too recent; run the import again at least %.0f hours after the day ends)",
			cliutil.Day(from), minDayAge.Hours())
	}
	if im.Source != nil && hasWAL(im.Source) {
		end := int64(0)
		for _, b := range im.sourceBlocks {
			end = max(end, b.MaxTime)
		}
		im.printf("skipped: samples after %s (still in the Prometheus WAL)", cliutil.Time(end))
	}
}

// reportRetention lists the series that retention affects, and returns an error if any were not imported.
func (im *importer) reportRetention() error {
	slices.SortFunc(im.checks, func(a, b *retentionCheck) int { return cmp.Compare(a.day.From, b.day.From) })
	var rejected []string
	reject := func(c *retentionCheck, reason string) {
		rejected = append(rejected, cliutil.Day(c.day.From)+": "+reason)
		im.printf("rejected: %s", rejected[len(rejected)-1])
	}
	for _, c := range im.checks {
		if c.rejected.n > 0 {
			reject(c, c.rejected.describe("whose raw samples of that day have expired, so that they take no further ones"))
		}
		if c.outlived.n == 0 {
			continue
		}
		outlived := c.outlived.describe("older than every retention period (--retention)")
		// If any series of the day is within retention, the outlived ones are imported with it. Otherwise, checkRetention
		// has skipped the whole day.
		if c.visible {
			im.printf("warning: %s: retention will remove %s", cliutil.Day(c.day.From), outlived)
		} else {
			reject(c, outlived)
		}
	}
	switch len(rejected) {
	case 0:
		return nil
	case 1:
		return series.Errorf(series.Invalid, "rejected samples of %s", rejected[0])
	}
	return series.Errorf(series.Invalid, "rejected samples of %s; see above for %d more", rejected[0], len(rejected)-1)
}

// reportDownsampled returns an error if downsampled data was left out that the tenant does not have.
func (im *importer) reportDownsampled() error {
	var errs []error
	if im.postponed > 0 {
		errs = append(errs, series.Errorf(series.Invalid, "skipped the downsampled blocks of %s with a deletion that can "+
			`still be undone; run the import again after its undo window, or after "varve bucket erase"`,
			cliutil.Plural(im.postponed, "day")))
	}
	if histograms := im.skipped.histograms; histograms.n > 0 {
		errs = append(errs, series.Errorf(series.Invalid, "skipped up to %s",
			histograms.describe("per day of downsampled native histograms")))
	}
	return errors.Join(errs...)
}

func (t *seriesTally) describe(property string) string {
	return fmt.Sprintf("%d series %s, such as %s", t.n, property, strings.Join(t.examples, ", "))
}

// corruptionError returns an error if any data was skipped because of corruption.
func (im *importer) corruptionError() error {
	if n := len(im.plan.skipped[skipCorrupt]); n > 0 {
		return series.Errorf(series.Corrupt, "skipped %s; see above", cliutil.Plural(n, "corrupt block"))
	}
	if n := len(im.failed); n > 0 {
		return series.Errorf(series.Corrupt, "failed to import %s; see above, and run the same command again to retry",
			cliutil.Plural(n, "day"))
	}
	return nil
}
