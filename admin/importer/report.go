package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/series"
)

func (im *importer) printf(format string, args ...any) { fmt.Fprintf(im.Out, format+"\n", args...) }

func location(b *bucket.Client) string { return cmp.Or(b.Location, b.LocalDir) }

// printPlan describes what an import would do. If im.Server is set, the samples come from a running server, so there
// are no source blocks or sizes to print.
func (im *importer) printPlan() {
	bytes := int64(0)
	for _, d := range im.plan.days {
		if im.Server != nil {
			im.printf("%s", cliutil.Day(d.from))
		} else {
			im.printf("%s  %s, %s", cliutil.Day(d.from), cliutil.Plural(len(d.blocks), "block"), cliutil.Bytes(d.bytes))
		}
		bytes += d.bytes
		c := im.newRetentionCheck(d)
		if c.isExpired != nil {
			im.printf("  series whose raw samples of this day have expired would be rejected")
		}
		if c.outlivedFilter != nil {
			im.printf("  for some or all series, this day is older than every retention period")
		}
	}
	days := cliutil.Plural(len(im.plan.days), "day")
	if im.Server != nil {
		im.printf("would import %s into tenant %s in %s", days, im.Tenant, location(im.Bucket))
	} else {
		im.printf("would import %s from %s (%s) into tenant %s in %s",
			days, location(im.Source), cliutil.Bytes(bytes), im.Tenant, location(im.Bucket))
		im.printf("would use up to %s of temporary space in %s", cliutil.Bytes(im.peakDiskUsage()), im.Dir)
	}
	im.printOverridden("would override", im.plan.days)
}

// uploadTotals returns the size of the uploaded blocks, and the most series that one of them has.
func (im *importer) uploadTotals() (samples, bytes int64, maxSeries int) {
	for _, m := range im.uploaded {
		maxSeries = max(maxSeries, m.Series)
		samples += m.Samples
		bytes += m.Bytes()
	}
	return samples, bytes, maxSeries
}

func (im *importer) showProgress(status string) {
	im.mu.Lock()
	defer im.mu.Unlock()
	totalDays := len(im.finishedDays)
	totalBytes := im.finishedBytes
	for _, d := range im.plan.days {
		if !im.finishedDays[d.from] {
			totalDays++
			totalBytes += d.bytes
		}
	}
	samples, bytes, _ := im.uploadTotals()
	im.progress.Show(fmt.Sprintf("%d of %d days, %s samples, %s%s; %s", len(im.finishedDays), totalDays,
		cliutil.Count(samples), cliutil.Bytes(bytes), im.progress.ETA(im.finishedBytes, totalBytes), status))
}

func (im *importer) printSummary() {
	samples, bytes, maxSeries := im.uploadTotals()
	im.printf("imported %s into tenant %s in %s: %d samples, %s, up to %d series per day",
		cliutil.Plural(len(im.uploaded), "day"), im.Tenant, location(im.Bucket),
		samples, cliutil.Bytes(bytes), maxSeries)
	im.printOverridden("overrode", im.uploadedDays)
}

// printOverridden names the deletions whose samples an import of the days restores, if the source has any.
func (im *importer) printOverridden(verb string, days []dayPlan) {
	for _, t := range im.tombstones {
		n := 0
		for _, d := range days {
			if slices.ContainsFunc(d.blocks, func(b *sourceBlock) bool { return b.touchedBy(t, d.timeRange()) }) {
				n++
			}
		}
		if n > 0 {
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
	// The days are sorted newest first.
	if days := im.plan.downsampledOnly; len(days) > 0 {
		im.printf("skipped: %s from %s to %s (only downsampled blocks)", cliutil.Plural(len(days), "day"),
			cliutil.Day(days[len(days)-1]), cliutil.Day(days[0]))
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
		if c.expired.n > 0 {
			reject(c, c.expired.describe("matching a retention rule under which the day's raw samples have expired"))
		}
		if c.outlived.n == 0 {
			continue
		}
		outlived := c.outlived.describe("older than every retention period (--retention)")
		// If any series of the day is within retention, the outlived ones are imported with it. Otherwise, checkRetention
		// has skipped the whole day.
		if c.visible {
			im.printf("warning: %s: queries will not return %s", cliutil.Day(c.day.From), outlived)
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
