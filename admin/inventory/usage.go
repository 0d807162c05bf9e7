package inventory

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/mapped"
)

// Usage is the storage used by a metric in one day, or in one month for monthly aggregates. Each ingester's copy counts
// until the compactor merges them. The HA-deduplicated version of a block does not count while the original exists. In
// downsampled blocks, each aggregate counts as one sample.
type Usage struct {
	Day            string  `json:"day" column:"DAY"`
	Metric         string  `json:"metric" column:"METRIC"`
	Series         int     `json:"series" column:"SERIES (ALL REPLICAS)"`
	Samples        int64   `json:"samples" column:"SAMPLES (ALL REPLICAS)"`
	Bytes          int64   `json:"bytes" column:"BYTES"` // Estimated; excludes the shared series table.
	BytesPerSample float64 `json:"bytes_per_sample" column:"B/SAMPLE"`
}

// AggregateUsage is a Usage of downsampled blocks, which are deduplicated and have a row per series and interval.
type AggregateUsage struct {
	Day            string  `json:"day" column:"PERIOD"`
	Metric         string  `json:"metric" column:"METRIC"`
	Series         int     `json:"series" column:"SERIES"`
	Samples        int64   `json:"samples" column:"ROWS"`
	Bytes          int64   `json:"bytes" column:"BYTES"`
	BytesPerSample float64 `json:"bytes_per_sample" column:"B/ROW"`
}

// formatDayOrMonth returns a block's day ("2026-12-20"), or its month ("2026-12") if it is monthly.
func formatDayOrMonth(m *block.Manifest) string {
	if m.IsPartOfMonth() {
		return utcTime(m.From).Format("2006-01")
	}
	return cliutil.Day(m.From)
}

// Periods returns the sorted days and months that have data at the named resolution.
func (inv *Inventory) Periods(resolution string) (periods []string) {
	for _, m := range inv.blocksAt(resolution) {
		// RetainsAny(nil) is false if retention has expired all of the block's series.
		if m.Err() != nil || (len(m.Data) > 0 && m.RetainsAny(nil)) {
			periods = append(periods, formatDayOrMonth(m))
		}
	}
	slices.Sort(periods)
	return slices.Compact(periods)
}

// Usage returns per-metric usage for one of Periods, largest first. If metric is empty, it covers all metrics. It reads
// block metadata, and native histogram chunks to count their samples.
func (inv *Inventory) Usage(ctx context.Context, r *scan.Reader, resolution, period, metric string) ([]Usage, error) {
	var rows []Usage
	var blocks []*block.Manifest
	var names []string
	for _, m := range inv.blocksAt(resolution) {
		// A monthly block is listed once for each of its days. WholeBlock returns the manifest that they share.
		if formatDayOrMonth(m) != period || slices.Contains(blocks, m.WholeBlock()) {
			continue
		}
		if err := m.Err(); err != nil {
			return nil, err
		}
		m = m.WholeBlock()
		blocks = append(blocks, m)
		names = source.Union(names, m.MetricNames())
	}

	for _, name := range names { // One metric at a time, to bound memory.
		if metric != "" && name != metric {
			continue
		}
		u := Usage{Day: period, Metric: name}
		if err := inv.measure(ctx, r, blocks, &u); err != nil {
			return nil, err
		}
		if u.Series > 0 { // A monthly block also lists the metrics of other days.
			rows = append(rows, u)
		}
	}
	slices.SortFunc(rows, func(a, b Usage) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), strings.Compare(a.Metric, b.Metric))
	})
	return rows, nil
}

// measure fills in the figures of u.Metric in blocks.
func (inv *Inventory) measure(ctx context.Context, r *scan.Reader, blocks []*block.Manifest, u *Usage) (err error) {
	matchers := block.MetricSelector(u.Metric)
	ranges := scan.FullRanges(blocks)
	const prefetch = false
	fragments, err := r.UnlistedFragments(ctx, inv.tenant, matchers, ranges, math.MinInt64, scan.MaxTime, prefetch)
	if err != nil {
		return err
	}
	space := mapped.NewSpace("")
	defer space.Close(&err)
	seen := mapped.NewMap[encoding.ID, struct{}](space)
	for _, frag := range fragments {
		var first, rows int64
		err := frag.EachPart(ctx, func(refs []source.Ref) error {
			if rows == 0 {
				first = refs[0].First
			}
			for _, rr := range refs {
				n, err := countSamples(ctx, frag, rr)
				if err != nil {
					return err
				}
				seen.Set(rr.ID, struct{}{})
				u.Samples += n
				rows += int64(rr.N)
			}
			return nil
		})
		if err != nil {
			return err
		}
		// The rows of a metric are adjacent in a file, so they are measured as one run.
		u.Bytes += frag.Size(first, rows)
	}
	u.Series = seen.Len()
	u.BytesPerSample = perSample(u.Bytes, u.Samples)
	return nil
}

// countSamples returns the number of samples or aggregates in a series' row range.
func countSamples(ctx context.Context, frag *scan.Fragment, rr source.Ref) (int64, error) {
	switch {
	case frag.Resolution() == 0:
		return frag.CountSamples(ctx, rr)
	case frag.RowType == encoding.AggregateRows:
		return int64(rr.N), nil
	case frag.Scale != encoding.ChunkScale: // Not histogram chunks, so the aggregate rows already count these samples.
		return 0, nil
	}
	cursor := frag.Cursor(ctx)
	defer cursor.Close()
	points, err := cursor.Histograms(rr, nil)
	// Count one point per downsampling interval, as for aggregates.
	points = slices.CompactFunc(points, func(a, b downsample.Point) bool {
		return downsample.IntervalEnd(a.T, frag.Resolution()) == downsample.IntervalEnd(b.T, frag.Resolution())
	})
	return int64(len(points)), err
}
