package inventory

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/days"
	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// UsageHeads are those of a list of Usage.
var UsageHeads = []string{"DAY", "METRIC", "SERIES", "SAMPLES", "BYTES", "B/SAMPLE"}

// Usage is what a metric takes on a day, as its samples were sent: HA twins that are merged besides are not counted
// again. Where copies of several ingesters are not merged yet, each counts.
// In a level each window counts as a sample, and the day may be a month.
type Usage struct {
	Day            string  `json:"day"`
	Metric         string  `json:"metric"`
	Series         int     `json:"series"`
	Samples        int64   `json:"samples"`
	Bytes          int64   `json:"bytes"` // of its samples, roughly; the table of label sets belongs to all metrics
	BytesPerSample float64 `json:"bytes_per_sample"`
}

// Cells returns the row for people.
func (u Usage) Cells() []string {
	return []string{
		u.Day, u.Metric, fmt.Sprint(u.Series), tell.Count(u.Samples), tell.Bytes(u.Bytes),
		fmt.Sprintf("%.2f", u.BytesPerSample),
	}
}

// periodOf returns the day of a manifest, or its month if that has one set of files: 2026-12-20, or 2026-12.
func periodOf(m *days.Manifest) string {
	if m.InMonth() {
		return timeOf(m.From).Format("2006-01")
	}
	return tell.Day(m.From)
}

// Periods returns the days and months of which the tenant has something at a level, by time.
func (s *Stock) Periods(level string) (all []string) {
	for _, m := range s.Choose(level).Needed {
		if len(m.Data) > 0 {
			all = append(all, periodOf(m))
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

// Usage returns what metrics take at a level in one of Periods, the largest first. An empty metric stands for all. It
// reads metadata of files, and native histograms, which it has to count.
func (s *Stock) Usage(ctx context.Context, r *days.Reader, level, period, metric string) (rows []Usage, err error) {
	var of []*days.Manifest
	names := map[string]bool{}
	for _, m := range s.Choose(level).Needed {
		if periodOf(m) != period || slices.Contains(of, m.Stored()) {
			continue
		}
		of = append(of, m.Stored())
		for _, o := range m.Data {
			for _, name := range o.Metrics {
				names[name] = true
			}
		}
	}
	for name := range names { // one by one: the series of all metrics of a month would not fit into memory
		if metric != "" && name != metric {
			continue
		}
		u := Usage{Day: period, Metric: name}
		if err := s.count(ctx, r, of, &u); err != nil {
			return nil, err
		}
		rows = append(rows, u)
	}
	slices.SortFunc(rows, func(a, b Usage) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), strings.Compare(a.Metric, b.Metric))
	})
	return rows, nil
}

// count fills in what some manifests have of a metric.
func (s *Stock) count(ctx context.Context, r *days.Reader, of []*days.Manifest, u *Usage) error {
	matchers := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, labels.MetricName, u.Metric)}
	sources, err := r.Sources(ctx, s.Tenant, matchers, days.Wholes(of), math.MinInt64, math.MaxInt64-1, false)
	if err != nil {
		return err
	}
	seen := map[columns.ID]bool{}
	for _, from := range sources {
		rows := int64(0)
		for _, p := range from.Found {
			n, err := samplesOf(ctx, from, p)
			if err != nil {
				return err
			}
			seen[p.ID], u.Samples, rows = true, u.Samples+n, rows+int64(p.N)
		}
		u.Bytes += from.Size(from.Found[0].First, rows)
	}
	u.Series, u.BytesPerSample = len(seen), perSample(u.Bytes, u.Samples)
	return nil
}

// samplesOf returns how many samples a series has in a file, or how many windows.
func samplesOf(ctx context.Context, from *days.Source, p days.Stretch) (int64, error) {
	switch {
	case from.Window() == 0:
		return from.Samples(ctx, p)
	case from.Rows == columns.Windows:
		return int64(p.N), nil
	case from.Scale != columns.Chunks: // edges, or values of days
		return 0, nil
	}
	cursor := from.Cursor(ctx)
	defer cursor.Close()
	all, err := cursor.Histograms(p, nil)
	all = slices.CompactFunc(all, func(a, b levels.Point) bool {
		return levels.EndOf(a.T, from.Window()) == levels.EndOf(b.T, from.Window())
	})
	return int64(len(all)), err
}
