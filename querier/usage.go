package querier

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/pkg/usage"
	"github.com/varvedb/varve/querier/plan"
)

// UsageRequest selects the metrics of a usage.Report.
type UsageRequest struct {
	Wanted func(name string) bool
	// UnusedFor, unless it is zero, asks for a proposal; see usage.Facts.Propose.
	UnusedFor time.Duration
	// Lookback is usage.Facts.Lookback.
	Lookback time.Duration
	// Limit is the most metrics to list, or 0 for all.
	Limit int
}

// Usage reports the cost and the use of the metrics of the tenant of ctx, largest first.
func (q *Querier) Usage(ctx context.Context, tenantID string, req UsageRequest) (*usage.Report, error) {
	if tenant.RestrictionFromContext(ctx).Applies() {
		return nil, series.Errorf(series.Invalid, "a credential that is restricted to some series cannot see usage")
	}
	if q.opts.Reads == nil {
		return nil, series.Errorf(series.Invalid, "a read-only server records no reads; ask one that receives samples")
	}
	// Override the client's options, because a partial response could hide that a metric is read.
	ctx = WithRequestOptions(ctx, RequestOptions{NoWarnings: true})

	metrics, notes, err := q.stores.metricCosts(ctx, tenantID)
	if err != nil {
		return nil, err
	}
	needs, err := q.opts.Needs(ctx, tenantID)
	if err != nil && req.UnusedFor > 0 {
		return nil, series.Errorf(series.Unavailable, "cannot tell which metrics the rules need: %w", err)
	}
	if err != nil {
		notes = append(notes, fmt.Sprintf("Rules may need more metrics than are shown: %v.", err))
	}
	record, err := q.opts.Reads.Sync(ctx, tenantID)
	if err != nil {
		return nil, err
	}
	facts := usage.Facts{
		Tenant: tenantID, Now: q.opts.Now(), Record: record, Needs: needs, Aliases: q.stores.aliases,
		UnusedFor: req.UnusedFor, Lookback: req.Lookback,
		Lookup: func(selector []*labels.Matcher, mint, maxt time.Time) ([]string, error) {
			return q.stores.matchingMetrics(ctx, selector, mint, maxt)
		},
	}
	if err := facts.Describe(ctx, metrics); err != nil {
		return nil, err
	}

	report := facts.Report(metrics, req.Wanted)
	if req.UnusedFor > 0 {
		if report, err = facts.Propose(metrics, req.Wanted); err != nil {
			return nil, err
		}
	}
	report.Notes = append(report.Notes, notes...)
	report.Metrics = source.Truncate(report.Metrics, req.Limit)
	for i, m := range report.Metrics {
		if report.Metrics[i].Labels, err = q.stores.largestLabels(ctx, tenantID, m.Name); err != nil {
			return nil, err
		}
	}
	return report, nil
}

func (s *stores) matchingMetrics(
	ctx context.Context, selector []*labels.Matcher, mint, maxt time.Time,
) ([]string, error) {
	ctx, endScope := budget.Scope(ctx) // A report makes many lookups, and keeps none of their results.
	defer endScope(0)
	names, _, err := s.metricNames(ctx, mint.UnixMilli(), maxt.UnixMilli(), selector...)
	return names, err
}

// metricCosts returns the metrics in the ingesters' memory and in recent blocks, largest first, and notes on accuracy.
func (s *stores) metricCosts(ctx context.Context, tenantID string) (metrics []usage.Metric, notes []string, _ error) {
	head, err := s.ingesters.HeadStats(ctx, tenantID, nil)
	if err != nil {
		return nil, nil, err
	}
	if head == nil {
		head = source.NewHeadStats()
	}
	bytes, note, err := s.bytesPerDay(ctx, tenantID)
	if err != nil {
		return nil, nil, err
	}
	notes = append(notes, note)
	if head.Estimated || head.Truncated {
		notes = append(notes, "Numbers of series and of label values may be estimates.")
	}

	// The statistics may omit small metrics, but a read of one of those must keep the rest of its family.
	recent, err := s.matchingMetrics(ctx, nil, s.now().Add(-time.Hour), s.now())
	if err != nil {
		return nil, nil, err
	}
	for _, name := range source.Union(recent, slices.Sorted(maps.Keys(head.Metrics)), slices.Sorted(maps.Keys(bytes))) {
		metrics = append(metrics, usage.Metric{
			Name:           name,
			ActiveSeries:   int64(head.Active[name]),
			SeriesInMemory: int64(head.Metrics[name]),
			BytesPerDay:    bytes[name],
		})
	}
	slices.SortStableFunc(metrics, func(a, b usage.Metric) int {
		return cmp.Or(
			cmp.Compare(b.ActiveSeries, a.ActiveSeries),
			cmp.Compare(b.SeriesInMemory, a.SeriesInMemory),
			cmp.Compare(b.BytesPerDay, a.BytesPerDay),
		)
	})
	return metrics, notes, nil
}

// bytesPerDay returns the size of each metric's raw samples, and a note on what was measured. That is the last
// compacted day. A new tenant has none, so its shorter blocks are scaled up to a day.
func (s *stores) bytesPerDay(ctx context.Context, tenantID string) (bytes map[string]int64, note string, _ error) {
	now := s.now().UnixMilli()
	since := now - 2*plan.DayMillis
	view, err := s.view(ctx, tenantID, since, now)
	if err != nil {
		return nil, "", err
	}
	blocks := slices.DeleteFunc(view.Raw(since, now), func(m *block.Manifest) bool { return m.OnlyReplacements })
	if len(blocks) == 0 {
		return nil, "Bytes per day are unknown, because the bucket has no block of the last two days.", nil
	}
	note = "Bytes per day are estimated from blocks that are not compacted yet, and include each ingester's copy."
	for _, m := range slices.Backward(blocks) {
		if m.To-m.From == plan.DayMillis && m.To <= now {
			blocks = []*block.Manifest{m}
			note = "Bytes per day are those of the raw samples of " + cliutil.Day(m.From) + "."
			break
		}
	}

	bytes = map[string]int64{}
	var coveredMillis, coveredTo int64
	for _, m := range blocks {
		if err := s.bucket.Reader().AddMetricBytes(ctx, tenantID, m, bytes); err != nil {
			return nil, "", err
		}
		if m.To > coveredTo { // The blocks of several ingesters overlap.
			coveredMillis += m.To - max(m.From, coveredTo)
			coveredTo = m.To
		}
	}
	days := float64(coveredMillis) / float64(plan.DayMillis)
	for name, n := range bytes {
		bytes[name] = int64(float64(n) / days)
	}
	return bytes, note, nil
}

// largestLabels returns the three labels of a metric that have the most values.
func (s *stores) largestLabels(ctx context.Context, tenantID, metric string) (largest []usage.Label, _ error) {
	head, err := s.ingesters.HeadStats(ctx, tenantID, block.MetricSelector(metric))
	if head == nil || err != nil {
		return nil, err
	}
	values := source.Counts{}
	for name, distinct := range head.Values {
		values[name] = distinct.Count
	}
	delete(values, model.MetricNameLabel)
	for _, stat := range source.Truncate(values.Sorted(), 3) {
		largest = append(largest, usage.Label{Name: stat.Name, Values: stat.Count})
	}
	return largest, nil
}
