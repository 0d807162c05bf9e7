package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

func (im *importer) printf(format string, args ...any) { fmt.Fprintf(im.Out, format+"\n", args...) }

func location(b *bucket.Client) string { return cmp.Or(b.Location, b.LocalDir) }

func (im *importer) printPlan() {
	bytes := int64(0)
	for _, d := range im.plan.days {
		im.printf("%s  %s, %s", cliutil.Day(d.from), cliutil.Plural(len(d.blocks), "block"), cliutil.Bytes(d.bytes))
		bytes += d.bytes
	}
	im.printf("would import %s from %s (%s) into tenant %s in %s", cliutil.Plural(len(im.plan.days), "day"),
		location(im.Source), cliutil.Bytes(bytes), im.Tenant, location(im.Bucket))
	diskBytes := im.plan.peakDiskUsage(im.Source.LocalDir == "", im.Concurrency)
	im.printf("would use up to %s of temporary space in %s", cliutil.Bytes(diskBytes), im.Dir)
}

func (im *importer) printSummary() {
	maxSeries, samples, bytes := 0, int64(0), int64(0)
	for _, m := range im.uploaded {
		maxSeries, samples, bytes = max(maxSeries, m.Series), samples+m.Samples, bytes+m.Bytes()
	}
	im.printf("imported %s into tenant %s in %s: %d samples, %s, up to %d label sets per day",
		cliutil.Plural(len(im.uploaded), "day"), im.Tenant, location(im.Bucket),
		samples, cliutil.Bytes(bytes), maxSeries)
}

func (im *importer) printSkipped() {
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
	if hasWAL(im.Source) {
		end := int64(0)
		for _, b := range im.sourceBlocks {
			end = max(end, b.MaxTime)
		}
		im.printf("skipped: samples after %s (still in the Prometheus WAL)", cliutil.Time(end))
	}
}

// corruptionError returns an error if any data was skipped because of corruption.
func (im *importer) corruptionError() error {
	if n := len(im.plan.skipped[skipCorrupt]); n > 0 {
		return series.Errorf(series.Corrupt, "skipped %s; see above", cliutil.Plural(n, "corrupt block"))
	}
	if n := len(im.failed); n > 0 {
		return series.Errorf(series.Corrupt, "failed to import %s; see above", cliutil.Plural(n, "day"))
	}
	return nil
}
