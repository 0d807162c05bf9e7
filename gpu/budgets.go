package gpu

import (
	"slices"

	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/tenant"
)

// The series of spend are inputs of rules/budgets.yml, and not results of the model: package spending computes them
// each hour, and nothing computes them again. See docs/guides/budgets.md.

// SpendFigure is an amount that is recorded for each team and for each department.
type SpendFigure string

// The figures; see metadata.yml.
const (
	Spend             SpendFigure = "spend"
	Budget            SpendFigure = "budget"
	ProjectedSpend    SpendFigure = "projected_spend"
	ProjectionError   SpendFigure = "projection_error"
	OverrunProjection SpendFigure = "overrun_projection"
	PeriodEnd         SpendFigure = "period_end_timestamp_seconds"
	DaySpend          SpendFigure = "day_spend"
	UsualDaySpend     SpendFigure = "usual_day_spend"
)

// MetricBill has a single sample for each bill of a team, in a series for each department that it was in.
const MetricBill = source.ReservedPrefix + "team_bill"

// The figures of each served model in the last 24 hours.
const (
	MetricTokenCost = source.ReservedPrefix + "served_cost_per_million_tokens"
	MetricUncounted = source.ReservedPrefix + "served_uncounted_ratio"
)

// Metric returns the name of a figure's series, given their value of tenant.SumLabel.
func (f SpendFigure) Metric(sumOf string) string {
	return source.ReservedPrefix + sumOf + "_" + string(f)
}

// MetricsOf returns the names of the series of some figures, for teams and for departments.
func MetricsOf(figures ...SpendFigure) (names []string) {
	for _, f := range figures {
		names = append(names, f.Metric(tenant.SumOfTeam), f.Metric(tenant.SumOfDepartment))
	}
	return names
}

// SpendMetrics has the names of all series of spend. It must not be modified.
var SpendMetrics = append(
	MetricsOf(Spend, Budget, ProjectedSpend, ProjectionError, OverrunProjection, PeriodEnd, DaySpend, UsualDaySpend),
	MetricBill, MetricTokenCost, MetricUncounted)

// IsBudgetAlert reports whether an expression is that of a built-in alert on the series of spend.
func (m *Model) IsBudgetAlert(expr string) bool {
	return slices.ContainsFunc(m.builtin, func(r member) bool {
		return r.group.Name == GroupName+".budgets" && r.Text() == expr
	})
}
