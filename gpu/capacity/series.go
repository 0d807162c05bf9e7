package capacity

import (
	"context"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/spending"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// This file turns budgets and bills into the samples that the ruler records each hour. It makes its requests as a
// client would, so that a sample equals the report of its time. All that it remembers is in earlier samples.

const (
	// overrunMemory is the longest time without samples across which an overrun stays expected.
	overrunMemory = 7 * 24 * time.Hour
	// A closing is announced within announceWithin, if its month is one of the last announcedMonths.
	announceWithin  = 3 * 24 * time.Hour
	announcedMonths = 3
	// billMemory is longer than any bill is due to be announced.
	billMemory = 32 * 24 * time.Hour
)

// Covers reports whether a tenant has any prices, or any entry in the organization file.
func (s *Settings) Covers(tenantID string) bool {
	return len(s.Prices.OfTenant(tenantID)) > 0 || s.Organization.OfTenant(tenantID) != nil
}

// HourOf returns the last whole hour of reports up to t.
func (s *Settings) HourOf(t time.Time) time.Time {
	if location, err := time.LoadLocation(s.Timezone); err == nil { // Otherwise each request fails, and says why.
		t = t.In(location)
	}
	return tally.HourStart(t)
}

// HasSamples reports whether an hour has been recorded.
func (h *Handler) HasSamples(ctx context.Context, hour time.Time) (bool, error) {
	m, err := h.opts.Query(ctx, rules.Query{
		Expr: fmt.Sprintf("count(%s)", rules.Named(gpu.SpendMetrics...)), Steps: rules.At(hour.UnixMilli()),
		Lookback: time.Millisecond,
	})
	return len(m) > 0, err
}

// AccountSamples returns the figures of the table of budgets as of an hour.
func (h *Handler) AccountSamples(ctx context.Context, hour time.Time) (m promql.Matrix, _ error) {
	req, err := h.newRequest(ctx, url.Values{"end": {hour.Format(time.RFC3339)}})
	if err != nil {
		return nil, err
	}
	book, err := h.budgetBook(req)
	if err != nil {
		return nil, err
	}
	overview, err := spending.Read(ctx, h.opts.Bucket, h.opts.Query, book)
	if err != nil {
		return nil, err
	}
	last, err := h.lastValues(ctx, hour, overrunMemory, gpu.MetricsOf(gpu.Budget, gpu.OverrunProjection)...)
	if err != nil {
		return nil, err
	}
	before := map[string]float64{}
	for _, x := range last {
		before[x.String()] = x.Value
	}
	for _, a := range slices.Concat(overview.Teams, overview.Departments) {
		m = append(m, samplesOf(a, req.Currency, hour, before)...)
	}
	return m, nil
}

// lastValues returns the last values of the series of some metrics in the time up to an hour.
func (h *Handler) lastValues(
	ctx context.Context, hour time.Time, within time.Duration, metrics ...string,
) (last tally.Amounts, _ error) {
	expr := fmt.Sprintf("last_over_time(%s[%s])", rules.Named(metrics...), model.Duration(within))
	err := tally.NewReader(ctx, h.opts.Query).Instant(&last, expr, hour)
	return last, err
}

// samplesOf returns the known figures of an account. before has the last values of earlier hours, by their labels.
func samplesOf(a spending.Account, currency string, hour time.Time, before map[string]float64) (m promql.Matrix) {
	sumOf, unit := tenant.SumOfTeam, currency
	if a.Team == "" {
		sumOf = tenant.SumOfDepartment
	}
	if a.Budget.InGPUHours {
		unit = unitHours
	}
	labelsOf := func(f gpu.SpendFigure) labels.Labels {
		b := accountLabels(f.Metric(sumOf), sumOf, a.Payer, unit)
		if f != gpu.DaySpend && f != gpu.UsualDaySpend { // A costly day does not end with the period.
			b.Set("period", periodName(a))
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
func overrunProjection(a spending.Account, hour time.Time, previous float64) float64 {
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

// BillSamples returns the teams' totals of the bills that have no samples yet: those of recent closings, and that of
// the last month if it can be closed.
func (h *Handler) BillSamples(ctx context.Context, hour time.Time) (m promql.Matrix, _ error) {
	announced, err := h.lastValues(ctx, hour, billMemory, gpu.MetricBill)
	if err != nil {
		return nil, err
	}
	thisMonth := tally.MonthOf(hour).Start
	first := thisMonth.AddDate(0, -announcedMonths, 0)
	req, err := h.newRequest(ctx, url.Values{"start": {first.Format(time.RFC3339)}})
	if err != nil {
		return nil, err
	}
	bills, err := req.ClosedSince(ctx, h.opts.Bucket, hour.Add(-announceWithin))
	if err != nil {
		return nil, err
	}
	bills = slices.DeleteFunc(bills, func(t billing.Totals) bool {
		return len(announced.Where("statement", strconv.Itoa(t.Number))) > 0
	})

	// Whoever reopens a month knows that it can be closed, so any bill of the month rules out a draft.
	lastMonth := thisMonth.Add(-time.Hour).Format(billing.MonthFormat)
	if len(announced.Where("period", lastMonth)) == 0 && len(req.Prices) > 0 {
		draft, err := h.draft(ctx, lastMonth)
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

// draft returns the totals with which a month would be closed now, or nil if serveMonth would refuse.
func (h *Handler) draft(ctx context.Context, month string) (*billing.Totals, error) {
	if hasInvalidFile := h.opts.Reload() != nil; hasInvalidFile {
		return nil, nil
	}
	req, err := h.newRequest(ctx, url.Values{"range": {month}})
	if err != nil {
		return nil, err
	}
	return req.Draft(ctx, h.opts.Bucket, h.opts.Query)
}

// accountLabels omits the labels whose value is empty.
func accountLabels(metric, sumOf string, p billing.Payer, unit string) *labels.Builder {
	return labels.NewBuilder(labels.FromStrings(model.MetricNameLabel, metric, tenant.SumLabel, sumOf,
		"team", p.Team, "department", p.Department, "cost_center", p.CostCenter, "unit", unit))
}

func sampleAt(ls labels.Labels, t time.Time, value float64) promql.Series {
	return promql.Series{Metric: ls, Floats: []promql.FPoint{{T: t.UnixMilli(), F: value}}}
}
