package spending

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/capacity/tokens"
	"github.com/varvedb/varve/gpu/signal"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// Recorder turns budgets, bills and the costs of tokens into the samples that the ruler records each hour. A sample
// equals the report of its time. All that the recorder remembers is in earlier samples.
type Recorder struct{ source billing.Source }

// NewRecorder returns a recorder for the tenants of the contexts that it gets.
func NewRecorder(source billing.Source) *Recorder {
	source.Query = source.Query.AsInternal()
	return &Recorder{source}
}

const (
	// overrunMemory is the longest time without samples across which an overrun stays expected.
	overrunMemory = 7 * 24 * time.Hour
	// A closing is announced within announceWithin, if its month is one of the last announcedMonths.
	announceWithin  = 3 * 24 * time.Hour
	announcedMonths = 3
	// billMemory is longer than any bill is due to be announced.
	billMemory = 32 * 24 * time.Hour
)

// HasSamples reports whether an hour has been recorded.
func (r *Recorder) HasSamples(ctx context.Context, hour time.Time) (bool, error) {
	m, err := r.source.Query(ctx, rules.Query{
		Expr: fmt.Sprintf("count(%s)", rules.Named(gpu.SpendMetrics...)), Steps: rules.At(hour.UnixMilli()),
		Lookback: time.Millisecond,
	})
	return len(m) > 0, err
}

// AccountSamples returns the figures of the table of budgets as of an hour.
func (r *Recorder) AccountSamples(ctx context.Context, hour time.Time) (m promql.Matrix, _ error) {
	book, err := r.source.Open(ctx)
	if err != nil {
		return nil, err
	}
	book.End = hour.In(book.Zone)
	overview, err := Read(ctx, r.source.Bucket, r.source.Query, book)
	if err != nil {
		return nil, err
	}
	last, err := r.lastValues(ctx, hour, overrunMemory, gpu.MetricsOf(gpu.Budget, gpu.OverrunProjection)...)
	if err != nil {
		return nil, err
	}
	before := map[string]float64{}
	for _, x := range last {
		before[x.String()] = x.Value
	}
	for _, a := range slices.Concat(overview.Teams, overview.Departments) {
		m = append(m, samplesOf(a, book.Currency, hour, before)...)
	}
	return m, nil
}

// lastValues returns the last values of the series of some metrics in the time up to an hour.
func (r *Recorder) lastValues(
	ctx context.Context, hour time.Time, within time.Duration, metrics ...string,
) (last tally.Amounts, _ error) {
	expr := fmt.Sprintf("last_over_time(%s[%s])", rules.Named(metrics...), model.Duration(within))
	err := tally.NewReader(ctx, r.source.Query).Instant(&last, expr, hour)
	return last, err
}

// samplesOf returns the known figures of an account. before has the last values of earlier hours, by their labels.
func samplesOf(a Account, currency string, hour time.Time, before map[string]float64) (m promql.Matrix) {
	sumOf := tenant.SumOfTeam
	if a.Team == "" {
		sumOf = tenant.SumOfDepartment
	}
	labelsOf := func(f gpu.SpendFigure) labels.Labels {
		b := accountLabels(f.Metric(sumOf), sumOf, a.Payer, a.Unit(currency))
		if f != gpu.DaySpend && f != gpu.UsualDaySpend { // A costly day does not end with the period.
			b.Set("period", a.PeriodName())
		}
		return b.Labels()
	}

	figures := map[gpu.SpendFigure]float64{
		gpu.Spend: a.Spent, gpu.ProjectedSpend: a.Projected, gpu.ProjectionError: a.Error,
		gpu.DaySpend: a.LastDay, gpu.UsualDaySpend: a.UsualDay,
	}
	if a.HasBudget() {
		previous := 0.0
		if hasSameBudget := before[labelsOf(gpu.Budget).String()] == a.Budget.Amount; hasSameBudget {
			previous = before[labelsOf(gpu.OverrunProjection).String()]
		}
		figures[gpu.Budget] = a.Budget.Amount
		figures[gpu.OverrunProjection] = overrunProjection(a, hour, previous)
		figures[gpu.PeriodEnd] = float64(a.Period.End.Unix())
	}
	for f, value := range figures {
		if !math.IsNaN(value) {
			m = append(m, sampleAt(labelsOf(f), hour, value))
		}
	}
	return m
}

const (
	// earlyShare is the part of a period in which no overrun is expected, because little of its spend is a fact yet.
	earlyShare = 0.1
	// safeShare is the share of a budget below which the projection must fall before an overrun is no longer expected.
	safeShare = 0.95
)

// overrunProjection returns an account's last known projection if an overrun is expected, and otherwise 0. previous is
// the last result for the same budget and period. The expectation begins well above where it ends, so a projection that
// hovers at the budget changes nothing.
func overrunProjection(a Account, hour time.Time, previous float64) float64 {
	if math.IsNaN(a.Projected) {
		return previous
	}
	isEarly := hour.Sub(a.Period.Start).Hours() < earlyShare*a.Period.Length().Hours()
	begins := !isEarly && a.Exceeds(a.Projected-a.Error) // False while the error is unknown, as for a new team.
	continues := previous > 0 && a.Projected >= safeShare*a.Budget.Amount
	if begins || continues {
		return a.Projected
	}
	return 0
}

// TokenSamples returns the figures that the table of tokens has for each served model in the 24 hours up to an hour.
func (r *Recorder) TokenSamples(ctx context.Context, hour time.Time) (m promql.Matrix, _ error) {
	book, err := r.source.Open(ctx)
	if err != nil {
		return nil, err
	}
	book.End = hour.In(book.Zone)
	book.Start = book.End.Add(-24 * time.Hour)
	if err := book.LoadSpan(ctx, r.source.Bucket, tally.Span{Start: book.Start, End: book.Start}); err != nil {
		return nil, err
	}
	accounts, _, err := tokens.Read(ctx, r.source.Query, &book)
	for _, a := range accounts {
		add := func(metric, of, unit string, value float64) {
			if a.ServedModel != "" && !math.IsNaN(value) {
				ls := labels.FromStrings(model.MetricNameLabel, metric, "cluster", a.Cluster, "namespace", a.Namespace,
					"team", a.Team, signal.ServedModelLabel, a.ServedModel, "of", of, "unit", unit)
				m = append(m, sampleAt(ls.WithoutEmpty(), hour, value))
			}
		}
		add(gpu.MetricTokenCost, signal.Generated, book.Currency, a.PerMillion(a.Seconds.Cost()))
		add(gpu.MetricTokenCost, "all", book.Currency, a.PerMillionOfAll(a.Seconds.Cost()))
		add(gpu.MetricUncounted, "", "", a.Uncounted)
	}
	return m, err
}

// BillSamples returns the teams' totals of the bills that have no samples yet: those of recent closings, and that of
// the last month if it can be closed.
func (r *Recorder) BillSamples(ctx context.Context, hour time.Time) (m promql.Matrix, _ error) {
	announced, err := r.lastValues(ctx, hour, billMemory, gpu.MetricBill)
	if err != nil {
		return nil, err
	}
	thisMonth := tally.MonthOf(hour).Start
	book, err := r.source.Open(ctx)
	if err != nil {
		return nil, err
	}
	book.Start, book.End = thisMonth.AddDate(0, -announcedMonths, 0), hour
	bills, err := book.ClosedSince(ctx, r.source.Bucket, hour.Add(-announceWithin))
	if err != nil {
		return nil, err
	}
	bills = slices.DeleteFunc(bills, func(t billing.Totals) bool {
		return len(announced.Where("statement", strconv.Itoa(t.Number))) > 0
	})

	// Whoever reopens a month knows that it can be closed, so any bill of the month rules out a draft.
	lastMonth := thisMonth.Add(-time.Hour).Format(billing.MonthFormat)
	if len(announced.Where("period", lastMonth)) == 0 && book.Prices != nil {
		draft, err := r.draft(ctx, thisMonth.Add(-time.Hour))
		if err != nil {
			return nil, fmt.Errorf("check whether %s can be closed: %w", lastMonth, err)
		}
		if draft != nil {
			bills = append(bills, *draft)
		}
	}

	for _, totals := range bills {
		for payer, amount := range totals.ByPayer {
			b := accountLabels(gpu.MetricBill, tenant.SumOfTeam, payer, totals.Currency).Set("period", totals.Month)
			if totals.Number > 0 {
				b.Set("statement", strconv.Itoa(totals.Number))
			}
			m = append(m, sampleAt(b.Labels(), hour, amount))
		}
	}
	return m, nil
}

// draft returns the totals with which the month of a time would be closed now, or nil if closing it would fail.
func (r *Recorder) draft(ctx context.Context, within time.Time) (*billing.Totals, error) {
	if hasInvalidFile := r.source.Reload() != nil; hasInvalidFile {
		return nil, nil
	}
	book, err := r.source.Open(ctx)
	if err != nil {
		return nil, err
	}
	book.SetPeriod(within.In(book.Zone), "month")
	return book.Draft(ctx, r.source.Bucket, r.source.Query)
}

// accountLabels omits the labels whose value is empty.
func accountLabels(metric, sumOf string, p billing.Payer, unit string) *labels.Builder {
	return labels.NewBuilder(labels.FromStrings(model.MetricNameLabel, metric, tenant.SumLabel, sumOf,
		"team", p.Team, "department", p.Department, "cost_center", p.CostCenter, "unit", unit))
}

func sampleAt(ls labels.Labels, t time.Time, value float64) promql.Series {
	return promql.Series{Metric: ls, Floats: []promql.FPoint{{T: t.UnixMilli(), F: value}}}
}
